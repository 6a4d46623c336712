//! Unions, intersections and differences of sets and sorted sets.
//!
//! An intersection reads only its smallest operand whole, and a difference only its first. They
//! search the others. Only the result must fit into memory.

use super::{Scored, Set, SortedSet};
use crate::tree::{Batches, Direction, ITEM_BYTES, ITEM_WORK, gather};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_types::{Key, ValueType};
use std::collections::BTreeMap;
use std::ops::Range;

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
        let mut batches = self.batches();
        while let Some(batch) = batches.next(cx, &select)? {
            for Scored { member, score } in batch {
                kept.push(Scored { member: keep(cx, &member)?, score });
            }
        }
        Ok(kept)
    }

    fn score(&self, cx: &mut Context, member: &[u8]) -> Result<Option<f64>, Stop> {
        let score = match &self.members {
            Members::Set(set) => set.contains(cx, member)?.then_some(1.0),
            Members::SortedSet(set) => set.score(cx, member)?,
        };
        Ok(score.map(|score| score * self.weight))
    }

    fn range(&self, cx: &mut Context, ranks: Range<u64>) -> Result<Vec<Scored>, Stop> {
        let mut members = match &self.members {
            Members::Set(set) => {
                let members = set.range(cx, ranks)?.into_iter();
                members.map(|member| Scored { member, score: 1.0 }).collect()
            }
            Members::SortedSet(set) => set.range(cx, ranks)?,
        };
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
    let mut batches = operands[0].batches();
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
    let mut scores: BTreeMap<Bytes, f64> = BTreeMap::new();
    let length_min = operands.iter().map(Operand::len).max().unwrap_or(0);
    cx.check_room((length_min as usize).saturating_mul(ITEM_BYTES))?;
    gather(operands, |operand| {
        let mut batches = operand.batches();
        while let Some(batch) = batches.next(cx, |cx, ranks| operand.range(cx, ranks))? {
            for Scored { member, score } in batch {
                cx.charge(4 * ITEM_WORK)?;
                if let Some(old) = scores.get_mut(&member) {
                    *old = aggregate.of(*old, score);
                    continue;
                }
                scores.insert(keep(cx, &member)?, score);
            }
        }
        Ok(())
    })?;
    Ok(scores.into_iter().map(|(member, score)| Scored { member, score }).collect())
}

/// Considers only these ranks of the first operand.
fn intersection(
    cx: &mut Context,
    operands: &[Operand],
    ranks: Range<u64>,
    aggregate: Aggregate,
) -> Result<Vec<Scored>, Stop> {
    let mut common = Vec::new();
    gather(operands[0].range(cx, ranks)?, |mut scored| {
        for other in &operands[1..] {
            let Some(score) = other.score(cx, &scored.member)? else { return Ok(()) };
            scored.score = aggregate.of(scored.score, score);
        }
        common.push(scored);
        Ok(())
    })?;
    Ok(common)
}

fn difference(
    cx: &mut Context,
    operands: &[Operand],
    ranks: Range<u64>,
) -> Result<Vec<Scored>, Stop> {
    let mut remaining = Vec::new();
    gather(operands[0].range(cx, ranks)?, |scored| {
        for other in &operands[1..] {
            if other.score(cx, &scored.member)?.is_some() {
                return Ok(());
            }
        }
        remaining.push(scored);
        Ok(())
    })?;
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
