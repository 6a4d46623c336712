//! Chooses the rows that a search reads. It needs no statistics: for an "and", it counts the rows
//! of each part up to a rising limit, and takes the part that ends first.

use super::IndexRows;
use super::terms::{self, List, Names};
use crate::Rows;
use crate::rows::Stop;
use borsh::{BorshDeserialize, BorshSerialize};
use std::ops::ControlFlow;

/// Reading a key by its name costs as much as passing this many in order.
const READ_COST: u64 = 4;
/// Beginning a range costs as much as this many candidates.
const RANGE_COST: u64 = 2;
const FIRST_LIMIT: u64 = 64;
const LIMIT_GROWTH: u64 = 8;
/// The rows that are counted for all parts of a query together.
const COUNTED_MAX: u64 = 256 << 10;

/// Terms of which each match has at least one.
#[derive(Debug)]
pub(crate) enum Proposal {
    Term(Vec<u8>),
    Range(Names),
    /// Each match is in one of them.
    Any(Vec<Proposal>),
    /// Each match is in all of them. There is at least one.
    All(Vec<Proposal>),
}

/// The rows that name the candidates of a search, besides the marked keys.
#[derive(Clone, Debug, Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct Plan {
    /// In order, and apart from each other.
    pub(crate) ranges: Vec<Names>,
    /// Whether a key can have several rows among them.
    pub(crate) may_repeat: bool,
}

struct Counter<'a, R> {
    index: &'a IndexRows<'a, R>,
    rows_left: u64,
}

/// The terms and ranges of a [`Proposal`], with their cost.
type Choice<'p> = (Vec<&'p Proposal>, u64);

impl Proposal {
    /// The terms and ranges of the first part of each "and".
    fn first_choice(&self) -> Vec<&Proposal> {
        match self {
            Proposal::Term(_) | Proposal::Range(_) => vec![self],
            Proposal::Any(parts) => parts.iter().flat_map(Proposal::first_choice).collect(),
            Proposal::All(parts) => parts[0].first_choice(),
        }
    }

    /// How many of its parts may each be counted up to the limit.
    fn alternatives(&self) -> u64 {
        match self {
            Proposal::Term(_) | Proposal::Range(_) => 1,
            Proposal::Any(parts) => parts.iter().map(Proposal::alternatives).max().unwrap_or(1),
            Proposal::All(parts) => parts.iter().map(Proposal::alternatives).sum(),
        }
    }

    fn rows(&self) -> Names {
        match self {
            Proposal::Term(term) => terms::rows_of(term),
            Proposal::Range(names) => names.clone(),
            Proposal::Any(_) | Proposal::All(_) => unreachable!("a choice has no such parts"),
        }
    }
}

impl Plan {
    /// `None` if reading the prefixes is quicker. Each match has a vector in `vector_field`.
    pub(crate) fn choose<R: Rows>(
        index: &IndexRows<R>,
        proposal: Option<&Proposal>,
        vector_field: Option<usize>,
    ) -> Result<Option<Plan>, Stop<R::Error>> {
        let useful_max = (index.index.state.progress.counts.listed / READ_COST).max(FIRST_LIMIT);
        let mut counter = Counter { index, rows_left: COUNTED_MAX };
        let mut limit = FIRST_LIMIT;
        while let Some(proposal) = proposal {
            let share = counter.rows_left / proposal.alternatives();
            if let Some((choice, _)) = counter.cheapest(proposal, limit.min(share))? {
                return Ok(Some(Plan::of(index, &choice)));
            }
            // The index is so large that even these many rows may be a small part of it.
            if limit > share && useful_max > COUNTED_MAX {
                return Ok(Some(Plan::of(index, &proposal.first_choice())));
            }
            if limit > share || limit == useful_max {
                break;
            }
            limit = (limit * LIMIT_GROWTH).min(useful_max);
        }
        let vectors = vector_field.map(|field| Proposal::Term(terms::vector_term(field)));
        Ok(vectors.map(|vectors| Plan::of(index, &[&vectors])))
    }

    /// It includes the unlisted keys, which have no other rows.
    pub(crate) fn of<R>(index: &IndexRows<R>, choice: &[&Proposal]) -> Plan {
        let mut ranges: Vec<Names> = choice.iter().map(|part| part.rows()).collect();
        if index.index.state.progress.counts.unlisted > 0 {
            ranges.push(terms::unlisted_rows());
        }
        ranges.retain(|names| !names.is_empty());
        ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        ranges.dedup_by(|later, earlier| {
            let overlaps = later.start <= earlier.end;
            if overlaps && later.end > earlier.end {
                earlier.end = std::mem::take(&mut later.end);
            }
            overlaps
        });
        Plan { ranges, may_repeat: !matches!(choice, [] | [Proposal::Term(_)]) }
    }

    /// The first term of a key whose row the plan reads.
    pub(crate) fn first_term<'a>(&self, list: &'a List) -> Option<&'a [u8]> {
        list.terms().find(|term| {
            let row = terms::term_row(term, &[]);
            let next = self.ranges.partition_point(|names| names.end <= row);
            self.ranges.get(next).is_some_and(|names| names.contains(&row))
        })
    }
}

impl<R: Rows> Counter<'_, R> {
    /// `None` if each choice costs more than the limit.
    fn cheapest<'p>(
        &mut self,
        proposal: &'p Proposal,
        mut limit: u64,
    ) -> Result<Option<Choice<'p>>, Stop<R::Error>> {
        match proposal {
            Proposal::Term(_) | Proposal::Range(_) => {
                Ok(self.count(&proposal.rows(), limit)?.map(|cost| (vec![proposal], cost)))
            }
            Proposal::Any(parts) => {
                let (mut all, mut sum) = (Vec::new(), 0);
                for part in parts {
                    let Some((choice, cost)) = self.cheapest(part, limit - sum)? else {
                        return Ok(None);
                    };
                    all.extend(choice);
                    sum += cost;
                }
                Ok(Some((all, sum)))
            }
            Proposal::All(parts) => {
                let mut best = None;
                for part in parts {
                    if let Some((choice, cost)) = self.cheapest(part, limit)? {
                        best = Some((choice, cost));
                        limit = cost.saturating_sub(1);
                    }
                }
                Ok(best)
            }
        }
    }

    fn count(&mut self, names: &Names, limit: u64) -> Result<Option<u64>, Stop<R::Error>> {
        let limit = limit.min(self.rows_left);
        let mut cost = RANGE_COST;
        if cost <= limit {
            self.index.scan(&names.start[..]..&names.end[..], &mut |_, _| {
                cost += 1;
                if cost > limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            })?;
        }
        self.rows_left = self.rows_left.saturating_sub(cost);
        Ok((cost <= limit).then_some(cost))
    }
}
