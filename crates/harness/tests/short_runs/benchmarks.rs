//! Each benchmark still runs, and counts what it claims to. `cargo xtask long-tests benchmarks`
//! runs these tests before a release.

use super::{expect_no_faults, run};
use clap::Parser;
use flotilla_harness::options::Options;
use flotilla_harness::scenario::compare_etcd::grpc::EtcdGrpc;
use flotilla_harness::scenario::compare_etcd::{Api, Store};
use flotilla_harness::servers::Servers;
use flotilla_load::Transport;

#[tokio::test]
#[ignore = "needs etcd-server"]
async fn only_successful_calls_to_etcd_count() {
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

/// Returns the figures of a run without faults.
fn figures(command: &str) -> serde_json::Value {
    let report = run(command);
    assert!(report.faults.is_empty(), "{}", report.text());
    report.json()["figures"].take()
}

#[test]
#[ignore = "long"]
fn backup_growth() {
    expect_no_faults("backup-growth --keys 1000 --duration 1s");
}

#[test]
#[ignore = "long"]
fn backup_cost() {
    expect_no_faults(
        "backup-cost --nodes 1 --shards 2 --clients 4 --duration 500ms --rounds 1 --keys 100",
    );
}

#[test]
#[ignore = "long"]
fn move_cost() {
    expect_no_faults("move-cost --clients 8 --keys 100 --ballast-keys 500 --pause 1s");
}

#[test]
#[ignore = "needs valkey-server, kvrocks and crates/harness/apps/install"]
fn compare_types() {
    expect_no_faults(
        "compare-types --only pipelined-set,multi-queue,lock,xreadgroup,bullmq --rounds 1 \
         --duration 200ms --clients 12 --keys 500",
    );
}

#[test]
#[ignore = "needs valkey-server"]
fn three_primaries_share_only_loads_with_many_keys() {
    let figures = figures(
        "compare-types --stores valkey-primaries --only get,costly-script,queue --rounds 1 \
         --duration 200ms --clients 12 --keys 500",
    );
    let takes_part = |load| !figures[format!("{load}: three Valkey primaries")].is_null();
    assert!(takes_part("get") && takes_part("costly-script") && !takes_part("queue"), "{figures}");
}

#[test]
#[ignore = "needs kvrocks, root and a memory cgroup"]
fn indexes_beside_kvrocks() {
    super::expect_no_faults_in_cgroups("tag-search --nodes 1 --keys 1000 --stores kvrocks");
    expect_no_faults(
        "indexed-writes --only short --nodes 1 --clients 4 --rounds 1 --short-duration 300ms \
         --stores kvrocks",
    );
    expect_no_faults("vector-search --keys 30 --rounds 3 --no-faiss --stores kvrocks");
}

#[test]
#[ignore = "needs RediSearch, sqlite3, apt's long descriptions, root and a memory cgroup"]
fn text_search() {
    super::expect_no_faults_in_cgroups(
        "text-search --packages 500 --rounds 1 --duration 0ms --http --write-rate 50 \
         --redisearch ../../target/redis-redisearch/usr/lib/redis/modules/redisearch.so",
    );
}

#[test]
#[ignore = "long"]
fn compare_builds() {
    let figures = figures(
        "compare-builds --only put,lone-set --nodes 1 --rounds 1 --duration 2s --clients 4 \
         --keys 500 --sync-time 3ms",
    );
    let lone = &figures["lone-set: Flotilla"];
    assert!(lone["syncs/op"].as_f64() >= Some(0.9), "writes share syncs: {figures}");
    assert!(lone["median ms"].as_f64() >= Some(3.0), "syncs are not slowed: {figures}");
}

#[test]
#[ignore = "long"]
fn compare_lasting() {
    let plot = tempfile::NamedTempFile::new().expect("a temporary file");
    expect_no_faults(&format!(
        "compare-lasting --nodes 1 --keys 500 --clients 2 --duration 2s --short-duration 1s \
         --plot {}",
        plot.path().display()
    ));
    let svg = std::fs::read_to_string(plot.path()).expect("the plot");
    assert_eq!(svg.matches("<polyline").count(), 2, "{svg}");
}

#[test]
#[ignore = "long"]
fn compare_sizes() {
    let figures = figures(
        "compare-sizes --only leader-get --nodes 1 --scale 3 --rounds 1 --duration 2s --clients 2 \
         --keys 500",
    );
    assert!(figures["leader-get: gain"].as_f64() > Some(0.0), "{figures}");
    assert!(figures["leader-get: large cluster"]["link writes/op"].is_number(), "{figures}");
    assert!(figures["leader-get: control"]["link writes/op"].is_null(), "{figures}");
}

#[test]
#[ignore = "needs root"]
fn round_trips() {
    let figures = figures("round-trips --only commands-preferred --rounds 1 --slowdown 20");
    let count = &figures["commands-preferred: SET at the leader, C"];
    assert!(count.as_f64() >= Some(1.0), "links or syncs are not slowed: {figures}");
}

#[test]
#[ignore = "long"]
fn many_keys() {
    expect_no_faults("many-keys --keys 100000 --rounds 1 --duration 1s");
}

/// These two jobs compare times, and have no quadratic case.
#[test]
#[ignore = "needs root, e2fsprogs, /dev/fuse and a memory cgroup"]
fn woken_pops_and_cold_pages() {
    super::expect_no_faults_in_cgroups(
        "linear-work --keys 1000 --nodes 1 --clients 4 --only woken-pop,cold-pages",
    );
}

#[test]
#[ignore = "needs valkey-server"]
fn wide() {
    expect_no_faults("wide --only hyperloglog --rounds 1 --duration 1ms --stores valkey");
}
