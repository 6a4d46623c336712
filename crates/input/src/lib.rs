//! Reads keys and values from the files that people have. `docs/guides/import.md` lists the
//! formats.
//!
//! A [`Source`] gives bytes, `decompress` unpacks them, `text` converts them to UTF-8, and `json`
//! or `table` finds the records. Each step streams its input.
//! With `--documents`, `document` converts each whole record to a JSON document. `dump` and
//! `lifetime` read the types and TTLs of other tools.
//!
//! No step guesses silently. If an input has two meanings, the message names the flag that chooses
//! one. A field that it cannot read needs `--ignore-field`, and any other loss
//! [`Records::allow_incomplete`].
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and processes")]

mod cell_warnings;
mod collection;
mod content;
mod decompress;
mod document;
mod dump;
mod header;
mod index;
mod json;
mod lifetime;
mod object;
mod options;
pub mod part;
mod property;
mod record;
mod redis_files;
mod rows;
mod source;
mod table;
mod text;

#[cfg(test)]
mod tests;

pub use decompress::{Compression, decompress};
pub use index::Index;
pub use options::InputOptions;
pub use record::{Record, is_same_name};
pub use redis_files::{RedisFile, refuse_redis_directory, refuse_redis_dump};
pub use source::{Source, read_at_most};

use anyhow::bail;
use collection::PartOrder;
use document::SeenKeys;
use flotilla_types::Space;
use json::JsonReader;
use options::Format;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use table::TableReader;
use text::Text;

/// A smaller expiry is probably a duration, a spreadsheet's date, or 0 for "never".
const LIKELY_EXPIRY_MS_MIN: u64 = 1_000_000_000;

/// The records of an input, in their order.
pub struct Records {
    text: Text,
    reader: Reader,
    options: InputOptions,
    warnings: Warnings,
    count: u64,
    order: PartOrder,
    /// `None` if a key may occur twice.
    seen_keys: Option<SeenKeys>,
    target: Option<Space>,
    /// The database of the first record.
    source: Option<Space>,
    allows_incomplete: bool,
}

enum Reader {
    Empty,
    Json(JsonReader),
    Table(Box<TableReader>),
}

/// Each warning, with the first line that caused it.
#[derive(Default)]
struct Warnings {
    lines: BTreeMap<String, u64>,
    /// The first one that says that data is missing.
    loss: Option<String>,
    /// The values of `--number-field` that some record has had.
    found_number_fields: BTreeSet<String>,
}

impl Records {
    /// # Errors
    /// If the input is not in a known format.
    pub fn open(bytes: Box<dyn Read>, options: &InputOptions) -> anyhow::Result<Records> {
        let (magic, bytes) = decompress::peek(refuse_redis_dump(decompress(bytes)?)?)?;
        if magic.starts_with(&flotilla_feed::MAGIC) {
            bail!("this is a backup, not an export: use `flotilla restore`");
        }
        let mut text = Text::new(bytes, options.encoding)?;
        text.skip_lines(options.skip_lines)?;
        let start = text.preview()?.trim_start();
        let is_empty = start.is_empty();
        let is_table = match options.format {
            Some(format) => format == Format::Csv,
            None => options.describe_table() || !start.starts_with(['{', '[']),
        };
        if options.documents {
            document::check_options(options)?;
        }
        let needs_unique_keys = options.documents && !options.allow_duplicates;
        let mut warnings = Warnings::default();
        let reader = if is_empty && text.is_complete() {
            text.consume(text.rest().len());
            Reader::Empty
        } else if is_table {
            Reader::Table(Box::new(TableReader::open(&mut text, options, &mut warnings)?))
        } else {
            Reader::Json(JsonReader::new(options))
        };
        Ok(Records {
            text,
            reader,
            options: options.clone(),
            warnings,
            count: 0,
            order: PartOrder::default(),
            seen_keys: needs_unique_keys.then(SeenKeys::default),
            target: None,
            source: None,
            allows_incomplete: false,
        })
    }

    /// Moves all records to this database. They must come from one.
    #[must_use]
    pub fn into_database(self, target: Option<Space>) -> Records {
        Records { target, ..self }
    }

    /// Turns the errors about missing data into warnings.
    #[must_use]
    pub fn allow_incomplete(self) -> Records {
        Records { allows_incomplete: true, ..self }
    }

    /// Whether no data is missing so far, apart from the fields that the options leave out.
    pub fn is_whole(&self) -> bool {
        self.warnings.loss.is_none()
    }

    /// The next record, or `None` at the end.
    ///
    /// # Errors
    /// If the input is invalid or ambiguous. The error names the line.
    pub fn read(&mut self) -> anyhow::Result<Option<Record>> {
        let Records {
            text,
            reader,
            options,
            warnings,
            count,
            order,
            seen_keys,
            target,
            source,
            ..
        } = self;
        let mut record = match reader {
            Reader::Empty => None,
            Reader::Json(reader) => reader.read(text, options, warnings)?,
            Reader::Table(reader) => reader.read(text, options, warnings)?,
        };
        if let Some(Record { line, expires_at_ms: Some(..LIKELY_EXPIRY_MS_MIN), .. }) = record {
            warnings.add_loss(
                line,
                "expires_at_ms is a time in 1970, so the key would expire at once: leave it out \
                 for a key that does not expire",
            );
        }
        if let Some(record) = &record
            && record.field_deadlines().iter().any(|ms| *ms < LIKELY_EXPIRY_MS_MIN)
        {
            warnings.add_loss(
                record.line,
                "expires_at_ms of a field is a time in 1970, so the field would expire at once: \
                 leave it out for a field that does not expire",
            );
        }
        if let Some(loss) = &warnings.loss
            && !self.allows_incomplete
        {
            bail!("{loss}, or accept the loss with --allow-incomplete");
        }
        if record.is_none() && *count > 0 {
            document::warn_about_absent_number_fields(options, warnings);
        }
        order.check(record.as_ref())?;
        if let (Some(record), Some(seen_keys)) = (&record, seen_keys) {
            seen_keys.add(record)?;
        }
        if let (Some(record), Some(target)) = (&mut record, *target)
            && !record.is_library
        {
            if *source.get_or_insert(record.space) != record.space {
                bail!("line {}: --db would merge several databases: export only one", record.line);
            }
            record.space = target;
        }
        *count += u64::from(record.is_some());
        Ok(record)
    }

    /// The lines that were read, also blank ones. In a table, an array or a map: the records.
    pub fn lines(&self) -> u64 {
        match &self.reader {
            Reader::Table(_) => self.count,
            Reader::Json(reader) if reader.is_nested() => reader.count(),
            Reader::Json(_) | Reader::Empty => self.text.lines_reached(),
        }
    }

    /// The parts of the input that were left out so far, or that may surprise.
    pub fn warnings(&self) -> Vec<String> {
        let mut warnings: Vec<_> = self.warnings.lines.iter().collect();
        warnings.sort_by_key(|(_, line)| **line);
        warnings.iter().map(|(warning, line)| format!("line {line}: {warning}")).collect()
    }
}

impl Warnings {
    fn add(&mut self, line: u64, warning: &str) {
        if !self.lines.contains_key(warning) {
            self.lines.insert(warning.to_owned(), line);
        }
    }

    /// `warning` ends with the step that avoids the loss.
    fn add_loss(&mut self, line: u64, warning: &str) {
        self.add(line, warning);
        self.loss.get_or_insert_with(|| format!("line {line}: {warning}"));
    }
}
