//! Tests which requests each user may send.

use super::client::{Server, with_server};
use flotilla_api::Token;
use flotilla_listener::ListenerOptions;
use flotilla_protocol::access::{Rights, TokenHash};
use flotilla_protocol::request::Request;
use flotilla_protocol::transaction::ShardRead;
use flotilla_types::{Rng, Version};

/// Creates a user, and returns the header with its token.
fn user(server: &Server, number: u8, rights: Rights) -> String {
    let token = Token::new([number; Token::RANDOM_BYTES]);
    server.node.users.borrow_mut().push((TokenHash(token.sha256()), rights));
    format!("Authorization: Bearer {}", token.as_str())
}

fn secured() -> ListenerOptions {
    ListenerOptions { require_credentials: true, ..ListenerOptions::default() }
}

#[test]
fn each_route_needs_its_right() {
    with_server(secured(), |server| async move {
        let none = user(&server, 1, Rights::default());
        let reader = user(&server, 2, Rights { read: vec!["a/".into()], ..Rights::default() });
        let writer = user(&server, 3, Rights { write: vec!["a/".into()], ..Rights::default() });
        let both = user(
            &server,
            4,
            Rights { read: vec!["a/".into()], write: vec!["a/".into()], ..Rights::default() },
        );
        let admin = user(&server, 5, Rights::ADMIN);
        let unknown =
            format!("Authorization: Bearer {}", Token::new([9; Token::RANDOM_BYTES]).as_str());
        // The statuses without credentials, with an unknown token, and for each user.
        for (method, target, body, expected) in [
            ("GET", "/livez", "", [200; 7]),
            ("GET", "/", "", [200; 7]),
            ("GET", "/v1/nothing", "", [404; 7]),
            ("GET", "/metrics", "", [401, 401, 200, 200, 200, 200, 200]),
            ("GET", "/v1/cluster", "", [401, 401, 200, 200, 200, 200, 200]),
            ("GET", "/v1/kv/a/1", "", [401, 401, 403, 404, 403, 404, 404]),
            ("GET", "/v1/kv/a/1?consistency=stale", "", [401, 401, 403, 404, 403, 404, 404]),
            ("GET", "/v1/kv/b", "", [401, 401, 403, 403, 403, 403, 404]),
            ("DELETE", "/v1/kv/a/1", "", [401, 401, 403, 403, 200, 200, 200]),
            ("POST", "/v1/kv/a/n/incr", "", [401, 401, 403, 403, 403, 200, 200]),
            ("GET", "/v1/kv?prefix=a/", "", [401, 401, 403, 200, 403, 200, 200]),
            ("GET", "/v1/kv?prefix=a/&start=a/5", "", [401, 401, 403, 200, 403, 200, 200]),
            ("GET", "/v1/kv?start=a/&end=b", "", [401, 401, 403, 403, 403, 403, 200]),
            ("GET", "/v1/kv?prefix=a", "", [401, 401, 403, 403, 403, 403, 200]),
            ("GET", "/v1/kv", "", [401, 401, 403, 403, 403, 403, 200]),
            ("DELETE", "/v1/kv?prefix=a/", "", [401, 401, 403, 403, 200, 200, 200]),
            ("POST", "/v1/batch", "{", [401, 401, 403, 400, 400, 400, 400]),
            ("GET", "/v1/users", "", [401, 401, 403, 403, 403, 403, 200]),
            ("POST", "/v1/cluster/nodes", "{", [401, 401, 403, 403, 403, 403, 400]),
            ("PUT", "/v1/kv/a/1", "v", [401, 401, 403, 403, 201, 200, 200]),
        ] {
            let headers = [
                None,
                Some(&unknown),
                Some(&none),
                Some(&reader),
                Some(&writer),
                Some(&both),
                Some(&admin),
            ];
            for (header, expected) in headers.into_iter().zip(expected) {
                let header: Vec<&str> = header.into_iter().map(String::as_str).collect();
                let response = server.request(method, target, &header, body).await;
                assert_eq!(response.status, expected, "{method} {target} {header:?}");
            }
        }
    });
}

#[test]
fn join_token_only_lets_nodes_join() {
    with_server(secured(), |server| async move {
        let token = Token::for_join(b"authority", 1, [7; Token::RANDOM_BYTES]);
        server.node.join_tokens.borrow_mut().push(TokenHash(token.sha256()));
        let header = format!("Authorization: Bearer {}", token.as_str());
        for (method, target, expected) in [
            ("GET", "/v1/cluster", 200),
            ("POST", "/v1/cluster/nodes", 400),
            ("GET", "/v1/kv/a", 403),
            ("PUT", "/v1/kv/a", 403),
            ("POST", "/v1/users", 403),
            ("POST", "/v1/cluster/join-tokens", 403),
        ] {
            assert_eq!(
                server.request(method, target, &[&header], "{").await.status,
                expected,
                "{method} {target}"
            );
        }
    });
}

#[test]
fn connections_without_credentials_are_limited() {
    with_server(ListenerOptions { connections_max: 12, ..secured() }, |server| async move {
        let admin = user(&server, 1, Rights::ADMIN);
        let request =
            |header: &str| format!("GET /v1/kv/a HTTP/1.1\r\nHost: localhost\r\n{header}\r\n\r\n");
        let mut known = server.connect().await;
        assert_eq!(known.request(&request(&admin)).await.status, 404);
        let mut guesser = server.connect().await;
        for number in 1..=10 {
            let response = guesser.request(&request("Authorization: Bearer ft_x")).await;
            assert_eq!(
                (response.status, response.header("connection")),
                (401, (number == 10).then_some("close"))
            );
        }
        // A quarter of all connections may be unauthenticated. Further ones replace the oldest.
        let mut unauthenticated = Vec::new();
        for _ in 0..20 {
            unauthenticated.push(server.connect().await);
            assert_eq!(
                unauthenticated
                    .last_mut()
                    .expect("just added")
                    .request(&request("X: 1"))
                    .await
                    .status,
                401
            );
        }
        assert_eq!(known.request(&request(&admin)).await.status, 404);
    });
}

#[test]
fn batch_checks_each_operation() {
    with_server(secured(), |server| async move {
        let writer = user(&server, 1, Rights { write: vec!["a/".into()], ..Rights::default() });
        let ops = r#"{"ops":[{"put":{"key":"a/1","value":"v"}},{"put":{"key":"b","value":"v"}},
            {"get":{"key":"a/1"}}]}"#;
        let response = server.request("POST", "/v1/batch", &[&writer], ops).await;
        let statuses: Vec<_> = response.json()["results"]
            .as_array()
            .unwrap()
            .iter()
            .map(|result| result["status"].clone())
            .collect();
        assert_eq!((response.status, statuses), (200, vec![201.into(), 403.into(), 403.into()]));
        assert_eq!(server.node.seen.borrow().len(), 1, "the node gets only the allowed operation");
    });
}

#[test]
fn sent_credentials_are_checked_even_if_optional() {
    with_server(ListenerOptions::default(), |server| async move {
        let reader = user(&server, 1, Rights { read: vec!["a/".into()], ..Rights::default() });
        assert_eq!(server.get("/v1/kv/b").await.status, 404);
        assert_eq!(
            server.request("GET", "/v1/kv/b", &[&reader], "").await.problem(),
            (403, "forbidden".to_owned(), None)
        );
        let wrong = server.request("PUT", "/v1/kv/b", &["Authorization: Bearer ft_x"], "v").await;
        assert_eq!(wrong.header("www-authenticate"), Some("Bearer"));
        assert_eq!(wrong.problem(), (401, "unauthorized".to_owned(), Some("not-applied")));
    });
}

/// On one connection, a request must not use the credentials of the one before.
#[test]
fn credentials_belong_to_one_request() {
    with_server(secured(), |server| async move {
        let (reader, admin) = (
            user(&server, 1, Rights { read: vec!["a".into()], ..Rights::default() }),
            user(&server, 2, Rights::ADMIN),
        );
        let mut client = server.connect().await;
        for (header, expected) in [
            (admin.as_str(), 404),
            (&reader, 403),
            ("X: 1", 401),
            (&admin, 404),
            ("Accept: */*", 401),
            (&reader, 403),
        ] {
            let response = client
                .request(&format!("GET /v1/kv/b HTTP/1.1\r\nHost: localhost\r\n{header}\r\n\r\n"))
                .await;
            assert_eq!(response.status, expected, "{header}");
        }
    });
}

#[test]
fn stream_ends_when_its_user_is_deleted() {
    with_server(secured(), |server| async move {
        let reader = user(&server, 1, Rights { read: vec!["a".into()], ..Rights::default() });
        let rows =
            (0..9u64).map(|row| (format!("a{row}").into_bytes(), (Version(row + 1), "v".into())));
        server.node.rows.borrow_mut().extend(rows);
        server.node.page_items_max.set(Some(1));
        // One for the request, and one for each further page.
        server.node.lookups_left.set(Some(3));
        let response = server
            .request("GET", "/v1/kv?prefix=a", &[&reader, "Accept: application/x-ndjson"], "")
            .await;
        let last = response.text().lines().last().unwrap();
        assert_eq!((response.text().lines().count(), response.is_complete), (4, false));
        assert!(last.starts_with("{\"error\":") && last.contains("forbidden"), "{last}");
    });
}

#[test]
fn idempotency_keys_belong_to_their_users() {
    with_server(ListenerOptions::default(), |server| async move {
        let writer = Rights { write: vec!["a".into()], ..Rights::default() };
        let (one, other) = (user(&server, 1, writer.clone()), user(&server, 2, writer));
        for credentials in [&one, &one, &other, "X: 1"] {
            server.request("PUT", "/v1/kv/a", &[credentials, "Idempotency-Key: 1"], "v").await;
        }
        let seen = server.node.seen.borrow();
        let ids: Vec<_> = seen
            .iter()
            .map(
                |request| if let Request::Write(write) = request { write.request_id } else { None },
            )
            .collect();
        assert_eq!(ids[0], ids[1]);
        assert!(ids[0] != ids[2] && ids[0] != ids[3] && ids[2] != ids[3]);
    });
}

#[test]
fn open_connection_loses_its_rights_with_its_user() {
    with_server(secured(), |server| async move {
        let request = format!(
            "GET /v1/kv/a HTTP/1.1\r\nHost: localhost\r\n{}\r\n\r\n",
            user(&server, 1, Rights::ADMIN)
        );
        let mut client = server.connect().await;
        assert_eq!(client.request(&request).await.status, 404);
        server.node.users.borrow_mut().clear();
        assert_eq!(client.request(&request).await.status, 401);
    });
}

#[test]
fn only_admins_change_the_cluster() {
    with_server(secured(), |server| async move {
        let all_keys = user(
            &server,
            1,
            Rights { read: vec!["".into()], write: vec!["".into()], ..Rights::default() },
        );
        let posts = "cluster/join-tokens cluster/rebalance cluster/recover cluster/authority \
                     cluster/upgrade cluster/nodes/n/drain shards/0/leader shards/0/split \
                     shards/0/merge cluster/split users users/u/rotate";
        let others =
            [("DELETE", "users/u"), ("DELETE", "cluster/nodes/n"), ("GET", "cluster/join-tokens")];
        for (method, path) in posts.split(' ').map(|path| ("POST", path)).chain(others) {
            for (header, status) in [("X: 1", 401), (&all_keys, 403)] {
                assert_eq!(
                    server.request(method, &format!("/v1/{path}"), &[header], "").await.status,
                    status,
                    "{method} {path}"
                );
            }
        }
    });
}

/// No response can depend on other keys if the node is never asked for them.
#[test]
fn random_requests_reach_only_keys_within_the_prefixes() {
    with_server(secured(), |server| async move {
        let token = user(
            &server,
            1,
            Rights { read: vec!["b".into()], write: vec!["bb".into()], ..Rights::default() },
        );
        let mut rng = Rng::new(1);
        for _ in 0..100 {
            let [a, b] = [(); 2].map(|()| {
                (0..rng.between(1, 3))
                    .map(|_| *rng.pick(&['a', 'b', 'b', 'c']).unwrap())
                    .collect::<String>()
            });
            for target in [
                format!("/{a}"),
                format!("/{a}/incr"),
                format!("?start={a}&end={b}"),
                format!("?prefix={a}"),
                format!("?start={a}"),
            ] {
                server
                    .request(
                        rng.pick(&["GET", "PUT", "DELETE", "POST"]).unwrap(),
                        &format!("/v1/kv{target}"),
                        &[&token],
                        "",
                    )
                    .await;
            }
            let ops =
                format!(r#"{{"ops":[{{"get":{{"key":"{a}"}}}},{{"delete":{{"key":"{b}"}}}}]}}"#);
            server.request("POST", "/v1/batch", &[&token], ops.as_str()).await;
        }
        let seen = server.node.seen.borrow();
        assert!(seen.len() > 50);
        for request in seen.iter() {
            let is_inside = match request {
                Request::ReadShard(_, read) if let ShardRead::Part { part, .. } = &**read => {
                    part.transaction.keys().all(|key| key.as_bytes().starts_with(b"b"))
                }
                Request::Get { key } => key.as_bytes().starts_with(b"b"),
                Request::Write(write) => write.key.as_bytes().starts_with(b"bb"),
                Request::Scan(scan) => scan.range.end.as_ref().is_some_and(|end| {
                    *end <= scan.range.start || (scan.range.start >= "b" && *end <= "c")
                }),
                _ => false,
            };
            assert!(is_inside, "{request:?}");
        }
    });
}
