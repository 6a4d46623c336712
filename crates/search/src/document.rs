//! A hash or a JSON document, and the places of its values.

use crate::Error;
use crate::hash::Hash;
use bytes::Bytes;
use flotilla_json::text::Ends;
use flotilla_json::{Match, PATTERNS_MAX, Path, STEPS_MAX, Value, Work, memory_bytes_to_parse};
use flotilla_types::{Timestamp, ValueType};
use std::borrow::Cow;
use std::cell::{Cell, OnceCell, RefCell};

const COMPARISONS_PER_STEP: usize = 16;

pub(crate) struct Document {
    stored: Stored,
    /// All paths and values share it. So it bounds the time and the memory of one document,
    /// whatever the schema.
    work: RefCell<Work>,
    /// Why the work has ended. The values that were found since then are incomplete.
    failure: RefCell<Option<flotilla_json::Error>>,
}

enum Stored {
    Hash(Hash),
    Json(Json),
    /// With the cause.
    Unusable(String),
}

#[derive(Default)]
struct Json {
    text: Bytes,
    ends: RefCell<Ends>,
    selected: Selected,
    /// The bytes of text that have been parsed.
    parsed_bytes: Cell<usize>,
    /// Bounds the memory of values that are part of different selections.
    copies: RefCell<Work>,
}

/// The values that paths have selected. The list only grows, so they can be borrowed.
#[derive(Default)]
struct Selected(OnceCell<Box<Selection>>);

struct Selection {
    matches: Vec<Match>,
    values: Vec<Value>,
    next: Selected,
}

impl Json {
    fn select(&self, path: &Path, work: &mut Work) -> Result<&[Value], flotilla_json::Error> {
        let matches = path.select_with(&self.text, &mut self.ends.borrow_mut(), work)?;
        if matches.is_empty() {
            return Ok(&[]);
        }
        let mut last = &self.selected;
        while let Some(earlier) = last.0.get() {
            if earlier.matches.len() == matches.len() {
                work.spend(matches.len() / COMPARISONS_PER_STEP)?;
            }
            if earlier.matches == matches {
                return Ok(&earlier.values);
            }
            last = &earlier.next;
        }
        let mut values = Vec::new();
        for found in &matches {
            let text = &self.text[found.value.clone()];
            self.parsed_bytes.update(|bytes| bytes + text.len());
            // The limits of a document bound its first copy.
            if self.parsed_bytes.get() > self.text.len() {
                self.copies.borrow_mut().spend(memory_bytes_to_parse(text) / Work::STEP_BYTES)?;
            }
            values.push(Value::parse(text)?);
        }
        let next = Selected::default();
        Ok(&last.0.get_or_init(|| Box::new(Selection { matches, values, next })).values)
    }
}

impl Drop for Selected {
    /// Without recursion.
    fn drop(&mut self) {
        while let Some(mut next) = self.0.take() {
            self.0 = std::mem::take(&mut next.next.0);
        }
    }
}

/// The name of a hash's field, or a path.
#[derive(Debug)]
pub(crate) struct Location {
    identifier: Bytes,
    path: Option<Path>,
}

pub(crate) enum Found<'a> {
    Nothing,
    Bytes(&'a Bytes),
    /// At least one.
    Json(&'a [Value]),
}

impl Found<'_> {
    /// Its first value, as a reply has it.
    pub(crate) fn shown(&self) -> Option<Bytes> {
        match self {
            Found::Nothing => None,
            Found::Bytes(bytes) => Some((*bytes).clone()),
            Found::Json(values) => match &values[0] {
                Value::Null => None,
                Value::Bool(is_true) => Some(if *is_true { "1" } else { "0" }.into()),
                Value::String(string) => Some(string.clone().into()),
                value => Some(value.to_text().into()),
            },
        }
    }
}

impl Location {
    pub(crate) fn parse(identifier: &Bytes, value_type: ValueType) -> Result<Location, Error> {
        Location::parse_with(Path::parse, identifier, value_type)
    }

    /// For a definition. See [`Path::parse_stored`].
    pub(crate) fn parse_stored(
        identifier: &Bytes,
        value_type: ValueType,
    ) -> Result<Location, Error> {
        Location::parse_with(Path::parse_stored, identifier, value_type)
    }

    fn parse_with(
        parse: fn(&[u8]) -> Result<Path, flotilla_json::Error>,
        identifier: &Bytes,
        value_type: ValueType,
    ) -> Result<Location, Error> {
        let path = match value_type {
            ValueType::Json => Some(parse(identifier).map_err(Error::new)?),
            _ => None,
        };
        Ok(Location { identifier: identifier.clone(), path })
    }

    pub(crate) fn identifier(&self) -> &Bytes {
        &self.identifier
    }

    /// Each regular expression can take megabytes, so all paths of a command share their limit.
    pub(crate) fn check_patterns<'a>(all: impl Iterator<Item = &'a Location>) -> Result<(), Error> {
        let paths = all.filter_map(|location| location.path.as_ref());
        if paths.map(Path::patterns).sum::<usize>() > PATTERNS_MAX {
            return Err(Error::over_limit("the command", PATTERNS_MAX, "regular expressions"));
        }
        Ok(())
    }
}

impl Document {
    pub(crate) fn of_hash(hash: Hash) -> Document {
        Document::new(Stored::Hash(hash))
    }

    pub(crate) fn of_json(text: &Bytes) -> Document {
        Document::new(Stored::Json(Json { text: text.clone(), ..Json::default() }))
    }

    /// For a value that cannot be read. Each index rejects it.
    pub(crate) fn unusable(cause: impl ToString) -> Document {
        Document::new(Stored::Unusable(cause.to_string()))
    }

    fn new(stored: Stored) -> Document {
        Document { stored, work: RefCell::default(), failure: RefCell::default() }
    }

    /// Returns whether the work may be done. Otherwise it has a [`Document::fault`].
    pub(crate) fn pay(&self, steps: usize) -> bool {
        self.attempt(|work| work.spend(steps)).is_some()
    }

    /// Like [`Document::pay`], for memory or for a slow pass over bytes.
    pub(crate) fn pay_for_bytes(&self, bytes: usize) -> bool {
        self.pay(1 + bytes / Work::STEP_BYTES)
    }

    /// Like [`Document::pay`], for quick comparisons.
    pub(crate) fn pay_for_comparisons(&self, count: usize) -> bool {
        self.pay(1 + count / COMPARISONS_PER_STEP)
    }

    pub(crate) fn has_failed(&self) -> bool {
        matches!(self.stored, Stored::Unusable(_)) || self.failure.borrow().is_some()
    }

    fn attempt<T>(
        &self,
        work: impl FnOnce(&mut Work) -> Result<T, flotilla_json::Error>,
    ) -> Option<T> {
        let mut failure = self.failure.borrow_mut();
        if failure.is_some() {
            return None;
        }
        work(&mut self.work.borrow_mut()).map_err(|error| *failure = Some(error)).ok()
    }

    pub(crate) fn find(&self, location: &Location) -> Found<'_> {
        match &self.stored {
            Stored::Hash(hash) if self.pay_for_comparisons(hash.fields.len()) => {
                let field = hash.fields.iter().find(|(name, _)| *name == location.identifier);
                field.map_or(Found::Nothing, |(_, value)| Found::Bytes(value))
            }
            Stored::Hash(_) | Stored::Unusable(_) => Found::Nothing,
            Stored::Json(json) => {
                let path = location.path.as_ref().expect("an index of documents has paths");
                let values = self.attempt(|work| json.select(path, work));
                values.filter(|values| !values.is_empty()).map_or(Found::Nothing, Found::Json)
            }
        }
    }

    /// The work so far.
    pub(crate) fn steps(&self) -> usize {
        if self.failure.borrow().is_some() {
            return STEPS_MAX;
        }
        STEPS_MAX - self.work.borrow().steps_left()
    }

    /// Why the values that it has given are incomplete.
    pub(crate) fn fault(&self) -> Option<String> {
        match (&self.stored, &*self.failure.borrow()) {
            (Stored::Unusable(cause), _) => Some(cause.clone()),
            (_, Some(flotilla_json::Error::TooMuchWork)) => {
                Some(Error::over_limit("the work for its fields", STEPS_MAX, "steps").to_string())
            }
            (_, error) => error.as_ref().map(ToString::to_string),
        }
    }

    /// The first value at this place, as a reply has it.
    pub(crate) fn shown_value(&self, location: &Location) -> Option<Bytes> {
        self.find(location).shown()
    }

    /// All names and values, as a reply has them.
    pub(crate) fn whole(&self) -> Cow<'_, [(Bytes, Bytes)]> {
        match &self.stored {
            Stored::Hash(hash) => Cow::Borrowed(&hash.fields),
            Stored::Json(Json { text, .. }) => Cow::Owned(vec![("$".into(), text.clone())]),
            Stored::Unusable(_) => Cow::Borrowed(&[]),
        }
    }

    /// That of the field which expires first.
    pub(crate) fn first_deadline(&self) -> Option<Timestamp> {
        let Stored::Hash(hash) = &self.stored else { return None };
        hash.deadlines.first().copied()
    }

    /// `None` unless it is a hash with a field that has expired by then.
    pub(crate) fn without_fields_due_at(&self, time: Timestamp) -> Option<Document> {
        let Stored::Hash(Hash { fields, deadlines }) = &self.stored else { return None };
        let due = deadlines.partition_point(|deadline| *deadline <= time);
        let rest = || Hash { fields: fields[due..].to_vec(), deadlines: deadlines[due..].to_vec() };
        (due > 0).then(|| Document::of_hash(rest()))
    }
}
