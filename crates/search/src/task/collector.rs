//! Adds the matches of one segment after the other to the answer of a step.

use super::opened::{Opened, ids_until};
use super::run::Run;
use super::{Output, Rejection, Scan, Scanned};
use crate::aggregate::Gatherer;
use crate::entry::term::Class;
use crate::fields::Fields;
use crate::query::Distances;
use crate::segment::Bitmap;
use crate::stop::{Stop, Valid};
use crate::{Ranking, Statistics};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The most hits that are made before the step can end.
const PORTION_MAX: usize = 2_048;

/// What a pass over the entries is for.
#[derive(Clone, Debug, PartialEq, BorshSerialize, BorshDeserialize)]
pub(super) enum Goal {
    /// Only the numbers of matches and of rejected keys.
    Counts,
    /// Those of all visible entries.
    Statistics,
    /// For [`crate::Edition::Level6`].
    StatisticsOfMatches,
    Hits(Statistics),
    Rows(Statistics),
    /// Of this field.
    Tags(usize),
}

/// Where the work in a segment continues.
#[derive(Clone, Debug, Default, PartialEq, BorshSerialize, BorshDeserialize)]
pub(super) enum Resume {
    #[default]
    Start,
    AtId(u32),
    /// At the row of vectors with this name, for the ids from this one on.
    AtVectors(Vec<u8>, u32),
}

/// Some ids of a segment that may match.
pub(super) struct Portion {
    pub(super) ids: Bitmap,
    /// Empty if the query has no vectors.
    pub(super) distances: Distances,
    /// `None` if it is the last one.
    pub(super) next: Option<Resume>,
    /// Whether the step may end at any of its ids.
    pub(super) is_divisible: bool,
}

pub(super) struct Collector<'r, 'a> {
    pub(super) run: &'r Run<'a>,
    scan: &'r Scan,
    pub(super) goal: Goal,
    pub(super) scanned: Scanned,
    pub(super) ranking: Ranking,
    /// Only for [`Goal::Rows`].
    pub(super) gatherer: Option<Gatherer<'a>>,
    pub(super) tags: BTreeMap<Bytes, u64>,
    pub(super) tag_bytes: usize,
    /// Whether it has evaluated the query on any segment.
    has_matched: bool,
    /// The step ends with the present portion, for which it has got more work.
    pub(super) is_ending: bool,
}

impl<'r, 'a> Collector<'r, 'a> {
    pub(super) fn new(run: &'r Run<'a>, scan: &'r Scan, goal: Goal) -> Collector<'r, 'a> {
        let ranking = run.search.ranking().within(scan.horizon.clone());
        let gatherer = match (&scan.output, run.pipeline) {
            (Output::Rows { wanted, .. }, Some(pipeline)) => {
                Some(pipeline.gatherer(wanted.clone()))
            }
            _ => None,
        };
        let (scanned, tags, tag_bytes) = Default::default();
        Collector {
            run,
            scan,
            goal,
            scanned,
            ranking,
            gatherer,
            tags,
            tag_bytes,
            has_matched: false,
            is_ending: false,
        }
    }

    /// For a segment in memory. The work for its keys has limited its size.
    pub(super) fn visit_whole(&mut self, segment: &Opened) -> Result<(), Stop> {
        let next = self.visit(segment, Resume::Start)?;
        assert_eq!(next, None, "only a stored segment has portions");
        Ok(())
    }

    /// Adds one portion. Returns where the next one begins.
    pub(super) fn visit(&mut self, segment: &Opened, from: Resume) -> Result<Option<Resume>, Stop> {
        let matcher = &segment.matcher;
        if self.goal == Goal::Statistics {
            self.scanned.statistics.add(&matcher.statistics(&matcher.visible)?);
            return Ok(None);
        }
        if from == Resume::Start {
            self.count_rejected(segment)?;
        }
        let mut portion = self.next_portion(segment, from)?;
        if portion.ids.is_empty() {
            return Ok(portion.next);
        }
        let mut expired = ids_until(&matcher.reader, Class::Deadline, self.scan.checked_until)?;
        expired.keep(&portion.ids);
        if !expired.is_empty() {
            return Err(Stop::Conflict);
        }
        match self.goal {
            Goal::Counts | Goal::Statistics => {}
            Goal::StatisticsOfMatches => {
                self.scanned.statistics.add(&matcher.statistics(&portion.ids)?);
            }
            Goal::Hits(_) => self.add_hits(segment, &mut portion)?,
            Goal::Rows(_) => self.add_rows(segment, &mut portion)?,
            Goal::Tags(field) => self.count_tags(segment, &portion.ids, field)?,
        }
        self.scanned.matches += portion.ids.count() as u64;
        Ok(portion.next)
    }

    /// All its ids match.
    fn next_portion(&mut self, segment: &Opened, from: Resume) -> Result<Portion, Stop> {
        let matcher = &segment.matcher;
        let mut ids = self.possible_matches(segment)?;
        if let Resume::AtId(id) | Resume::AtVectors(_, id) = from {
            ids.keep_from(id as usize);
        }
        let query = &self.run.search.query;
        if !query.distances.is_empty() && !ids.is_empty() {
            let mut portion = self.measure(segment, &ids, from)?;
            if query.has_vector_ranges() {
                portion.ids = matcher.matches(&portion.ids, &portion.distances)?;
            }
            return Ok(portion);
        }
        let is_stored = segment.stored.is_some();
        let needs_many =
            matches!(self.goal, Goal::Hits(_)) && self.ranking.capacity() > self.portion_max();
        let end = if is_stored && needs_many { ids.ids().nth(self.portion_max()) } else { None };
        if let Some(end) = end {
            ids.keep_below(end);
        }
        let next = end.map(|id| Resume::AtId(id as u32));
        Ok(Portion { ids, distances: Distances::new(), next, is_divisible: is_stored })
    }

    fn possible_matches(&mut self, segment: &Opened) -> Result<Bitmap, Stop> {
        if let Some(ids) = segment.possible.get() {
            return Ok(ids.clone());
        }
        let meter = self.run.meter;
        let spent_before = meter.spent();
        let ids = segment.matcher.possible_matches()?;
        // Each step that continues in this segment repeats that work. So it gets as much again.
        if !std::mem::replace(&mut self.has_matched, true) {
            meter.extend(2 * (meter.spent() - spent_before));
        }
        Ok(segment.possible.get_or_init(|| ids).clone())
    }

    pub(super) fn portion_max(&self) -> usize {
        self.run.rows.scale().of(PORTION_MAX)
    }

    /// A count also names one of the keys.
    fn count_rejected(&mut self, segment: &Opened) -> Result<(), Stop> {
        self.scanned.rejected += segment.rejected.count() as u64;
        let needs_name = self.goal == Goal::Counts && self.scanned.rejection.is_none();
        let first =
            segment.rejected.ids().next().filter(|_| needs_name && segment.stored.is_some());
        let Some(id) = first else { return Ok(()) };
        let key = self.run.key(&segment.matcher.reader.key(id)?)?;
        let cause = match self.run.read(&key, &self.run.find(&key)?.valid()?) {
            Ok(document) => Fields::new(self.run.search.schema, &document).rejection(),
            Err(Stop::NeedsPages(_)) => None,
            Err(stop) => return Err(stop),
        };
        self.scanned.rejection = cause.map(|cause| Rejection { key, cause });
        Ok(())
    }
}
