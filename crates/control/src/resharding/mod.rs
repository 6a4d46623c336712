//! Decides when shards split and merge (docs/operations/sharding.md), and takes migrations from one
//! stage to the next.

mod plans;
mod rules;

use crate::command::ControlCommand;
use crate::layout::{MigrationRecord, Rule, Stage};
use crate::observed::Observed;
use crate::placement::NodeWeight;
use crate::state::{ControlState, NodeState, Rebalancing};
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::migration::Migration;
use flotilla_protocol::report::GroupReport;
use flotilla_types::{IdMap, IdSet, Instant, NodeId, ShardId, Slots};
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::time::Duration;

/// A copy cannot be canceled, so it must fit: in the log and in the store, above the space at which
/// a node refuses puts.
const SPACE_FACTOR: u64 = 2;
const RESERVE_BYTES: u64 = 256 << 20;
const MIGRATIONS_MAX: usize = 64;
/// Planning a migration visits all shards, on the event loop. So with many shards, a plan starts
/// only a few.
const VISITS_MAX: usize = 4096;
/// How long a node must be too busy before a shard splits.
const BUSY_TIME: Duration = Duration::from_secs(60);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardRules {
    pub bytes_max: u64,
    /// With more shards per node, small ones merge. In a compact cluster, they always do.
    pub per_node_max: u32,
    /// How long two shards must be small before they merge, and how long the empty one stays for
    /// watches.
    pub merge_delay: Duration,
    /// How long a cluster that may be compact must have one node too many before it spreads.
    pub spread_delay: Duration,
}

impl Default for ShardRules {
    fn default() -> ShardRules {
        ShardRules {
            bytes_max: 1 << 30,
            per_node_max: 8,
            merge_delay: Duration::from_secs(3600),
            spread_delay: Duration::from_secs(120),
        }
    }
}

/// Since when each rule has applied to a shard. A new control leader waits again.
#[derive(Debug, Default)]
pub struct Resharder {
    since: BTreeMap<(Rule, ShardId), Instant>,
    /// Since when the cluster has had a reason to spread.
    spread_since: Option<Instant>,
}

/// The change that a rule proposes for a shard.
#[derive(Clone, Copy)]
enum Candidate {
    Split(Slots),
    Merge(ShardId),
    Drop,
}

/// The rules, as pure functions of the control state and the latest reports.
pub struct Resharding<'a> {
    state: &'a ControlState,
    observed: &'a Observed,
    /// After the migrations in progress.
    slots: SlotMap,
    /// The nodes that can take replicas now.
    nodes: IdMap<NodeId, NodeWeight>,
    /// The nodes that lead the source of a migration.
    senders: IdSet<NodeId>,
    /// The bytes that the migrations in progress copy to each node.
    incoming_bytes: IdMap<NodeId, u64>,
    is_restoring: bool,
}

impl Resharder {
    /// The commands to propose now.
    pub fn plan(
        &mut self,
        state: &ControlState,
        observed: &Observed,
        rules: Option<ShardRules>,
        now: Instant,
    ) -> Vec<ControlCommand> {
        let mut view = Resharding::new(state, observed);
        let mut commands: Vec<_> =
            state.layout.migrations.iter().filter_map(|record| view.advance(record)).collect();
        let before = std::mem::take(&mut self.since);
        let Some(rules) = rules else { return commands };
        let spread_wait = state.spread_wait(|node| observed.is_up(node), rules);
        self.spread_since = spread_wait.map(|_| self.spread_since.unwrap_or(now));
        if state.rebalancing == Rebalancing::Paused {
            return commands;
        }
        let mut due = view.candidates(rules);
        if self.spread_since.zip(spread_wait).is_some_and(|(since, wait)| now < since + wait)
            && view.slots.shard_count() >= state.layout.shards_requested
        {
            due.retain(|(rule, ..)| !matches!(rule, Rule::Nodes | Rule::Load));
        }
        due.retain(|&(rule, shard, candidate)| {
            let since = before.get(&(rule, shard)).copied().unwrap_or(now);
            self.since.insert((rule, shard), since);
            let wait = match (rule, candidate) {
                (Rule::Load, _) => BUSY_TIME,
                (_, Candidate::Merge(other)) if state.merges_at_once([shard, other]) => {
                    Duration::ZERO
                }
                (Rule::Merge, _) => rules.merge_delay,
                _ => Duration::ZERO,
            };
            now - since >= wait && state.layout.migration_of(shard).is_none()
        });
        let mut left = MIGRATIONS_MAX
            .saturating_sub(state.layout.migrations.len())
            .min(VISITS_MAX.div_ceil(state.groups.len()));
        let mut planned = Cow::Borrowed(state);
        for (rule, shard, candidate) in due {
            if left > 0
                && let Some(command) = view.command_for(rule, shard, candidate, rules)
            {
                left -= 1;
                if left > 0 {
                    planned.to_mut().apply(&command);
                    view = Resharding::new(&planned, observed);
                }
                commands.push(command);
                self.since.remove(&(rule, shard));
            }
        }
        commands
    }
}

impl<'a> Resharding<'a> {
    pub fn new(state: &'a ControlState, observed: &'a Observed) -> Resharding<'a> {
        let usable = state.members().filter(|(node, record)| {
            record.state == NodeState::Active && record.profile.weight > 0 && observed.is_up(*node)
        });
        let nodes: IdMap<_, _> = usable.map(|(node, record)| (node, record.weight())).collect();
        let sources = state.layout.migrations.iter().filter_map(|record| {
            Some((record, observed.groups.get(&record.migration.source.group())?))
        });
        let senders = sources.clone().map(|(_, report)| report.leader).collect();
        let incoming = |node: &NodeId| {
            let copies = sources.clone().filter(|(record, _)| {
                state.groups[&record.migration.target.group()].desired_on(*node).is_some()
            });
            (*node, copies.map(|(_, report)| report.bytes).sum())
        };
        let incoming_bytes = nodes.keys().map(incoming).collect();
        let is_restoring = observed.groups.values().any(|report| report.is_restoring);
        Resharding {
            state,
            observed,
            slots: state.layout.planned_slots(),
            nodes,
            senders,
            incoming_bytes,
            is_restoring,
        }
    }

    /// The report of a leader that is up, and is not from before a recovery.
    pub(crate) fn report(&self, shard: ShardId) -> Option<&'a GroupReport> {
        let record = self.state.groups.get(&shard.group())?;
        let report = self.observed.live_report(shard.group())?;
        (record.recovery.is_none() && report.record_epoch == record.epoch).then_some(report)
    }

    /// A lost founder never answers the unsure ones, and only a leader could replace it.
    fn needs_new_founders(&self, Migration { number, source, target, .. }: Migration) -> bool {
        let group = target.group();
        self.state.layout.is_planned(group)
            && self.observed.live_report(group).is_none()
            && self.observed.damaged.iter().any(|key| key.group == group)
            // A recovered control group may have lost the later stages.
            && self.report(source).is_some_and(|report| report.slots.released < number)
    }

    /// Whether the target has a leader, and each of its founders on a healthy node runs. Later, a
    /// shard that lacks one can no longer be founded again.
    fn has_founders(&self, record: &MigrationRecord) -> bool {
        let Some(report) = self.report(record.migration.target) else { return false };
        let Observed { full, degraded, .. } = self.observed;
        let mut late = report.lagging.iter().filter_map(|id| record.founders.voters.get(id));
        late.all(|node| {
            !self.observed.is_up(*node) || full.contains(node) || degraded.contains(node)
        })
    }

    pub(crate) fn advance(&self, record: &MigrationRecord) -> Option<ControlCommand> {
        let Migration { number, source, target, .. } = record.migration;
        let expected_epochs = self.state.epochs_of(record.migration);
        let is_due = match record.stage {
            Stage::Planned if self.needs_new_founders(record.migration) => {
                return Some(ControlCommand::RefoundShard { number, expected_epochs });
            }
            Stage::Planned => self.observed.epoch_min >= number && self.has_founders(record),
            Stage::Copying => match self.report(target)?.slots {
                slots if slots.finished == number && slots.released != number => {
                    return Some(ControlCommand::RestartMigration { number, expected_epochs });
                }
                slots => slots.finished >= number,
            },
            Stage::Cleaning => self.report(source)?.slots.finished >= number,
        };
        is_due.then_some(ControlCommand::AdvanceMigration {
            number,
            from: record.stage,
            expected_epochs,
        })
    }
}
