//! Join tokens that admit a limited number of nodes.
#![allow(clippy::disallowed_methods, reason = "real servers need files and time")]

use crate::secure::control_state;
use crate::servers::{Server, config, on_one_thread, start};
use flotilla_api::Token;
use flotilla_client::{Authorities, Client, Endpoint, Method, Request};
use flotilla_config::ServerConfig;
use flotilla_host::data_dir::DataDir;
use flotilla_http::join;
use flotilla_network::tls::NodeKey;
use flotilla_protocol::request::{Formats, JoinRequest};
use flotilla_server::ServerError;
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

const TOKENS: &str = "/v1/cluster/join-tokens";

async fn counted_token(server: &Server, nodes: u32) -> String {
    let created = server.ask_until(200, "POST", &format!("{TOKENS}?nodes={nodes}"), "").await;
    let created: Value = serde_json::from_str(&created).expect("JSON");
    assert_eq!(created["nodes_left"], nodes);
    created["token"].as_str().expect("a token").to_owned()
}

async fn nodes_left(server: &Server) -> Value {
    let tokens: Value = serde_json::from_str(&server.ask("GET", TOKENS, "").await.1).expect("JSON");
    tokens[0]["nodes_left"].clone()
}

async fn join(dir: &Path, name: &str, seed: &Server, token: &str) -> Result<Server, ServerError> {
    start(config(&dir.join(name), |settings| {
        settings.name = Some(name.to_owned());
        settings.join = Some(seed.url());
        settings.join_token = Some(token.to_owned());
    }))
    .await
}

#[test]
fn concurrent_joins_do_not_exceed_the_count_and_a_refused_one_spends_nothing() {
    on_one_thread(async |directory| {
        let dir = directory.path();
        let first = start(config(&dir.join("first"), |_| ())).await.expect("a start");
        let token = counted_token(&first, 2).await;
        assert!(join(dir, &first.started.name, &first, &token).await.is_err(), "the name is taken");
        assert_eq!(nodes_left(&first).await, 2);

        let [a, b, c, d] = ["a", "b", "c", "d"].map(|name| join(dir, name, &first, &token));
        let results: [_; 4] = tokio::join!(a, b, c, d).into();
        let mut joined = Vec::new();
        for result in results {
            match result {
                Ok(server) => joined.push(server),
                Err(error) => {
                    let error = flotilla_host::error::chain(&error);
                    assert!(error.contains("with `flotilla cluster join-token`"), "{error}");
                }
            }
        }
        assert_eq!((joined.len(), control_state(&first).await.members().count()), (2, 3));

        // A member restarts with the same flags.
        let member = joined.pop().expect("two have joined");
        let name = member.started.name.clone();
        member.stop().await;
        let member = join(dir, &name, &first, &token).await.expect("a restart");
        member.put("k", "v").await;
        first.stop().await;
        let first = start(config(&dir.join("first"), |_| ())).await.expect("a restart");
        assert_eq!(nodes_left(&first).await, 0);
        for server in joined.into_iter().chain([member, first]) {
            server.stop().await;
        }
    });
}

#[test]
fn only_the_owner_of_the_key_repeats_a_join_and_a_spent_token_gets_nothing() {
    on_one_thread(async |directory| {
        let dir = directory.path();
        let first = start(config(&dir.join("first"), |_| ())).await.expect("a start");
        let text = counted_token(&first, 2).await;
        let token = Token::parse(&text).expect("a token");
        let second = join(dir, "second", &first, &text).await.expect("a join");
        let id = second.started.node;
        let profile = control_state(&first).await.nodes[&id].profile.clone();
        let body = join::encode_request(&JoinRequest { id, profile, replace: false, token: None });
        let repeated = Request::new(Method::POST, "/v1/cluster/nodes").body(body);
        let status_of = async |request: &Request, key: Option<&NodeKey>| {
            let mut authorities = Authorities::of_cluster(token.clone()).expect("TLS");
            if let Some(key) = key {
                authorities = authorities.with_node_key(key.client_certificate());
            }
            let endpoint: Endpoint = format!("https://{}", first.started.http).parse().unwrap();
            let endpoints = vec![endpoint.with_token(Some(token.clone()))];
            let client = Client::new(endpoints, Duration::from_secs(30));
            client.with_authorities(Some(authorities)).send(request).await.unwrap().status
        };
        let key_in = |name| NodeKey::load(&DataDir::key_file(&dir.join(name)), |_| Ok(())).unwrap();
        let own = key_in("second");
        let other = key_in("no node");

        assert_eq!(status_of(&repeated, None).await, 403);
        assert_eq!(status_of(&repeated, Some(&other)).await, 403);
        assert_eq!(status_of(&repeated, Some(&own)).await, 200);
        assert_eq!(nodes_left(&first).await, 1);

        let third = join(dir, "third", &first, &text).await.expect("a join");
        assert_eq!(status_of(&repeated, Some(&own)).await, 200, "its first answer may be lost");
        for key in [None, Some(&other)] {
            assert_eq!(status_of(&repeated, key).await, 401);
            for path in ["/v1/cluster", "/v1/stats", "/metrics", "/v1/kv/k", TOKENS] {
                assert_eq!(status_of(&Request::new(Method::GET, path), key).await, 401, "{path}");
            }
        }
        for server in [third, second, first] {
            server.stop().await;
        }
    });
}

#[test]
fn count_is_checked_and_needs_its_format_level() {
    on_one_thread(async |directory| {
        let formats = Formats { min: 6, max: 6 };
        let earlier = ServerConfig { formats, ..config(directory.path(), |_| ()) };
        let server = start(earlier).await.expect("a start");
        server.ask_until(200, "POST", &format!("{TOKENS}?nodes=any"), "").await;
        assert_eq!(nodes_left(&server).await, Value::Null);
        for nodes in ["0", "-1", "4294967296", "two", ""] {
            assert_eq!(server.ask("POST", &format!("{TOKENS}?nodes={nodes}"), "").await.0, 400);
        }
        let (_, refusal) = server.ask("POST", &format!("{TOKENS}?nodes=1"), "").await;
        assert!(refusal.contains("needs format level 7"), "{refusal}");
        server.stop().await;
    });
}
