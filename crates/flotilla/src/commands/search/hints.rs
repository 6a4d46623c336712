//! Warns if a result may be incomplete, because the keys and their index disagree about a name or a
//! type. These are only hints, so a request that fails is ignored.

use super::SearchArgs;
use crate::commands::index::name_rejected_key;
use bytes::Bytes;
use flotilla_api::http::Word;
use flotilla_console::output::warn;
use flotilla_input::is_same_name;
use flotilla_json::{Path, Work};
use flotilla_search::{Edition, Field, Kind, Schema, Search};
use flotilla_types::ValueType;
use serde::Deserialize;
use serde_json::Value;

const SAMPLE_KEYS: usize = 50;

/// The counts in the reply to a search.
#[derive(Deserialize)]
pub(super) struct Counts {
    total: u64,
    #[serde(default)]
    rejected: u64,
}

impl SearchArgs {
    pub(super) async fn print_hints(&self, Counts { total, rejected }: Counts) -> Option<()> {
        if total > 0 && rejected == 0 {
            return None;
        }
        let index = self.index.get("").await?;
        name_rejected_key(&index);
        if total > 0 {
            return None;
        }
        let words = Vec::<Word>::deserialize(&index["arguments"]).ok()?;
        let schema = Schema::parse(&Vec::from_iter(words.into_iter().map(|word| word.0))).ok()?;
        if index["documents"] == 0 && rejected == 0 {
            let kind =
                if schema.value_type == ValueType::Json { "JSON documents" } else { "hashes" };
            warn(format!(
                "the index covers {kind} with the prefixes {}, and there are none",
                index["definition"]["prefixes"]
            ));
            return None;
        }
        let sample = self.index.get(&format!("/search?limit={SAMPLE_KEYS}")).await?;
        let sample = sample["results"].as_array().filter(|results| !results.is_empty())?;
        for field in self.fields_of(&schema)? {
            name_if_lacking(field, schema.value_type, sample);
        }
        Some(())
    }

    /// Those in which the search looks.
    fn fields_of<'a>(&self, schema: &'a Schema) -> Option<Vec<&'a Field>> {
        let query = self.query.clone().unwrap_or_default();
        let words = [Bytes::from(query), "DIALECT".into(), "2".into()];
        let named = Search::parse(schema, &words, Edition::Current).ok()?.fields();
        let is_used = |(position, field): &(usize, &Field)| {
            named.contains(position)
                || (self.text.is_some() && field.has_words())
                || (self.vector.is_some() && matches!(field.kind, Kind::Vector(_)))
        };
        Some(schema.fields.iter().enumerate().filter(is_used).map(|(_, field)| field).collect())
    }
}

/// `sample` has the results of a search.
fn name_if_lacking(field: &Field, value_type: ValueType, sample: &[Value]) -> Option<()> {
    let identifier = str::from_utf8(field.identifier()).ok()?;
    let contents =
        sample.iter().flat_map(|one| ["document", "hash", "hash_b64"].map(|at| &one[at]));
    let mut name = identifier.to_owned();
    let is_present = if value_type == ValueType::Json {
        let path = Path::parse_stored(identifier.as_bytes()).ok()?;
        name = path.split_last_name().map_or(name, |(_, last)| last.to_owned());
        let has_match = |content: &Value| {
            let found = path.select(content.to_string().as_bytes(), &mut Work::default());
            !found.is_ok_and(|found| found.is_empty())
        };
        sample.iter().map(|one| &one["document"]).any(has_match)
    } else {
        contents.clone().any(|content| content.get(identifier).is_some())
    };
    if is_present {
        return None;
    }
    let similar = contents.into_iter().find_map(|content| similar_name(content, &name));
    let advice = similar.map_or_default(|name| format!(", but one has {name:?}"));
    let field = String::from_utf8_lossy(&field.name);
    warn(format!(
        "the field {field:?} reads {identifier}, which none of the sampled keys has{advice}"
    ));
    Some(())
}

/// The name of a member at any depth that differs at most in its case and spacing.
fn similar_name<'a>(value: &'a Value, wanted: &str) -> Option<&'a str> {
    match value {
        Value::Object(members) => members.iter().find_map(|(name, inner)| {
            if is_same_name(name, wanted) {
                Some(name.as_str())
            } else {
                similar_name(inner, wanted)
            }
        }),
        Value::Array(items) => items.iter().find_map(|item| similar_name(item, wanted)),
        _ => None,
    }
}
