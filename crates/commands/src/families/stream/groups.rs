//! Stores groups, consumers and pending entries.
//!
//! Groups and consumers have numbers, so the keys of pending entries are short, and all items of a
//! group or consumer are one range. `PENDING` is an [`Index`] of `OWNED`: it has the same entries,
//! and may have stale ones of removed consumers.

use super::{ALL_IDS, Stream, StreamId, encode, now_ms, size};
use crate::arguments::shown;
use crate::error_kind::THE_LIMIT_IS;
use crate::tree::{Batches, Direction, ITEM_BYTES, Index, Item, Tree, gather};
use crate::{Context, Stop};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::Key;
use std::ops::{Range, RangeInclusive};

/// By name.
const GROUPS: Tree = Tree(1);
/// By group and name.
const CONSUMERS: Tree = Tree(2);
/// By group and id.
const PENDING: Tree = Tree(3);
/// By group, consumer and id, without values.
const OWNED: Tree = Tree(4);
pub(super) const INDEX: Index = Index {
    primary: OWNED,
    tree: PENDING,
    primary_key: |entry| {
        let (group, id) = entry.key.split_at_checked(size_of::<u64>())?;
        let pending: Pending = borsh::from_slice(&entry.value).ok()?;
        Some([group, &pending.consumer_number.to_be_bytes(), id].concat())
    },
};
/// Each pending entry repeats the name of its consumer.
const NAME_BYTES_MAX: usize = 4096;

#[derive(BorshSerialize, BorshDeserialize)]
pub(super) struct Group {
    #[borsh(skip)]
    pub name: Bytes,
    number: u64,
    /// Of the last delivered entry.
    pub last_id: StreamId,
    /// How many entries were ever added up to `last_id`, if that is known.
    pub entries_read: Option<u64>,
}

#[derive(BorshSerialize, BorshDeserialize)]
pub(super) struct Consumer {
    #[borsh(skip)]
    pub name: Bytes,
    number: u64,
    /// Its last attempt to read or claim.
    pub seen_ms: u64,
    /// Its last successful one.
    pub active_ms: Option<u64>,
}

/// An entry that was delivered, but not acknowledged. The stream may no longer contain it.
#[derive(BorshSerialize, BorshDeserialize)]
pub(super) struct Pending {
    #[borsh(skip)]
    pub id: StreamId,
    pub delivered_ms: u64,
    pub deliveries: u64,
    consumer_number: u64,
    pub consumer: Bytes,
}

impl Consumer {
    pub(super) fn pending(&self, id: StreamId, delivered_ms: u64, deliveries: u64) -> Pending {
        let consumer = self.name.clone();
        Pending { id, delivered_ms, deliveries, consumer_number: self.number, consumer }
    }
}

impl Pending {
    pub(super) fn idle_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.delivered_ms)
    }
}

impl Group {
    fn key(&self, rest: &[u8]) -> Vec<u8> {
        [&self.number.to_be_bytes(), rest].concat()
    }

    fn owned_key(&self, consumer_number: u64, id: StreamId) -> Vec<u8> {
        [&self.number.to_be_bytes()[..], &consumer_number.to_be_bytes(), &id.to_key()].concat()
    }
}

impl Stream {
    /// `error_end` is appended to the error for an absent key or group.
    pub(super) fn open_with_group(
        cx: &mut Context,
        key: &Key,
        name: &Bytes,
        error_end: &str,
    ) -> Result<(Stream, Group), Stop> {
        if let Some(stream) = Stream::open(cx, key)?
            && let Some(group) = stream.group(cx, name)?
        {
            return Ok((stream, group));
        }
        let [key, name] = [key.as_bytes(), name].map(shown);
        let text = format!("NOGROUP No such key '{key}' or consumer group '{name}'{error_end}");
        Err(Value::Error(text).into())
    }

    pub(super) fn group(&self, cx: &mut Context, name: &Bytes) -> Result<Option<Group>, Stop> {
        let Some(value) = self.trees.get(cx, GROUPS, name)? else { return Ok(None) };
        Ok(Some(Group { name: name.clone(), ..self.decode(&value)? }))
    }

    pub(super) fn existing_group(
        &self,
        cx: &mut Context,
        key: &Key,
        name: &Bytes,
    ) -> Result<Group, Stop> {
        self.group(cx, name)?.ok_or_else(|| {
            let [key, name] = [key.as_bytes(), name].map(shown);
            let text = format!("NOGROUP No such consumer group '{name}' for key name '{key}'");
            Value::Error(text).into()
        })
    }

    pub(super) fn group_count(&self) -> u64 {
        self.trees.len(GROUPS)
    }

    pub(super) fn groups(&self, cx: &mut Context) -> Result<Vec<Group>, Stop> {
        let decode = |item: Item| Ok(Group { name: item.key, ..self.decode(&item.value)? });
        self.trees.items(cx, GROUPS, 0..self.group_count())?.into_iter().map(decode).collect()
    }

    /// Unlike [`Stream::groups`], it works for any number of groups. They come without names.
    pub(super) fn visit_groups(
        &self,
        cx: &mut Context,
        mut visit: impl FnMut(&mut Context, Group) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let read = |cx: &mut Context, ranks| -> Result<Vec<Group>, Stop> {
            let items = self.trees.items(cx, GROUPS, ranks)?;
            items.iter().map(|item| self.decode(&item.value)).collect()
        };
        let mut batches = Batches::new(0..self.group_count(), Direction::Forward);
        while let Some(groups) = batches.next(cx, read)? {
            gather(groups, |group| visit(cx, group))?;
        }
        Ok(())
    }

    pub(super) fn create_group(
        &mut self,
        cx: &mut Context,
        name: &Bytes,
        last_id: StreamId,
        entries_read: Option<u64>,
    ) -> Result<(), Stop> {
        let number = self.number_for(name)?;
        self.put_group(cx, &Group { name: name.clone(), number, last_id, entries_read })
    }

    pub(super) fn put_group(&mut self, cx: &mut Context, group: &Group) -> Result<(), Stop> {
        self.trees.put(cx, GROUPS, &group.name, &encode(group)).map(drop)
    }

    /// Returns whether it existed.
    pub(super) fn remove_group(&mut self, cx: &mut Context, name: &Bytes) -> Result<bool, Stop> {
        let Some(group) = self.group(cx, name)? else { return Ok(false) };
        gather([CONSUMERS, PENDING, OWNED], |tree| {
            let ranks = self.group_ranks(cx, tree, &group)?;
            self.trees.remove_range(cx, tree, ranks)
        })?;
        self.trees.remove(cx, GROUPS, name)
    }

    pub(super) fn consumer(
        &self,
        cx: &mut Context,
        group: &Group,
        name: &Bytes,
    ) -> Result<Option<Consumer>, Stop> {
        let Some(value) = self.trees.get(cx, CONSUMERS, &group.key(name))? else { return Ok(None) };
        Ok(Some(Consumer { name: name.clone(), ..self.decode(&value)? }))
    }

    pub(super) fn ensure_consumer(
        &mut self,
        cx: &mut Context,
        group: &Group,
        name: &Bytes,
    ) -> Result<Consumer, Stop> {
        if let Some(consumer) = self.consumer(cx, group, name)? {
            return Ok(consumer);
        }
        let number = self.number_for(name)?;
        let consumer =
            Consumer { name: name.clone(), number, seen_ms: now_ms(cx), active_ms: None };
        self.trees.notify(cx, "xgroup-createconsumer")?;
        self.put_consumer(cx, group, &consumer)?;
        Ok(consumer)
    }

    pub(super) fn consumer_count(&self, cx: &mut Context, group: &Group) -> Result<u64, Stop> {
        Ok(size(&self.group_ranks(cx, CONSUMERS, group)?))
    }

    pub(super) fn consumers(&self, cx: &mut Context, group: &Group) -> Result<Vec<Consumer>, Stop> {
        let ranks = self.group_ranks(cx, CONSUMERS, group)?;
        let decode = |item: Item| {
            let name = self.intact(item.key.get(size_of::<u64>()..))?;
            Ok(Consumer { name: item.key.slice_ref(name), ..self.decode(&item.value)? })
        };
        self.trees.items(cx, CONSUMERS, ranks)?.into_iter().map(decode).collect()
    }

    pub(super) fn put_consumer(
        &mut self,
        cx: &mut Context,
        group: &Group,
        consumer: &Consumer,
    ) -> Result<(), Stop> {
        self.trees.put(cx, CONSUMERS, &group.key(&consumer.name), &encode(consumer)).map(drop)
    }

    /// Also removes its pending entries, and returns their number.
    pub(super) fn remove_consumer(
        &mut self,
        cx: &mut Context,
        group: &Group,
        consumer: &Consumer,
    ) -> Result<u64, Stop> {
        let ranks = self.pending_ranks(cx, group, Some(consumer), ALL_IDS)?;
        let count = size(&ranks);
        if !self.trees.try_defer_removal(cx, INDEX, ranks.clone())? {
            gather(self.trees.items(cx, OWNED, ranks.clone())?, |item| {
                let id = self.intact(StreamId::from_key(&item.key))?;
                self.trees.remove(cx, PENDING, &group.key(&id.to_key()))
            })?;
            self.trees.remove_range(cx, OWNED, ranks)?;
        }
        self.trees.remove(cx, CONSUMERS, &group.key(&consumer.name))?;
        Ok(count)
    }

    pub(super) fn pending(
        &self,
        cx: &mut Context,
        group: &Group,
        id: StreamId,
    ) -> Result<Option<Pending>, Stop> {
        let value = self.trees.get(cx, PENDING, &group.key(&id.to_key()))?;
        let Some(value) = value else { return Ok(None) };
        let pending = Pending { id, ..self.decode(&value)? };
        let owned_key = || group.owned_key(pending.consumer_number, id);
        if self.trees.is_stale(cx, INDEX, owned_key)? { Ok(None) } else { Ok(Some(pending)) }
    }

    pub(super) fn pending_count(
        &self,
        cx: &mut Context,
        group: &Group,
        owner: Option<&Consumer>,
    ) -> Result<u64, Stop> {
        let ranks = match owner {
            Some(_) => self.pending_ranks(cx, group, owner, ALL_IDS)?,
            None => self.group_ranks(cx, OWNED, group)?,
        };
        Ok(size(&ranks))
    }

    /// The first `count` pending entries with these ids, of one consumer or of all.
    pub(super) fn list_pending(
        &self,
        cx: &mut Context,
        group: &Group,
        owner: Option<&Consumer>,
        ids: RangeInclusive<StreamId>,
        count: u64,
    ) -> Result<Vec<Pending>, Stop> {
        if owner.is_none() && self.has_stale_entries(cx, group)? {
            let ids = self.merge_owned(cx, group, ids, Direction::Forward, count)?;
            cx.hold(ids.len() * ITEM_BYTES)?;
            return gather(ids, |id| self.intact(self.pending(cx, group, id)?));
        }
        let ranks = Direction::Forward.take(&mut self.pending_ranks(cx, group, owner, ids)?, count);
        let tree = if owner.is_some() { OWNED } else { PENDING };
        gather(self.trees.items(cx, tree, ranks)?, |item| {
            let id = self.intact(StreamId::from_key(&item.key))?;
            match owner {
                Some(_) => self.intact(self.pending(cx, group, id)?),
                None => Ok(Pending { id, ..self.decode(&item.value)? }),
            }
        })
    }

    /// The lowest and the highest pending id.
    pub(super) fn pending_bounds(
        &self,
        cx: &mut Context,
        group: &Group,
    ) -> Result<Option<[StreamId; 2]>, Stop> {
        if self.has_stale_entries(cx, group)? {
            let ends = [Direction::Forward, Direction::Backward];
            let ids = gather(ends, |end| self.merge_owned(cx, group, ALL_IDS, end, 1))?;
            return Ok(ids.concat().try_into().ok());
        }
        let ranks = self.group_ranks(cx, PENDING, group)?;
        if ranks.is_empty() {
            return Ok(None);
        }
        let mut id_at = |rank| {
            let item = self.trees.at(cx, PENDING, rank)?;
            self.intact(item.and_then(|item| StreamId::from_key(&item.key)))
        };
        Ok(Some([id_at(ranks.start)?, id_at(ranks.end - 1)?]))
    }

    /// Takes the entry from its previous consumer, if it has one.
    pub(super) fn put_pending(
        &mut self,
        cx: &mut Context,
        group: &Group,
        pending: &Pending,
    ) -> Result<(), Stop> {
        let id = pending.id;
        let previous = self.pending(cx, group, id)?.map(|old| old.consumer_number);
        if previous != Some(pending.consumer_number) {
            if let Some(previous) = previous {
                self.trees.remove(cx, OWNED, &group.owned_key(previous, id))?;
            }
            self.trees.put(cx, OWNED, &group.owned_key(pending.consumer_number, id), &[])?;
        }
        self.trees.put_entry(cx, INDEX, &group.key(&id.to_key()), &encode(pending))
    }

    /// Returns whether it was pending.
    pub(super) fn remove_pending(
        &mut self,
        cx: &mut Context,
        group: &Group,
        id: StreamId,
    ) -> Result<bool, Stop> {
        let Some(pending) = self.pending(cx, group, id)? else { return Ok(false) };
        self.trees.remove(cx, OWNED, &group.owned_key(pending.consumer_number, id))?;
        self.trees.remove(cx, PENDING, &group.key(&id.to_key()))
    }

    fn has_stale_entries(&self, cx: &mut Context, group: &Group) -> Result<bool, Stop> {
        if !self.trees.has_stale_entries() {
            return Ok(false);
        }
        let ranks = gather([PENDING, OWNED], |tree| self.group_ranks(cx, tree, group))?;
        Ok(size(&ranks[0]) != size(&ranks[1]))
    }

    /// The first `count` pending ids from one end, among those of all consumers. Unlike a walk over
    /// `PENDING`, its time does not depend on the number of stale entries.
    fn merge_owned(
        &self,
        cx: &mut Context,
        group: &Group,
        mut ids: RangeInclusive<StreamId>,
        end: Direction,
        count: u64,
    ) -> Result<Vec<StreamId>, Stop> {
        let mut found = Vec::new();
        gather(self.consumers(cx, group)?, |consumer| {
            let mut ranks = self.pending_ranks(cx, group, Some(&consumer), ids.clone())?;
            let ranks = end.take(&mut ranks, count);
            cx.check_room(found.len() * ITEM_BYTES)?;
            for key in cx.step(|cx| self.trees.keys(cx, OWNED, ranks))? {
                found.push(self.intact(StreamId::from_key(&key))?);
            }
            cx.charge(found.len())?;
            found.sort();
            let kept = end.take(&mut (0..found.len() as u64), count);
            found.truncate(kept.end as usize);
            found.drain(..kept.start as usize);
            // Other consumers matter only if they have earlier ids.
            if let Some(last) = found.last()
                && size(&kept) == count
                && end == Direction::Forward
            {
                ids = *ids.start()..=*last;
            }
            Ok(())
        })?;
        Ok(found)
    }

    /// In `OWNED` for one consumer, otherwise in `PENDING`.
    fn pending_ranks(
        &self,
        cx: &mut Context,
        group: &Group,
        owner: Option<&Consumer>,
        ids: RangeInclusive<StreamId>,
    ) -> Result<Range<u64>, Stop> {
        let bounds = [*ids.start(), *ids.end()];
        let (tree, [start, mut end]) = match owner {
            Some(owner) => (OWNED, bounds.map(|id| group.owned_key(owner.number, id))),
            None => (PENDING, bounds.map(|id| group.key(&id.to_key()))),
        };
        // The next possible key.
        end.push(0);
        let start = self.trees.rank(cx, tree, &start)?;
        Ok(start..self.trees.rank(cx, tree, &end)?.max(start))
    }

    fn group_ranks(&self, cx: &mut Context, tree: Tree, group: &Group) -> Result<Range<u64>, Stop> {
        let start = self.trees.rank(cx, tree, &group.number.to_be_bytes())?;
        let end = self.trees.rank(cx, tree, &group.number.saturating_add(1).to_be_bytes())?;
        Ok(start..end.max(start))
    }

    /// Checks the name of a new group or consumer, and gives it a number.
    fn number_for(&mut self, name: &[u8]) -> Result<u64, Stop> {
        if name.len() > NAME_BYTES_MAX {
            return Err(Stop::error(format_args!(
                "the name has {} bytes: {THE_LIMIT_IS} {NAME_BYTES_MAX}",
                name.len()
            )));
        }
        let number = self.state.next_number;
        self.state.next_number = self.intact(number.checked_add(1))?;
        Ok(number)
    }

    fn decode<T: BorshDeserialize>(&self, bytes: &[u8]) -> Result<T, Stop> {
        self.intact(borsh::from_slice(bytes).ok())
    }
}
