//! A sorted set. One tree orders it by score and member. If it has pages, a second tree finds the
//! score of a member. That tree is an [`Index`], so it may have entries of removed members.

use super::hash::count_true;
use super::hash_order::{self, Batch};
use super::score::{self, SCORE_BYTES};
use crate::tree::{Collection, Direction, ITEM_WORK, Index, Item, MANY_MIN, Tree, Update, gather};
use crate::{Context, Stop};
use bytes::{Buf, Bytes};
use flotilla_types::{Key, ValueType};
use std::ops::Range;

const BY_SCORE: Tree = Tree(0);
const BY_MEMBER: Tree = Tree(1);
const INDEX: Index = Index {
    primary: BY_SCORE,
    tree: BY_MEMBER,
    primary_key: |entry| Some(key(score::decode(&entry.value)?, &hash_order::member(&entry.key))),
};

#[derive(Debug)]
pub(crate) struct SortedSet(Collection);

#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Scored {
    pub(crate) member: Bytes,
    /// Never NaN.
    pub(crate) score: f64,
}

impl Scored {
    pub(super) fn from_key(mut key: Bytes) -> Option<Scored> {
        let score = score::decode(&key)?;
        key.advance(SCORE_BYTES);
        Some(Scored { member: key, score })
    }

    /// Puts members into the order of a sorted set.
    pub(crate) fn sort(cx: &mut Context, members: &mut [Scored]) -> Result<(), Stop> {
        cx.charge(ITEM_WORK * members.len())?;
        members.sort_unstable_by(|a, b| {
            (score::encode(a.score), &a.member).cmp(&(score::encode(b.score), &b.member))
        });
        Ok(())
    }
}

fn key(score: f64, member: &[u8]) -> Vec<u8> {
    [&score::encode(score), member].concat()
}

impl SortedSet {
    /// An absent key gives an empty collection.
    pub(crate) fn open_or_new(cx: &mut Context, key: &Key) -> Result<SortedSet, Stop> {
        Collection::open_or_new(cx, key, ValueType::SortedSet).map(SortedSet)
    }

    pub(crate) fn save(mut self, cx: &mut Context) -> Result<(), Stop> {
        self.0.purge(cx, INDEX)?;
        self.0.save(cx)
    }

    pub(crate) fn len(&self) -> u64 {
        self.0.len(BY_SCORE)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Replaces the key with a sorted set of these distinct members.
    pub(crate) fn store(cx: &mut Context, key: &Key, mut members: Vec<Scored>) -> Result<(), Stop> {
        Scored::sort(cx, &mut members)?;
        let mut set = SortedSet(Collection::new(key, ValueType::SortedSet));
        let is_large = members.len() > cx.limits().small_items_max;
        if !is_large {
            set.fill_by_score(cx, &members)?;
        }
        if is_large || set.0.needs_pages(cx) {
            set.restart(cx, &members)?;
        }
        set.save(cx)
    }

    pub(crate) fn score(&self, cx: &mut Context, member: &[u8]) -> Result<Option<f64>, Stop> {
        let mut score = None;
        let is_found = if self.0.has_pages() {
            let value = self.0.get(cx, BY_MEMBER, &hash_order::key(&self.0, member))?;
            score = value.as_deref().and_then(score::decode);
            value.is_some()
        } else {
            let position = self.0.find_inline(cx, BY_SCORE, |key| {
                let is_match = key.get(SCORE_BYTES..) == Some(member);
                if is_match {
                    score = score::decode(key);
                }
                is_match
            })?;
            position.is_found
        };
        match score {
            Some(score) if self.0.is_stale(cx, INDEX, || key(score, member))? => Ok(None),
            None if is_found => Err(self.0.damaged()),
            score => Ok(score),
        }
    }

    /// The number of members before this one, which need not exist.
    pub(crate) fn rank(&self, cx: &mut Context, score: f64, member: &[u8]) -> Result<u64, Stop> {
        self.0.rank(cx, BY_SCORE, &key(score, member))
    }

    /// The number of members with a lower score.
    pub(crate) fn rank_of_score(&self, cx: &mut Context, score: f64) -> Result<u64, Stop> {
        self.0.rank(cx, BY_SCORE, &score::encode(score))
    }

    /// The number of smaller members, if the order of the scores agrees with that of the members.
    pub(crate) fn rank_of_member(&self, cx: &mut Context, member: &[u8]) -> Result<u64, Stop> {
        if self.is_empty() {
            return Ok(0);
        }
        let ends = gather([0, self.len() - 1], |rank| self.at(cx, rank))?;
        if ends[0].score == ends[1].score {
            return self.rank(cx, ends[0].score, member);
        }
        let mut ranks = 0..self.len();
        while !ranks.is_empty() {
            let middle = ranks.start.midpoint(ranks.end);
            if self.at(cx, middle)?.member < member {
                ranks.start = middle + 1;
            } else {
                ranks.end = middle;
            }
        }
        Ok(ranks.start)
    }

    pub(crate) fn range(&self, cx: &mut Context, ranks: Range<u64>) -> Result<Vec<Scored>, Stop> {
        self.decode(self.0.items(cx, BY_SCORE, ranks)?.into_iter())
    }

    fn decode(&self, items: impl Iterator<Item = Item>) -> Result<Vec<Scored>, Stop> {
        items.map(|item| Scored::from_key(item.key).ok_or_else(|| self.0.damaged())).collect()
    }

    pub(crate) fn scan(
        &self,
        cx: &mut Context,
        cursor: u64,
        count: u64,
    ) -> Result<Batch<Scored>, Stop> {
        if !self.0.has_pages() {
            return Ok(Batch { items: self.range(cx, 0..self.len())?, cursor: 0 });
        }
        let Batch { items, cursor } = hash_order::scan(cx, &self.0, BY_MEMBER, cursor, count)?;
        let items = gather(items, |Item { key: member, value }| {
            let score = score::decode(&value).ok_or_else(|| self.0.damaged())?;
            let is_stale = self.0.is_stale(cx, INDEX, || key(score, &member))?;
            Ok((!is_stale).then_some(Scored { member, score }))
        })?;
        Ok(Batch { items: items.into_iter().flatten().collect(), cursor })
    }

    /// Adds or moves a member. `old` must be its present score.
    pub(crate) fn update(
        &mut self,
        cx: &mut Context,
        member: &[u8],
        old: Option<f64>,
        new: f64,
    ) -> Result<(), Stop> {
        if old == Some(new) {
            return Ok(());
        }
        gather(old.into_iter().chain([new]), |score| {
            if score == new {
                self.0.put(cx, BY_SCORE, &key(score, member), &[]).map(drop)
            } else {
                self.0.remove(cx, BY_SCORE, &key(score, member)).map(drop)
            }
        })?;
        if self.0.has_pages() {
            self.0.put_entry(cx, INDEX, &hash_order::key(&self.0, member), &score::encode(new))?;
        } else if self.0.needs_pages(cx) {
            let members = self.range(cx, 0..self.len())?;
            self.restart(cx, &members)?;
        }
        Ok(())
    }

    /// Like [`SortedSet::update`], for distinct members with their present scores.
    pub(crate) fn update_all(
        &mut self,
        cx: &mut Context,
        mut changes: Vec<(Scored, Option<f64>)>,
    ) -> Result<(), Stop> {
        changes.retain(|(new, old)| *old != Some(new.score));
        let is_large = changes.len() > cx.limits().small_items_max;
        if is_large && self.is_empty() {
            let mut members: Vec<Scored> = changes.into_iter().map(|(new, _)| new).collect();
            Scored::sort(cx, &mut members)?;
            return self.restart(cx, &members);
        }
        if is_large && !self.0.has_pages() {
            let members = self.range(cx, 0..self.len())?;
            self.restart(cx, &members)?;
        }
        if changes.len() < MANY_MIN || !self.0.has_pages() {
            return gather(changes, |(new, old)| self.update(cx, &new.member, old, new.score))
                .map(drop);
        }
        let scores: Vec<_> = changes.iter().map(|(new, _)| score::encode(new.score)).collect();
        let mut by_score = Vec::with_capacity(changes.len());
        let mut by_member = Vec::with_capacity(changes.len());
        for ((Scored { member, score }, old), encoded) in changes.iter().zip(&scores) {
            by_score.extend(old.map(|old| Update { key: key(old, member), value: None }));
            by_score.push(Update { key: key(*score, member), value: Some(&[]) });
            by_member.push(Update { key: hash_order::key(&self.0, member), value: Some(encoded) });
        }
        gather([(BY_SCORE, by_score), (BY_MEMBER, by_member)], |(tree, updates)| match tree {
            BY_SCORE => self.0.update_all(cx, tree, updates).map(drop),
            _ => self.0.put_entries(cx, INDEX, updates),
        })
        .map(drop)
    }

    /// Returns how many of the members existed.
    pub(crate) fn remove_all(&mut self, cx: &mut Context, members: &[Bytes]) -> Result<u64, Stop> {
        if members.len() < MANY_MIN || !self.0.has_pages() {
            return Ok(count_true(&gather(members, |member| self.remove(cx, member))?));
        }
        let found = gather(members, |member| {
            Ok(self.score(cx, member)?.map(|score| Scored { member: member.clone(), score }))
        })?;
        let found: Vec<Scored> = found.into_iter().flatten().collect();
        let removal = |one: &Scored| Update { key: key(one.score, &one.member), value: None };
        let (_, removed) = self.0.update_all(cx, BY_SCORE, found.iter().map(removal).collect())?;
        self.remove_entries(cx, &found).map(|()| removed)
    }

    /// Returns whether the member existed.
    pub(crate) fn remove(&mut self, cx: &mut Context, member: &[u8]) -> Result<bool, Stop> {
        let Some(score) = self.score(cx, member)? else { return Ok(false) };
        self.0.remove(cx, BY_SCORE, &key(score, member))?;
        self.remove_by_member(cx, member)?;
        Ok(true)
    }

    /// `ranks` must be within the set.
    pub(crate) fn remove_range(&mut self, cx: &mut Context, ranks: Range<u64>) -> Result<(), Stop> {
        if ranks.is_empty() || self.try_remove_many(cx, ranks.clone())? {
            return Ok(());
        }
        let members = self.range(cx, ranks.clone())?;
        self.remove_each(cx, ranks, &members)
    }

    pub(crate) fn pop(
        &mut self,
        cx: &mut Context,
        end: Direction,
        count: u64,
    ) -> Result<Vec<Scored>, Stop> {
        let ranks = end.take(&mut (0..self.len()), count);
        let members = self.range(cx, ranks.clone())?;
        if members.len() <= 1 || !self.try_remove_many(cx, ranks.clone())? {
            self.remove_each(cx, ranks, &members)?;
        }
        Ok(end.order(members))
    }

    /// Removes a large range without reading its members. Returns whether it has done so.
    fn try_remove_many(&mut self, cx: &mut Context, ranks: Range<u64>) -> Result<bool, Stop> {
        let rest = [(BY_SCORE, 0..ranks.start), (BY_SCORE, ranks.end..self.len())].into_iter();
        // A copy is better, because it leaves no stale entries.
        let Some(rest) = self.0.rest_to_copy(cx, self.0.len(BY_MEMBER), rest)? else {
            return self.0.try_defer_removal(cx, INDEX, ranks);
        };
        let members = self.decode(rest.into_iter().flatten())?;
        self.restart(cx, &members)?;
        Ok(true)
    }

    /// `members` are those with these ranks.
    fn remove_each(
        &mut self,
        cx: &mut Context,
        ranks: Range<u64>,
        members: &[Scored],
    ) -> Result<(), Stop> {
        self.remove_entries(cx, members)?;
        self.0.remove_range(cx, BY_SCORE, ranks)
    }

    fn remove_entries(&mut self, cx: &mut Context, members: &[Scored]) -> Result<(), Stop> {
        if members.len() < MANY_MIN || !self.0.has_pages() {
            return gather(members, |scored| self.remove_by_member(cx, &scored.member)).map(drop);
        }
        let key_of = |scored: &Scored| hash_order::key(&self.0, &scored.member);
        let removals = members.iter().map(|one| Update { key: key_of(one), value: None }).collect();
        self.0.update_all(cx, BY_MEMBER, removals).map(drop)
    }

    fn at(&self, cx: &mut Context, rank: u64) -> Result<Scored, Stop> {
        self.range(cx, rank..rank + 1)?.pop().ok_or_else(|| self.0.damaged())
    }

    fn remove_by_member(&mut self, cx: &mut Context, member: &[u8]) -> Result<(), Stop> {
        if self.0.has_pages() {
            self.0.remove(cx, BY_MEMBER, &hash_order::key(&self.0, member))?;
        }
        Ok(())
    }

    /// Builds both trees from sorted members.
    fn restart(&mut self, cx: &mut Context, members: &[Scored]) -> Result<(), Stop> {
        self.0.restart_with_pages(cx);
        self.fill_by_score(cx, members)?;
        let items = members.iter().map(|scored| (&scored.member, score::encode(scored.score)));
        hash_order::fill(cx, &mut self.0, BY_MEMBER, items)
    }

    fn fill_by_score(&mut self, cx: &mut Context, members: &[Scored]) -> Result<(), Stop> {
        let items = members.iter().map(|scored| (key(scored.score, &scored.member), b""));
        self.0.splice(cx, BY_SCORE, 0..0, items)
    }
}
