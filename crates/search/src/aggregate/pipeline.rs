//! A pipeline, with a slot in its rows for each of its names.

use super::clauses::{Clause, PipelineText, Reduction, alias};
use super::expression::Expression;
use super::parser;
use super::reducer::Reducer;
use super::source::Source;
use super::value::{Rank, Row, Value};
use crate::arguments::Arguments;
use crate::document::Location;
use crate::error::shown;
use crate::limits::FIELDS_MAX;
use crate::request::Property;
use crate::{Error, Kind, Search};
use bytes::Bytes;
use flotilla_types::ValueType;
use std::ops::Range;

/// As in Redis, `SORTBY` without `MAX` or `LIMIT` keeps so many rows.
const SORTED_ROWS_DEFAULT: usize = 10;

#[derive(Debug)]
pub struct Pipeline {
    /// With their slots. The scores have the first ones.
    pub(crate) sources: Vec<(usize, Source)>,
    /// At least one. The shards run the first, and the client's node the others.
    pub(super) stages: Vec<Stage>,
    /// They follow the last stage.
    pub(super) last_changes: Vec<Change>,
    /// Those of the final rows, by their slots.
    pub(super) names: Vec<Name>,
}

#[derive(Debug)]
pub(super) struct Stage {
    pub(super) changes: Vec<Change>,
    pub(super) end: End,
}

/// It needs only one row.
#[derive(Debug)]
pub(super) enum Change {
    Apply(Expression, usize),
    Filter(Expression),
}

/// It needs all rows.
#[derive(Debug)]
pub(super) enum End {
    /// Sorts them, and keeps those in the range.
    Arrange(Vec<SortKey>, Range<usize>),
    Group(Vec<usize>, Vec<Reducer>),
}

#[derive(Debug)]
pub(super) struct SortKey {
    pub(super) slot: usize,
    pub(super) is_descending: bool,
}

#[derive(Debug)]
pub(super) struct Name {
    /// `None` for the slot of [`Source::All`].
    pub(super) text: Option<Bytes>,
    pub(super) is_shown: bool,
}

struct Builder<'a> {
    search: &'a Search<'a>,
    pipeline: Pipeline,
    /// Then the rows no longer belong to keys.
    is_grouped: bool,
    /// `SORTBY` has just ended a stage, so a `LIMIT` would replace its `MAX`.
    has_just_sorted: bool,
}

impl SortKey {
    pub(super) fn rank_of(&self, row: &Row) -> Rank {
        let value = row.get(self.slot).cloned().unwrap_or(Value::Null);
        Rank { value, is_descending: self.is_descending }
    }
}

impl Pipeline {
    pub(crate) fn new(text: &PipelineText, search: &Search) -> Result<Pipeline, Error> {
        let (sources, stages, last_changes, names) = Default::default();
        let pipeline = Pipeline { sources, stages, last_changes, names };
        let mut builder = Builder { search, pipeline, is_grouped: false, has_just_sorted: false };
        for (name, is_shown) in &text.scores {
            builder.pipeline.names.push(Name { text: Some(name.clone()), is_shown: *is_shown });
        }
        for (position, name) in search.query.named_distances() {
            builder.add_source(Some(name), Source::Distance(position))?;
        }
        for (position, clause) in text.clauses.iter().enumerate() {
            builder.add(clause, || text.has_limit_after(position + 1))?;
        }
        if builder.pipeline.stages.is_empty() {
            builder.end_stage(End::Arrange(Vec::new(), 0..usize::MAX));
        }
        Ok(builder.pipeline)
    }
}

impl Builder<'_> {
    fn add(&mut self, clause: &Clause, has_limit: impl Fn() -> bool) -> Result<(), Error> {
        if clause.is_load() && self.is_grouped {
            return Err(Error::new("LOAD must come before GROUPBY"));
        }
        match clause {
            Clause::Load(words) => self.load(words)?,
            Clause::LoadAll if self.loads_all() => {}
            Clause::LoadAll => drop(self.add_source(None, Source::All)?),
            Clause::Apply { expression, name } => {
                let expression = parser::parse(expression, &mut |name| self.slot_of(name))?;
                let slot = self.find(name).map_or_else(|| self.add_name(Some(name)), Ok)?;
                self.pipeline.names[slot].is_shown = true;
                self.pipeline.last_changes.push(Change::Apply(expression, slot));
            }
            Clause::Filter(expression) => {
                let expression = parser::parse(expression, &mut |name| self.slot_of(name))?;
                self.pipeline.last_changes.push(Change::Filter(expression));
                self.has_just_sorted = false;
            }
            Clause::GroupBy { names, reductions } => self.group(names, reductions)?,
            Clause::SortBy { words, max } => {
                let mut arguments = Arguments::new(words);
                let mut keys = Vec::new();
                while let Some(word) = arguments.next() {
                    let slot = self.slot_of(&without_at(word))?;
                    keys.push(SortKey { slot, is_descending: arguments.is_descending() });
                }
                let default = || if has_limit() { usize::MAX } else { SORTED_ROWS_DEFAULT };
                self.end_stage(End::Arrange(keys, 0..max.map_or_else(default, |max| max as usize)));
                self.has_just_sorted = true;
            }
            Clause::Limit { offset, count } => {
                let range = *offset as usize..*offset as usize + *count as usize;
                match self.pipeline.stages.last_mut().filter(|_| self.has_just_sorted) {
                    Some(Stage { end: End::Arrange(_, own), .. }) => *own = range,
                    _ => self.end_stage(End::Arrange(Vec::new(), range)),
                }
                self.has_just_sorted = false;
            }
        }
        Ok(())
    }

    fn load(&mut self, words: &[Bytes]) -> Result<(), Error> {
        let mut arguments = Arguments::new(words);
        while let Some(word) = arguments.next() {
            let own = without_at(word);
            let name = alias(&mut arguments)?.unwrap_or_else(|| own.clone());
            let schema = self.search.schema;
            let source = match Property::named(&own, schema, &self.search.query) {
                Some(Property::Field(field)) => Source::of_loaded(field, schema),
                Some(Property::Distance(position)) => Source::Distance(position),
                None if own == "__key" => Source::Key,
                // A score, or the result of an earlier `APPLY`.
                None if name == own
                    && let Some(slot) = self.find(&own) =>
                {
                    self.pipeline.names[slot].is_shown = true;
                    continue;
                }
                // Clients also list names that no document has.
                None if schema.value_type == ValueType::Json && !own.starts_with(b"$") => {
                    self.add_name(Some(&name))?;
                    continue;
                }
                None => Source::Other(Location::parse(&own, schema.value_type)?),
            };
            self.add_source(Some(&name), source)?;
        }
        Ok(())
    }

    fn group(&mut self, names: &[Bytes], reductions: &[Reduction]) -> Result<(), Error> {
        let mut slot_of = |word: &Bytes| self.slot_of(&without_at(word));
        let slots = names.iter().map(&mut slot_of).collect::<Result<_, _>>()?;
        let reducer_of =
            |one: &Reduction| Reducer::parse(&one.function, &one.arguments, &mut slot_of);
        let reducers = reductions.iter().map(reducer_of).collect::<Result<_, _>>()?;
        self.end_stage(End::Group(slots, reducers));
        self.pipeline.names.clear();
        self.is_grouped = true;
        let results = reductions.iter().map(|reduction| reduction.name.clone());
        for name in names.iter().map(without_at).chain(results) {
            if self.find(&name).is_some() {
                return Err(Error::new(format!(
                    "Property `{}` specified more than once",
                    shown(&name)
                )));
            }
            self.add_name(Some(&name))?;
        }
        Ok(())
    }

    fn end_stage(&mut self, end: End) {
        let changes = std::mem::take(&mut self.pipeline.last_changes);
        self.pipeline.stages.push(Stage { changes, end });
        self.has_just_sorted = false;
    }

    /// A field of the schema needs no `LOAD`.
    fn slot_of(&mut self, name: &Bytes) -> Result<usize, Error> {
        if let Some(slot) = self.find(name) {
            return Ok(slot);
        }
        let schema = self.search.schema;
        let source = match schema.position_of(name) {
            _ if self.is_grouped => None,
            Some(field) if matches!(schema.fields[field].kind, Kind::Vector(_)) => {
                Some(Source::Original(field))
            }
            Some(field) if self.loads_all() => Some(Source::of_loaded(field, schema)),
            Some(field) => Some(Source::Field(field)),
            None if name == "__key" => Some(Source::Key),
            None if self.loads_all() && schema.value_type == ValueType::Hash => {
                Some(Source::Other(Location::parse(name, schema.value_type)?))
            }
            None => None,
        };
        let unknown =
            || Error::new(format!("Property `{}` not loaded nor in pipeline", shown(name)));
        self.add_source(Some(name), source.ok_or_else(unknown)?)
    }

    fn loads_all(&self) -> bool {
        self.pipeline.names.iter().any(|name| name.text.is_none())
    }

    fn find(&self, name: &Bytes) -> Option<usize> {
        self.pipeline.names.iter().rposition(|own| own.text.as_ref() == Some(name))
    }

    fn add_source(&mut self, name: Option<&Bytes>, source: Source) -> Result<usize, Error> {
        let slot = self.add_name(name)?;
        self.pipeline.sources.push((slot, source));
        Location::check_patterns(self.pipeline.sources.iter().filter_map(|(_, own)| match own {
            Source::Other(location) => Some(location),
            _ => None,
        }))?;
        Ok(slot)
    }

    /// It hides an earlier slot with this name.
    fn add_name(&mut self, name: Option<&Bytes>) -> Result<usize, Error> {
        if let Some(slot) = name.and_then(|name| self.find(name)) {
            self.pipeline.names[slot].is_shown = false;
        }
        let names = &mut self.pipeline.names;
        if names.len() == FIELDS_MAX {
            return Err(Error::over_limit("a row", FIELDS_MAX, "names"));
        }
        names.push(Name { text: name.cloned(), is_shown: true });
        Ok(names.len() - 1)
    }
}

fn without_at(word: &Bytes) -> Bytes {
    word.slice_ref(word.trim_prefix(b"@"))
}
