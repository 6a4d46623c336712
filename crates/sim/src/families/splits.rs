//! The family `split`: an operator splits and merges shards all the time, and so do rules with tiny
//! limits.

use crate::coverage::Capability;
use crate::verdict::{desired, views};
use crate::world::{SimEvent, World};
use flotilla_control::ControlState;
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::migration::Phase;
use flotilla_state_machine::GroupApplied;
use flotilla_types::{GroupId, IdMap, LogIndex, Membership, Slots};
use std::time::Duration;

pub(crate) const SLOTS: &str = "slots";

/// The slots of each shard at the highest index that any of its replicas has applied.
pub(crate) type Owners = IdMap<GroupId, (LogIndex, Slots)>;

impl World {
    pub(crate) fn slot_map(&self) -> SlotMap {
        desired(self).map_or_else(
            || SlotMap::even(self.scenario.shards),
            |(control, _)| control.layout.slots,
        )
    }

    pub(crate) fn reshard(&mut self) {
        if self.healed {
            return;
        }
        let (shards, rng): (Vec<_>, _) = (self.slot_map().iter().collect(), &mut self.rng.faults);
        let (at, pause) =
            (rng.below(shards.len() as u64) as usize, Duration::from_millis(rng.between(100, 700)));
        let (shard, slots) = shards[at];
        let action = match shards.get(at + 1) {
            // Slow copies meet more faults.
            _ if rng.chance(1, 10) => AdminAction::SetRebalancing {
                paused: None,
                bytes_per_second: Some(rng.below(2) << rng.between(9, 14)),
            },
            Some((next, _)) if rng.below(8) < shards.len() as u64 => {
                AdminAction::Merge { shards: [shard.0, next.0] }
            }
            _ => AdminAction::Split {
                shard: shard.0,
                slot: Some(slots.start + rng.below(slots.width().into()) as u16),
            },
        };
        self.request_as_operator(action);
        let pause = if self.calls.is_some() { 4 * pause } else { pause };
        self.schedule(pause, SimEvent::Reshard);
    }

    /// No slot has two owners, and none moves to a shard with fewer voters.
    pub(crate) fn observe_slots(&mut self, applied: &GroupApplied) {
        let (group, index) = (applied.replica.group, applied.applied.0);
        let Some(slots) = applied
            .ownership
            .slots
            .filter(|_| self.owners.get(&group).is_none_or(|(known, _)| *known < index))
        else {
            return;
        };
        if self.owners.insert(group, (index, slots)).is_some_and(|(_, before)| before == slots) {
            return;
        }
        if let Some((other, _)) = self
            .owners
            .iter()
            .find(|(other, (_, owned))| **other != group && owned.intersection(slots).is_some())
        {
            self.fail(
                SLOTS,
                format!("{group} has the slots {slots}, but {other} has some of them too"),
            );
        }
        for departure in &applied.departures {
            self.coverage.capability(Capability::Migration, self.now);
            let memberships = |group| {
                views(self)
                    .into_iter()
                    .filter(move |(_, view)| view.group == group)
                    .map(|(_, view)| view.membership)
            };
            let is_redundant = |members: Membership| members.voters.len() > 1;
            // Replicas may lag, and the shards of a small cluster may be growing.
            if memberships(departure.target.group()).map(|members| members.voters.len()).max()
                == Some(1)
                && memberships(group).all(is_redundant)
                && memberships(group).count() > 2
            {
                self.fail(
                    SLOTS,
                    format!("{} gets slots of {group} with a single voter", departure.target),
                );
            }
        }
    }

    pub(crate) fn unfinished_migrations(&self, control: &ControlState) -> Vec<String> {
        let mut problems: Vec<String> = control
            .layout
            .migrations
            .iter()
            .map(|record| format!("{record:?} has not ended"))
            .collect();
        for (_, view) in views(self) {
            let Some(shard) = view.group.shard() else { continue };
            let (own, assigned) = (view.ownership, control.layout.slots.slots_of(shard));
            // A merged shard stays while it has transactions. `open_transactions` checks those.
            let is_kept = view.committed > 0;
            let expected = assigned.or(is_kept.then_some(Slots::default()));
            if own.phase != Phase::Idle || own.slots.is_some_and(|slots| Some(slots) != expected) {
                problems.push(format!("{shard} should have {assigned:?}, and has {own:?}"));
            }
        }
        problems
    }
}
