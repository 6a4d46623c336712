//! Decides when shards split and merge (docs/sharding.md), and takes migrations from one stage to
//! the next.

use super::command::ControlCommand;
use super::group::GroupRecord;
use super::layout::{MigrationPlan, MigrationRecord, Rule, Stage, Target};
use super::planner::{LOAD_MIN, Observed, choose_roles};
use super::reconcile::is_settled;
use super::state::{ControlState, NodeState, Rebalancing};
use crate::placement::leaders::BUSY_PERCENT;
use crate::placement::{NodeWeight, assign};
use crate::protocol::keyspace::SlotMap;
use crate::protocol::migration::Migration;
use crate::protocol::report::{GroupReport, Median};
use flotilla_types::{GroupId, Instant, NodeId, SLOT_COUNT, ShardId, Slots};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

const SHARDS_PER_NODE_MIN: u32 = 2;
/// The size limit grows with the data, so that a node has about twice this many replicas at most.
const FULL_SHARDS_PER_NODE: u64 = 500;
/// Migrations of smaller shards need not take turns.
const SMALL_BYTES: u64 = 1 << 20;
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
/// A slot with this share of a shard is hot, if the shard is too busy or too large.
const HOT_PERCENT: u8 = 50;
/// A merged shard continues with the later of both clocks, so they may differ only this much.
const CLOCK_GAP_MS_MAX: u64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardRules {
    pub bytes_max: u64,
    /// With more shards per node, small ones merge.
    pub per_node_max: u32,
    /// How long two shards must be small before they merge, and how long the empty one stays for
    /// watches.
    pub merge_delay: Duration,
}

impl Default for ShardRules {
    fn default() -> ShardRules {
        ShardRules { bytes_max: 1 << 30, per_node_max: 8, merge_delay: Duration::from_secs(3600) }
    }
}

/// Since when each rule has applied to a shard. A new control leader waits again.
#[derive(Debug, Default)]
pub struct Resharder {
    since: BTreeMap<(Rule, ShardId), Instant>,
}

/// What a rule wants for a shard.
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
    /// Those that can take replicas now.
    nodes: BTreeMap<NodeId, NodeWeight>,
    /// The nodes that lead the source of a migration.
    senders: BTreeSet<NodeId>,
    /// The size of the largest shard that fits on each node after the migrations in progress.
    space: BTreeMap<NodeId, u64>,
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
        let Some(rules) = rules.filter(|_| state.rebalancing == Rebalancing::On) else {
            return commands;
        };
        let mut due = view.candidates(rules);
        due.retain(|&(rule, shard, _)| {
            let since = *self
                .since
                .entry((rule, shard))
                .or_insert(before.get(&(rule, shard)).copied().unwrap_or(now));
            let wait = match rule {
                Rule::Load => BUSY_TIME,
                Rule::Merge => rules.merge_delay,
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
        let nodes: BTreeMap<_, _> = usable
            .map(|(node, record)| {
                (
                    node,
                    NodeWeight { zone: record.profile.zone.clone(), weight: record.profile.weight },
                )
            })
            .collect();
        let sources = state.layout.migrations.iter().filter_map(|record| {
            Some((record, observed.groups.get(&record.migration.source.group())?))
        });
        let senders = sources.clone().map(|(_, report)| report.leader).collect();
        let space = |node: &NodeId| {
            let copies = sources.clone().filter(|(record, _)| {
                state.groups[&record.migration.target.group()].desired_on(*node).is_some()
            });
            let usable =
                observed.free_bytes.get(node)?.saturating_sub(RESERVE_BYTES) / SPACE_FACTOR;
            Some((*node, usable.saturating_sub(copies.map(|(_, report)| report.bytes).sum())))
        };
        let space = nodes.keys().filter_map(space).collect();
        let is_restoring = observed.groups.values().any(|report| report.is_restoring);
        Resharding {
            state,
            observed,
            slots: state.layout.planned_slots(),
            nodes,
            senders,
            space,
            is_restoring,
        }
    }

    /// The report of a leader that is up, and is not from before a recovery.
    pub(crate) fn report(&self, shard: ShardId) -> Option<&'a GroupReport> {
        let (record, report) =
            (self.state.groups.get(&shard.group())?, self.observed.live_report(shard.group())?);
        (record.recovery.is_none() && report.record_epoch == record.epoch).then_some(report)
    }

    fn advance(&self, record: &MigrationRecord) -> Option<ControlCommand> {
        let Migration { number, source, target, .. } = record.migration;
        let expected_epochs = self.state.epochs_of(record.migration);
        let is_due = match record.stage {
            Stage::Planned => self.observed.epoch_min >= number && self.report(target).is_some(),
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

    // ---- rules ----

    fn candidates(&self, rules: ShardRules) -> Vec<(Rule, ShardId, Candidate)> {
        let (bytes_max, (mean_load, busiest)) = (self.bytes_max(rules), self.loads());
        let mut candidates: Vec<_> = self
            .wide_shards()
            .into_iter()
            .map(|(shard, moved)| (Rule::Nodes, shard, Candidate::Split(moved)))
            .collect();
        for (shard, slots) in self.slots.iter() {
            let large = self.report(shard).filter(|report| report.bytes > bytes_max);
            candidates.extend(
                large
                    .and_then(|report| report.slots.by_size?.split(slots))
                    .map(|(moved, _)| (Rule::Size, shard, Candidate::Split(moved))),
            );
        }
        let busy = busiest.and_then(|node| self.split_for_load(node, mean_load));
        candidates.extend(busy.map(|(shard, moved)| (Rule::Load, shard, Candidate::Split(moved))));
        let are_small = |pair: &[ShardId; 2]| {
            let [low, high] = pair.map(|shard| self.observed.groups.get(&shard.group()));
            Some(
                low?.bytes + high?.bytes <= bytes_max / 2
                    && low?.load.unwrap_or(0) + high?.load.unwrap_or(0)
                        <= mean_load.max(LOAD_MIN) / 2,
            )
        };
        if self.is_crowded(rules) {
            let pairs = self
                .slots
                .iter()
                .zip(self.slots.iter().skip(1))
                .map(|(low, high)| (low.1.with(high.1), [low.0, high.0]));
            let mut pairs: Vec<_> = pairs
                .filter(|(slots, pair)| {
                    self.shards_for(*slots) == 1 && are_small(pair) == Some(true)
                })
                .collect();
            // Shards should stay similar, because placement only counts them.
            pairs.sort_by_key(|(slots, _)| slots.width());
            candidates.extend(
                pairs
                    .into_iter()
                    .map(|(_, [low, high])| (Rule::Merge, low, Candidate::Merge(high))),
            );
        }
        let in_use = self.state.layout.groups_in_use();
        let unused = self
            .state
            .groups
            .keys()
            .filter(|group| !in_use.contains(group))
            .filter_map(|group| group.shard());
        candidates.extend(unused.map(|shard| (Rule::Merge, shard, Candidate::Drop)));
        candidates
    }

    fn is_crowded(&self, rules: ShardRules) -> bool {
        self.slots.shard_count()
            > self.shards_needed().max(rules.per_node_max * self.state.members().count() as u32)
    }

    fn shards_needed(&self) -> u32 {
        // While each node has each shard, more shards would only make the batches smaller.
        let nodes = Some(self.nodes.len() as u32)
            .filter(|nodes| *nodes > self.state.replicas_desired)
            .unwrap_or(0);
        (SHARDS_PER_NODE_MIN * nodes)
            .max(self.state.shards_min)
            .max(self.state.layout.shards_requested)
            .min(SLOT_COUNT)
    }

    /// How many shards these slots should be. The number of all shards doubles, so that they stay
    /// equally wide.
    fn shards_for(&self, slots: Slots) -> u32 {
        let shards = self.state.shards_min
            * self.shards_needed().div_ceil(self.state.shards_min).next_power_of_two();
        // A shard may have one slot more than others, and a border that another rule has chosen.
        if shards == self.state.shards_min {
            1
        } else {
            ((slots.width() * shards + SLOT_COUNT / 4) / SLOT_COUNT).clamp(1, slots.width())
        }
    }

    /// The number of shards when none is too wide any more.
    pub fn shards_planned(&self) -> u32 {
        self.slots
            .iter()
            .map(|(_, slots)| self.shards_for(slots))
            .sum::<u32>()
            .max(self.shards_needed())
    }

    /// Each with the slots that a new shard should take.
    pub(super) fn wide_shards(&self) -> Vec<(ShardId, Slots)> {
        let last_part = |(shard, slots): (ShardId, Slots), parts| {
            (shard, Slots { start: slots.end - (slots.width() / parts) as u16, ..slots })
        };
        let mut wide: Vec<_> = self
            .slots
            .iter()
            .filter(|(_, slots)| self.shards_for(*slots) > 1)
            .map(|one| last_part(one, self.shards_for(one.1)))
            .collect();
        if wide.is_empty() && self.slots.shard_count() < self.shards_needed() {
            wide.extend(
                self.slots
                    .iter()
                    .max_by_key(|(_, slots)| slots.width())
                    .map(|widest| last_part(widest, 2)),
            );
        }
        wide
    }

    fn bytes_max(&self, rules: ShardRules) -> u64 {
        let mut bytes = BTreeMap::<NodeId, u64>::new();
        for report in self.observed.groups.values() {
            report
                .membership
                .voters
                .values()
                .for_each(|node| *bytes.entry(*node).or_default() += report.bytes);
        }
        rules.bytes_max.max(bytes.into_values().max().unwrap_or(0) / FULL_SHARDS_PER_NODE)
    }

    /// The mean load of the nodes that lead shards, and the busiest one if it has too much for its
    /// weight.
    fn loads(&self) -> (u64, Option<NodeId>) {
        let mut loads = BTreeMap::<NodeId, u64>::new();
        for report in self.slots.iter().filter_map(|(shard, _)| self.report(shard)) {
            *loads.entry(report.leader).or_default() += report.load.unwrap_or(0);
        }
        let weight = |node: &NodeId| {
            self.state.nodes.get(node).map_or(1, |record| u64::from(record.profile.weight.max(1)))
        };
        let (total, weights) = (loads.values().sum::<u64>(), loads.keys().map(weight).sum::<u64>());
        let busiest = loads
            .iter()
            .map(|(node, load)| (100 * load * weights / weight(node) / total.max(1), *node))
            .max();
        (
            total / loads.len().max(1) as u64,
            busiest
                .filter(|(percent, _)| *percent > BUSY_PERCENT && total >= LOAD_MIN)
                .map(|(_, node)| node),
        )
    }

    /// An exchange of leaders comes first: it makes their loads unknown, so the delay starts over.
    fn split_for_load(&self, busiest: NodeId, mean: u64) -> Option<(ShardId, Slots)> {
        let shards: Option<Vec<_>> = self
            .slots
            .iter()
            .map(|(shard, slots)| Some((self.report(shard)?.load?, shard, slots)))
            .collect();
        let led = shards?.into_iter().filter(|(_, shard, _)| {
            self.report(*shard).map(|report| report.leader) == Some(busiest)
        });
        // Of equally busy shards, the same one must be chosen each time.
        let load_max = led.clone().max()?.0;
        let (load, shard, slots) = led.into_iter().find(|(load, ..)| 4 * load >= 3 * load_max)?;
        let (moved, percent) = self.report(shard)?.slots.by_load?.split(slots)?;
        (load * u64::from(percent) >= 10 * mean).then_some((shard, moved))
    }

    /// Slots that have most of a shard that is too busy or too large.
    pub fn hot_slots(&self, rules: ShardRules) -> Vec<(ShardId, Rule, Median)> {
        let (bytes_max, mean, mut hot) = (self.bytes_max(rules), self.loads().0, Vec::new());
        for (shard, report) in
            self.slots.iter().filter_map(|(shard, _)| Some((shard, self.report(shard)?)))
        {
            hot.extend(
                report
                    .slots
                    .by_size
                    .filter(|_| report.bytes > bytes_max)
                    .map(|median| (shard, Rule::Size, median)),
            );
            hot.extend(
                report
                    .slots
                    .by_load
                    .filter(|_| report.load >= Some(LOAD_MIN.max(mean / 2)))
                    .map(|median| (shard, Rule::Load, median)),
            );
        }
        hot.retain(|(.., median)| median.percent >= HOT_PERCENT);
        hot
    }

    // ---- plans ----

    fn command_for(
        &self,
        rule: Rule,
        shard: ShardId,
        candidate: Candidate,
        rules: ShardRules,
    ) -> Option<ControlCommand> {
        // A node sends one large shard at a time.
        let may_send = |shard| {
            self.report(shard).is_some_and(|report| {
                report.bytes <= SMALL_BYTES || !self.senders.contains(&report.leader)
            })
        };
        let plan = match candidate {
            Candidate::Drop => {
                let report = self.report(shard)?;
                return (report.slots.finished > 0 && !report.slots.has_transactions)
                    .then_some(ControlCommand::DropShard { shard });
            }
            _ if self.is_restoring => None,
            Candidate::Split(slots) if may_send(shard) => self.plan_split(shard, slots, rule).ok(),
            Candidate::Merge(other)
                if may_send(shard) && may_send(other) && self.is_crowded(rules) =>
            {
                self.plan_merge([shard, other], rule).ok()
            }
            _ => None,
        };
        plan.map(ControlCommand::StartMigration)
    }

    /// The slots and the report of a shard that can begin a migration, or why it cannot.
    fn check_ready(&self, shard: ShardId) -> Result<(Slots, &'a GroupReport), String> {
        let wait = |reason: &str| {
            format!(
                "shard {} {reason}: try again later, and see `flotilla cluster status`",
                shard.0
            )
        };
        let slots = self
            .state
            .slots_if_idle(shard)
            .ok_or_else(|| wait("is in a split, a merge or a recovery"))?;
        let (record, report) = (
            &self.state.groups[&shard.group()],
            self.report(shard).ok_or_else(|| wait("has no leader that reports"))?,
        );
        let has_all = record.desired().count()
            == self.nodes.len().min(self.state.replicas_desired as usize)
            && record.desired().all(|member| self.nodes.contains_key(&member.node));
        if !has_all || !is_settled(record, &report.membership) {
            return Err(wait("has replicas that are down or moving"));
        }
        if self.is_restoring {
            return Err(wait("waits for a restore"));
        }
        Ok((slots, report))
    }

    fn check_space(
        &self,
        source: ShardId,
        targets: impl IntoIterator<Item = NodeId>,
    ) -> Result<(), String> {
        let bytes = self.report(source).map_or(0, |report| report.bytes);
        let full = targets
            .into_iter()
            .find(|node| self.space.get(node).is_some_and(|space| bytes > SMALL_BYTES.max(*space)));
        let lacks = |name| {
            format!(
                "{name} lacks the disk space for a copy of shard {}: free some space, or add nodes",
                source.0
            )
        };
        full.map_or(Ok(()), |node| Err(lacks(self.state.name_of(node))))
    }

    pub(crate) fn plan_split(
        &self,
        source: ShardId,
        slots: Slots,
        rule: Rule,
    ) -> Result<MigrationPlan, String> {
        let (_, report) = self.check_ready(source)?;
        let records =
            self.slots.iter().map(|(shard, _)| (shard.group(), &self.state.groups[&shard.group()]));
        let present = records
            .clone()
            .map(|(group, record)| (group, record.desired().map(|member| member.node).collect()));
        let new: GroupId = ShardId(self.state.layout.next_shard).group();
        let placed = assign(
            &self.nodes,
            present.chain([(new, Vec::new())]),
            self.state.replicas_desired as usize,
        );
        self.check_space(source, placed[&new].iter().copied())?;
        // With two nodes, one has all voters, so that the other one may fail.
        let (voters, learners) = choose_roles(
            &GroupRecord { preferred_leader: Some(report.leader), ..GroupRecord::default() },
            &placed[&new],
        );
        let led = |node: &NodeId| {
            (
                rule == Rule::Load && *node == report.leader,
                records
                    .clone()
                    .filter(|(_, record)| record.preferred_leader == Some(*node))
                    .count(),
            )
        };
        let leader = voters
            .iter()
            .copied()
            .min_by_key(led)
            .expect("the source has a voter on a usable node");
        Ok(MigrationPlan { source, slots, target: Target::New { voters, learners, leader }, rule })
    }

    pub(crate) fn plan_merge(
        &self,
        [a, b]: [ShardId; 2],
        rule: Rule,
    ) -> Result<MigrationPlan, String> {
        let ((of_a, report_a), (of_b, report_b)) = (self.check_ready(a)?, self.check_ready(b)?);
        if !of_a.adjoins(of_b) {
            return Err(format!(
                "only neighbors can merge, but shard {} has the slots {of_a}, and shard {} has \
                 {of_b}",
                a.0, b.0
            ));
        }
        if self.slots.shard_count() <= self.shards_needed() || self.shards_for(of_a.with(of_b)) > 1
        {
            return Err(format!(
                "the result would be split again: the nodes, --shards or `cluster split --total` \
                 require {} similar shards",
                self.shards_needed()
            ));
        }
        let gap_ms = report_a.slots.clock_ahead_ms.abs_diff(report_b.slots.clock_ahead_ms);
        if gap_ms > CLOCK_GAP_MS_MAX {
            return Err(format!(
                "the clocks of the shards differ by {} s, so keys would expire early: run \
                 `flotilla doctor`",
                gap_ms / 1_000
            ));
        }
        let (source, slots, target) =
            if (report_a.bytes, b) < (report_b.bytes, a) { (a, of_a, b) } else { (b, of_b, a) };
        self.check_space(
            source,
            self.state.groups[&target.group()].desired().map(|member| member.node),
        )?;
        Ok(MigrationPlan { source, slots, target: Target::Neighbor(target), rule })
    }
}
