//! Three nodes of each release open whole: with all nodes, without one, and with kills during their
//! first start.

use super::{RELEASES, binary_of, commit_of, write_cluster};
use crate::cluster::TestCluster;
use crate::releases::cluster::items;
use crate::releases::content::{Content, Preserved};
use crate::releases::first_start::{
    LEVEL_OF_COPY_DETECTION, interrupt_start, start_without_first_node,
};
use crate::releases::stored_data::assert_opens_whole;
use crate::releases::unfinished_work::ledger::{Clients, Ledger};
use crate::releases::unfinished_work::{FIXTURES, Fixture, assert_work_ends};
use crate::releases::{NEWEST_LEVEL, PREVIOUS_LEVEL, RELEASE_01, current_binary};
use flotilla_local_cluster::polling::wait_blocking;
use flotilla_types::Rng;
use std::time::Duration;

/// A leader begins its first scrub after 7.5 minutes.
const SCRUB_TIME_MAX: Duration = Duration::from_mins(20);

/// Lets `start` run the fixtures with unfinished work, and one of 0.1, which has no such work.
fn assert_fixtures_open(case: &str, mut start: impl FnMut(&mut TestCluster)) {
    assert_01_opens(case, &mut start);
    for fixture in FIXTURES {
        assert_opens(fixture, case, &mut start);
    }
}

fn assert_01_opens(case: &str, start: impl FnOnce(&mut TestCluster)) {
    let mut cluster = TestCluster::unpack(RELEASE_01, "three-killed");
    start(&mut cluster);
    assert_opens_whole(&mut cluster);
    println!("{RELEASE_01}/three-killed {case}: whole");
}

fn assert_opens(fixture: Fixture, case: &str, start: impl FnOnce(&mut TestCluster)) {
    let mut cluster = fixture.unpack();
    start(&mut cluster);
    cluster.start_all(current_binary());
    assert_work_ends(&cluster);
    assert_opens_whole(&mut cluster);
    println!("{}/{} {case}: whole", fixture.release, fixture.name);
}

/// Its name makes it the first test, so that the others run while it waits.
#[test]
#[ignore = "long"]
fn all_scrubs_agree() {
    let mut clusters = vec![TestCluster::unpack(RELEASE_01, "three-killed")];
    clusters[0].start_all(current_binary());
    for fixture in FIXTURES.into_iter().filter(|fixture| fixture.held_level().is_none()) {
        let mut cluster = fixture.unpack();
        cluster.start_all(current_binary());
        assert_work_ends(&cluster);
        clusters.push(cluster);
    }
    for (release, cluster) in RELEASES.into_iter().zip(clusters) {
        let has_agreed = |shard: &serde_json::Value| {
            let scrub = &shard["scrub"]["last"];
            assert!(scrub["result"] != "differed" && scrub["result"] != "undecided", "{shard}");
            scrub["result"] == "agreed" && scrub["copies"] == cluster.size()
        };
        let probe = || items(&cluster.json("/v1/cluster")["shards"]).iter().all(has_agreed);
        wait_blocking("scrubs", SCRUB_TIME_MAX, || probe().then_some(())).expect(release);
        println!("{release}: the scrubs of all shards agree");
    }
}

#[test]
#[ignore = "long"]
fn fixtures_open_with_all_nodes() {
    assert_fixtures_open("with all nodes", |_| {});
}

#[test]
#[ignore = "long"]
fn fixtures_of_early_levels_open_with_a_majority() {
    assert_01_opens("without n1", start_without_first_node);
    for fixture in FIXTURES.into_iter().filter(|fixture| fixture.level < LEVEL_OF_COPY_DETECTION) {
        assert_opens(fixture, "without n1", start_without_first_node);
    }
}

#[test]
#[ignore = "long"]
fn fixtures_of_later_levels_open_after_a_recovery() {
    for fixture in FIXTURES.into_iter().filter(|fixture| fixture.level >= LEVEL_OF_COPY_DETECTION) {
        assert_opens(fixture, "without n1", start_without_first_node);
    }
}

#[test]
#[ignore = "long"]
fn fixtures_open_after_kills_during_the_first_start() {
    let mut rng = Rng::new(2);
    assert_fixtures_open("after kills", |cluster| interrupt_start(cluster, &mut rng));
}

/// These files are not copies, so they need no recovery.
#[test]
#[ignore = "needs the binaries of earlier releases"]
fn majority_opens_whole_and_the_last_node_catches_up() {
    for release in RELEASES {
        let mut cluster = write_cluster(commit_of(release), "three-killed", 0);
        let mut ledger = Ledger::default();
        // Release 0.1 has no transactions.
        if release != RELEASE_01 {
            cluster.start_all(&binary_of(commit_of(release)));
            let clients = Clients::start(&cluster, Ledger::PREFIX);
            cluster.kill_all();
            ledger = clients.stop();
        }
        let is_previous = cluster.marked_level(0) == PREVIOUS_LEVEL;

        for node in [2, 0] {
            cluster.launch(node, current_binary());
        }
        cluster.wait_for_level(if is_previous { PREVIOUS_LEVEL } else { NEWEST_LEVEL });
        ledger.verify(&cluster);
        let mut content = Content::load(&cluster);
        content.verify(&cluster, Preserved::Versions);
        content.write(&cluster, "c");
        content.save(&cluster);

        assert_opens_whole(&mut cluster);
        println!("{release} without n2, and after its return: whole");
    }
}

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn nodes_with_tables_and_purged_logs_open_whole() {
    for release in RELEASES {
        let mut cluster = write_cluster(commit_of(release), "three-killed", 160);
        cluster.start_all(current_binary());
        // A retry from before the upgrade takes effect only once.
        cluster.ask("POST /v1/kv/b/counter/incr", "idempotency-key: b7", b"");
        assert_opens_whole(&mut cluster);
        println!("{release} with 160 MiB: whole");
    }
}
