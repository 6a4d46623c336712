//! The steps of a pipeline as a command has them, before their names are looked up.

use crate::Error;
use crate::arguments::{Arguments, is};
use crate::limits::CLAUSES_MAX;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;

/// The client's node and each leader make the same [`super::Pipeline`] from it.
#[derive(Clone, Debug, Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub struct PipelineText {
    /// The scores of a match, each with its name, and whether the reply has it without `LOAD`.
    pub(super) scores: Vec<(Bytes, bool)>,
    pub(super) clauses: Vec<Clause>,
}

#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub(super) enum Clause {
    Load(Vec<Bytes>),
    LoadAll,
    Apply { expression: Bytes, name: Bytes },
    Filter(Bytes),
    GroupBy { names: Vec<Bytes>, reductions: Vec<Reduction> },
    SortBy { words: Vec<Bytes>, max: Option<u32> },
    Limit { offset: u32, count: u32 },
}

#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub(super) struct Reduction {
    pub(super) function: Bytes,
    pub(super) arguments: Vec<Bytes>,
    pub(super) name: Bytes,
}

impl PipelineText {
    /// Returns false if the option begins no clause.
    pub(super) fn parse_clause(
        &mut self,
        option: &str,
        arguments: &mut Arguments,
    ) -> Result<bool, Error> {
        let clause = match option {
            "LOAD" if arguments.skip("*") => Clause::LoadAll,
            "LOAD" => Clause::Load(arguments.list(option)?.to_vec()),
            "APPLY" => {
                let expression = arguments.value(option)?.clone();
                let name = alias(arguments)?.unwrap_or_else(|| expression.clone());
                Clause::Apply { expression, name }
            }
            "FILTER" => Clause::Filter(arguments.value(option)?.clone()),
            "GROUPBY" => {
                let names = arguments.list(option)?.to_vec();
                let mut reductions = Vec::new();
                while arguments.skip("REDUCE") {
                    reductions.push(Reduction::parse(arguments)?);
                }
                Clause::GroupBy { names, reductions }
            }
            "SORTBY" => {
                let words = arguments.list(option)?.to_vec();
                let max = arguments.skip("MAX").then(|| arguments.count("MAX")).transpose()?;
                Clause::SortBy { words, max: max.filter(|max| *max > 0).map(shortened) }
            }
            "LIMIT" => {
                let (offset, count) = (arguments.count(option)?, arguments.count(option)?);
                if offset > 0 && count == 0 {
                    return Err(Error::new("the offset of LIMIT must be 0 if its count is"));
                }
                Clause::Limit { offset: shortened(offset), count: shortened(count) }
            }
            _ => return Ok(false),
        };
        if self.clauses.len() == CLAUSES_MAX {
            return Err(Error::over_limit("the pipeline", CLAUSES_MAX, "steps"));
        }
        self.add(clause);
        Ok(true)
    }

    /// Whether a `LIMIT` follows this many clauses, before any further `GROUPBY`.
    pub(super) fn has_limit_after(&self, count: usize) -> bool {
        let mut same_rows = self.clauses[count..].iter().take_while(|clause| !clause.is_group());
        same_rows.any(|clause| matches!(clause, Clause::Limit { .. }))
    }

    /// Whether a `LIMIT` or a `MAX` follows the last `GROUPBY`.
    pub(super) fn ends_with_limit(&self) -> bool {
        let is_limit = |own: &Clause| {
            matches!(own, Clause::Limit { .. } | Clause::SortBy { max: Some(_), .. })
        };
        self.clauses[self.grouped_clauses()..].iter().any(is_limit)
    }

    /// The number of clauses up to the last `GROUPBY`.
    fn grouped_clauses(&self) -> usize {
        self.clauses.iter().rposition(Clause::is_group).map_or(0, |last| last + 1)
    }

    /// As in Redis, a `LIMIT` before a `SORTBY` applies to the sorted rows.
    fn add(&mut self, clause: Clause) {
        let is_sort = matches!(clause, Clause::SortBy { .. });
        let start = self.grouped_clauses();
        self.clauses.push(clause);
        let same_rows = &mut self.clauses[start..];
        let first = same_rows.iter().position(Clause::is_arrangement).filter(|_| is_sort);
        if let Some(first) = first.filter(|at| matches!(same_rows[*at], Clause::Limit { .. })) {
            same_rows[first..].rotate_left(1);
        }
    }
}

impl Clause {
    fn is_group(&self) -> bool {
        matches!(self, Clause::GroupBy { .. })
    }

    fn is_arrangement(&self) -> bool {
        matches!(self, Clause::SortBy { .. } | Clause::Limit { .. })
    }

    pub(super) fn is_load(&self) -> bool {
        matches!(self, Clause::Load(_) | Clause::LoadAll)
    }
}

impl Reduction {
    fn parse(arguments: &mut Arguments) -> Result<Reduction, Error> {
        let function = arguments.value("REDUCE")?.clone();
        let mut words = arguments.list("REDUCE")?.to_vec();
        // Some clients count the alias among the arguments.
        let counted = words.len().checked_sub(2).filter(|at| is(&words[*at], "AS"));
        let counted = counted.and_then(|at| words.split_off(at).pop());
        let generated = || {
            let names = Vec::from_iter(words.iter().map(|word| word.trim_prefix(b"@")));
            let name = [b"__generated_alias", &function[..], &names.join(&b',')].concat();
            name.to_ascii_lowercase().into()
        };
        let name = alias(arguments)?.or(counted).unwrap_or_else(generated);
        Ok(Reduction { function, arguments: words, name })
    }
}

pub(super) fn alias(arguments: &mut Arguments) -> Result<Option<Bytes>, Error> {
    arguments.skip("AS").then(|| arguments.value("AS").cloned()).transpose()
}

/// Clients write huge numbers for "all". The memory of the rows has a limit of its own.
fn shortened(count: usize) -> u32 {
    count.try_into().unwrap_or(u32::MAX)
}
