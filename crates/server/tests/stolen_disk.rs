//! A thief has an old control state with the authority's key, and answers at the address of
//! `--join`.

use crate::secure::{control_state, join_token};
use crate::servers::{Server, config, on_one_thread, start};
use flotilla_api::Token;
use flotilla_control::{ControlState, JoinToken, User};
use flotilla_http::join;
use flotilla_protocol::access::{Rights, TokenHash};
use rcgen::{CertificateParams, DnType, Issuer, KeyPair};
use serde_json::{Value, json};
use std::cell::Cell;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

struct FakeSeed {
    url: Vec<String>,
    /// Connections that have ended.
    served: Rc<Cell<usize>>,
}

impl FakeSeed {
    /// Answers all requests with `body`, under a certificate of the stolen authority.
    async fn start(stolen: &ControlState, body: Value) -> FakeSeed {
        let (authority, key) =
            (&stolen.authorities[0], KeyPair::generate().expect("random numbers"));
        let mut issuer = CertificateParams::default();
        issuer
            .distinguished_name
            .push(DnType::CommonName, format!("Flotilla cluster {}", stolen.cluster));
        let issuer =
            Issuer::new(issuer, KeyPair::try_from(&authority.private_key[..]).expect("a key"));
        let own = CertificateParams::new([flotilla_client::CLUSTER_NAME.to_owned()])
            .and_then(|own| own.signed_by(&key, &issuer));
        let chain =
            vec![own.expect("a certificate").der().clone(), authority.certificate.to_vec().into()];
        let tls = rustls::ServerConfig::builder_with_provider(Arc::new(
            rustls::crypto::aws_lc_rs::default_provider(),
        ));
        let tls = tls
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_no_client_auth()
            .with_single_cert(chain, key.serialize_der().try_into().expect("a key"));
        let acceptor = TlsAcceptor::from(Arc::new(tls.expect("a matching key")));
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let seed = FakeSeed {
            url: vec![format!("https://{}", listener.local_addr().expect("an address"))],
            served: Rc::default(),
        };
        let (served, response) = (
            Rc::clone(&seed.served),
            format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.to_string().len()),
        );
        tokio::task::spawn_local(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let answer = async {
                    let mut stream = acceptor.accept(stream).await?;
                    stream.read_u8().await?;
                    stream.write_all(response.as_bytes()).await?;
                    stream.read_to_end(&mut Vec::new()).await
                };
                drop(answer.await);
                served.set(served.get() + 1);
            }
        });
        seed
    }
}

/// A member whose cluster is down, after the theft and the revocation of its token.
struct Victim {
    data_dir: PathBuf,
    stolen: ControlState,
    revoked_token: String,
    /// Created while the member was down.
    new_token: String,
}

impl Victim {
    async fn create(directory: &Path, rotates_authority: bool) -> Victim {
        // With one replica, the first node has a quorum without the second.
        let first = config(&directory.join("n1"), |s| s.replicas = Some(1));
        let first = start(first).await.expect("a start");
        let (revoked_token, data_dir) = (join_token(&first, "never").await, directory.join("n2"));
        let second =
            start(config(&data_dir, |s| s.join = Some(first.url()))).await.expect("a start");
        let stolen = control_state(&first).await;
        if rotates_authority {
            second.ask_until(200, "POST", "/v1/cluster/authority", "").await;
            second.ask_until(200, "POST", "/v1/cluster/authority?finish=true", "").await;
        }
        second.ask_until(200, "POST", "/v1/cluster/join-tokens?rotate=true", "").await;
        second.ask_until(200, "POST", "/v1/users", r#"{"name":"last"}"#).await;
        while !has_user(&second, "last").await {}
        second.stop().await;
        let new_token = join_token(&first, "never").await;
        first.stop().await;
        Victim { data_dir, stolen, revoked_token, new_token }
    }

    /// Whether the member, started with `token`, adopts a control state that lists the token
    /// `listed`.
    async fn adopts(&self, token: &str, listed: &str) -> bool {
        let (mut forged, hash) =
            (self.stolen.clone(), TokenHash(Token::parse(listed).expect("a token").sha256()));
        forged.epoch += 500;
        forged.join_tokens = vec![JoinToken { hash, expires_at: None }];
        forged.users.insert("thief".to_owned(), User::with_token(Rights::ADMIN, hash));
        let seed = FakeSeed::start(
            &self.stolen,
            serde_json::from_slice(&join::encode_answer(&forged.encode())).expect("JSON"),
        )
        .await;
        let member = restart(&self.data_dir, &seed, token).await;
        // It asks while it starts, then every few seconds. From the third time on, it misses the
        // control leader.
        while seed.served.get() < 4 && !has_user(&member, "thief").await {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let has_adopted = has_user(&member, "thief").await;
        member.stop().await;
        has_adopted
    }
}

async fn has_user(server: &Server, name: &str) -> bool {
    server.ask("GET", "/v1/users", "").await.1.contains(name)
}

async fn restart(data_dir: &Path, seed: &FakeSeed, token: &str) -> Server {
    start(config(data_dir, |s| {
        s.join = Some(seed.url.clone());
        s.join_token = Some(token.to_owned());
    }))
    .await
    .expect("a start")
}

#[test]
fn seed_must_know_a_token_that_is_newer_than_the_member() {
    on_one_thread(async |directory| {
        let victim = Victim::create(directory.path(), false).await;
        assert!(!victim.adopts(&victim.revoked_token, &victim.revoked_token).await);
        assert!(!victim.adopts(&victim.new_token, &victim.revoked_token).await);
        assert!(
            victim.adopts(&victim.new_token, &victim.new_token).await,
            "only the real cluster knows this hash"
        );
    });
}

#[test]
fn retired_authority_is_not_believed() {
    on_one_thread(async |directory| {
        let victim = Victim::create(directory.path(), true).await;
        assert!(!victim.adopts(&victim.new_token, &victim.new_token).await);
    });
}

#[test]
fn seed_cannot_block_a_start_by_posing_as_another_cluster() {
    for rotates_authority in [false, true] {
        on_one_thread(async |directory| {
            let victim = Victim::create(directory.path(), rotates_authority).await;
            let seed = FakeSeed::start(
                &victim.stolen,
                json!({"cluster_id": flotilla_types::ClusterId(7).to_string()}),
            )
            .await;
            restart(&victim.data_dir, &seed, &victim.revoked_token).await.stop().await;
        });
    }
}
