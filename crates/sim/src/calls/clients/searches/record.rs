//! The value of a key of an index, as a hash or as a JSON document.

use crate::calls::port::Port;
use std::collections::BTreeMap;

const COLORS: [&str; 2] = ["red", "blue"];
/// The first two have one stem.
const WORDS: [&str; 5] = ["ant", "ants", "bee", "cat", "dog"];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Hash,
    Json,
}

#[derive(Clone, Debug)]
pub(super) struct Record {
    pub(super) color: Option<&'static str>,
    /// `None`: the field has a word instead, so the index rejects the key.
    pub(super) size: Option<u64>,
    pub(super) words: Vec<&'static str>,
    /// It is not in the schema.
    note: String,
}

impl Format {
    /// The arguments of `FT.CREATE` after the name.
    pub(super) fn definition(self, prefix: &str) -> String {
        let (kind, [color, size, text]) = match self {
            Format::Hash => ("HASH", ["color", "size", "text"]),
            Format::Json => ("JSON", ["$.color AS color", "$.size AS size", "$.text AS text"]),
        };
        format!("ON {kind} PREFIX 1 {prefix} SCHEMA {color} TAG {size} NUMERIC {text} TEXT")
    }

    /// The option of `FT.SEARCH` with which it returns [`Record::fields`].
    pub(super) fn content_option(self) -> &'static str {
        match self {
            Format::Hash => "",
            Format::Json => "RETURN 6 color size text $.note AS note",
        }
    }
}

impl Record {
    pub(super) fn draw(port: &Port, number: usize) -> Record {
        let pick = |all: &[&'static str]| all[port.below(all.len() as u64) as usize];
        Record {
            color: Some(pick(&COLORS)),
            size: (port.below(16) > 0).then(|| port.below(10)),
            words: (0..=port.below(4)).map(|_| pick(&WORDS)).collect(),
            // A hash with the long one has pages.
            note: number.to_string().repeat(if port.below(3) == 0 { 130 } else { 1 }),
        }
    }

    pub(super) fn has_word(&self, word: &str) -> bool {
        self.words.contains(&word)
    }

    pub(super) fn fields(&self) -> BTreeMap<String, String> {
        let fields = [
            ("color", self.color.map(str::to_owned)),
            ("size", Some(self.size.map_or("big".to_owned(), |size| size.to_string()))),
            ("text", Some(self.words.join(","))),
            ("note", Some(self.note.clone())),
        ];
        fields.into_iter().filter_map(|(name, value)| Some((name.to_owned(), value?))).collect()
    }

    pub(super) fn to_json(&self) -> String {
        let member = |(name, value): (String, String)| {
            let quote = if name == "size" && self.size.is_some() { "" } else { "\"" };
            format!("\"{name}\":{quote}{value}{quote}")
        };
        format!("{{{}}}", Vec::from_iter(self.fields().into_iter().map(member)).join(","))
    }

    pub(super) fn store_command(&self, format: Format, key: &str) -> String {
        match format {
            Format::Json => format!("JSON.SET {key} $ {}", self.to_json()),
            Format::Hash => {
                let pairs = self.fields().into_iter().flat_map(<[String; 2]>::from);
                format!("HSET {key} {}", Vec::from_iter(pairs).join(" "))
            }
        }
    }
}
