//! The slots of each shard and the migrations in progress, and the commands that change them.

use crate::command::{ControlAnswer, Refusal};
use crate::group::GroupRecord;
use crate::row::RowKey;
use crate::state::ControlState;
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::migration::Migration;
use flotilla_protocol::ownership::Assignment;
use flotilla_types::{GroupId, IdMap, IdSet, Membership, NodeId, ReplicaKey, ShardId, Slots};

/// Invariant: a shard is in at most one migration. The simulation checks its consequence as
/// `slots`: no slot has two owners.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Layout {
    /// It follows the shards: a target serves its slots before they are assigned to it here.
    pub slots: SlotMap,
    pub migrations: Vec<MigrationRecord>,
    /// Ids are not reused.
    pub next_shard: u32,
    /// By `cluster split --total`.
    pub shards_requested: u32,
    /// The number of past migrations, in the order of [`Rule::ALL`].
    pub ended: [u64; 5],
    /// The target of each merged shard, until that shard is dropped.
    pub merged: IdMap<ShardId, ShardId>,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct MigrationRecord {
    pub migration: Migration,
    pub rule: Rule,
    pub stage: Stage,
    /// The first configuration of a new shard. Empty for a merge.
    pub founders: Membership,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Stage {
    /// The shards wait until the nodes know the migration, so that a recovery of the control group
    /// cannot lose it.
    Planned,
    Copying,
    /// The slots are assigned to the target. The source deletes their rows.
    Cleaning,
}

/// The cause of a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub enum Rule {
    Nodes,
    Size,
    Load,
    Merge,
    Operator,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct MigrationPlan {
    pub source: ShardId,
    pub slots: Slots,
    pub target: Target,
    pub rule: Rule,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Target {
    New { voters: Vec<NodeId>, learners: Vec<NodeId>, leader: NodeId },
    Neighbor(ShardId),
}

impl Rule {
    pub const ALL: [Rule; 5] = [Rule::Nodes, Rule::Size, Rule::Load, Rule::Merge, Rule::Operator];

    pub fn as_str(self) -> &'static str {
        match self {
            Rule::Nodes => "nodes",
            Rule::Size => "size",
            Rule::Load => "load",
            Rule::Merge => "merge",
            Rule::Operator => "operator",
        }
    }
}

impl MigrationRecord {
    pub fn is_split(&self) -> bool {
        !self.founders.voters.is_empty()
    }
}

impl Layout {
    pub fn even(shards: u32) -> Layout {
        Layout { slots: SlotMap::even(shards), next_shard: shards, ..Layout::default() }
    }

    pub fn migration_of(&self, shard: ShardId) -> Option<&MigrationRecord> {
        self.migrations
            .iter()
            .find(|record| record.migration.source == shard || record.migration.target == shard)
    }

    /// The slots after all migrations in progress.
    pub fn planned_slots(&self) -> SlotMap {
        let mut slots = self.slots.clone();
        for record in &self.migrations {
            slots.assign(record.migration.slots, record.migration.target);
        }
        slots
    }

    /// All groups except the shards that have merged into others.
    pub fn groups_in_use(&self) -> IdSet<GroupId> {
        let targets = self.migrations.iter().map(|record| record.migration.target);
        self.slots
            .iter()
            .map(|(shard, _)| shard)
            .chain(targets)
            .map(ShardId::group)
            .chain([GroupId::CONTROL])
            .collect()
    }

    /// Whether it is the new shard of a split that has not begun, and so owns nothing.
    pub fn is_planned(&self, group: GroupId) -> bool {
        self.migrations.iter().any(|record| {
            record.stage == Stage::Planned
                && record.is_split()
                && record.migration.target.group() == group
        })
    }

    /// The first configuration of a new shard, if the replica is in it.
    pub fn founders_with(&self, key: ReplicaKey) -> Option<&Membership> {
        let founders = &self.migration_of(key.group.shard()?)?.founders;
        founders.contains(key.replica).then_some(founders)
    }
}

impl ControlState {
    /// Whether the group was removed after a merge.
    pub fn is_dropped(&self, group: GroupId) -> bool {
        group.0 <= self.layout.next_shard && !self.groups.contains_key(&group)
    }

    pub fn assignment(&self, group: GroupId) -> Option<Assignment> {
        let has_first_shards_only = self.layout.next_shard <= self.shards_min
            && self.layout.slots.shard_count() == self.shards_min
            && self.layout.migrations.is_empty();
        if has_first_shards_only {
            return None;
        }
        let shard = group.shard()?;
        let migration = self
            .layout
            .migration_of(shard)
            .filter(|record| record.stage != Stage::Cleaning)
            .map(|record| record.migration);
        Some(Assignment {
            slots: self.layout.slots.slots_of(shard).unwrap_or_default(),
            epoch: self.epoch,
            migration,
        })
    }

    /// The slots of a shard that is neither in a migration nor in a recovery.
    pub(super) fn slots_if_idle(&self, shard: ShardId) -> Option<Slots> {
        if self.layout.migration_of(shard).is_some() || self.recovery_of(shard.group()).is_some() {
            return None;
        }
        self.layout.slots.slots_of(shard)
    }

    /// A plan that no longer fits has no effect.
    pub(super) fn apply_start_migration(
        &mut self,
        plan: &MigrationPlan,
        rows: &mut Vec<RowKey>,
    ) -> Result<ControlAnswer, Refusal> {
        let MigrationPlan { source, slots, rule, .. } = *plan;
        let Some(owned) =
            self.slots_if_idle(source).filter(|owned| owned.end == slots.end && !slots.is_empty())
        else {
            return Ok(ControlAnswer::Unchanged);
        };
        let may_merge =
            owned == slots && self.layout.planned_slots().shard_count() > self.shard_minimum();
        let (target, founders) = match &plan.target {
            Target::Neighbor(target)
                if may_merge
                    && self.slots_if_idle(*target).is_some_and(|other| other.adjoins(slots)) =>
            {
                (*target, Membership::default())
            }
            Target::New { voters, learners, leader } if owned.start < slots.start => {
                self.found_shard(voters, learners, Some(*leader), rows)?
            }
            _ => return Ok(ControlAnswer::Unchanged),
        };
        let migration = Migration { number: self.epoch + 1, source, target, slots };
        self.layout.migrations.push(MigrationRecord {
            migration,
            rule,
            stage: Stage::Planned,
            founders,
        });
        rows.push(RowKey::Header);
        Ok(ControlAnswer::Accepted)
    }

    /// Adds a shard without slots. Returns it with its first configuration.
    fn found_shard(
        &mut self,
        voters: &[NodeId],
        learners: &[NodeId],
        leader: Option<NodeId>,
        rows: &mut Vec<RowKey>,
    ) -> Result<(ShardId, Membership), Refusal> {
        let shard = ShardId(self.layout.next_shard);
        let group = shard.group();
        self.groups.insert(group, GroupRecord::default());
        if let Err(refusal) = self.apply_set_group(group, 0, voters, learners, leader, rows) {
            self.groups.remove(&group);
            return Err(refusal);
        }
        self.layout.next_shard += 1;
        Ok((shard, Membership::of_voters(self.groups[&group].voters.iter().copied())))
    }

    pub(super) fn apply_refound_shard(
        &mut self,
        number: u64,
        epochs: [u64; 2],
        rows: &mut Vec<RowKey>,
    ) -> Result<ControlAnswer, Refusal> {
        let planned = self.find_migration(number, Stage::Planned, epochs);
        let Some(at) = planned.filter(|at| self.layout.migrations[*at].is_split()) else {
            return Ok(ControlAnswer::Unchanged);
        };
        let old = self.layout.migrations[at].migration.target;
        let group = &self.groups[&old.group()];
        let mut voters: Vec<NodeId> = group.voters.iter().map(|voter| voter.node).collect();
        voters.retain(|node| self.members().any(|(member, _)| member == *node));
        let leader = group.preferred_leader.filter(|node| voters.contains(node));
        let (target, founders) = self.found_shard(&voters, &[], leader, rows)?;
        let record = &mut self.layout.migrations[at];
        record.migration = Migration { number: self.epoch + 1, target, ..record.migration };
        record.founders = founders;
        Ok(self.apply_drop_shard(old, rows))
    }

    pub(super) fn epochs_of(&self, migration: Migration) -> [u64; 2] {
        [migration.source, migration.target].map(|shard| self.groups[&shard.group()].epoch)
    }

    fn find_migration(&self, number: u64, stage: Stage, epochs: [u64; 2]) -> Option<usize> {
        let fits = |record: &MigrationRecord| {
            record.migration.number == number
                && record.stage == stage
                && self.epochs_of(record.migration) == epochs
        };
        self.layout.migrations.iter().position(fits)
    }

    pub(super) fn apply_restart_migration(
        &mut self,
        number: u64,
        epochs: [u64; 2],
        rows: &mut Vec<RowKey>,
    ) -> ControlAnswer {
        let Some(at) = self.find_migration(number, Stage::Copying, epochs) else {
            return ControlAnswer::Unchanged;
        };
        let record = &mut self.layout.migrations[at];
        record.migration.number = self.epoch + 1;
        record.stage = Stage::Planned;
        rows.push(RowKey::Header);
        ControlAnswer::Accepted
    }

    pub(super) fn apply_advance_migration(
        &mut self,
        number: u64,
        from: Stage,
        epochs: [u64; 2],
        rows: &mut Vec<RowKey>,
    ) -> ControlAnswer {
        let Some(at) = self.find_migration(number, from, epochs) else {
            return ControlAnswer::Unchanged;
        };
        let Layout { slots, migrations, ended, merged, .. } = &mut self.layout;
        let Migration { source, target, slots: moved, .. } = migrations[at].migration;
        match from {
            Stage::Planned => migrations[at].stage = Stage::Copying,
            Stage::Copying => {
                migrations[at].stage = Stage::Cleaning;
                slots.assign(moved, target);
                if !migrations[at].is_split() {
                    merged.insert(source, target);
                }
            }
            Stage::Cleaning => {
                let record = migrations.remove(at);
                ended[record.rule as usize] += 1;
            }
        }
        rows.push(RowKey::Header);
        ControlAnswer::Accepted
    }

    pub(super) fn apply_drop_shard(
        &mut self,
        shard: ShardId,
        rows: &mut Vec<RowKey>,
    ) -> ControlAnswer {
        let is_unused = shard.0 < self.layout.next_shard
            && self.layout.slots.slots_of(shard).is_none()
            && self.layout.migration_of(shard).is_none();
        if !is_unused || self.groups.remove(&shard.group()).is_none() {
            return ControlAnswer::Unchanged;
        }
        self.layout.merged.remove(&shard);
        rows.extend([RowKey::Header, RowKey::Group(shard.group())]);
        ControlAnswer::Accepted
    }
}
