//! The address of a Sentinel stands for its primary.

use super::source::Source;
use super::{assert_outcome, import, interrupt};
use crate::cluster::TestCluster;

fn sentinel(cluster: &TestCluster, primary: &Source) -> Source {
    let config = format!("sentinel monitor first 127.0.0.1 {} 1\n", primary.address.port());
    std::fs::write(cluster.path("sentinel.conf"), config).expect("written");
    Source::start(cluster, "sentinel.conf --sentinel")
}

#[test]
#[ignore = "needs redis-server"]
fn primary_is_found_with_any_passwords() {
    let cluster = TestCluster::small();
    let mut primary = Source::start(&cluster, "");
    primary.add_strings("key", 10);
    let mut sentinel = sentinel(&cluster, &primary);
    let named = format!("copying its primary, {}", primary.address);
    assert_outcome(import(&cluster, &sentinel.url()), 0, &named);
    primary.assert_copied(&cluster);

    primary.redis.run("CONFIG SET requirepass secret");
    let url = format!("redis://:secret@{}", sentinel.address);
    let run = |flags| import(&cluster, &format!("{url} {flags}"));
    assert_outcome(run(""), 0, &named);
    sentinel.redis.run("ACL SETUSER default >other");
    assert_outcome(run(""), 1, "WRONGPASS");
    assert_outcome(run("--from-sentinel-password other"), 0, &named);
    sentinel.redis.run("ACL SETUSER default >secret");

    let second = Source::start(&cluster, "");
    sentinel.redis.run(&format!("SENTINEL MONITOR second 127.0.0.1 {} 1", second.address.port()));
    assert_outcome(run(""), 1, "--from-master");
    assert_outcome(run("--from-master third"), 1, "second");
    assert_outcome(run("--from-master first"), 0, &named);
}

#[test]
#[ignore = "needs redis-server"]
fn follow_fails_if_the_sentinel_names_another_primary() {
    let cluster = TestCluster::small();
    let [mut old, new] = [(); 2].map(|()| Source::start(&cluster, ""));
    let mut sentinel = sentinel(&cluster, &old);
    let follower = old.follow_through(&cluster, &sentinel.url(), |_| ());
    sentinel.redis.run("SENTINEL REMOVE first");
    sentinel.redis.run(&format!("SENTINEL MONITOR first 127.0.0.1 {} 1", new.address.port()));
    assert_outcome(interrupt(follower), 1, "after a failover");
}
