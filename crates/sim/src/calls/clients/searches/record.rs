//! The value of a key of an index, as a hash or as a JSON document.

use crate::calls::port::Port;
use std::collections::BTreeMap;

const COLORS: [&str; 2] = ["red", "blue"];
/// The first two have one stem.
const WORDS: [&str; 5] = ["ant", "ants", "bee", "cat", "dog"];
/// Some more than the peaks of a code.
const DIMENSIONS: usize = 6;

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
    /// See [`draw_vector`].
    pub(super) vector: String,
    /// It is not in the schema.
    note: String,
}

impl Format {
    /// The arguments of `FT.CREATE` after the name.
    pub(super) fn definition(self, prefix: &str) -> String {
        let (kind, [color, size, text, v]) = match self {
            Format::Hash => ("HASH", ["color", "size", "text", "v"]),
            Format::Json => {
                ("JSON", ["$.color AS color", "$.size AS size", "$.text AS text", "$.v AS v"])
            }
        };
        let vector = format!("{v} VECTOR FLAT 6 TYPE FLOAT32 DIM {DIMENSIONS} DISTANCE_METRIC L2");
        format!(
            "ON {kind} PREFIX 1 {prefix} SCHEMA {color} TAG {size} NUMERIC {text} TEXT {vector}"
        )
    }

    /// The option of `FT.SEARCH` with which it returns [`Record::fields`].
    pub(super) fn content_option(self) -> &'static str {
        match self {
            Format::Hash => "",
            Format::Json => "RETURN 6 color size text $.note AS note",
        }
    }
}

/// Packed numbers from 12 to 16, whose bytes are a word.
pub(super) fn draw_vector(port: &Port) -> String {
    (0..DIMENSIONS).flat_map(|_| ['0', '0', char::from(b'a' + port.below(4) as u8), 'A']).collect()
}

pub(super) fn numbers_of(vector: &str) -> impl Iterator<Item = f64> {
    vector.as_bytes().as_chunks().0.iter().map(|bytes| f32::from_le_bytes(*bytes).into())
}

impl Record {
    pub(super) fn draw(port: &Port, number: usize) -> Record {
        let pick = |all: &[&'static str]| all[port.below(all.len() as u64) as usize];
        Record {
            color: Some(pick(&COLORS)),
            size: (port.below(16) > 0).then(|| port.below(10)),
            words: (0..=port.below(4)).map(|_| pick(&WORDS)).collect(),
            vector: draw_vector(port),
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
        let members = Vec::from_iter(self.fields().into_iter().map(member)).join(",");
        let numbers = Vec::from_iter(numbers_of(&self.vector).map(|number| number.to_string()));
        format!("{{{members},\"v\":[{}]}}", numbers.join(","))
    }

    pub(super) fn store_command(&self, format: Format, key: &str) -> String {
        match format {
            Format::Json => format!("JSON.SET {key} $ {}", self.to_json()),
            Format::Hash => {
                let pairs = self.fields().into_iter().flat_map(<[String; 2]>::from);
                format!("HSET {key} {} v {}", Vec::from_iter(pairs).join(" "), self.vector)
            }
        }
    }
}
