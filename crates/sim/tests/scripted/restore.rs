//! A restore of a backup from a cluster whose clock was ahead.

use flotilla_feed::{BackupFormat, Block, End, Sequel};
use flotilla_gateway::Gateway;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::transaction::{ShardRead, ShardReply};
use flotilla_protocol::watch::Position;
use flotilla_sim::feeds::BACKUP;
use flotilla_sim::feeds::backups::restore;
use flotilla_types::{GroupId, Slots, Timestamp, Version};
use std::time::Duration;

#[test]
fn backup_from_the_future_is_restored_with_higher_versions() {
    let positions = vec![Position::of(Version(1 << 50))];
    let end = End { point: Timestamp(1 << 42), keys: Default::default(), positions };
    let block = Block {
        format: BackupFormat::Strings,
        backup: 1,
        number: 1,
        ranges_total: 1,
        discarded: Vec::new(),
        changes: Vec::new(),
        sequel: Sequel::End(end),
    };
    let mut world = super::three_voters(1, None);
    world.spawn(BACKUP, |port| async move {
        restore(port.clone(), vec![block], Vec::new()).await?;
        // `Idempotency-Key` is refused until 15 minutes after the stored point.
        let read = Request::ReadShard(GroupId(1), ShardRead::State(Slots::ALL).into());
        let reply = port.send(read, Duration::from_secs(5)).await;
        let Reply::Shard(ShardReply::State(state)) = reply else { panic!("{reply:?}") };
        let restored = state.restore.expect("a restore");
        assert!(restored.point.expect("the shard is open") <= port.time());
        Ok(())
    });
    world.finish_tasks();
    assert_eq!(world.violation, None);
}
