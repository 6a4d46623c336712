//! Members that dial an address at which an empty node has taken the place of their peer.

use super::*;

/// Up to release 0.4.0, a member ends the handshake at the wrong key, and sends no hello.
async fn dial_without_hello(address: &str) {
    let [own, expected] = [(); 2].map(|()| NodeKey::generate().expect("a key"));
    let stream = TcpStream::connect(address).await.expect("it listens");
    let error = own.connect(stream, expected.public()).await.expect_err("it has another key");
    assert!(NodeKey::is_other_key(&error), "{error}");
}

#[test]
fn refused_handshake_is_a_claim_before_a_cluster_is_created() {
    run(|| async {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let address = listener.local_addr().expect("an address").to_string();
        let acceptor = NodeKey::generate().expect("a key").acceptor().expect("a usable key");
        let (claim, ()) =
            tokio::join!(wait_for_claim(&listener, &acceptor), dial_without_hello(&address));
        assert_eq!(claim.http, None);
    });
}

#[test]
fn refused_handshake_is_a_claim_on_a_running_node() {
    run(|| async {
        let node = End::new(1);
        assert!(!node.links.is_claimed());
        dial_without_hello(&node.address.address).await;
        assert_eq!(node.links.claimed().await.http, None);
    });
}
