//! The benchmark's gRPC client, against a real etcd.
#![allow(clippy::disallowed_methods, reason = "real processes and files")]

use clap::Parser;
use flotilla_harness::options::Options;
use flotilla_harness::scenario::compare_etcd::grpc::EtcdGrpc;
use flotilla_harness::scenario::compare_etcd::{Api, Store};
use flotilla_harness::servers::Servers;
use flotilla_load::Transport;

#[tokio::test]
#[ignore = "needs etcd-server"]
async fn only_successful_calls_count() {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let etcd = Servers::etcd(directory.path()).await.expect("etcd starts");
    let store = Store::new("etcd", Api::Grpc, &etcd.addresses);
    let send = async |is_put, value_bytes| {
        let options = Options { value_bytes, ..Options::parse_from(["flotilla-harness"]) };
        let mut client = EtcdGrpc::new(&store.plan(&options, 0, 1), etcd.addresses[0]);
        let mut connection = client.connect().await.expect("a connection");
        let mut result = 0;
        client.queue(is_put, || 7);
        client.exchange(&mut connection, |status, _| result = status).await.expect("a response");
        result
    };
    let put = async |value_bytes| send(true, value_bytes).await;
    let get = async |value_bytes| send(false, value_bytes).await;

    assert_eq!(get(256).await, 404, "an absent key");
    for value_bytes in [0, 256, 100_000] {
        assert_eq!(put(value_bytes).await, 200);
        assert_eq!(get(value_bytes).await, 200);
    }
    assert_eq!(get(256).await, 404, "another value");
    assert_eq!(put(1_700_000).await, 503, "above etcd's limit of 1.5 MiB");
}
