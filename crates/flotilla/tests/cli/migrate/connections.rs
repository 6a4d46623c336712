//! Connections to Redis that are idle, lost, or need a certificate.

use super::relay::{import_around, rewriting};
use super::source::{Source, free_address};
use super::{Identity, assert_outcome, import, key_count};
use crate::WAIT_MAX;
use crate::cluster::TestCluster;
use std::io::Read;
use std::net::TcpStream;

#[test]
#[ignore = "needs redis-server"]
fn waiting_for_the_cluster_leaves_no_connection_idle() {
    let cluster = TestCluster::small();
    let mut source = Source::start(&cluster, "");
    source.add_strings("key", 4_000);
    // Without a run_id, the import cannot connect again.
    let url = rewriting(source.address, "server", "hidden");
    let outcome = import_around(&cluster, &url, || {
        source.redis.run("CONFIG SET timeout 2");
        // The import may still be reading while the first of these is idle.
        for _ in 0..2 {
            let mut idle = TcpStream::connect(source.address).expect("a connection");
            idle.set_read_timeout(Some(WAIT_MAX)).expect("a timeout");
            assert_eq!(idle.read(&mut [0]).expect("closed"), 0);
        }
    });
    assert_outcome(outcome, 0, "");
    assert_eq!(key_count(&cluster), 4_000);
}

#[test]
#[ignore = "needs redis-server"]
fn copy_continues_at_its_cursor_after_a_lost_connection() {
    let cluster = TestCluster::small();
    let mut source = Source::start(&cluster, "");
    source.redis.run("SELECT 3");
    source.add_strings("key", 4_000);
    let outcome = import_around(&cluster, &format!("{}/3 --db 0 --json", source.url()), || {
        source.redis.run("CLIENT KILL TYPE normal");
    });
    assert!(outcome.0 == 0 && outcome.1.contains("\"written\":4000"), "{outcome:?}");
    assert_eq!(key_count(&cluster), 4_000);
}

#[test]
#[ignore = "needs redis-server"]
fn copy_does_not_continue_after_a_restart_of_redis() {
    let cluster = TestCluster::small();
    let mut source = Source::start(&cluster, "");
    source.add_strings("key", 4_000);
    let mut restarted = None;
    let outcome = import_around(&cluster, &source.url(), || {
        let address = source.address;
        drop(source);
        restarted = Some(Source::start_at(&cluster, address, "redis-server"));
    });
    assert_outcome(outcome, 1, "has restarted");
}

#[test]
#[ignore = "needs redis-server"]
fn client_certificate_is_presented() {
    let cluster = TestCluster::small();
    for name in ["server", "client"] {
        let identity = Identity::new();
        let pem = identity.certificate_pem() + &identity.key_pem();
        std::fs::write(cluster.path(name), pem).expect("written");
    }
    let tls = free_address();
    let files = "--tls-cert-file server --tls-key-file server --tls-ca-cert-file client";
    let mut source = Source::start(&cluster, &format!("--tls-port {} {files}", tls.port()));
    source.add_strings("key", 10);
    let run = |flags| import(&cluster, &format!("rediss://{tls} --from-ca server {flags}"));
    assert_outcome(run(""), 1, "--from-cert");
    assert_outcome(run("--from-cert client --from-key server"), 2, "certificate and its key");
    assert_outcome(run("--from-cert client --from-key client"), 0, "");
    source.assert_copied(&cluster);
}
