use super::*;
use crate::ControlCommand;
use flotilla_protocol::databases::{CacheRoom, DatabaseUsage, Limit, ShardUsage};
use flotilla_protocol::request::NodeProfile;
use flotilla_types::{ClusterId, GroupId, NodeId};

const MIB: u64 = 1 << 20;
const DB: Space = Space::DEFAULT;

fn set(control: &mut ControlState, database: Space, mib: u64, is_cache: bool) {
    control.apply(&ControlCommand::SetLimit {
        database,
        limit: Some(Limit { bytes_max: mib * MIB, is_cache }),
    });
}

/// Four shards with these MiB, and a limit of 100 MiB.
fn cluster(is_cache: bool, sizes: [u64; 4]) -> (ControlState, Usages) {
    let mut control =
        ControlState::genesis(ClusterId(1), NodeId(1), NodeProfile::new("n1", "h:1", "h:2"), 4, 3);
    set(&mut control, DB, 100, is_cache);
    let shard = |mib| ShardUsage {
        databases: [(DB, DatabaseUsage { bytes: mib * MIB, ..Default::default() })].into(),
        ..Default::default()
    };
    (
        control,
        Usages { shards: (1..).map(GroupId).zip(sizes.map(shard)).collect(), ..Default::default() },
    )
}

#[test]
fn full_cache_shifts_to_the_writes_and_keeps_a_floor() {
    let (control, mut usages) = cluster(true, [25; 4]);
    for _ in 0..100 {
        let allowances = usages.divide(&control).shards;
        assert!(allowances.values().map(|one| one.bytes).sum::<u64>() <= 100 * MIB);
        for (group, shard) in &mut usages.shards {
            let allowed = allowances[&(*group, DB)].bytes;
            let usage = shard.databases.get_mut(&DB).unwrap();
            let wanted = usage.bytes + if group.0 == 1 { 50 * MIB } else { 0 };
            usage.bytes = wanted.min(allowed);
            usage.recently_evicted_bytes = wanted - usage.bytes;
        }
    }
    assert_eq!(
        Vec::from_iter(usages.shards.values().map(|shard| shard.databases[&DB].bytes / MIB)),
        [81, 6, 6, 6]
    );
}

#[test]
fn one_shard_can_have_all_of_a_quota() {
    for (mib, is_full) in [(99, false), (100, true)] {
        let (control, usages) = cluster(false, [mib, 0, 0, 0]);
        let allowances = usages.divide(&control).shards;
        assert!(allowances.values().all(|one| one.is_full == is_full));
        assert!(allowances[&(GroupId(1), DB)].bytes > mib * MIB);
    }
}

#[test]
fn large_cache_gives_way_on_a_small_disk() {
    let (mut control, mut usages) = cluster(true, [0; 4]);
    set(&mut control, Space::database(1).unwrap(), 10_000, true);
    set(&mut control, Space::database(2).unwrap(), 10_000, false);
    usages.rooms.insert(NodeId(1), CacheRoom { bytes: 300 * MIB, bytes_per_second: MIB });
    let totals = usages.divide(&control).totals;
    assert_eq!(
        Vec::from_iter(totals.values().map(|total| total.bytes_allowed / MIB)),
        [100, 200, 10_000]
    );
}

#[test]
fn cache_has_ended_when_each_shard_has_the_fence() {
    let (mut control, mut usages) = cluster(true, [0; 4]);
    set(&mut control, DB, 100, false);
    assert_eq!(ControlState::decode(control.encode()).unwrap(), control);
    for group in (1..=4).map(GroupId) {
        assert!(usages.divide(&control).totals[&DB].may_evict);
        usages.shards.get_mut(&group).unwrap().fence = control.epoch;
    }
    assert!(!usages.divide(&control).totals[&DB].may_evict);
}
