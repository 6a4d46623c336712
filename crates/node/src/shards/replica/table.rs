//! The replicas on this node, by their group.

use super::Replica;
use crate::shards::group_set::GroupSet;
use flotilla_types::{GroupId, ReplicaKey};
use std::ops::Index;

/// A write looks up its replica dozens of times. Group ids are small and dense, so they are the
/// positions.
#[derive(Default)]
pub(crate) struct Replicas {
    slots: Vec<Option<(GroupId, Box<Replica>)>>,
    len: usize,
    /// Groups that may have something to propose or to send.
    dirty: GroupSet,
}

impl Replicas {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn contains_key(&self, group: &GroupId) -> bool {
        self.get(group).is_some()
    }

    pub(crate) fn get(&self, group: &GroupId) -> Option<&Replica> {
        Some(&self.slots.get(group.0 as usize)?.as_ref()?.1)
    }

    pub(crate) fn get_mut(&mut self, group: &GroupId) -> Option<&mut Replica> {
        Some(&mut self.slots.get_mut(group.0 as usize)?.as_mut()?.1)
    }

    /// The replica of the group, unless another one has taken its place.
    pub(crate) fn find(&self, key: ReplicaKey) -> Option<&Replica> {
        self.get(&key.group).filter(|here| here.key == key)
    }

    pub(crate) fn find_mut(&mut self, key: ReplicaKey) -> Option<&mut Replica> {
        self.get_mut(&key.group).filter(|here| here.key == key)
    }

    pub(crate) fn has(&self, key: ReplicaKey) -> bool {
        self.find(key).is_some()
    }

    /// The groups that this node leads.
    pub(crate) fn led(&self) -> Vec<GroupId> {
        let leaders = self.values().filter(|replica| replica.is_leader());
        leaders.map(|replica| replica.key.group).collect()
    }

    pub(crate) fn mark_dirty(&mut self, group: GroupId) {
        self.dirty.insert(group);
    }

    /// Empties `groups`.
    pub(crate) fn mark_all_dirty(&mut self, groups: &mut GroupSet) {
        self.dirty.append(groups);
    }

    /// The first dirty group from `start` on, or else the first of all.
    pub(crate) fn take_dirty(&mut self, start: GroupId) -> Option<GroupId> {
        self.dirty.take_next(start)
    }

    /// Changes each replica. `update` returns whether its group has become dirty.
    pub(crate) fn update_each(&mut self, mut update: impl FnMut(&mut Replica) -> bool) {
        for (group, replica) in self.slots.iter_mut().flatten() {
            if update(replica) {
                self.dirty.insert(*group);
            }
        }
    }

    pub(crate) fn insert(&mut self, replica: Replica) {
        let group = replica.key.group;
        self.slots.resize_with(self.slots.len().max(group.0 as usize + 1), || None);
        let replaced = self.slots[group.0 as usize].replace((group, Box::new(replica)));
        if replaced.is_none() {
            self.len += 1;
        }
    }

    pub(crate) fn remove(&mut self, group: &GroupId) -> Option<Replica> {
        let (_, replica) = self.slots.get_mut(group.0 as usize)?.take()?;
        self.len -= 1;
        Some(*replica)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&GroupId, &Replica)> + Clone {
        self.slots.iter().flatten().map(|(group, replica)| (group, &**replica))
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = (&GroupId, &mut Replica)> {
        self.slots.iter_mut().flatten().map(|(group, replica)| (&*group, &mut **replica))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &Replica> + Clone {
        self.iter().map(|(_, replica)| replica)
    }

    pub(crate) fn values_mut(&mut self) -> impl Iterator<Item = &mut Replica> {
        self.iter_mut().map(|(_, replica)| replica)
    }

    /// Bytes of all keys and values on this node.
    pub(crate) fn bytes(&self) -> u64 {
        self.values().map(|replica| replica.applied().bytes()).sum()
    }

    /// The part of a share that each replica may use however much the others do.
    pub(crate) fn fair_part(&self, share: usize) -> usize {
        share / self.len.max(1)
    }
}

impl Index<&GroupId> for Replicas {
    type Output = Replica;

    fn index(&self, group: &GroupId) -> &Replica {
        self.get(group).expect("the group has a replica on this node")
    }
}
