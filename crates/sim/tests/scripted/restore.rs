//! Restores with a wrong clock, and beside another attempt.

use flotilla_feed::{BackupFormat, Block, End, Sequel};
use flotilla_feed::{FileLoad, FileStep};
use flotilla_gateway::Gateway;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::terms::PackedTerms;
use flotilla_protocol::transaction::{ShardRead, ShardReply};
use flotilla_protocol::watch::Position;
use flotilla_protocol::watch::{ChangeKind, KeyChange};
use flotilla_sim::feeds::BACKUP;
use flotilla_sim::feeds::backups::restore;
use flotilla_types::Key;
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
        let reply = port.send(read, PackedTerms::NONE, Duration::from_secs(5)).await;
        let Reply::Shard(ShardReply::State(state)) = reply else { panic!("{reply:?}") };
        let restored = state.restore.expect("a restore");
        assert!(restored.point.expect("the shard is open") <= port.time());
        Ok(())
    });
    world.finish_tasks();
    assert_eq!(world.violation, None);
}

#[test]
fn discard_takes_effect_although_another_attempt_loads_a_skipped_file() {
    let block = |discarded, changes| {
        let end = End { point: Timestamp(1), keys: Default::default(), positions: Vec::new() };
        Block {
            format: BackupFormat::Continuous,
            backup: 1,
            number: 1,
            ranges_total: 1,
            discarded,
            changes,
            sequel: Sequel::Point { id: Vec::new(), end },
        }
    };
    let row = |number: u64| KeyChange {
        kind: ChangeKind::Create,
        key: Key::new(number.to_string()).unwrap(),
        version: Version(1),
        tag: Default::default(),
        deadline: None,
        value: "v".into(),
    };
    let mut world = super::driver::start(super::driver::quiet(1, 2));
    world.spawn(BACKUP, |port| async move {
        let begin = async |after, file| {
            let step = FileStep { restore: 1, after, file, checksum: 0, is_last: file == 3 };
            FileLoad::begin(port.clone(), step, 1).await.unwrap()
        };
        let complete = async |mut file: FileLoad, block| {
            file.load(block).await.unwrap();
            file.finish().await.unwrap();
        };
        complete(begin(0, 1).await, block(vec![], (0..20).map(row).collect())).await;
        let skipping = begin(1, 3).await;
        complete(begin(1, 2).await, block(vec![], vec![])).await;
        // Its end counts the keys.
        complete(skipping, block(vec![0], vec![])).await;
        Ok(())
    });
    world.finish_tasks();
    assert_eq!(world.violation, None);
}
