//! Decides on requests to split and merge shards.

use super::review::{Decision, Refused, Review, json, progress, refusal, reply};
use flotilla_control::{
    ControlCommand, ControlState, MigrationRecord, Rebalancing, Resharding, Rule,
};
use flotilla_protocol::admin::{AdminReply, AdminStatus, ReshardTask};
use flotilla_types::{SLOT_COUNT, ShardId, Slots};
use std::num::NonZeroU32;

impl Review<'_> {
    pub(super) fn find_shard(&self, shard: ShardId) -> Result<Slots, Refused> {
        let unknown = || {
            reply(
                AdminStatus::UnknownShard,
                format!("unknown shard {}: see `flotilla cluster shards`", shard.0),
            )
        };
        self.cx.control.layout.slots.slots_of(shard).ok_or_else(unknown)
    }

    pub(super) fn decide_split(
        &self,
        shard: ShardId,
        slot: Option<u16>,
    ) -> Result<Decision, Refused> {
        let control = &self.cx.control;
        let owned = self.find_shard(shard)?;
        let task = self.task(control, |record @ MigrationRecord { migration, .. }| {
            migration.source == shard
                && record.is_split()
                && slot.is_none_or(|slot| slot == migration.slots.start)
        });
        let is_border = |slot| slot == owned.end && slot < Slots::ALL.end;
        if !task.migrations.is_empty() || slot.is_some_and(is_border) {
            return Ok(progress(&task, task.migrations.is_empty()));
        }
        let start = slot.unwrap_or(owned.start.midpoint(owned.end));
        if start <= owned.start || start >= owned.end {
            return Err(refusal(format!(
                "shard {} has the slots {owned}: a new shard must begin at one of them, except \
                 the first",
                shard.0
            )));
        }
        let plan = Resharding::new(control, &self.observed)
            .plan_split(shard, Slots { start, ..owned }, Rule::Operator)
            .map_err(refusal)?;
        Ok(Decision::Propose(ControlCommand::StartMigration(plan), Vec::new()))
    }

    pub(super) fn decide_merge(&self, shards: [ShardId; 2]) -> Result<Decision, Refused> {
        let control = &self.cx.control;
        let task = self.task(control, |record @ MigrationRecord { migration, .. }| {
            !record.is_split()
                && shards.contains(&migration.source)
                && shards.contains(&migration.target)
        });
        let has_merged = |source: usize, target: usize| {
            control.layout.merged.get(&shards[source]) == Some(&shards[target])
        };
        if !task.migrations.is_empty() || has_merged(0, 1) || has_merged(1, 0) {
            return Ok(progress(&task, task.migrations.is_empty()));
        }
        for shard in shards {
            self.find_shard(shard)?;
        }
        let plan = Resharding::new(control, &self.observed)
            .plan_merge(shards, Rule::Operator)
            .map_err(refusal)?;
        Ok(Decision::Propose(ControlCommand::StartMigration(plan), Vec::new()))
    }

    pub(super) fn decide_request_shards(&self, total: u32) -> Result<Decision, Refused> {
        let control = &self.cx.control;
        if total > SLOT_COUNT {
            return Err(refusal(format!("a cluster can have at most {SLOT_COUNT} shards")));
        }
        self.check_not_paused()?;
        if total != control.layout.shards_requested {
            return Ok(Decision::Propose(ControlCommand::RequestShards { total }, Vec::new()));
        }
        let task = self.task(control, |record| record.rule == Rule::Nodes);
        Ok(progress(&task, task.migrations.is_empty() && task.shards_total >= task.shards_planned))
    }

    pub(super) fn decide_shard_minimum(&self, count: u32) -> Result<Decision, Refused> {
        let Some(minimum) = NonZeroU32::new(count).filter(|_| count <= SLOT_COUNT) else {
            return Err(refusal(format!("a cluster can have from 1 to {SLOT_COUNT} shards")));
        };
        self.check_not_paused()?;
        if !self.cx.control.has_shard_setting(minimum) {
            return Ok(Decision::Propose(ControlCommand::SetShards { minimum }, Vec::new()));
        }
        let task = self.minimum_task(&self.cx.control);
        Ok(progress(&task, task.migrations.is_empty() && task.shards_total == task.shards_planned))
    }

    pub(super) fn preview_shard_minimum(&self, command: &ControlCommand) -> AdminReply {
        let mut control = self.cx.control.clone();
        control.apply(command);
        json(AdminStatus::Done, &self.minimum_task(&control))
    }

    fn minimum_task(&self, control: &ControlState) -> ReshardTask {
        let mut task =
            self.task(control, |record| matches!(record.rule, Rule::Nodes | Rule::Merge));
        if let Some(rules) = self.cx.config.shard_rules {
            let resharding = Resharding::new(control, &self.observed);
            task.shards_planned -= resharding.merges_due(rules);
            let obstacle = resharding.obstacle(rules);
            task.warnings.extend(obstacle.map(|reason| format!("the cluster waits: {reason}")));
        }
        let requested = control.layout.shards_requested;
        if requested > control.shard_minimum() {
            task.warnings.push(format!(
                "an earlier `cluster split --total` keeps at least {requested} shards: run \
                 `flotilla cluster split --total 0`"
            ));
        }
        if control.may_be_compact() && !control.is_compact() {
            task.warnings.push(format!(
                "the cluster has more members ({}) than replicas ({}), so its shards and leaders \
                 stay spread",
                control.members().count(),
                control.replicas_desired
            ));
        }
        task
    }

    fn check_not_paused(&self) -> Result<(), Refused> {
        if self.cx.control.rebalancing == Rebalancing::Paused {
            return Err(refusal(
                "rebalancing is paused: run `flotilla cluster rebalance resume` first",
            ));
        }
        Ok(())
    }

    pub(super) fn preview_resharding(&self, command: &ControlCommand) -> AdminReply {
        let mut control = self.cx.control.clone();
        control.apply(command);
        let task = self.task(&control, |record| record.migration.number > self.cx.control.epoch);
        json(AdminStatus::Done, &task)
    }

    fn task(
        &self,
        control: &ControlState,
        belongs: impl Fn(&MigrationRecord) -> bool,
    ) -> ReshardTask {
        let records = control.layout.migrations.iter().filter(|record| belongs(record));
        ReshardTask {
            shards_total: control.layout.slots.shard_count(),
            shards_planned: Resharding::new(control, &self.observed).shards_planned(),
            shards_min: self.cx.control.shard_minimum(),
            migrations: records.map(|record| record.status(control, &self.observed)).collect(),
            warnings: Vec::new(),
        }
    }
}
