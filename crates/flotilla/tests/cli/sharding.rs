//! Commands that split and merge shards.

use super::{TestCluster, flotilla, wait_for};

#[test]
fn split_and_merge_change_the_shards_and_keep_the_keys() {
    let cluster = TestCluster::start_with(3, &["--shards", "2"]);
    let endpoints = cluster.endpoints();
    let run = |arguments: &[&str]| flotilla(&[arguments, &["--endpoint", &endpoints]].concat());
    let first_slots =
        || Vec::from_iter(cluster.status().shards.iter().map(|shard| (shard.id.0, shard.slots[0])));
    for key in ["a", "b", "c", "d", "e", "f"] {
        assert_eq!(run(&["put", key, key]).0, 0);
    }
    let keys = run(&["export"]).1;
    assert_eq!(keys.lines().count(), 6, "{keys}");

    let plan = wait_for("plan", || {
        Some(run(&["cluster", "split", "0", "--dry-run"])).filter(|output| output.0 == 0)
    })
    .1;
    assert!(
        plan.starts_with("slots 4096-8191 would move from s0 to s2")
            && plan.ends_with("would have 3 shards\n"),
        "{plan}"
    );
    assert_eq!(first_slots(), [(0, 0), (1, 8192)]);
    assert_eq!(
        cluster.command(&["split", "0"]),
        "slots 4096-8191 moved from s0 to s2\nthe cluster has 3 shards\n"
    );
    assert_eq!(cluster.command(&["split", "0", "--slot", "4096"]), "the cluster has 3 shards\n");
    assert_eq!(first_slots(), [(0, 0), (2, 4096), (1, 8192)]);

    cluster.wait_settled();
    let (code, _, error) = run(&["cluster", "merge", "0", "1"]);
    assert!(code == 1 && error.contains("only neighbors can merge"), "{error}");
    assert!(cluster.command(&["merge", "s0", "s2"]).ends_with("the cluster has 2 shards\n"));
    // The shard that is gone did not merge with this one.
    let gone = if first_slots()[0].0 == 0 { "2" } else { "0" };
    let (code, _, error) = run(&["cluster", "merge", gone, "1"]);
    assert!(code != 0 && error.contains("unknown shard"), "{error}");

    assert_eq!(
        cluster.command(&["split", "--total", "7", "--dry-run"]),
        "the cluster would have 8 shards\n"
    );
    assert!(cluster.command(&["split", "--total", "4"]).ends_with("the cluster has 4 shards\n"));
    assert_eq!(run(&["export"]).1, keys);
}

#[test]
fn set_shards_makes_a_cluster_compact_and_spreads_it_again() {
    let mut cluster = TestCluster::start_with(3, &[]);
    let leaders = |cluster: &TestCluster| {
        cluster.status().nodes.iter().filter(|node| node.leaders > 0).count()
    };
    for key in ["a", "b", "c", "d", "e", "f"] {
        assert_eq!(cluster.run(&["put", key, key]).0, 0);
    }
    let keys = cluster.run(&["export"]).1;
    assert!(cluster.run(&["doctor"]).1.contains("`flotilla cluster set-shards 1`"));
    for count in ["0", "16385", "x"] {
        let (code, _, error) = cluster.run(&["cluster", "set-shards", count]);
        assert!(code == 2 && error.contains(count), "{error}");
    }
    let plan = cluster.command(&["set-shards", "1", "--dry-run"]);
    assert_eq!(plan, "the cluster would have 1 shard\nits minimum would be 1\n");
    assert!(cluster.command(&["status"]).contains("keeps at least 6 shards\n"));

    let output = cluster.command(&["set-shards", "1"]);
    assert!(output.ends_with("the cluster has 1 shard\nits minimum is now 1\n"), "{output}");
    cluster.kill_all();
    for node in 0..3 {
        cluster.restart(node);
    }
    cluster.wait_settled();
    let status = cluster.command(&["status"]);
    assert!(status.contains("the cluster is compact: n"), "{status}");
    assert_eq!(cluster.run(&["export"]).1, keys);

    assert!(cluster.command(&["set-shards", "6"]).contains("the cluster has 6 shards\n"));
    cluster.wait_for("three leaders", || (leaders(&cluster) == 3).then_some(()));
    assert_eq!(cluster.run(&["export"]).1, keys);

    cluster.command(&["split", "--total", "6"]);
    let (_, output, warning) = cluster.run(&["cluster", "set-shards", "1", "--dry-run"]);
    assert!(warning.contains("split --total 0"), "{output}{warning}");
}

#[test]
fn waiting_set_shards_does_not_undo_a_later_one() {
    let mut cluster = TestCluster::start_with(3, &[]);
    // No shard splits or merges while one of its replicas is down.
    cluster.kill(2);
    let is_down = || cluster.status().nodes.iter().any(|node| node.state == "down");
    cluster.wait_for("a node that is down", || is_down().then_some(()));
    let endpoints = cluster.endpoints();
    let first = std::thread::spawn(move || {
        flotilla(&["cluster", "set-shards", "1", "--endpoint", &endpoints])
    });
    cluster.wait_for("the first minimum", || (cluster.status().shards_min == 1).then_some(()));
    cluster.command(&["set-shards", "6", "--no-wait"]);
    cluster.wait_for("the end of the first command", || first.is_finished().then_some(()));
    let (code, _, error) = first.join().unwrap();
    assert!(code != 0 && error.contains("has changed the minimum to 6"), "{error}");
    assert_eq!(cluster.status().shards_min, 6);
}
