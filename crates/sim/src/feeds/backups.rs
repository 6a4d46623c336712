//! A client that takes one backup after the other, and one that restores a backup into another
//! cluster. Both are interrupted anywhere.

use super::truth::{Keys, Truth, apply, compare};
use super::{BACKUP, Port};
use crate::checkers::Violation;
use crate::checkers::expiry::EARLY_MAX;
use crate::checkers::serializability::balance;
use crate::clients::bank;
use crate::clients::history::Moment;
use crate::machine::clock::true_time;
use crate::scenario::{Family, Scenario};
use crate::trace::Lines;
use crate::world::{SimEvent, World};
use flotilla_feed::{Backup, Block, End, FeedError, Restore, Sequel, ShardCursor};
use flotilla_gateway::Gateway;
use flotilla_protocol::keyspace::shard_of;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::terms::PackedTerms;
use flotilla_protocol::watch::Position;
use flotilla_types::{Key, KeyHead, Mutation, Pages, Purpose, Transaction};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

const RESTORE_FAULT_TIME: Duration = Duration::from_secs(8);

/// After `latest`, a backup does not replace an earlier one.
pub(super) async fn back_up(
    port: Rc<Port>,
    longest: Rc<RefCell<Vec<Block>>>,
    latest: Option<Moment>,
) -> Result<(), String> {
    while !port.is_ending.get() || longest.borrow().is_empty() {
        if let Some((blocks, end, places)) = take(&port).await? {
            check(&keys_of(&blocks)?, &end, &places, &port.truth.borrow())?;
            let is_in_time = latest.is_none_or(|latest| port.moment() <= latest);
            let kept = longest.borrow().len();
            if kept == 0 || (is_in_time && blocks.len() > kept) {
                longest.replace(blocks);
            }
        }
        port.sleep(2_000).await;
    }
    Ok(())
}

/// `None` if the histories were too short.
async fn take(port: &Rc<Port>) -> Result<Option<(Vec<Block>, End, Vec<ShardCursor>)>, String> {
    let (mut blocks, mut from) = (Vec::new(), None);
    loop {
        port.reconnect().await;
        let copy = async {
            let mut backup = Backup::open(port.clone(), 1, from.as_deref()).await?;
            loop {
                match blocks.push_mut(backup.next_block().await?).sequel.clone() {
                    Sequel::More { id, .. } | Sequel::Point { id, .. } => from = Some(id),
                    Sequel::End(end) => return Ok((end, backup.cursors().to_vec())),
                }
            }
        };
        match port.interrupt(100 << port.below(7), copy).await {
            Some(Ok((end, places))) => return Ok(Some((blocks, end, places))),
            Some(Err(FeedError::Failed(_))) => return Ok(None),
            Some(Err(error)) => return Err(error.to_string()),
            None => {}
        }
    }
}

fn keys_of(blocks: &[Block]) -> Result<Keys, String> {
    let mut keys = Keys::new();
    for block in blocks {
        block
            .discarded
            .iter()
            .for_each(|range| keys.retain(|key, _| shard_of(key, block.ranges_total).0 != *range));
        block.changes.iter().try_for_each(|change| apply(&mut keys, change))?;
    }
    Ok(keys)
}

pub(super) fn check(
    keys: &Keys,
    end: &End,
    places: &[ShardCursor],
    truth: &Truth,
) -> Result<(), String> {
    let shards = || places.iter().map(|place| (place.slots, place.position));
    compare(
        keys,
        &shards().flat_map(|(slots, position)| truth.keys_at(slots, position)).collect(),
    )?;
    let included = shards()
        .filter_map(|(slots, end)| {
            Some(truth.after(slots, Position(0)).rfind(|(at, ..)| *at <= end)?.2)
        })
        .max();
    let excluded =
        shards().filter_map(|(slots, end)| Some(truth.after(slots, end).next()?.2)).min();
    if excluded.is_some_and(|excluded| {
        Some(excluded) < included || excluded < Moment(end.point.0 * 1_000_000)
    }) {
        return Err(format!(
            "the backup of {:?} has a change of {included:?}, but not one of {excluded:?}",
            end.point
        ));
    }
    let is_account = |key: &Key| {
        key.as_bytes()
            .strip_prefix(bank::PREFIX.as_bytes())
            .is_some_and(|rest| rest[0].is_ascii_digit())
    };
    match keys
        .values()
        .filter(|row| is_account(&row.key))
        .map(|account| balance(&account.value))
        .sum()
    {
        0i64 => Ok(()),
        total => Err(format!("the balances in the backup add up to {total}")),
    }
}

/// The sweeps of collections that the backup has brought back must have no effect.
async fn repeat_sweeps(port: &Port, restored: &Keys, sweeps: Vec<Transaction>) {
    let heads = restored.values().filter_map(|row| Pages::of(row.tag, &row.value));
    let alive: BTreeSet<Pages> = heads.collect();
    for sweep in sweeps {
        // These pages were detached before the backup, so they are still garbage.
        if sweep.checks.iter().any(|check| restored.contains_key(&check.key)) {
            continue;
        }
        if sweep.keys().filter_map(Pages::of_key).any(|(pages, _)| alive.contains(&pages)) {
            port.send(
                Request::Transaction(Box::new(sweep)),
                PackedTerms::NONE,
                Duration::from_secs(1),
            )
            .await;
        }
    }
}

pub async fn restore(
    port: Rc<Port>,
    blocks: Vec<Block>,
    sweeps: Vec<Transaction>,
) -> Result<(), String> {
    let Some(Sequel::End(end)) = blocks.last().map(|last| last.sequel.clone()) else {
        return Err("no backup is complete".to_owned());
    };
    // The time of this world begins again, so the restore point is usually in its future.
    let mut may_be_open = false;
    loop {
        port.reconnect().await;
        let attempt = async {
            let mut restore = Restore::begin(port.clone(), 1).await?;
            for block in &blocks {
                restore.load(block.clone()).await?;
                if !may_be_open && port.below(blocks.len() as u64) < 2 {
                    expect_closed(&port).await?;
                }
            }
            may_be_open = true;
            restore.finish(&end).await
        };
        match port.interrupt(20 << port.below(10), attempt).await {
            Some(Ok(())) => break,
            Some(Err(FeedError::NotEmpty(_) | FeedError::AlreadyRestored)) if may_be_open => break,
            Some(Err(FeedError::Failed(_))) | None => {}
            Some(Err(error)) => return Err(error.to_string()),
        }
    }
    repeat_sweeps(&port, &keys_of(&blocks)?, sweeps).await;
    check_restored(&port, keys_of(&blocks)?, &end).await
}

/// Compares the open cluster with the keys of its restore point.
pub(super) async fn check_restored(
    port: &Rc<Port>,
    mut expected: Keys,
    end: &End,
) -> Result<(), String> {
    let (copy, new_end, _) = loop {
        if let Some(backup) = take(port).await? {
            break backup;
        }
    };
    let mut found = keys_of(&copy)?;
    // The write of an interrupted check may arrive late, and keys may have expired.
    found.remove(&intruder());
    found.retain(|key, _| {
        key.internal_name(Purpose::Garbage).is_none() || expected.contains_key(key)
    });
    let latest = true_time(port.moment() + EARLY_MAX);
    let may_be_due = |deadline| deadline <= latest || port.is_time_lost.get();
    expected.retain(|key, row| {
        let end = KeyHead::of_value(row.version, row.tag, &row.value, row.deadline).end();
        !end.is_some_and(may_be_due) || found.contains_key(key)
    });
    compare(&found, &expected)?;
    if new_end.positions.iter().min() > end.positions.iter().max() {
        Ok(())
    } else {
        Err("versions go back after a restore".to_owned())
    }
}

pub(super) fn intruder() -> Key {
    Key::new("intruder").expect("a key")
}

async fn expect_closed(port: &Port) -> Result<(), FeedError> {
    let request = if port.below(2) == 0 {
        Request::Get { key: intruder() }
    } else {
        Request::Write(Mutation::put(intruder(), ""))
    };
    match port.send(request, PackedTerms::NONE, Duration::from_secs(1)).await {
        Reply::Failed(_) => Ok(()),
        reply => Err(FeedError::Invalid(format!("a client got {reply:?} during a restore"))),
    }
}

impl World {
    pub(super) fn restore_elsewhere(&mut self) -> Result<(), Violation> {
        let blocks = self.feeds.backup.take();
        let sweeps = self.calls.as_ref().map_or_default(|calls| calls.sweeps.take());
        self.run_other_cluster(|world| world.spawn(BACKUP, |port| restore(port, blocks, sweeps)))
    }

    /// Runs tasks in an empty cluster with faults.
    pub(super) fn run_other_cluster(
        &mut self,
        start: impl FnOnce(&mut World),
    ) -> Result<(), Violation> {
        let seed = self.rng.faults.next_u64();
        let mut scenario = Scenario::draw(seed, self.scenario.plant, Some(self.scenario.family));
        scenario.workload.clients = 0;
        scenario.tellers = 0;
        scenario.formats.max = scenario.formats.max.max(self.scenario.formats.max);
        scenario.fault_time = RESTORE_FAULT_TIME;
        scenario.workload.value_bytes_max = self.scenario.workload.value_bytes_max;
        scenario.fault_interval /= 2;
        let mut world = World::new(seed, scenario, Lines::Dropped);
        if self.scenario.family == Family::Split {
            world.schedule(Duration::from_millis(700), SimEvent::Reshard);
        }
        start(&mut world);
        world.run_until(Moment(0) + RESTORE_FAULT_TIME);
        world.heal();
        world.finish_tasks();
        world.violation.map_or(Ok(()), Err)
    }
}
