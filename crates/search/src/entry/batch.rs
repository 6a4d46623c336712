//! Collects entries in any order, and builds one segment from them.

use super::columns::VALUE_BYTES_MAX;
use super::term::{self, Class, Role, TextTerm};
use super::term_table::TermTable;
use super::{Cell, Column, Entry, Shape, vector_row};
use crate::error::shown;
use crate::fields::Fields;
use crate::limits::SEARCH_TERM_BYTES_MAX;
use crate::meter::ROW_COST;
use crate::segment::postings::Posting;
use crate::segment::{Directory, ENTRIES_MAX, Row, Segment, Writer, varint};
use crate::text::for_each_word;
use crate::{Error, Kind, Language, Scale, Schema};
use flotilla_types::Key;

/// A stored entry is unlisted if all uses of its terms and its vectors take more.
const LISTED_BYTES_MAX: usize = 512 << 10;
/// The same for one term.
const TERM_BYTES_MAX: usize = 16 << 10;
const MEMORY_BYTES_MAX: usize = 2 << 20;

pub(crate) struct Batch<'a> {
    schema: &'a Schema,
    shape: &'a Shape<'a>,
    segment: Segment,
    terms: TermTable,
    /// By their numbers in `terms`. `None` for an attempt that was too large.
    entries: Vec<Option<Added>>,
    cells: Vec<u8>,
    vectors: Vec<Row>,
    /// Of the keys, the cells' ends and the vectors.
    other_bytes: usize,
    /// Of the present attempt.
    entry_bytes: usize,
    term: Vec<u8>,
}

struct Added {
    key: Key,
    /// The start of its first cell, and the end of each.
    cell_bounds: Vec<u32>,
}

pub(crate) struct Built {
    pub(crate) segment: Segment,
    /// Also those of its vectors.
    pub(crate) rows: Vec<Row>,
}

/// The present entry has exceeded a limit.
struct TooLarge;

impl<'a> Batch<'a> {
    /// The segment gets the number of the batch.
    pub(crate) fn new(schema: &'a Schema, shape: &'a Shape<'a>, number: u64, scale: Scale) -> Self {
        let segment = Segment::empty(number, scale, schema.layout(&shape.columns));
        let (terms, entries, cells, vectors, term) = Default::default();
        let (other_bytes, entry_bytes) = (0, 0);
        Batch {
            schema,
            shape,
            segment,
            terms,
            entries,
            cells,
            vectors,
            other_bytes,
            entry_bytes,
            term,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Whether a step should take no further key.
    pub(crate) fn is_full(&self) -> bool {
        self.entries.len() >= ENTRIES_MAX / 8 || self.memory_bytes() >= MEMORY_BYTES_MAX
    }

    pub(crate) fn memory_bytes(&self) -> usize {
        self.terms.memory_bytes() + self.cells.len() + self.other_bytes
    }

    /// Returns the number of its words. Only the batch of a search can fail.
    pub(crate) fn add(&mut self, key: &Key, entry: Entry) -> Result<u32, Error> {
        let is_rejected = entry.fields.is_some_and(Fields::is_rejected);
        let mut listed = None;
        if let Some(fields) = entry.fields.filter(|_| !is_rejected) {
            let old_vectors = self.vectors.len();
            self.entry_bytes = 0;
            match self.add_fields(key, fields) {
                Ok(words) => listed = Some((fields, words)),
                Err(TooLarge) if self.shape.sieve.is_some() => {
                    let key = shown(key.as_bytes());
                    let subject = format!("the memory for the query's terms in {key}");
                    return Err(Error::over_limit(subject, SEARCH_TERM_BYTES_MAX, "bytes"));
                }
                Err(TooLarge) => {
                    self.vectors.truncate(old_vectors);
                    self.entries.push(None);
                }
            }
        }
        if listed.is_none() {
            self.segment.has_exceptions = true;
            self.add_own_term(&[if is_rejected { Class::Rejected } else { Class::Unlisted } as u8]);
        }
        for (position, time) in entry.times().into_iter().enumerate() {
            if let Some(time) = time {
                let first = &mut self.segment.first_times[position];
                *first = time.min(*first);
                self.add_own_term(&term::of_time(term::TIMES[position], time));
            }
        }
        let words = listed.map_or(0, |(_, words)| words);
        let cell_bounds = self.add_cells(key, listed.map(|(fields, _)| fields), words);
        self.other_bytes += size_of::<Added>() + key.as_bytes().len() + 4 * cell_bounds.len();
        self.entries.push(Some(Added { key: key.clone(), cell_bounds }));
        self.segment.words += u64::from(words);
        Ok(words)
    }

    /// No two entries may have the same key.
    pub(crate) fn build(self) -> Built {
        let numbered = self.entries.iter().enumerate();
        let mut sorted = Vec::from_iter(numbered.filter_map(|(at, one)| Some((at, one.as_ref()?))));
        assert!(sorted.len() <= ENTRIES_MAX, "no step continues with a full batch");
        sorted.sort_unstable_by_key(|(_, added)| added.key.as_bytes());
        let mut ids = vec![None; self.entries.len()];
        for (id, (entry, _)) in sorted.iter().enumerate() {
            ids[*entry] = Some(id);
        }

        let mut writer = Writer::new(self.segment, Directory::default());
        for page in sorted.chunks(self.segment.keys_per_page()) {
            writer.add_keys(&Vec::from_iter(page.iter().map(|(_, added)| added.key.as_bytes())));
        }
        writer.end_keys();
        for column in 0..self.shape.columns.len() {
            let cell_of = |(_, Added { cell_bounds, .. }): &(_, &Added)| {
                &self.cells[cell_bounds[column] as usize..cell_bounds[column + 1] as usize]
            };
            for (number, page) in sorted.chunks(self.segment.cells_per_page(column)).enumerate() {
                writer.add_cells(column, number, &Vec::from_iter(page.iter().map(cell_of)));
            }
        }
        let mut postings = Vec::new();
        for (term, entries) in self.terms.sorted() {
            let is_word = TextTerm::of(term).is_some_and(|text| text.role == Role::Word);
            postings.clear();
            postings.extend(entries.filter_map(|(entry, positions)| {
                let count = varint::count(positions);
                let positions = if is_word { positions } else { &[] };
                Some(Posting { id: ids[entry]?, count, positions })
            }));
            if !postings.is_empty() {
                postings.sort_unstable_by_key(|posting| posting.id);
                writer.add_term(term, &postings);
            }
        }
        writer.end_terms();
        let (segment, _, mut rows) = writer.finish();
        rows.extend(self.vectors);
        Built { segment, rows }
    }

    /// Returns the number of its words.
    fn add_fields(&mut self, key: &Key, fields: &Fields) -> Result<u32, TooLarge> {
        let counts_words = self.shape.position_of(Column::Length).is_some();
        let mut words = 0;
        for (field, definition) in self.schema.fields.iter().enumerate() {
            let is_wanted = self.shape.has_field(field);
            if is_wanted && definition.indexes_missing && fields.is_missing(field) {
                self.add_value(Class::Missing, field, &[])?;
            }
            match definition.kind {
                Kind::Vector(_) if is_wanted => self.add_vectors(key, field, fields)?,
                _ if !definition.is_indexed => {}
                Kind::Text { is_stemmed, .. } if is_wanted || counts_words => {
                    words += self.add_texts(field, is_stemmed, fields)?;
                }
                _ if !is_wanted => {}
                Kind::Tag { .. } => {
                    for tag in fields.tags(field).filter(|tag| self.shape.has_tag(tag)) {
                        self.add_value(Class::Tag, field, &tag)?;
                    }
                }
                Kind::Numeric => {
                    for number in fields.numbers(field) {
                        self.add_value(Class::Number, field, number.as_bytes())?;
                    }
                }
                Kind::Geo => {
                    for place in fields.places(field) {
                        self.add_value(Class::Place, field, &place.encode())?;
                    }
                }
                Kind::Text { .. } | Kind::Vector(_) => {}
            }
        }
        Ok(words)
    }

    fn add_texts(
        &mut self,
        field: usize,
        is_stemmed: bool,
        fields: &Fields,
    ) -> Result<u32, TooLarge> {
        let (schema, shape) = (self.schema, self.shape);
        let is_wanted = shape.has_field(field);
        let language = is_stemmed.then(|| fields.language());
        let mut words = 0;
        // Each text skips a position, so that no phrase continues in the next one.
        for (text, skipped) in fields.strings(field).iter().zip(0..) {
            if text.is_empty() && is_wanted && schema.fields[field].indexes_empty {
                TextTerm { text, role: Role::Empty, field }.write(&mut self.term);
                self.add_written_term()?;
            }
            for_each_word(text, &schema.stopwords, |word, _| {
                if is_wanted && shape.has_word(word, language) {
                    self.add_word(word, field, language, words + skipped)?;
                }
                words += 1;
                Ok(())
            })?;
        }
        Ok(words)
    }

    /// Without a language, it has no stem.
    #[inline]
    fn add_word(
        &mut self,
        word: &str,
        field: usize,
        language: Option<Language>,
        position: u32,
    ) -> Result<(), TooLarge> {
        TextTerm { text: word.as_bytes(), role: Role::Word, field }.write(&mut self.term);
        self.count_term()?;
        let id = self.terms.intern(&self.term);
        self.terms.add_use(id, self.entries.len(), position);
        let Some(language) = language else { return Ok(()) };
        let known = self.terms.stem_of(id).filter(|(own, _)| *own == language);
        let stem = known.map(|(_, stem)| stem).unwrap_or_else(|| {
            let stem = language.stored_stem(word);
            if stem == word {
                return id;
            }
            TextTerm { text: stem.as_bytes(), role: Role::Stem, field }.write(&mut self.term);
            self.terms.intern(&self.term)
        });
        *self.terms.stem_of(id) = Some((language, stem));
        if stem != id {
            self.terms.add_use(stem, self.entries.len(), 0);
        }
        Ok(())
    }

    fn add_value(&mut self, class: Class, field: usize, value: &[u8]) -> Result<(), TooLarge> {
        term::write_value(class, field, value, &mut self.term);
        self.add_written_term()
    }

    fn add_written_term(&mut self) -> Result<(), TooLarge> {
        self.count_term()?;
        let id = self.terms.intern(&self.term);
        self.terms.add_use(id, self.entries.len(), 0);
        Ok(())
    }

    /// For a term that is not of a field.
    fn add_own_term(&mut self, term: &[u8]) {
        let id = self.terms.intern(term);
        self.terms.add_use(id, self.entries.len(), 0);
    }

    fn add_vectors(&mut self, key: &Key, field: usize, fields: &Fields) -> Result<(), TooLarge> {
        let packed = fields.vectors(field).concat();
        if !packed.is_empty() {
            let name = vector_row(field, self.segment.number, key.as_bytes());
            let bytes = ROW_COST + name.len() + packed.len();
            self.count_bytes(bytes)?;
            self.other_bytes += bytes;
            self.vectors.push((name, packed));
        }
        Ok(())
    }

    #[inline]
    fn count_term(&mut self) -> Result<(), TooLarge> {
        if self.term.len() > TERM_BYTES_MAX && self.shape.sieve.is_none() {
            return Err(TooLarge);
        }
        self.count_bytes(self.term.len())
    }

    /// Whether a stored entry is too large depends only on that entry.
    #[inline]
    fn count_bytes(&mut self, bytes: usize) -> Result<(), TooLarge> {
        self.entry_bytes += bytes;
        let fits = match self.shape.sieve {
            None => self.entry_bytes <= LISTED_BYTES_MAX,
            Some(_) => self.memory_bytes() <= SEARCH_TERM_BYTES_MAX,
        };
        if fits { Ok(()) } else { Err(TooLarge) }
    }

    fn add_cells(&mut self, key: &Key, fields: Option<&Fields>, words: u32) -> Vec<u32> {
        let cells = &mut self.cells;
        let mut bounds = Vec::with_capacity(1 + self.shape.columns.len());
        bounds.push(cells.len() as u32);
        for column in &self.shape.columns {
            match (*column, fields) {
                (Column::Length, _) => cells.extend(words.to_be_bytes()),
                (Column::Slot, _) => cells.extend(key.slot().0.to_be_bytes()),
                (Column::Batch, _) => cells.extend(self.segment.number.to_be_bytes()),
                (_, None) => {}
                (Column::Score, Some(fields)) => cells.extend(fields.score().to_be_bytes()),
                (Column::Field(field), Some(fields)) => match fields.column_value(field) {
                    Some(value) if value.len() > VALUE_BYTES_MAX => Cell::TooLong.encode(cells),
                    value => value.as_deref().map_or(Cell::Missing, Cell::Present).encode(cells),
                },
                (Column::Codes(field), Some(fields)) => {
                    self.schema.vector_format(field).write_codes(fields.vectors(field), cells);
                }
                (Column::SortValue(field), Some(fields)) => {
                    let value = fields.sort_bytes(field);
                    value.as_deref().map_or(Cell::Missing, Cell::Present).encode(cells);
                }
            }
            bounds.push(cells.len() as u32);
        }
        bounds
    }
}
