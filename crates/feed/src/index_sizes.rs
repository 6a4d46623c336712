//! Estimates the most that an index adds to the size of a database.
//!
//! A backup or an export may have its definitions after its keys. So this keeps a sample of the
//! hashes and documents, and applies each definition to it at the end.

use crate::Block;
use crate::sample::{RowId, Sample, id_of};
use flotilla_protocol::watch::KeyChange;
use flotilla_search::{Field, Kind, Schema, VectorFormat};
use flotilla_types::ValueType;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// They take about 3 MB.
const SAMPLE_ROWS_MAX: usize = 1 << 14;
/// Keys and prefixes are compared only up to this length.
const PREFIX_BYTES_MAX: usize = 64;
/// What an index stores for any key, besides two copies of its name.
const ENTRY_BYTES: u64 = 96;
/// The same for a short word or tag.
const TERM_BYTES: u64 = 16;
/// The same for a number or a place with its cell, and for the row of a key's vectors.
const VALUE_BYTES: u64 = 48;
/// An index stores less for any one key. Beyond its limits, a key has no terms.
const BYTES_PER_KEY_MAX: u64 = 600 << 10;

/// The hashes and documents of one database.
#[derive(Clone, Debug, Default)]
pub struct IndexSizes {
    /// By the size of their terms.
    sample: Sample<Document, SAMPLE_ROWS_MAX>,
    added: u64,
}

/// A key and its value, or a part of that.
#[derive(Clone, Copy, Debug)]
pub struct IndexInput<'a> {
    pub value_type: ValueType,
    pub key: &'a [u8],
    /// Only that of a document is read.
    pub value: &'a [u8],
    /// With its pages.
    pub value_bytes: u64,
}

#[derive(Clone, Debug)]
struct Document {
    value_type: ValueType,
    key_start: Box<[u8]>,
    key_bytes: u64,
    value_bytes: u64,
    numbers_in_arrays: u64,
}

/// The part of a definition that decides the size of its rows.
#[derive(Clone, Debug)]
pub struct IndexShape {
    value_type: ValueType,
    prefixes: Vec<Box<[u8]>>,
    /// Any byte of a value may belong to a term.
    has_terms: bool,
    /// Those of numbers and places.
    numeric_fields: u64,
    vectors: Vec<VectorFormat>,
}

fn start_of(name: &[u8]) -> Box<[u8]> {
    name[..name.len().min(PREFIX_BYTES_MAX)].into()
}

fn entry_bytes(key_bytes: u64) -> u64 {
    ENTRY_BYTES + 2 * key_bytes
}

/// Every second byte can start a term.
fn term_bytes_max(key_bytes: u64, value_bytes: u64) -> u64 {
    entry_bytes(key_bytes) + (value_bytes / 2).saturating_mul(TERM_BYTES).min(BYTES_PER_KEY_MAX)
}

/// It may also count some within strings.
fn count_numbers_in_arrays(json: &[u8]) -> u64 {
    let mut count = 0;
    let mut previous = 0;
    for &byte in json.iter().filter(|byte| !byte.is_ascii_whitespace()) {
        count += u64::from(matches!((previous, byte), (b'[' | b',', b'-' | b'0'..=b'9')));
        previous = byte;
    }
    count
}

impl IndexShape {
    pub fn of(schema: &Schema) -> IndexShape {
        let is_numeric = |field: &&Field| matches!(field.kind, Kind::Numeric | Kind::Geo);
        // Wildcards, descents, filters, slices and unions need one of these.
        let selects_many = |field: &Field| {
            let path = field.identifier();
            path.iter().any(|byte| b"*?:,".contains(byte))
                || path.windows(2).any(|two| two == b"..")
        };
        let has_terms = |field: &Field| match field.kind {
            Kind::Tag { .. } | Kind::Text { .. } => field.is_indexed,
            Kind::Numeric => schema.value_type == ValueType::Json && selects_many(field),
            Kind::Geo | Kind::Vector(_) => false,
        };
        let format_of = |field: &Field| match &field.kind {
            Kind::Vector(format) => Some(format.clone()),
            _ => None,
        };
        IndexShape {
            value_type: schema.value_type,
            prefixes: schema.prefixes.iter().map(|prefix| start_of(prefix)).collect(),
            has_terms: schema.fields.iter().any(has_terms),
            numeric_fields: schema.fields.iter().filter(is_numeric).count() as u64,
            vectors: schema.fields.iter().filter_map(format_of).collect(),
        }
    }

    /// This assumes that the fields read different parts of the value.
    fn bytes_for(&self, document: &Document) -> u64 {
        let Document { value_type, ref key_start, key_bytes, value_bytes, .. } = *document;
        let has_prefix = self.prefixes.iter().any(|prefix| key_start.starts_with(prefix));
        if value_type != self.value_type || !has_prefix {
            return 0;
        }
        if self.has_terms {
            return term_bytes_max(key_bytes, value_bytes);
        }
        let mut values = self.numeric_fields + self.vectors.len() as u64;
        if self.numeric_fields > 0 {
            // Even a plain path may lead to an array.
            values += document.numbers_in_arrays;
        }
        let vector_bytes = match value_type {
            _ if self.vectors.is_empty() => 0,
            ValueType::Json => key_bytes + document.numbers_in_arrays * size_of::<f64>() as u64,
            _ => key_bytes + value_bytes,
        };
        let code_bytes = |format: &VectorFormat| {
            let in_arrays = document.numbers_in_arrays as usize / format.dimensions;
            (in_arrays.clamp(1, VectorFormat::CODES_MAX) * format.code_bytes()) as u64
        };
        let vector_bytes = vector_bytes + self.vectors.iter().map(code_bytes).sum::<u64>();
        entry_bytes(key_bytes) + (values * VALUE_BYTES + vector_bytes).min(BYTES_PER_KEY_MAX)
    }
}

impl IndexSizes {
    /// Counts it beside all earlier input, also that with the same key.
    pub fn add(&mut self, input: IndexInput<'_>) {
        if matches!(input.value_type, ValueType::Hash | ValueType::Json) {
            self.added += 1;
            self.set((0, xxh3_64_with_seed(input.key, self.added)), input);
        }
    }

    /// Call this for all blocks, in order, with their rows of the database.
    pub(crate) fn note_rows<'a>(
        &mut self,
        block: &Block,
        rows: impl Iterator<Item = &'a KeyChange>,
        size_of: fn(&KeyChange) -> u64,
    ) {
        self.sample.begin_block(block);
        for row in rows {
            let key = row.key.as_bytes();
            let value_type =
                if row.kind.removes() { ValueType::String } else { row.tag.value_type };
            let value_bytes = size_of(row) - key.len() as u64;
            self.set(
                id_of(&row.key),
                IndexInput { value_type, key, value: &row.value, value_bytes },
            );
        }
    }

    fn set(
        &mut self,
        id: RowId,
        IndexInput { value_type, key, value, value_bytes }: IndexInput<'_>,
    ) {
        let key_bytes = key.len() as u64;
        let bytes = match value_type {
            ValueType::Hash | ValueType::Json => term_bytes_max(key_bytes, value_bytes),
            _ => 0,
        };
        self.sample.set(id, bytes, || {
            let json = if value_type == ValueType::Json { value } else { &[] };
            let numbers_in_arrays = count_numbers_in_arrays(json);
            Document {
                value_type,
                key_start: start_of(key),
                key_bytes,
                value_bytes,
                numbers_in_arrays,
            }
        });
    }

    pub fn is_empty(&self) -> bool {
        self.sample.rows(..).next().is_none()
    }

    /// An index of unknown shape counts as one of all text.
    pub fn bytes_max(&self, index: Option<&IndexShape>) -> u64 {
        let bytes_of = |(share, document): (u64, &Document)| {
            let Some(index) = index else { return share };
            let own = term_bytes_max(document.key_bytes, document.value_bytes);
            share.saturating_mul(index.bytes_for(document)) / own
        };
        self.sample.rows(..).map(bytes_of).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use flotilla_search::Work;
    use flotilla_search::testing::MemoryShard;
    use flotilla_types::{Key, KeyHead, Rng, Stored, Tag, Version};

    fn words_of(definition: &str) -> Vec<Bytes> {
        Vec::from_iter(definition.split(' ').map(|word| Bytes::from(word.to_owned())))
    }

    fn bytes_max(sizes: &IndexSizes, definition: &str) -> u64 {
        sizes.bytes_max(Some(&IndexShape::of(&Schema::parse(&words_of(definition)).unwrap())))
    }

    fn add(sizes: &mut IndexSizes, value_type: ValueType, key: &str, value: &str) {
        let value_bytes = value.len() as u64;
        sizes.add(IndexInput {
            value_type,
            key: key.as_bytes(),
            value: value.as_bytes(),
            value_bytes,
        });
    }

    #[test]
    fn index_counts_only_its_keys_and_its_kinds_of_fields() {
        let mut sizes = IndexSizes::default();
        add(&mut sizes, ValueType::Hash, "h:01", &"x".repeat(998));
        add(&mut sizes, ValueType::Json, "j:01", r#"{"a":1, "b":[1, -2,3]}"#);
        add(&mut sizes, ValueType::Set, "h:02", "x");
        let entry = entry_bytes(4);
        for (definition, expected) in [
            ("SCHEMA a TEXT", entry + 499 * 16),
            ("PREFIX 2 x h: SCHEMA a TAG", entry + 499 * 16),
            ("PREFIX 1 j: SCHEMA a TEXT", 0),
            ("SCHEMA a NUMERIC b NUMERIC c TEXT NOINDEX d GEO", entry + 3 * 48),
            (
                "SCHEMA a VECTOR FLAT 6 TYPE FLOAT32 DIM 4 DISTANCE_METRIC L2",
                entry + 48 + 4 + 998 + 56,
            ),
            ("ON JSON SCHEMA $.b NUMERIC", entry + 4 * 48),
            ("ON JSON SCHEMA $..a NUMERIC", entry + 11 * 16),
        ] {
            assert_eq!(bytes_max(&sizes, definition), expected, "{definition}");
        }
        assert_eq!(sizes.bytes_max(None), 2 * entry + 510 * 16);
    }

    #[test]
    fn estimate_covers_the_rows_of_a_real_index() {
        let mut rng = Rng::new(1);
        for (schema, key_bytes) in [
            "$.w AS w TEXT",
            "$.w AS w TEXT SORTABLE",
            "$.t AS t TAG",
            "$.n AS n NUMERIC",
            "$.v AS v NUMERIC",
            "$.v[*] AS v NUMERIC",
            "$.p AS p GEO",
            "$.v AS v VECTOR FLAT 6 TYPE FLOAT64 DIM 3 DISTANCE_METRIC L2",
        ]
        .into_iter()
        .flat_map(|schema| [(schema, 8), (schema, 500)])
        {
            let definition = format!("ON JSON SCHEMA {schema}");
            let (mut shard, mut sizes) = (MemoryShard::default(), IndexSizes::default());
            for number in 0..300 {
                let words = Vec::from_iter((0..50).map(|_| format!("{:x}s", rng.below(4_096))));
                let [n, a, b, c] = [(); 4].map(|()| rng.below(1_000_000));
                let (w, t) = (words.join(" "), words.join(","));
                let value = format!(
                    r#"{{"w":"{w}","t":"{t}","n":{n},"v":[{a},{b},{c}],"p":"0.{a},0.{b}"}}"#
                );
                let key = format!("{number:0key_bytes$}");
                add(&mut sizes, ValueType::Json, &key, &value);
                let value = Bytes::from(value);
                let head = KeyHead::of_value(Version(1), Tag::of(ValueType::Json), &value, None);
                shard.keys.insert(Key::new(key).unwrap(), Stored::new(head, value));
            }
            shard.add_index(&words_of(&definition));
            while shard.step(Work::All) {}
            let real = shard.index.unwrap().state.progress.counts.bytes;
            let estimate = bytes_max(&sizes, &definition);
            assert!(0 < real && real <= estimate, "{schema}: {estimate} for {real}");
        }
    }

    #[test]
    fn sample_of_many_keys_gives_the_share_of_a_prefix() {
        let mut sizes = IndexSizes::default();
        for number in 0..100_000 {
            add(&mut sizes, ValueType::Hash, &format!("{}:{number:06}", number % 4), "some words");
        }
        let bytes = bytes_max(&sizes, "PREFIX 1 2: SCHEMA a NUMERIC");
        assert!(bytes.abs_diff(25_000 * (entry_bytes(8) + 48)) < bytes / 10, "{bytes}");
    }
}
