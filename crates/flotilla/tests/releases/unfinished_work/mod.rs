//! Clusters that were killed under load: with prepared transactions, with one split that copies and
//! one whose source has released its slots, with receipts, and with held upgrades.

pub(super) mod ledger;
pub(super) mod open_work;

use super::cluster::items;
use super::content::{Content, Preserved};
use super::stored_data::assert_opens_whole;
use super::{
    RELEASE_02, RELEASE_03, RELEASE_04, RELEASE_05, RELEASE_06, RELEASE_07, current_binary,
};
use crate::cluster::TestCluster;
use ledger::Ledger;
use open_work::OpenWork;

/// Only clusters at this format level write receipts.
pub(super) const LEVEL_OF_RECEIPTS: u32 = 2;
/// Each of the two first shards splits.
const SHARDS_AFTER_SPLITS: usize = 4;

/// A cluster that one release has written last.
#[derive(Clone, Copy, Debug)]
pub(super) struct Fixture {
    pub(super) release: &'static str,
    pub(super) name: &'static str,
    /// If it is below the release's own level, the upgrade is held.
    pub(super) level: u32,
}

/// The release that began each format level, from level 1.
pub(super) const RELEASES_BY_LEVEL: [&str; 6] =
    [RELEASE_02, RELEASE_03, RELEASE_04, RELEASE_05, RELEASE_06, RELEASE_07];

pub(super) const FIXTURES: [Fixture; 12] = [
    Fixture { release: RELEASE_02, name: "three-busy", level: 1 },
    Fixture { release: RELEASE_03, name: "three-busy", level: 2 },
    Fixture { release: RELEASE_04, name: "three-busy", level: 3 },
    Fixture { release: RELEASE_05, name: "three-busy", level: 4 },
    Fixture { release: RELEASE_06, name: "three-busy", level: 5 },
    Fixture { release: RELEASE_07, name: "three-busy", level: 6 },
    Fixture { release: RELEASE_03, name: "three-held-at-1", level: 1 },
    Fixture { release: RELEASE_04, name: "three-held-at-2", level: 2 },
    Fixture { release: RELEASE_05, name: "three-held-at-3", level: 3 },
    Fixture { release: RELEASE_06, name: "three-held-at-4", level: 4 },
    Fixture { release: RELEASE_07, name: "three-held-at-5", level: 5 },
    Fixture { release: RELEASE_07, name: "three-held-at-2", level: 2 },
];

impl Fixture {
    /// The level that the held upgrade would reach.
    pub(super) fn held_level(self) -> Option<u32> {
        let (own_level, _) =
            (1..).zip(RELEASES_BY_LEVEL).find(|(_, release)| *release == self.release)?;
        (own_level > self.level).then_some(own_level)
    }

    /// Checks that the stopped nodes have each case.
    pub(super) fn assert_is_in(self, cluster: &TestCluster) {
        let work = OpenWork::find(cluster);
        assert!(work.has_transaction_and_splits(), "{self:?}: {work:?}");
        let has_receipts = work.receipts > 0 && !work.empty_receipts.is_empty();
        assert_eq!(has_receipts, self.level == LEVEL_OF_RECEIPTS, "{self:?}: {work:?}");
        assert_eq!((work.format_level, work.held_level), (self.level, self.held_level()));
    }

    pub(super) fn unpack(self) -> TestCluster {
        let mut cluster = TestCluster::unpack(self.release, self.name);
        self.assert_is_in(&cluster);
        cluster.add_redis_listeners();
        cluster
    }
}

/// Checks the writes of the clients, and waits for the end of both splits.
pub(super) fn assert_work_ends(cluster: &TestCluster) {
    cluster.lift_rate_limit();
    Ledger::load(cluster).verify(cluster);
    cluster.wait_for("the end of the splits", || {
        let status = cluster.json("/v1/cluster");
        let has_all_shards = items(&status["shards"]).len() == SHARDS_AFTER_SPLITS;
        (has_all_shards && items(&status["migrations"]).is_empty()).then_some(())
    });
}

#[test]
fn work_of_a_held_upgrade_with_receipts_ends() {
    let mut cluster = Fixture { release: RELEASE_07, name: "three-held-at-2", level: 2 }.unpack();
    cluster.start_all(current_binary());
    assert_work_ends(&cluster);
    assert_opens_whole(&mut cluster);
}

#[test]
fn backups_with_receipts_restore_whole() {
    for fixture in FIXTURES.into_iter().filter(|fixture| fixture.level == LEVEL_OF_RECEIPTS) {
        let source = fixture.unpack();
        assert!(backup_has_empty_receipt(&source), "{fixture:?}");
        let mut cluster = TestCluster::new(1);
        cluster.start_all(current_binary());
        let restore = format!("restore {}", source.path("all.backup").display());
        cluster.command_of(current_binary(), &restore);
        Content::load(&source).verify(&cluster, Preserved::Versions);
    }
}

pub(super) fn backup_has_empty_receipt(cluster: &TestCluster) -> bool {
    let backup = std::fs::read(cluster.path("all.backup")).expect("a backup");
    let is_in_backup = |key: &[u8]| backup.windows(key.len()).any(|bytes| bytes == key);
    OpenWork::find(cluster).empty_receipts.iter().any(|key| is_in_backup(key))
}
