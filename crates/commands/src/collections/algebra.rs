//! Unions, intersections and differences of sets and sorted sets.
//!
//! An intersection reads only its smallest operand whole, and a difference only its first. They
//! search the others, or walk through them if that is cheaper. Only the result must fit into
//! memory.

use super::{Scored, Set, SortedSet};
use crate::tree::{Batches, Direction, ITEM_BYTES, ITEM_WORK, gather};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_types::{Key, ValueType};
use hashbrown::HashTable;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A search for one member costs as much as reading this many in their order.
const MEMBERS_PER_SEARCH: u64 = 16;
/// The work of finding a member in a table.
const LOOKUP_WORK: usize = 3;

/// Finds members by their positions in a list.
struct Table {
    positions: HashTable<u32>,
    /// Clients must not be able to choose members that collide.
    seed: u64,
}

impl Table {
    fn new(cx: &mut Context, capacity: usize) -> Table {
        Table { positions: HashTable::with_capacity(capacity), seed: cx.rng().next_u64() }
    }

    fn find(&self, list: &[Scored], member: &[u8]) -> Option<usize> {
        let hash = xxh3_64_with_seed(member, self.seed);
        self.positions.find(hash, |at| list[*at as usize].member == member).map(|at| *at as usize)
    }

    fn add(&mut self, list: &[Scored], position: usize) {
        let hash_of = |at: &u32| xxh3_64_with_seed(&list[*at as usize].member, self.seed);
        self.positions.insert_unique(hash_of(&(position as u32)), position as u32, hash_of);
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Combination {
    Union,
    Intersection,
    Difference,
}

/// How the scores of one member are combined.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Aggregate {
    Sum,
    Min,
    Max,
}

#[derive(Debug)]
pub(crate) struct Operand {
    members: Members,
    /// The factor of its scores.
    pub(crate) weight: f64,
}

#[derive(Debug)]
enum Members {
    /// All scores are 1.
    Set(Set),
    SortedSet(SortedSet),
}

impl Combination {
    /// The result has no particular order. There must be an operand.
    pub(crate) fn of(
        self,
        cx: &mut Context,
        mut operands: Vec<Operand>,
        aggregate: Aggregate,
    ) -> Result<Vec<Scored>, Stop> {
        if self != Combination::Difference {
            // Redis also adds in this order, which decides how sums are rounded.
            operands.sort_by_key(Operand::len);
        }
        let passed = match self {
            Combination::Union => operands.iter().map(Operand::len).sum(),
            _ => passed_members(&operands),
        };
        cx.expect_work(passed as usize * (ITEM_WORK + LOOKUP_WORK))?;
        match self {
            Combination::Union => union(cx, &operands, aggregate),
            Combination::Intersection => {
                operands[0].filter(cx, |cx, ranks| intersection(cx, &operands, ranks, aggregate))
            }
            Combination::Difference => {
                operands[0].filter(cx, |cx, ranks| difference(cx, &operands, ranks))
            }
        }
    }
}

impl Aggregate {
    fn of(self, old: f64, new: f64) -> f64 {
        match self {
            Aggregate::Sum => zero_if_nan(old + new),
            Aggregate::Min if new < old => new,
            Aggregate::Max if new > old => new,
            Aggregate::Min | Aggregate::Max => old,
        }
    }
}

impl Operand {
    pub(crate) fn open_set(cx: &mut Context, key: &Key) -> Result<Operand, Stop> {
        Ok(Operand { members: Members::Set(Set::open_or_new(cx, key)?), weight: 1.0 })
    }

    /// Accepts a set or a sorted set.
    pub(crate) fn open(cx: &mut Context, key: &Key) -> Result<Operand, Stop> {
        if cx.get(key)?.is_some_and(|row| row.tag.value_type == ValueType::Set) {
            return Operand::open_set(cx, key);
        }
        Ok(Operand { members: Members::SortedSet(SortedSet::open_or_new(cx, key)?), weight: 1.0 })
    }

    fn len(&self) -> u64 {
        match &self.members {
            Members::Set(set) => set.len(),
            Members::SortedSet(set) => set.len(),
        }
    }

    fn batches(&self) -> Batches {
        Batches::new(0..self.len(), Direction::Forward)
    }

    /// Keeps the members that `select` returns for each batch.
    fn filter(
        &self,
        cx: &mut Context,
        select: impl Fn(&mut Context, Range<u64>) -> Result<Vec<Scored>, Stop>,
    ) -> Result<Vec<Scored>, Stop> {
        let mut kept = Vec::new();
        let mut batches = Batches::of_all(cx, 0..self.len());
        while let Some(batch) = batches.next(cx, &select)? {
            for Scored { member, score } in batch {
                kept.push(Scored { member: keep(cx, &member)?, score });
            }
        }
        Ok(kept)
    }

    /// Its score for each of these distinct members.
    fn scores(&self, cx: &mut Context, members: &[Scored]) -> Result<Vec<Option<f64>>, Stop> {
        if self.len() > MEMBERS_PER_SEARCH * members.len() as u64 {
            let mut scores = Vec::with_capacity(members.len());
            let mut batches = Batches::new(0..members.len() as u64, Direction::Forward);
            let search = |cx: &mut Context, part: Range<u64>| {
                cx.hold((part.end - part.start) as usize * ITEM_BYTES)?;
                gather(part, |at| self.score(cx, &members[at as usize].member))
            };
            while let Some(batch) = batches.next(cx, search)? {
                scores.extend(batch);
            }
            return Ok(scores);
        }
        cx.charge(LOOKUP_WORK * members.len())?;
        let mut table = Table::new(cx, members.len());
        (0..members.len()).for_each(|position| table.add(members, position));
        let mut scores = vec![None; members.len()];
        let mut batches = Batches::of_all(cx, 0..self.len());
        while let Some(batch) = batches.next(cx, |cx, ranks| self.unweighted(cx, ranks))? {
            cx.charge(LOOKUP_WORK * batch.len())?;
            for Scored { member, score } in batch {
                if let Some(position) = table.find(members, &member) {
                    scores[position] = Some(score * self.weight);
                }
            }
        }
        Ok(scores)
    }

    fn score(&self, cx: &mut Context, member: &[u8]) -> Result<Option<f64>, Stop> {
        let score = match &self.members {
            Members::Set(set) => set.contains(cx, member)?.then_some(1.0),
            Members::SortedSet(set) => set.score(cx, member)?,
        };
        Ok(score.map(|score| score * self.weight))
    }

    fn unweighted(&self, cx: &mut Context, ranks: Range<u64>) -> Result<Vec<Scored>, Stop> {
        Ok(match &self.members {
            Members::Set(set) => {
                let members = set.range(cx, ranks)?.into_iter();
                members.map(|member| Scored { member, score: 1.0 }).collect()
            }
            Members::SortedSet(set) => set.range(cx, ranks)?,
        })
    }

    fn range(&self, cx: &mut Context, ranks: Range<u64>) -> Result<Vec<Scored>, Stop> {
        let mut members = self.unweighted(cx, ranks)?;
        for scored in &mut members {
            scored.score = zero_if_nan(scored.score * self.weight);
        }
        Ok(members)
    }
}

/// The size of the intersection, up to `limit`.
pub(crate) fn count_common(
    cx: &mut Context,
    mut operands: Vec<Operand>,
    limit: u64,
) -> Result<u64, Stop> {
    operands.sort_by_key(Operand::len);
    let mut batches = if limit < operands[0].len() / MEMBERS_PER_SEARCH {
        operands[0].batches()
    } else {
        cx.expect_work(passed_members(&operands) as usize * (ITEM_WORK + LOOKUP_WORK))?;
        Batches::of_all(cx, 0..operands[0].len())
    };
    let select = |cx: &mut Context, ranks| intersection(cx, &operands, ranks, Aggregate::Sum);
    let mut count = 0;
    while count < limit
        && let Some(common) = batches.next(cx, select)?
    {
        count += common.len() as u64;
    }
    Ok(count.min(limit))
}

fn union(
    cx: &mut Context,
    operands: &[Operand],
    aggregate: Aggregate,
) -> Result<Vec<Scored>, Stop> {
    let length_min = operands.iter().map(Operand::len).max().unwrap_or(0);
    cx.check_room((length_min as usize).saturating_mul(ITEM_BYTES))?;
    let mut all: Vec<Scored> = Vec::with_capacity(length_min as usize);
    let mut table = Table::new(cx, length_min as usize);
    gather(operands, |operand| {
        let mut batches = operand.batches();
        while let Some(batch) = batches.next(cx, |cx, ranks| operand.range(cx, ranks))? {
            for Scored { member, score } in batch {
                cx.charge(2 * LOOKUP_WORK)?;
                if let Some(position) = table.find(&all, &member) {
                    all[position].score = aggregate.of(all[position].score, score);
                    continue;
                }
                all.push(Scored { member: keep(cx, &member)?, score });
                table.add(&all, all.len() - 1);
            }
        }
        Ok(())
    })?;
    Ok(all)
}

/// About how many members an intersection or a difference reads.
fn passed_members(operands: &[Operand]) -> u64 {
    operands.iter().map(|one| one.len().min(MEMBERS_PER_SEARCH * operands[0].len())).sum()
}

/// Considers only these ranks of the first operand.
fn intersection(
    cx: &mut Context,
    operands: &[Operand],
    ranks: Range<u64>,
    aggregate: Aggregate,
) -> Result<Vec<Scored>, Stop> {
    let mut common = operands[0].range(cx, ranks)?;
    for other in &operands[1..] {
        let mut scores = other.scores(cx, &common)?.into_iter();
        common.retain_mut(|own| {
            let found = scores.next().flatten();
            found.inspect(|score| own.score = aggregate.of(own.score, *score)).is_some()
        });
    }
    Ok(common)
}

fn difference(
    cx: &mut Context,
    operands: &[Operand],
    ranks: Range<u64>,
) -> Result<Vec<Scored>, Stop> {
    let mut remaining = operands[0].range(cx, ranks)?;
    for other in &operands[1..] {
        let mut scores = other.scores(cx, &remaining)?.into_iter();
        remaining.retain(|_| scores.next().flatten().is_none());
    }
    Ok(remaining)
}

/// Copies a member of the result. A slice would keep its whole page in memory.
fn keep(cx: &mut Context, member: &[u8]) -> Result<Bytes, Stop> {
    cx.hold(ITEM_BYTES + member.len())?;
    Ok(Bytes::copy_from_slice(member))
}

fn zero_if_nan(score: f64) -> f64 {
    if score.is_nan() { 0.0 } else { score }
}
