//! Tests certificates, joins and upgrades, which need real servers.
#![allow(clippy::disallowed_methods, reason = "real servers need files and time")]

use crate::servers::{Server, config, on_one_thread, start};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flotilla_config::ServerConfig;
use flotilla_control::ControlState;
use flotilla_host::data_dir::DataDir;
use flotilla_http::join;
use flotilla_protocol::request::{Formats, JoinRequest, NodeProfile};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::client::TlsStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};

fn certificate_count(pem: &str) -> usize {
    pem.matches("BEGIN CERTIFICATE").count()
}

type ClientCertificate = rcgen::CertifiedKey<rcgen::KeyPair>;

pub(crate) async fn connect(
    address: SocketAddr,
    authorities: &str,
    client: Option<&ClientCertificate>,
) -> io::Result<TlsStream<TcpStream>> {
    let mut roots = rustls::RootCertStore::empty();
    CertificateDer::pem_slice_iter(authorities.as_bytes())
        .for_each(|root| roots.add(root.expect("PEM")).expect("a certificate"));
    let config = rustls::ClientConfig::builder_with_provider(Arc::new(
        rustls::crypto::aws_lc_rs::default_provider(),
    ));
    let config = config
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_root_certificates(roots);
    let config = match client {
        Some(client) => {
            let key = PrivateKeyDer::try_from(client.signing_key.serialize_der()).expect("a key");
            config
                .with_client_auth_cert(vec![client.cert.der().clone()], key)
                .expect("a certificate with its key")
        }
        None => config.with_no_client_auth(),
    };
    let name = ServerName::try_from("localhost").expect("a name");
    TlsConnector::from(Arc::new(config)).connect(name, TcpStream::connect(address).await?).await
}

/// Reads `path` over TLS with a client certificate. `None` if there is no connection yet.
async fn get(
    address: SocketAddr,
    authorities: &str,
    client: &ClientCertificate,
    path: &str,
) -> Option<String> {
    let mut stream = connect(address, authorities, Some(client)).await.ok()?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.ok()?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await.ok()?;
    Some(response)
}

#[test]
fn user_is_known_by_the_key_of_its_certificate() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        let authorities = server.ask_until(200, "GET", "/ca.pem", "").await;
        let create = || {
            rcgen::generate_simple_self_signed(vec!["billing".to_owned()]).expect("a certificate")
        };
        let (billing, unknown) = (create(), create());
        let pem = format!(
            "-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n",
            BASE64_STANDARD.encode(billing.cert.der())
        );
        let user = json!({"name": "billing", "read": ["a"], "certificate": pem});
        let response = server.ask_until(200, "POST", "/v1/users", &user.to_string()).await;
        assert_eq!(
            serde_json::from_str::<Value>(&response).expect("JSON"),
            json!({"name": "billing", "token": null})
        );
        assert!(server.ask("GET", "/v1/users", "").await.1.contains(r#""has_certificate":true"#));
        let twin = json!({"name": "twin", "certificate": pem});
        assert_eq!(server.ask("POST", "/v1/users", &twin.to_string()).await.0, 409);
        server.put("a", "1").await;
        // The server soon asks for certificates. Until then, requests have all rights, because this
        // listener requires no credentials.
        while !get(server.started.http, &authorities, &billing, "/v1/kv/b")
            .await
            .is_some_and(|response| response.contains(" 403 "))
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let allowed =
            get(server.started.http, &authorities, &billing, "/v1/kv/a").await.expect("a response");
        assert!(
            allowed.starts_with("HTTP/1.1 200 ") && allowed.ends_with("\r\n\r\n1"),
            "{allowed}"
        );
        let refused =
            get(server.started.http, &authorities, &unknown, "/v1/kv/a").await.expect("a response");
        assert!(
            refused.contains(" 401 ") && refused.contains("no user has this client certificate"),
            "{refused}"
        );
        server.stop().await;
    });
}

#[test]
fn user_is_known_by_its_name_in_valid_certificates_of_its_authority() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        let authorities = server.ask_until(200, "GET", "/ca.pem", "").await;
        let key = || rcgen::KeyPair::generate().expect("a key");
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let company = rcgen::CertifiedIssuer::self_signed(params, key()).expect("a CA");
        let issue = |name: &str, last_year| {
            let mut params = rcgen::CertificateParams::new([name.to_owned()]).expect("a name");
            params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
            let signing_key = key();
            let cert = params.signed_by(&signing_key, &company).expect("a certificate");
            ClientCertificate { cert, signing_key }
        };
        let pem = flotilla_network::tls::pem_of(company.der());
        let user =
            json!({"name": "a", "certificate_authority": pem, "certificate_name": "billing"});
        server.ask_until(200, "POST", "/v1/users", &user.to_string()).await;
        let has_status = async |certificate, status| {
            let response = get(server.started.http, &authorities, &certificate, "/v1/kv/a").await;
            response.is_some_and(|response| response.contains(status))
        };
        // The server soon asks for certificates. Each of these has a new key.
        while !has_status(issue("billing", 3000), " 403 ").await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        assert!(has_status(issue("billing", 2000), " 401 ").await);
        assert!(has_status(issue("shop", 3000), " 401 ").await);

        let stored: Value =
            serde_json::from_str(&server.ask("GET", "/v1/users?hashes=true", "").await.1)
                .expect("JSON");
        let renamed = json!({"certificate_authority": pem, "certificate_name": "shop"});
        server.ask_until(200, "POST", "/v1/users/a/rotate?now=true", &renamed.to_string()).await;
        assert!(has_status(issue("billing", 3000), " 401 ").await);
        assert!(has_status(issue("shop", 3000), " 403 ").await);
        let mut restored = stored[0].clone();
        restored.as_object_mut().expect("a user").remove("has_certificate");
        restored["name"] = "b".into();
        server.ask_until(200, "POST", "/v1/users", &restored.to_string()).await;
        assert!(has_status(issue("billing", 3000), " 403 ").await);
        server.stop().await;
    });
}

#[test]
fn passwords_and_rules_need_their_format_level() {
    on_one_thread(async |directory| {
        let formats = Formats { min: 6, max: 6 };
        let earlier = ServerConfig { formats, ..config(directory.path(), |_| ()) };
        let server = start(earlier).await.expect("a start");
        server.ask_until(200, "POST", "/v1/users", r#"{"name": "a"}"#).await;
        for (path, body) in [
            ("/v1/users", r#"{"name": "b", "password": "secret"}"#),
            ("/v1/users", r#"{"name": "b", "commands": "+get"}"#),
            ("/v1/users", r#"{"name": "b", "disabled": true}"#),
            ("/v1/users/a/rights", r#"{"channels": []}"#),
            ("/v1/users/a/passwords", r#"{"add": ["secret"]}"#),
            ("/v1/acl", "user b"),
        ] {
            let (_, refusal) = server.ask("POST", path, body).await;
            assert!(refusal.contains("needs format level 7"), "{body}: {refusal}");
        }
        server.stop().await;
    });
}

#[test]
#[ignore = "long"]
fn certificates_are_renewed_before_they_expire() {
    on_one_thread(async |directory| {
        let lifetime = Duration::from_secs(15);
        let server = start(ServerConfig {
            certificate_lifetime: lifetime,
            ..config(directory.path(), |_| ())
        })
        .await
        .expect("a start");
        let authorities = server.ask_until(200, "GET", "/ca.pem", "").await;
        let mut seen = BTreeSet::new();
        while seen.len() < 3 {
            match connect(server.started.http, &authorities, None).await {
                Ok(stream) => {
                    _ = seen.insert(
                        stream.get_ref().1.peer_certificates().expect("it has one")[0].to_vec(),
                    )
                }
                Err(error) => assert!(seen.is_empty(), "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        server.stop().await;
    });
}

#[test]
fn authority_is_replaced_in_two_steps() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        let before = server.ask_until(200, "GET", "/ca.pem", "").await;
        server.ask_until(200, "POST", "/v1/cluster/join-tokens", "").await;
        assert_eq!(
            server.ask("POST", "/v1/cluster/authority?finish=true", "").await.0,
            409,
            "there is nothing to finish"
        );
        for _ in 0..2 {
            assert_eq!(
                server.ask("POST", "/v1/cluster/authority", "").await,
                (200, r#"{"authorities":2}"#.to_owned())
            );
        }
        assert!(server.ask("GET", "/v1/cluster", "").await.1.contains(r#""rotating_ca":true"#));
        let both = server.ask("GET", "/ca.pem", "").await.1;
        assert!(
            certificate_count(&both) == 2 && both.starts_with(&before),
            "nodes still use the first one"
        );
        assert_eq!(
            server.ask("POST", "/v1/cluster/authority?finish=true", "").await,
            (200, r#"{"authorities":1}"#.to_owned())
        );
        assert_eq!(before + &server.ask("GET", "/ca.pem", "").await.1, both);
        assert_eq!(server.ask("GET", "/v1/cluster/join-tokens", "").await.1.trim(), "[]");
        server.stop().await;
    });
}

/// The settings of a node that runs the release with these formats.
fn release(directory: &Path, name: &str, max: u32, join: Option<Vec<String>>) -> ServerConfig {
    let config =
        config(&directory.join(name), |s| (s.name, s.join) = (Some(name.to_owned()), join));
    ServerConfig { formats: Formats { min: 6, max }, ..config }
}

#[test]
fn earlier_release_can_return_until_the_upgrade_ends() {
    on_one_thread(async |directory| {
        let start =
            async |name: &str, max, join| start(release(directory.path(), name, max, join)).await;
        let first = start("n1", 6, None).await.expect("a start");
        let (join, _) = (first.url(), first.ask_until(200, "GET", "/readyz", "").await);
        let second = start("n2", 7, Some(join.clone())).await.expect("a newer release joins");
        let refusal = first.ask_until(409, "POST", "/v1/cluster/upgrade", "").await;
        assert!(refusal.contains("n1 still runs an earlier release"), "{refusal}");
        second.stop().await;
        let second = start("n2", 6, Some(join.clone())).await.expect("the earlier release returns");
        second.stop().await;
        first.stop().await;

        let first = start("n1", 7, None).await.expect("the newer release");
        let second = start("n2", 7, Some(first.url())).await.expect("the newer release");
        first.ask_until(202, "POST", "/v1/cluster/upgrade", "").await;
        first.ask_until(200, "POST", "/v1/cluster/upgrade", "").await;
        let status: Value =
            serde_json::from_str(&first.ask("GET", "/v1/cluster", "").await.1).expect("JSON");
        assert_eq!(status["upgrade"], Value::Null);
        second.stop().await;
        first.stop().await;
        for name in ["n1", "n2"] {
            let refused = start(name, 6, None)
                .await
                .err()
                .expect("the earlier release cannot return")
                .to_string();
            assert!(
                refused.contains("has format 7, and this release supports formats 1 to 6"),
                "{refused}"
            );
        }
    });
}

#[test]
fn earlier_release_never_marks_a_later_format() {
    on_one_thread(async |directory| {
        let start =
            async |max| start(release(directory.path(), "n1", max, None)).await.expect("a start");
        start(6).await.stop().await;
        // The upgrade is due, but the newer release cannot write its mark.
        let obstacle = directory.path().join("n1/flotilla-data.new");
        std::fs::create_dir(&obstacle).expect("a writable directory");
        let newer = start(7).await;
        newer.ask_until(202, "POST", "/v1/cluster/upgrade", "").await;
        newer.stop().await;
        std::fs::remove_dir(obstacle).expect("a writable directory");
        let earlier = start(6).await;
        assert_eq!(
            earlier.ask_until(200, "POST", "/v1/cluster/upgrade", "").await,
            r#"{"format_level":6}"#
        );
        earlier.stop().await;
        start(6).await.stop().await;
    });
}

pub(crate) async fn join_token(server: &Server, expires: &str) -> String {
    let response = server
        .ask_until(200, "POST", &format!("/v1/cluster/join-tokens?expires={expires}"), "")
        .await;
    serde_json::from_str::<Value>(&response).expect("JSON")["token"]
        .as_str()
        .expect("a token")
        .to_owned()
}

/// The control state of a single node that requires no credentials.
pub(crate) async fn control_state(server: &Server) -> ControlState {
    let node = &server.started;
    let mut profile = NodeProfile::new(&node.name, &node.advertised_http, &node.advertised_peer);
    profile.security.accepts_plain = true;
    let request =
        join::encode_request(&JoinRequest { id: node.node, profile, replace: false, token: None });
    let response = server.send("POST", "/v1/cluster/nodes", &[], request).await;
    ControlState::decode(join::decode_answer(&response.body).expect("an answer").into())
        .expect("a control state")
}

#[test]
fn expired_join_token_gets_nothing_and_makes_no_node_dial() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        let header = format!("Authorization: Bearer {}", join_token(&server, "1ms").await);
        while server.send("GET", "/v1/cluster", &[&header], "").await.status != 401 {}
        let target = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = target.local_addr().expect("an address").to_string();
        for id in [server.started.node, flotilla_types::NodeId(7)] {
            let request = JoinRequest {
                id,
                profile: NodeProfile::new("n", &address, &address),
                replace: false,
                token: None,
            };
            assert_eq!(
                server
                    .send("POST", "/v1/cluster/nodes", &[&header], join::encode_request(&request))
                    .await
                    .status,
                401
            );
        }
        target.set_nonblocking(true).expect("a socket");
        assert!(target.accept().is_err());
        server.stop().await;
    });
}

#[test]
fn no_document_contains_the_key_of_the_authority() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        server.ask_until(200, "GET", "/ca.pem", "").await;
        // The secret number in PKCS #8.
        let secret = control_state(&server).await.authorities[0].private_key.slice(36..48);
        let hex = secret.iter().map(|byte| format!("{byte:02x}")).collect();
        let numbers = json!(secret[..]).to_string().replace(['[', ']'], "");
        let forms = [BASE64_STANDARD.encode(&secret), hex, numbers];
        for path in [
            "/v1/cluster",
            "/v1/stats",
            "/metrics",
            "/ca.pem",
            "/v1/users",
            "/v1/cluster/join-tokens",
        ] {
            let text = server.ask_until(200, "GET", path, "").await.replace([' ', '\n'], "");
            assert!(!forms.iter().any(|form| text.contains(form)), "{path}");
        }
        server.stop().await;
    });
}

/// The authority's certificate is public, so an impostor can present it.
#[test]
fn impostor_does_not_get_the_join_token() {
    on_one_thread(async |directory| {
        let server = start(config(&directory.path().join("n1"), |_| ())).await.expect("a start");
        let token = join_token(&server, "never").await;
        let authority =
            CertificateDer::from_pem_slice(server.ask("GET", "/ca.pem", "").await.1.as_bytes())
                .expect("PEM");
        let own = rcgen::generate_simple_self_signed([flotilla_client::CLUSTER_NAME.to_owned()])
            .expect("a certificate");
        let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).expect("a key");
        let tls = rustls::ServerConfig::builder_with_provider(Arc::new(
            rustls::crypto::aws_lc_rs::default_provider(),
        ));
        let tls = tls
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(vec![own.cert.der().clone(), authority], key);
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let url = format!("http://{}", listener.local_addr().expect("an address"));
        let impostor = async {
            let (stream, _) = listener.accept().await.expect("a connection");
            let error = TlsAcceptor::from(Arc::new(tls.expect("a matching key")))
                .accept(stream)
                .await
                .expect_err("the node must refuse");
            assert!(
                error.to_string().contains("received fatal alert"),
                "the node uses TLS despite http://, but: {error}"
            );
        };
        let joiner = config(&directory.path().join("n2"), |s| {
            s.join = Some(vec![url]);
            s.join_token = Some(token);
        });
        assert!(tokio::join!(start(joiner), impostor).0.is_err());
        server.stop().await;
    });
}

#[test]
fn members_find_each_other_by_their_keys_after_a_rotation() {
    on_one_thread(async |directory| {
        let start = async |name: &str, join, token| {
            let config = config(&directory.path().join(name), |s| {
                s.join = join;
                s.join_token = token;
                // The first node then has a quorum without the second.
                s.replicas = Some(1);
                s.shards = Some(1);
            });
            start(ServerConfig { accepts_plain_links: false, ..config }).await.expect("a start")
        };
        let first = start("n1", None, None).await;
        let token = join_token(&first, "never").await;
        let second = start("n2", Some(first.url()), Some(token.clone())).await;
        second.ask_until(200, "POST", "/v1/cluster/authority", "").await;
        second.ask_until(200, "POST", "/v1/cluster/authority?finish=true", "").await;
        while second.ask("GET", "/v1/cluster/join-tokens", "").await.1.trim() != "[]" {}
        second.put("k", "v").await;
        second.stop().await;
        first.stop().await;
        // Both get new ports. The token is revoked and names the retired authority.
        let first = start("n1", None, None).await;
        let second = start("n2", Some(first.url()), Some(token)).await;
        assert_eq!(second.read("k").await, "v");

        let link_is_down = format!("flotilla_link_up{{peer=\"{}\"}} 0", second.started.name);
        second.stop().await;
        while !first.ask("GET", "/metrics", "").await.1.contains(&link_is_down) {}
        first.ask_until(200, "POST", "/v1/cluster/authority", "").await;
        assert_eq!(
            first.ask("POST", "/v1/cluster/authority?finish=true", "").await.0,
            409,
            "a member would miss the rotation"
        );
        first.stop().await;
    });
}

#[test]
fn only_a_member_starts_without_the_file_of_its_token() {
    on_one_thread(async |directory| {
        let [first, second] = ["first", "second"].map(|name| directory.path().join(name));
        let member = start(config(&first, |_| ())).await.expect("a start");
        let join = || Some(vec![format!("http://{}", member.started.http)]);
        let deleted = || {
            config(&second, |s| {
                s.join = join();
                s.join_token = Some(format!("@{}/token", second.display()));
            })
        };
        let missing = flotilla_config::Settings {
            data_dir: Some(second.clone()),
            join: join(),
            join_token: Some("@/no/token".to_owned()),
            ..Default::default()
        };
        assert!(missing.check().is_err_and(|error| error.to_string().contains("cannot read")));
        // A failed join leaves such a directory.
        drop(DataDir::open(&second, Formats { min: 1, max: 1 }, 1).expect("a new directory"));
        let error = start(deleted()).await.err().expect("no join");
        assert!(error.to_string().contains("cannot read"), "{error}");

        start(config(&second, |s| s.join = join())).await.expect("a join").stop().await;
        start(deleted()).await.expect("a restart");
    });
}

#[test]
fn unauthenticated_clients_cannot_flood_the_audit_log() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        for _ in 0..50 {
            assert_eq!(
                server.ask("DELETE", &format!("/v1/users/{}?x=1", "u".repeat(9_000)), "").await.0,
                400
            );
        }
        server.ask_until(200, "POST", "/v1/users", r#"{"name":"shop"}"#).await;
        let log =
            || std::fs::read_to_string(directory.path().join("audit.log")).unwrap_or_default();
        while !log().contains("user shop") {
            tokio::task::yield_now().await;
        }
        assert!(log().len() < 9_000, "{}", log());
        server.stop().await;
    });
}

#[test]
fn stopping_node_answers_the_first_request_of_a_connection() {
    on_one_thread(async |directory| {
        let server = start(config(directory.path(), |_| ())).await.expect("a start");
        let address = server.started.http;
        server.put("k", "v").await;
        let mut client = TcpStream::connect(address).await.expect("it listens");
        // Connections are accepted in order.
        server.ask("GET", "/livez", "").await;
        let request = async {
            while TcpStream::connect(address).await.is_ok() {}
            client
                .write_all(b"DELETE /v1/kv/k HTTP/1.1\r\nHost: localhost\r\n\r\n")
                .await
                .expect("it is open");
            let mut response = String::new();
            client.read_to_string(&mut response).await.expect("it is open");
            assert!(response.starts_with("HTTP/1.1 "), "{response}");
        };
        tokio::join!(server.stop(), request);
    });
}
