//! The setting of `cluster set-shards`, and the compact cluster (decision 105).
//!
//! While each node has all data, more shards and more leaders only make the batches smaller, and
//! turn scripts into distributed transactions. So a *compact* cluster splits only for size
//! (`resharding`), and one *chosen node* leads all its shards (`preference`).

#[cfg(test)]
mod tests;

use crate::{ControlAnswer, ControlState, Rebalancing, RowKey, ShardRules};
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{GroupId, NodeId, SLOT_COUNT, ShardId};
use std::num::NonZeroU32;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ShardSetting {
    minimum: NonZeroU32,
    /// The shards with lower ids existed when the operator chose the minimum.
    next_shard: u32,
}

impl ControlState {
    /// Gives a new cluster the setting, if its rules differ from those without one.
    pub fn adopt_first_shards(&mut self) {
        if self.shards_min == 1 {
            self.shard_setting = Some(ShardSetting { minimum: NonZeroU32::MIN, next_shard: 0 });
        }
    }

    /// The number of shards that the cluster keeps at least.
    pub fn shard_minimum(&self) -> u32 {
        self.shard_setting.map_or(self.shards_min, |setting| setting.minimum.get().min(SLOT_COUNT))
    }

    /// Whether the cluster is compact while it has few enough members.
    pub fn may_be_compact(&self) -> bool {
        self.shard_setting.is_some_and(|setting| setting.minimum == NonZeroU32::MIN)
    }

    /// Members that are down count too, so that a failure starts no merge.
    pub fn is_compact(&self) -> bool {
        self.may_be_compact() && self.members().nth(self.replicas_desired as usize).is_none()
    }

    /// How long the nodes must stay as they are before the shards and the clients of Sentinels
    /// spread. `None` if they stay together. One node too many may have come to replace another.
    pub fn spread_wait(
        &self,
        is_up: impl Fn(NodeId) -> bool,
        rules: ShardRules,
    ) -> Option<Duration> {
        if !self.may_be_compact() {
            return Some(Duration::ZERO);
        }
        let usable = self.members().filter(|(node, record)| {
            self.is_active(*node) && record.profile.weight > 0 && is_up(*node)
        });
        match usable.count().saturating_sub(self.replicas_desired as usize) {
            0 => None,
            _ if self.rebalancing == Rebalancing::Paused => None,
            1 => Some(rules.spread_delay),
            _ => Some(Duration::ZERO),
        }
    }

    /// In a compact cluster, the shard whose preferred leader all others share.
    pub fn leading_group(&self) -> Option<GroupId> {
        if !self.is_compact() {
            return None;
        }
        self.layout.slots.iter().next().map(|(shard, _)| shard.group())
    }

    /// The node that should lead all shards of a compact cluster.
    pub fn chosen_node(&self) -> Option<NodeId> {
        self.groups.get(&self.leading_group()?)?.preferred_leader
    }

    /// Whether these shards need not have been small for long, because the operator has asked for a
    /// compact cluster since they were created.
    pub(crate) fn merges_at_once(&self, shards: [ShardId; 2]) -> bool {
        let Some(setting) = self.shard_setting else { return false };
        self.is_compact() && shards.iter().all(|shard| shard.0 < setting.next_shard)
    }

    /// Whether `SetShards` would change nothing.
    pub fn has_shard_setting(&self, minimum: NonZeroU32) -> bool {
        self.shard_setting == Some(self.setting_for(minimum))
    }

    fn setting_for(&self, minimum: NonZeroU32) -> ShardSetting {
        // The splits for a higher minimum must not change the setting again.
        let next_shard = if minimum == NonZeroU32::MIN { self.layout.next_shard } else { 0 };
        ShardSetting { minimum, next_shard }
    }

    pub(super) fn apply_shard_setting(
        &mut self,
        minimum: NonZeroU32,
        rows: &mut Vec<RowKey>,
    ) -> ControlAnswer {
        if self.has_shard_setting(minimum) {
            return ControlAnswer::Unchanged;
        }
        self.shard_setting = Some(self.setting_for(minimum));
        rows.push(RowKey::Header);
        ControlAnswer::Accepted
    }
}
