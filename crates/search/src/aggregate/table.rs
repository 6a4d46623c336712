//! The part of a pipeline that the client's node runs: it merges the first stage of all shards, and
//! then runs the others.

use super::expression::RowMeter;
use super::gatherer::{Gathered, Gatherer, Wanted, Window, apply};
use super::pipeline::{End, Name, Pipeline};
use super::value::{Place, Rank, Row, Value};
use crate::limits::TABLE_WORK_MAX;
use crate::meter::Meter;
use crate::{Error, Statistics};
use bytes::Bytes;
use std::ops::Range;

/// The result of a pipeline, or of one read of its cursor.
#[derive(Debug, PartialEq)]
pub struct Table {
    /// The rows before the last `LIMIT`. For a cursor, only those of this read.
    pub total: u64,
    pub rows: Vec<Vec<(Bytes, Value)>>,
    /// `None` unless a cursor has more rows.
    pub next: Option<Bookmark>,
}

/// All that a cursor remembers of its earlier reads.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Bookmark {
    after: Option<Place>,
    /// How many rows the first stage has had up to that place.
    passed: usize,
    /// Those of the first read. Otherwise any write would move all scores past the place.
    statistics: Option<Statistics>,
}

/// One read of a cursor.
#[derive(Clone, Debug)]
pub struct Page {
    pub bookmark: Bookmark,
    pub rows: usize,
}

/// A key that a ranking has chosen: a hit of `KNN`, or of a hybrid search.
#[derive(Debug)]
pub struct Chosen {
    pub hit: crate::Hit,
    /// For the names of the pipeline's scores.
    pub(super) scores: Vec<Option<f64>>,
    pub(super) rank: Rank,
}

pub struct TableBuilder<'a> {
    pipeline: &'a Pipeline,
    page: Option<&'a Page>,
    first: Gatherer<'a>,
    meter: Meter,
    bytes_max: usize,
}

impl Bookmark {
    pub fn bytes(&self) -> usize {
        self.after.as_ref().map_or(0, Place::bytes)
            + self.statistics.as_ref().map_or(0, Statistics::bytes)
    }
}

impl Pipeline {
    /// For a step in a shard.
    pub(crate) fn gatherer(&self, wanted: Wanted) -> Gatherer<'_> {
        Gatherer::new(&self.stages[0], wanted)
    }

    /// What the shards need to return for a page. `None` if it needs all that the first stage has.
    fn window(&self, page: Option<&Page>) -> Option<Window> {
        let (wanted, _) = self.streamed(page)?;
        // One more row shows whether the cursor continues.
        let rows = wanted.end.saturating_add(1) as u64;
        Some(Window { after: page?.bookmark.after.clone(), rows })
    }

    /// The rows of a page, counted from its bookmark, and whether the pipeline allows later ones.
    /// `None` if a page depends on the rows before it.
    fn streamed(&self, page: Option<&Page>) -> Option<(Range<usize>, bool)> {
        let ([stage], Page { bookmark: Bookmark { passed, .. }, rows }) = (&self.stages[..], page?)
        else {
            return None;
        };
        let End::Arrange(_, range) = &stage.end else { return None };
        let start = range.start.max(*passed);
        let end = range.end.min(start.saturating_add(*rows)).max(start);
        Some((start - passed..end - passed, end < range.end))
    }

    /// The row with its names, as a reply has it.
    fn show(&self, row: &Row) -> Vec<(Bytes, Value)> {
        let mut pairs = Vec::new();
        let is_named = |text: &Bytes| {
            self.names.iter().any(|name| name.is_shown && name.text.as_ref() == Some(text))
        };
        for (slot, Name { text, is_shown }) in self.names.iter().enumerate() {
            match (text, row.get(slot).filter(|_| *is_shown)) {
                (_, None) => {}
                (Some(text), Some(value)) => pairs.push((text.clone(), value.clone())),
                (None, Some(all)) => {
                    for [name, value] in all.items().as_chunks().0 {
                        let name = name.to_text().filter(|name| !is_named(name));
                        pairs.extend(name.map(|name| (name, value.clone())));
                    }
                }
            }
        }
        pairs
    }
}

impl<'a> TableBuilder<'a> {
    /// `bytes_max` limits the memory of the rows and groups of each stage.
    pub fn new(pipeline: &'a Pipeline, page: Option<&'a Page>, bytes_max: usize) -> Self {
        let first = pipeline.gatherer(Wanted { window: pipeline.window(page), last: None });
        TableBuilder { pipeline, page, first, meter: Meter::unlimited(), bytes_max }
    }

    pub fn bytes(&self) -> usize {
        self.first.bytes()
    }

    /// For the next step of any shard.
    pub fn wanted(&mut self) -> Wanted {
        self.first.wanted()
    }

    /// # Errors
    /// Beyond a limit.
    pub fn merge(&mut self, gathered: Gathered) -> Result<(), Error> {
        self.first.merge(gathered)?;
        self.check(self.first.bytes())
    }

    /// `values` are those of [`crate::Step::Values`].
    ///
    /// # Errors
    /// If an expression fails, and beyond a limit.
    pub fn add(&mut self, chosen: &Chosen, values: Vec<Option<Value>>) -> Result<(), Error> {
        let place = Place::of_key(chosen.hit.key.to_bytes()).behind([chosen.rank.clone()]);
        let scores = chosen.scores.iter().map(|score| score.map(Value::of_float));
        let mut row = Row::new(scores.collect(), place);
        for ((slot, _), value) in self.pipeline.sources.iter().zip(values) {
            row.set(*slot, value);
        }
        self.first.add(row, &self.meter)?;
        self.check(self.first.bytes())
    }

    /// `statistics` are those with which the shards have scored the rows.
    ///
    /// # Errors
    /// If an expression fails, and beyond a limit.
    pub fn finish(mut self, statistics: Option<Statistics>) -> Result<Table, Error> {
        let (pipeline, page) = (self.pipeline, self.page);
        let first = std::mem::replace(&mut self.first, pipeline.gatherer(Wanted::default()));
        let (mut total, mut rows) = first.into_rows();
        let mut next = None;
        let streamed = pipeline.streamed(page);
        if let (Some((wanted, may_continue)), Some(page)) = (&streamed, page) {
            next = page.end(&mut rows, wanted.end).filter(|_| *may_continue);
            rows.drain(..wanted.start.min(rows.len()));
        } else {
            skip_offset(&mut rows, &pipeline.stages[0].end);
        }
        for stage in &pipeline.stages[1..] {
            let mut gatherer = Gatherer::new(stage, Wanted::default());
            for row in rows {
                gatherer.add(row, &self.meter)?;
                self.check(gatherer.bytes())?;
            }
            (total, rows) = gatherer.into_rows();
            skip_offset(&mut rows, &stage.end);
        }

        let (mut kept, mut bytes) = (Vec::new(), 0);
        for row in rows {
            match apply(&pipeline.last_changes, row, &RowMeter::new(&self.meter))? {
                Some(row) => {
                    bytes += row.bytes();
                    kept.push(row);
                }
                None => total = total.saturating_sub(1),
            }
            self.check(bytes)?;
        }
        if let (None, Some(page)) = (streamed, page) {
            let after = page.bookmark.after.as_ref();
            kept.retain(|row| after.is_none_or(|after| row.place > *after));
            next = page.end(&mut kept, page.rows);
        }
        let total = if page.is_some() { kept.len() as u64 } else { total };
        let (mut rows, mut bytes) = (Vec::new(), 0);
        for row in kept {
            let pairs = pipeline.show(&row);
            bytes += pairs.iter().map(|(name, value)| name.len() + value.bytes()).sum::<usize>();
            self.check(bytes)?;
            rows.push(pairs);
        }
        Ok(Table { total, rows, next: next.map(|next| Bookmark { statistics, ..next }) })
    }

    fn check(&self, bytes: usize) -> Result<(), Error> {
        if bytes > self.bytes_max {
            return Err(Error::new(format!(
                "the rows or groups exceed the limit of {} bytes: read rows with WITHCURSOR or \
                 LIMIT, make fewer groups, or raise --memory-bytes",
                self.bytes_max
            )));
        }
        if self.meter.spent() > TABLE_WORK_MAX {
            let subject = "the work after the first GROUPBY, SORTBY or ranking";
            return Err(Error::over_limit(subject, TABLE_WORK_MAX, "steps"));
        }
        Ok(())
    }
}

impl Page {
    /// `None` for the first read.
    pub fn statistics(&self) -> Option<Statistics> {
        self.bookmark.statistics.clone()
    }

    /// Keeps so many rows. Returns the bookmark for the others, if there are any.
    fn end(&self, rows: &mut Vec<Row>, count: usize) -> Option<Bookmark> {
        let has_more = rows.len() > count;
        rows.truncate(count);
        let last = rows.last().filter(|_| has_more)?;
        Some(Bookmark {
            after: Some(last.place.clone()),
            passed: self.bookmark.passed + count,
            statistics: None,
        })
    }
}

fn skip_offset(rows: &mut Vec<Row>, end: &End) {
    if let End::Arrange(_, range) = end {
        rows.drain(..range.start.min(rows.len()));
    }
}
