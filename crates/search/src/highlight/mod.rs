//! `HIGHLIGHT` and `SUMMARIZE`: the texts of a reply show why their key has matched.
//!
//! No index has the offsets of words. The texts of the final page are divided again.
//!
//! | Module | Content |
//! |---|---|
//! | `marks` | the words of a text that the query asks for |
//! | `fragments` | the parts of a text that a summary keeps |

mod fragments;
mod marks;

use crate::arguments::Arguments;
use crate::error::shown;
use crate::fields::Fields;
use crate::limits::CONTENT_BYTES_MAX;
use crate::meter::Meter;
use crate::stop::Stop;
use crate::{Error, Schema, Search};
use bytes::Bytes;
use marks::Mark;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// The option through which the HTTP API gets a page with marked copies of some fields. A count
/// and their names follow it. Each content then begins with one value for each, as HTML.
pub const HTML_OPTION: &str = "__HTML";
/// Between the texts of a field that has several.
const TEXT_SEPARATOR: &[u8] = b"\n";

/// Fields are positions in the schema.
#[derive(Debug, Default)]
pub(crate) struct Highlighting {
    highlight: Option<Highlight>,
    summary: Option<Summary>,
    /// The fields of both, by their identifiers.
    changed: BTreeMap<Bytes, usize>,
    pub(crate) html_fields: Vec<usize>,
}

#[derive(Debug)]
struct Highlight {
    fields: BTreeSet<usize>,
    tags: [Bytes; 2],
}

#[derive(Debug)]
struct Summary {
    fields: BTreeSet<usize>,
    fragments: usize,
    /// Of each fragment, without stopwords.
    words: usize,
    separator: Bytes,
}

/// A text for a reply.
struct Printer<'a> {
    bytes: Vec<u8>,
    tags: [&'a [u8]; 2],
    is_html: bool,
}

impl Highlighting {
    /// Reads the words after `HIGHLIGHT`.
    pub(crate) fn parse_highlight(
        &mut self,
        arguments: &mut Arguments,
        schema: &Schema,
    ) -> Result<(), Error> {
        let fields = self.parse_fields(arguments, schema)?;
        let mut tags = ["<b>".into(), "</b>".into()];
        if arguments.skip("TAGS") {
            tags = [arguments.value("TAGS")?.clone(), arguments.value("TAGS")?.clone()];
        }
        self.highlight = Some(Highlight { fields, tags });
        Ok(())
    }

    /// Reads the words after `SUMMARIZE`.
    pub(crate) fn parse_summary(
        &mut self,
        arguments: &mut Arguments,
        schema: &Schema,
    ) -> Result<(), Error> {
        let fields = self.parse_fields(arguments, schema)?;
        let mut summary = Summary { fields, fragments: 3, words: 20, separator: "... ".into() };
        loop {
            if arguments.skip("FRAGS") {
                summary.fragments = arguments.count("FRAGS")?.max(1);
            } else if arguments.skip("LEN") {
                summary.words = arguments.count("LEN")?.max(1);
            } else if arguments.skip("SEPARATOR") {
                summary.separator = arguments.value("SEPARATOR")?.clone();
            } else {
                self.summary = Some(summary);
                return Ok(());
            }
        }
    }

    /// Reads the words after [`HTML_OPTION`].
    pub(crate) fn parse_html(
        &mut self,
        arguments: &mut Arguments,
        schema: &Schema,
    ) -> Result<(), Error> {
        for name in arguments.list(HTML_OPTION)? {
            let field = schema.position_of(name).filter(|field| schema.fields[*field].has_words());
            let error = || Error::new(format!("`{}` is not an indexed TEXT field", shown(name)));
            self.html_fields.push(field.ok_or_else(error)?);
        }
        Ok(())
    }

    /// As in Redis, fields of other types stay as they are.
    fn parse_fields(
        &mut self,
        arguments: &mut Arguments,
        schema: &Schema,
    ) -> Result<BTreeSet<usize>, Error> {
        let position_of = |name: &Bytes| {
            let error = || Error::new(format!("Property `{}` is not in schema", shown(name)));
            schema.position_of(name.trim_prefix(b"@")).ok_or_else(error)
        };
        let names = if arguments.skip("FIELDS") { arguments.list("FIELDS")? } else { &[] };
        let mut fields: BTreeSet<usize> = match names {
            [] => (0..schema.fields.len()).collect(),
            _ => names.iter().map(position_of).collect::<Result<_, _>>()?,
        };
        fields.retain(|field| schema.fields[*field].has_words());
        let identified = |field: &usize| (schema.fields[*field].identifier().clone(), *field);
        self.changed.extend(fields.iter().map(identified));
        Ok(fields)
    }

    /// The changed field at this place of a document.
    pub(crate) fn field_at(&self, identifier: &[u8]) -> Option<usize> {
        self.changed.get(identifier).copied()
    }

    pub(crate) fn fields(&self) -> impl Iterator<Item = usize> {
        self.changed.values().copied()
    }
}

impl Search<'_> {
    /// `None` if neither option changes the field, or if it has no text.
    pub(crate) fn highlighted(
        &self,
        field: usize,
        fields: &Fields,
        meter: &Meter,
    ) -> Result<Option<Bytes>, Stop> {
        let Highlighting { highlight, summary, .. } = &self.highlighting;
        let highlight = highlight.as_ref().filter(|own| own.fields.contains(&field));
        let summary = summary.as_ref().filter(|own| own.fields.contains(&field));
        if (highlight.is_none() && summary.is_none()) || fields.strings(field).is_empty() {
            return Ok(None);
        }
        let tags = highlight.map_or([&[][..]; 2], |own| own.tags.each_ref().map(|tag| &tag[..]));
        let printer = Printer { bytes: Vec::new(), tags, is_html: false };
        self.print(printer, summary, field, fields, meter).map(Some)
    }

    /// The texts of the field as HTML, with `<mark>` around the words that the query asks for.
    pub(crate) fn html(&self, field: usize, fields: &Fields, meter: &Meter) -> Result<Bytes, Stop> {
        let printer = Printer { bytes: Vec::new(), tags: [b"<mark>", b"</mark>"], is_html: true };
        self.print(printer, None, field, fields, meter)
    }

    fn print(
        &self,
        mut printer: Printer,
        summary: Option<&Summary>,
        field: usize,
        fields: &Fields,
        meter: &Meter,
    ) -> Result<Bytes, Stop> {
        for (position, text) in fields.strings(field).iter().enumerate() {
            if position > 0 {
                printer.add(TEXT_SEPARATOR)?;
            }
            // Stopwords and punctuation are not words, but scanning them takes time too.
            meter.spend(text.len());
            meter.check()?;
            let marks = marks::find(self, field, text, fields.language(), meter)?;
            let Some(summary) = summary else {
                printer.add_marked(text, 0..text.len(), &marks)?;
                continue;
            };
            for fragment in fragments::choose(text, &marks, summary, &self.schema.stopwords) {
                let is_whole = fragment.len() == text.len();
                printer.add_marked(text, fragment, &marks)?;
                if !(is_whole && marks.is_empty()) {
                    printer.add(&summary.separator)?;
                }
            }
        }
        Ok(printer.bytes.into())
    }
}

fn too_long() -> Error {
    Error::over_limit("a text with its marks", CONTENT_BYTES_MAX, "bytes")
}

impl Printer<'_> {
    /// Marks that touch each other, as in Chinese, share their tags.
    fn add_marked(&mut self, text: &[u8], part: Range<usize>, marks: &[Mark]) -> Result<(), Error> {
        let first = marks.partition_point(|mark| mark.bytes().start < part.start);
        let end = marks.partition_point(|mark| mark.bytes().end <= part.end);
        let [open, close] = self.tags;
        let mut printed = part.start;
        for run in marks[first..end].chunk_by(|a, b| a.bytes().end == b.bytes().start) {
            let marked = run[0].bytes().start..run[run.len() - 1].bytes().end;
            self.add_text(&text[printed..marked.start])?;
            printed = marked.end;
            self.add(open)?;
            self.add_text(&text[marked])?;
            self.add(close)?;
        }
        self.add_text(&text[printed..part.end])
    }

    fn add_text(&mut self, text: &[u8]) -> Result<(), Error> {
        if !self.is_html {
            return self.add(text);
        }
        text.iter().try_for_each(|byte| {
            self.add(match byte {
                b'&' => b"&amp;",
                b'<' => b"&lt;",
                b'>' => b"&gt;",
                b'"' => b"&quot;",
                b'\'' => b"&#39;",
                _ => std::slice::from_ref(byte),
            })
        })
    }

    fn add(&mut self, bytes: &[u8]) -> Result<(), Error> {
        if self.bytes.len() + bytes.len() > CONTENT_BYTES_MAX {
            return Err(too_long());
        }
        self.bytes.extend_from_slice(bytes);
        Ok(())
    }
}
