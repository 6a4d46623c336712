//! `KEEPREF`, `DELREF` and `ACKED`: how a removal of entries treats the groups.
//!
//! A group *references* an id that is pending in it, or that it has not delivered yet. No index
//! leads from an id to its groups, so each function here visits all groups, a batch at a time.

use super::groups::Group;
use super::{ENTRIES, Stream, StreamId, size};
use crate::arguments::is;
use crate::tree::{Direction, gather};
use crate::{Context, Stop};
use std::collections::BTreeSet;
use std::ops::{Range, RangeInclusive};

/// A trim looks at few pending entries first, because it usually ends early.
const PENDING_BATCH_FIRST: usize = 16;
const PENDING_BATCH_MAX: usize = 1024;

#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Policy {
    /// Removed entries stay pending.
    #[default]
    KeepReferences,
    /// Removed entries stop being pending in all groups.
    DeleteReferences,
    /// Only entries without references are removed.
    OnlyAcknowledged,
}

impl Policy {
    pub(super) fn of_option(word: &[u8]) -> Option<Policy> {
        let policies = [
            ("keepref", Policy::KeepReferences),
            ("delref", Policy::DeleteReferences),
            ("acked", Policy::OnlyAcknowledged),
        ];
        policies.into_iter().find_map(|(option, policy)| is(word, option).then_some(policy))
    }
}

/// Where a search for entries without references ends.
pub(super) struct SearchLimits {
    /// The rank after the last candidate.
    pub end: u64,
    pub found_max: u64,
    /// It may pass a batch more.
    pub passed_pending_max: u64,
}

impl Stream {
    /// Those of `ids` that a group references, whether the stream contains them or not.
    pub(super) fn referenced(
        &self,
        cx: &mut Context,
        ids: &BTreeSet<StreamId>,
    ) -> Result<BTreeSet<StreamId>, Stop> {
        let delivered = self.delivered_by_all(cx)?;
        let mut free: BTreeSet<StreamId> = ids.range(..=delivered).copied().collect();
        self.visit_groups(cx, |cx, group| {
            for id in cx.step_with_pages(|cx| self.pending_among(cx, &group, &free))? {
                free.remove(&id);
            }
            Ok(())
        })?;
        Ok(ids - &free)
    }

    /// The ranks of the oldest entries that no group references, in rising order. The work depends
    /// on the pending entries that it passes, not on the entries between them.
    pub(super) fn unreferenced_ranks(
        &self,
        cx: &mut Context,
        limits: SearchLimits,
    ) -> Result<Vec<Range<u64>>, Stop> {
        let delivered = self.delivered_by_all(cx)?;
        let mut rest = 0..limits.end.min(self.ranks(cx, StreamId::ZERO..=delivered)?.end);
        let mut runs = Vec::new();
        let mut found = 0;
        let mut passed = 0;
        let mut batch_size = PENDING_BATCH_FIRST;
        while !rest.is_empty() && found < limits.found_max && passed < limits.passed_pending_max {
            let ids = cx.step_with_pages(|cx| self.id_range(cx, rest.clone()))?;
            let pending = self.first_pending(cx, ids, batch_size)?;
            let mut kept = cx.step_with_pages(|cx| {
                gather(&pending, |id| Ok(self.trees.find(cx, ENTRIES, &id.to_key())?.ranks()))
            })?;
            if pending.len() < batch_size {
                kept.push(rest.end..rest.end);
            }
            for kept in kept {
                let mut gap = rest.start..kept.start;
                let run = Direction::Forward.take(&mut gap, limits.found_max - found);
                rest.start = kept.end;
                if !run.is_empty() {
                    found += size(&run);
                    cx.hold(2 * size_of_val(&run))?;
                    runs.push(run);
                }
            }
            passed += pending.len() as u64;
            batch_size = (4 * batch_size).min(PENDING_BATCH_MAX);
        }
        Ok(runs)
    }

    /// Makes these ids stop being pending, whether the stream contains them or not.
    pub(super) fn remove_references(
        &mut self,
        cx: &mut Context,
        ids: &BTreeSet<StreamId>,
    ) -> Result<(), Stop> {
        self.remove_from_groups(cx, |cx, stream, group| stream.pending_among(cx, group, ids))
    }

    /// Makes the first `count` entries stop being pending.
    pub(super) fn remove_references_to_oldest(
        &mut self,
        cx: &mut Context,
        count: u64,
    ) -> Result<(), Stop> {
        let ids = self.id_range(cx, 0..count)?;
        self.remove_from_groups(cx, |cx, stream, group| {
            let pending = stream.pending_ids(cx, group, ids.clone(), usize::MAX)?;
            // As in Redis, the references to entries that were deleted earlier remain.
            let present = gather(pending, |id| Ok(stream.contains(cx, id)?.then_some(id)))?;
            Ok(present.into_iter().flatten().collect())
        })
    }

    /// `choose` returns the pending ids that a group loses.
    fn remove_from_groups(
        &mut self,
        cx: &mut Context,
        choose: impl Fn(&mut Context, &Stream, &Group) -> Result<Vec<StreamId>, Stop>,
    ) -> Result<(), Stop> {
        let mut chosen = Vec::new();
        self.visit_groups(cx, |cx, group| {
            let ids = cx.step_with_pages(|cx| choose(cx, self, &group))?;
            if !ids.is_empty() {
                cx.hold(2 * (size_of::<(Group, Vec<StreamId>)>() + size_of_val(&ids[..])))?;
                chosen.push((group, ids));
            }
            Ok(())
        })?;
        gather(chosen, |(group, ids)| {
            gather(ids, |id| self.remove_pending(cx, &group, id)).map(drop)
        })?;
        Ok(())
    }

    /// The highest id that all groups have passed.
    fn delivered_by_all(&self, cx: &mut Context) -> Result<StreamId, Stop> {
        let mut delivered = StreamId::MAX;
        self.visit_groups(cx, |_, group| {
            delivered = delivered.min(group.last_id);
            Ok(())
        })?;
        Ok(delivered)
    }

    /// The first `count` of these ids that are pending in any group.
    fn first_pending(
        &self,
        cx: &mut Context,
        mut ids: RangeInclusive<StreamId>,
        count: usize,
    ) -> Result<Vec<StreamId>, Stop> {
        let mut found = Vec::new();
        self.visit_groups(cx, |cx, group| {
            let own = cx.step_with_pages(|cx| self.pending_ids(cx, &group, ids.clone(), count))?;
            if own.is_empty() {
                return Ok(());
            }
            cx.charge(found.len())?;
            found.extend(own);
            found.sort();
            found.dedup();
            found.truncate(count);
            // Other groups matter only if they have earlier ids.
            if let Some(last) = found.get(count - 1) {
                ids = *ids.start()..=*last;
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// Those of `ids` that are pending in the group. It walks the shorter of both lists.
    fn pending_among(
        &self,
        cx: &mut Context,
        group: &Group,
        ids: &BTreeSet<StreamId>,
    ) -> Result<Vec<StreamId>, Stop> {
        let Some((first, last)) = ids.first().zip(ids.last()) else { return Ok(Vec::new()) };
        let mut pending = self.pending_ids(cx, group, *first..=*last, ids.len() + 1)?;
        if pending.len() <= ids.len() {
            pending.retain(|id| ids.contains(id));
            pending.shrink_to_fit();
            return Ok(pending);
        }
        let found = gather(ids, |id| Ok(self.pending(cx, group, *id)?.map(|_| *id)))?;
        Ok(found.into_iter().flatten().collect())
    }

    fn pending_ids(
        &self,
        cx: &mut Context,
        group: &Group,
        ids: RangeInclusive<StreamId>,
        count: usize,
    ) -> Result<Vec<StreamId>, Stop> {
        let pending = self.list_pending(cx, group, None, ids, count as u64)?;
        Ok(pending.iter().map(|pending| pending.id).collect())
    }

    /// The ids of the first and the last of these entries. There must be one.
    fn id_range(
        &self,
        cx: &mut Context,
        ranks: Range<u64>,
    ) -> Result<RangeInclusive<StreamId>, Stop> {
        let ids = gather([ranks.start, ranks.end - 1], |rank| {
            let key = self.trees.keys(cx, ENTRIES, rank..rank + 1)?.pop();
            self.intact(key.and_then(|key| StreamId::from_key(&key)))
        })?;
        Ok(ids[0]..=ids[1])
    }
}
