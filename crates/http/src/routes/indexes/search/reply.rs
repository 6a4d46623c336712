//! The results and the facets of a search, as JSON.

use super::{DISTANCE, LIMIT_DEFAULT, Parameters};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use flotilla_api::http::{write_bytes_field, write_json_string};
use flotilla_protocol::status::IndexStatus;
use flotilla_search::{Content, Field, Schema};
use flotilla_searcher::{Results, TagCounts};
use flotilla_types::ValueType;
use serde_json::json;
use std::cmp::Reverse;

impl Parameters {
    pub(super) fn encode(
        &self,
        Results { total, rejected, hits, mut contents }: Results,
        facets: Vec<TagCounts>,
        schema: &Schema,
    ) -> Vec<u8> {
        let mut out = format!("{{\"total\":{total},\"results\":[").into_bytes();
        for (position, hit) in hits.into_iter().enumerate() {
            out.extend_from_slice(if position == 0 { b"{" } else { b",{" });
            write_bytes_field(&mut out, "key", hit.key.as_bytes());
            let mut members = format!(",\"version\":{}", hit.version.0);
            if self.is_by_score() {
                members += &format!(",\"score\":{}", json!(hit.score));
            }
            if self.is_by_distance() {
                members += &format!(",\"distance\":{}", json!(hit.distance));
            }
            out.extend_from_slice(members.as_bytes());
            let mut content = contents.remove(&hit.key);
            if let Some(Content(pairs)) = content.as_mut().filter(|_| !self.highlight.is_empty()) {
                let marked = Vec::from_iter(pairs.drain(..self.highlight.len()));
                write_object(&mut out, "highlights", &marked, lossy_text);
            }
            match content.filter(|_| self.keys_only != Some(true)) {
                Some(Content(mut pairs)) if schema.value_type == ValueType::Json => {
                    let (_, text) = pairs.pop().expect("a document follows its other values");
                    out.extend_from_slice(b",\"document\":");
                    out.extend_from_slice(&text);
                }
                Some(Content(mut pairs)) => {
                    pairs.retain(|(name, _)| !self.adds(name, schema));
                    write_hash(&mut out, pairs);
                }
                None => {}
            }
            out.push(b'}');
        }
        out.push(b']');
        if rejected > 0 {
            out.extend_from_slice(format!(",\"rejected\":{rejected}").as_bytes());
        }
        if !facets.is_empty() {
            self.write_facets(&mut out, facets);
        }
        out.extend_from_slice(b"}\n");
        out
    }

    /// The most frequent values come first, and equally frequent ones in their own order.
    fn write_facets(&self, out: &mut Vec<u8>, facets: Vec<TagCounts>) {
        out.extend_from_slice(b",\"facets\":");
        for (position, (name, counts)) in self.facet.iter().zip(facets).enumerate() {
            out.push(if position == 0 { b'{' } else { b',' });
            write_json_string(out, name);
            out.extend_from_slice(b":[");
            let mut counts = Vec::from_iter(counts);
            counts.sort_by_key(|(_, count)| Reverse(*count));
            counts.truncate(self.facet_limit.unwrap_or(LIMIT_DEFAULT));
            for (position, (value, count)) in counts.into_iter().enumerate() {
                out.extend_from_slice(if position == 0 { b"{" } else { b",{" });
                write_bytes_field(out, "value", &value);
                out.extend_from_slice(format!(",\"count\":{count}}}").as_bytes());
            }
            out.push(b']');
        }
        out.push(b'}');
    }

    /// Whether the search adds a value with this name to the fields of a hash.
    fn adds(&self, name: &Bytes, schema: &Schema) -> bool {
        let is_alias = |field: &Field| field.name == name && field.identifier() != name;
        let is_sorted_by = self.order().is_some_and(|(field, _)| name == field);
        (self.is_by_distance() && name == DISTANCE)
            || (is_sorted_by && schema.fields.iter().any(is_alias))
    }
}

/// Values that are not text, such as vectors, go into an object of their own.
fn write_hash(out: &mut Vec<u8>, pairs: Vec<(Bytes, Bytes)>) {
    let is_text = |(_, value): &(Bytes, Bytes)| {
        let is_control = |byte: &u8| *byte < b' ' && !byte.is_ascii_whitespace();
        str::from_utf8(value).is_ok() && !value.iter().any(is_control)
    };
    let (texts, others): (Vec<_>, Vec<_>) = pairs.into_iter().partition(is_text);
    write_object(out, "hash", &texts, lossy_text);
    if !others.is_empty() {
        write_object(out, "hash_b64", &others, |value| BASE64_STANDARD.encode(value));
    }
}

fn lossy_text(value: &[u8]) -> String {
    String::from_utf8_lossy(value).into_owned()
}

fn write_object(
    out: &mut Vec<u8>,
    name: &str,
    pairs: &[(Bytes, Bytes)],
    text_of: fn(&[u8]) -> String,
) {
    out.extend_from_slice(format!(",\"{name}\":{{").as_bytes());
    for (position, (name, value)) in pairs.iter().enumerate() {
        if position > 0 {
            out.push(b',');
        }
        write_json_string(out, &IndexStatus::name_of(name));
        out.push(b':');
        write_json_string(out, &text_of(value));
    }
    out.push(b'}');
}
