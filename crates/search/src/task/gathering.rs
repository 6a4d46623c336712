//! Turns matches into the rows of a pipeline, and counts their tags. A value comes from its column
//! if it can, so most pipelines read no document.

use super::collector::{Collector, Portion, Resume};
use super::opened::Opened;
use super::run::Run;
use crate::aggregate::{Gatherer, Pipeline, Place, Row, Source, Value, value_of_sort_bytes};
use crate::document::Document;
use crate::entry::term::{self, Class};
use crate::entry::{Cell, Column};
use crate::fields::Fields;
use crate::limits::GATHERED_BYTES_MAX;
use crate::query::Matcher;
use crate::segment::{Bitmap, Cells, postings};
use crate::stop::{Stop, Valid};
use crate::{Error, Kind};
use bytes::Bytes;
use flotilla_types::Key;

/// A step ends when it has gathered this much.
const STEP_BYTES: usize = 1 << 20;
/// The memory of a counted tag, besides its bytes.
const TAG_BYTES: usize = 64;

/// Reads the values of the entries of one segment.
struct RowReader<'r, 'a> {
    run: &'r Run<'a>,
    pipeline: &'r Pipeline,
    matcher: &'r Matcher<'r>,
    /// For each source that has a column.
    columns: Vec<Option<Cells<'r>>>,
}

fn column_of(source: &Source, run: &Run, matcher: &Matcher) -> Option<usize> {
    match *source {
        // The cell of a place lacks its text.
        Source::Field(field) if run.search.schema.fields[field].kind != Kind::Geo => {
            matcher.shape.position_of(Column::Field(field))
        }
        _ => None,
    }
}

impl<'r, 'a> RowReader<'r, 'a> {
    fn new(run: &'r Run<'a>, pipeline: &'r Pipeline, matcher: &'r Matcher<'r>) -> Self {
        let cells_of = |(_, source): &(usize, Source)| {
            column_of(source, run, matcher).map(|column| matcher.reader.cells(column))
        };
        RowReader {
            run,
            pipeline,
            matcher,
            columns: pipeline.sources.iter().map(cells_of).collect(),
        }
    }

    /// Returns the slots whose values need the document.
    fn read_entry(
        &mut self,
        id: usize,
        distances: &[Option<f64>],
        row: &mut Row,
    ) -> Result<Vec<usize>, Stop> {
        let mut unknown = Vec::new();
        for ((slot, source), column) in self.pipeline.sources.iter().zip(&mut self.columns) {
            let value = match (source, column) {
                (Source::Key, _) => Some(Some(Value::String(self.matcher.reader.key(id)?))),
                (Source::Distance(position), _) => {
                    Some(distances.get(*position).copied().flatten().map(Value::of_float))
                }
                (Source::Field(field), Some(column)) => {
                    self.run.value_of_cell(*field, &column.get(id)?)?
                }
                _ => None,
            };
            match value {
                Some(value) => row.set(*slot, value),
                None => unknown.push(*slot),
            }
        }
        Ok(unknown)
    }

    /// Returns false if the step should end before this document.
    fn read_document(&self, id: usize, is_divisible: bool, row: &mut Row) -> Result<bool, Stop> {
        let run = self.run;
        let key = run.key(&self.matcher.reader.key(id)?)?;
        let stored = run.find(&key)?.valid()?;
        let document = if is_divisible {
            run.read_next(&key, &stored)?
        } else {
            Some(run.read(&key, &stored)?)
        };
        let Some(document) = document else { return Ok(false) };
        let values = run.values_in(self.pipeline, &key, &document)?;
        for ((slot, _), value) in self.pipeline.sources.iter().zip(values) {
            row.set(*slot, value);
        }
        Ok(true)
    }
}

impl Run<'_> {
    /// The values of the first keys: at least one.
    pub(super) fn values(&self, keys: &[Key]) -> Result<Vec<Vec<Option<Value>>>, Stop> {
        let pipeline = self.pipeline.expect("the step has a pipeline");
        let mut all = Vec::new();
        for key in keys {
            let stored = self.find(key)?.ok_or(Stop::Conflict)?;
            let Some(document) = self.read_next(key, &stored)? else { break };
            all.push(self.values_in(pipeline, key, &document)?);
        }
        Ok(all)
    }

    /// One for each source of the pipeline.
    fn values_in(
        &self,
        pipeline: &Pipeline,
        key: &Key,
        document: &Document,
    ) -> Result<Vec<Option<Value>>, Stop> {
        let fields = Fields::new(self.search.schema, document);
        let values = pipeline.values_in(key, &fields, self.search)?;
        self.meter
            .spend(document.steps() + values.iter().flatten().map(Value::bytes).sum::<usize>());
        Ok(values)
    }

    /// `None` if only the document has it. The inner one is for a missing value.
    fn value_of_cell(&self, field: usize, cell: &Bytes) -> Result<Option<Option<Value>>, Stop> {
        let kind = &self.search.schema.fields[field].kind;
        Ok(match Cell::decode(cell).valid()? {
            Cell::Missing => Some(None),
            Cell::Present(bytes) => {
                Some(Some(value_of_sort_bytes(cell.slice_ref(bytes), kind).valid()?))
            }
            Cell::TooLong => None,
        })
    }

    /// If a pipeline only counts the values of one column, a page of it needs one row for each
    /// distinct value. Returns the id from which the rows are still to add.
    fn count_values(
        &self,
        matcher: &Matcher,
        ids: &Bitmap,
        gatherer: &mut Gatherer,
    ) -> Result<usize, Stop> {
        let pipeline = self.pipeline.expect("the step has a pipeline");
        let [(slot, source @ Source::Field(field))] = &pipeline.sources[..] else { return Ok(0) };
        let is_suitable = gatherer.only_counts() && !self.search.needs_scores();
        let Some(column) = column_of(source, self, matcher).filter(|_| is_suitable) else {
            return Ok(0);
        };
        for page in matcher.reader.pages_with(column, ids) {
            let mut rows = Vec::new();
            for (cell, copies) in matcher.reader.count_cells(column, page.clone(), ids)? {
                let Some(value) = self.value_of_cell(*field, &cell)? else { return Ok(page.start) };
                let mut row = Row::default();
                row.set(*slot, value);
                rows.push((row, copies));
            }
            for (row, copies) in rows {
                gatherer.add_copies(row, copies, self.meter)?;
                self.note_gathered(gatherer.bytes())?;
                self.meter.check()?;
            }
            if self.meter.is_spent() {
                return Ok(page.end);
            }
        }
        Ok(ids.segment_len())
    }

    fn note_gathered(&self, bytes: usize) -> Result<(), Stop> {
        if bytes > GATHERED_BYTES_MAX {
            let subject = "the size of the rows, groups or tags of a few keys";
            return Err(Error::over_limit(subject, GATHERED_BYTES_MAX, "bytes").into());
        }
        if bytes >= self.rows.scale().of(STEP_BYTES) {
            self.meter.exhaust();
        }
        Ok(())
    }
}

impl Collector<'_, '_> {
    /// If the step should end before the portion does, it shortens the portion.
    pub(super) fn add_rows(&mut self, segment: &Opened, portion: &mut Portion) -> Result<(), Stop> {
        let (run, reader) = (self.run, &segment.matcher.reader);
        let pipeline = run.pipeline.expect("the step has a pipeline");
        let mut ids = portion.ids.clone();
        let passed_key = self.gatherer.as_ref().filter(|own| own.takes_first_keys());
        if let Some(key) = passed_key.and_then(Gatherer::passed_key) {
            ids.keep_from(reader.ids_up_to(key)?);
        }
        let scores =
            if run.search.needs_scores() { self.scores(segment, &ids)? } else { Vec::new() };
        let gatherer = self.gatherer.as_mut().expect("the step has a pipeline");
        let (needs_places, takes_first_keys) =
            (gatherer.needs_places(), gatherer.takes_first_keys());
        ids.keep_from(run.count_values(&segment.matcher, &ids, gatherer)?);
        let mut rows = RowReader::new(run, pipeline, &segment.matcher);
        for (position, id) in ids.ids().enumerate() {
            let place =
                if needs_places { Place::of_key(reader.key(id)?) } else { Place::default() };
            // The ids have the order of the keys.
            if takes_first_keys && gatherer.has_enough_before(&place) {
                gatherer.skip(ids.count() - position);
                break;
            }
            let score =
                scores.get(position).map(|own| Value::of_float(run.search.shown_score(*own)));
            let mut row = Row::new(score.into_iter().map(Some).collect(), place);
            let distances = portion.distances.get(&id).map_or(&[][..], |own| own);
            let should_end = portion.is_divisible && position > 0 && run.meter.is_spent();
            let unknown = rows.read_entry(id, distances, &mut row)?;
            if !should_end && !unknown.is_empty() && gatherer.drops(&row, &unknown) {
                gatherer.skip(1);
                continue;
            }
            if should_end
                || !(unknown.is_empty()
                    || rows.read_document(id, portion.is_divisible, &mut row)?)
            {
                portion.ids.keep_below(id);
                portion.next = Some(Resume::AtId(id as u32));
                break;
            }
            gatherer.add(row, run.meter)?;
            run.note_gathered(gatherer.bytes())?;
        }
        Ok(())
    }

    pub(super) fn needs_document_for_row(
        &self,
        matcher: &Matcher,
        id: usize,
    ) -> Result<bool, Stop> {
        let Some(pipeline) = self.run.pipeline else { return Ok(false) };
        let mut rows = RowReader::new(self.run, pipeline, matcher);
        Ok(!rows.read_entry(id, &[], &mut Row::default())?.is_empty())
    }

    /// The dictionary has each tag of a key, but its cell only the first string.
    pub(super) fn count_tags(
        &mut self,
        segment: &Opened,
        ids: &Bitmap,
        field: usize,
    ) -> Result<(), Stop> {
        let reader = &segment.matcher.reader;
        let range = term::with_prefix(term::of_value(Class::Tag, field, &[]));
        let mut terms = reader.terms()?;
        terms.seek(&range.start)?;
        while let Some(own) = terms.term().filter(|own| *own < &range.end[..]) {
            let count = terms.with_list(|list| postings::count_among(list, ids))?.valid()?;
            let tag = term::value_of(own);
            if count > 0 && (!tag.is_empty() || self.run.search.schema.fields[field].indexes_empty)
            {
                let sum = self.tags.entry(Bytes::copy_from_slice(tag)).or_default();
                self.tag_bytes += if *sum == 0 { TAG_BYTES + tag.len() } else { 0 };
                *sum += count as u64;
                self.run.note_gathered(self.tag_bytes)?;
            }
            terms.advance()?;
        }
        Ok(())
    }
}
