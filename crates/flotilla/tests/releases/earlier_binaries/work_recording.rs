//! Lets earlier releases leave unfinished work, and records it.
//!
//! The moment with all kinds of work is short. So the recorder reads the log of a node until it
//! has a release of slots. Then it lets the nodes run in short slices, examines their files while
//! they are frozen, and kills them when these have all cases.

use super::recording::record;
use super::{binary_of, commit_of};
use crate::cluster::TestCluster;
use crate::releases::content::Content;
use crate::releases::unfinished_work::ledger::{Clients, Ledger};
use crate::releases::unfinished_work::open_work::OpenWork;
use crate::releases::unfinished_work::{
    FIXTURES, Fixture, LEVEL_OF_RECEIPTS, RELEASES_BY_LEVEL, backup_has_empty_receipt,
};
use flotilla_protocol::migration::MigrationStep;
use flotilla_protocol::transaction::ShardWrite;
use flotilla_state_machine::{Item, Mutations};
use flotilla_storage::disk::FileDisk;
use flotilla_storage::log;
use flotilla_storage::verify::Silent;
use flotilla_types::{Entry, ShardId};
use std::path::Path;
use std::time::Duration;

const CLUSTERS_MAX: usize = 20;
const KILLS_MAX: usize = 30;
const SLICE: Duration = Duration::from_millis(4);
const SLICES_MAX: usize = 30;
const READS_MAX: usize = 100_000;

#[test]
#[ignore = "needs the binaries of earlier releases"]
fn record_unfinished_work() {
    for fixture in FIXTURES {
        record(fixture.release, fixture.name, || write_unfinished_work(fixture));
    }
}

/// Three killed nodes that have each case of the fixture.
fn write_unfinished_work(fixture: Fixture) -> TestCluster {
    let cluster = (0..CLUSTERS_MAX).find_map(|_| try_write(fixture)).expect("the right moment");
    fixture.assert_is_in(&cluster);
    cluster
}

fn try_write(fixture: Fixture) -> Option<TestCluster> {
    let binary = &binary_of(commit_of(fixture.release));
    let mut cluster = TestCluster::new(3);
    for node in 0..cluster.size() {
        // The recorder must be faster than the nodes.
        cluster.nodes.spec_mut(node).wrapper = vec!["nice".into()];
    }
    // The clients need lists, which level 1 does not have.
    if fixture.level > 1 {
        cluster.add_redis_listeners();
    }
    cluster.start_all(&binary_of(commit_of(RELEASES_BY_LEVEL[fixture.level as usize - 1])));
    let mut content = Content::default();
    content.write(&cluster, "a");
    if fixture.held_level().is_some() {
        cluster.stop_all();
        cluster.start_all(binary);
        let hold = || cluster.try_command(binary, "cluster finish-upgrade --hold").0;
        cluster.wait_for("a held upgrade", || (hold() == 0).then_some(()));
    }
    content.write(&cluster, "b");
    content.fill_shard_0(&cluster);
    content.save(&cluster);
    if fixture.level == LEVEL_OF_RECEIPTS {
        back_up_with_empty_receipt(&mut cluster, binary);
    }
    kill_during_splits(&mut cluster, binary).then_some(cluster)
}

/// A node writes an empty receipt if a leader dies before it has committed a call.
fn back_up_with_empty_receipt(cluster: &mut TestCluster, binary: &Path) {
    for round in 0..KILLS_MAX {
        let clients = Clients::start(cluster, &format!("scratch/{round}"));
        cluster.kill(round % cluster.size());
        cluster.start_all(binary);
        clients.stop();
        cluster.ask("DELETE /v1/kv?prefix=scratch/", "", b"");
        let _ = std::fs::remove_file(cluster.path("all.backup"));
        cluster.command_of(binary, "backup all.backup");
        signal_all(cluster, libc::SIGSTOP);
        let is_done = backup_has_empty_receipt(cluster);
        signal_all(cluster, libc::SIGCONT);
        if is_done {
            return;
        }
    }
    panic!("no call was cancelled");
}

/// Shard 0 copies for long, and shard 1 releases its slots meanwhile. Returns whether the kill has
/// met that moment.
fn kill_during_splits(cluster: &mut TestCluster, binary: &Path) -> bool {
    let split = |shard: u32| {
        // A split is refused while the leader changes.
        let start = || cluster.try_command(binary, &format!("cluster split {shard} --no-wait")).0;
        cluster.wait_for("a split", || (start() == 0).then_some(()));
    };
    cluster.ask("POST /v1/cluster/rebalance?bytes_per_second=128KiB", "", b"");
    split(0);
    let clients = Clients::start(cluster, Ledger::PREFIX);
    split(1);
    let log = FileDisk::read_only(cluster.path("n1/log"));
    // A pause between two reads could miss the moment.
    assert!((0..READS_MAX).any(|_| has_release(&log)), "no split has ended");
    for _ in 0..SLICES_MAX {
        signal_all(cluster, libc::SIGSTOP);
        let work = OpenWork::find(cluster);
        if work.has_transaction_and_splits() || work.has_ended_split {
            break;
        }
        signal_all(cluster, libc::SIGCONT);
        std::thread::sleep(SLICE);
    }
    cluster.kill_all();
    clients.stop().save(cluster);
    OpenWork::find(cluster).has_transaction_and_splits()
}

/// Whether shard 1 is asked to release slots. It ignores that while a transaction locks them.
fn has_release(log: &FileDisk) -> bool {
    let replicas = log::verify(log, &mut Silent).recovered.unwrap_or_default().replicas;
    let source = replicas.iter().find(|(key, _)| key.group == ShardId(1).group());
    source.is_some_and(|(_, replica)| replica.entries.iter().any(is_release))
}

fn is_release(entry: &Entry) -> bool {
    use MigrationStep::{CheckedRelease, Release};
    let Ok(mut items) = Mutations::decode(entry.data.clone()) else { return false };
    while let Ok(Some(item)) = items.next_item() {
        if let Item::ShardWrite(step) = item
            && let ShardWrite::Migrate(Release { .. } | CheckedRelease { .. }) = *step
        {
            return true;
        }
    }
    false
}

fn signal_all(cluster: &TestCluster, signal: i32) {
    for node in 0..cluster.size() {
        cluster.nodes.signal(node, signal);
    }
}
