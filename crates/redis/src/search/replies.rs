//! The replies to `FT.SEARCH` and `FT.INFO`. Clients read parts of both by position.

use crate::Session;
use crate::known_clients::Need;
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value, format_double};
use flotilla_search::{Content, Field, Kind, Language, Rejection, Schema, Search, SortValue};
use flotilla_searcher::{Counts, Index, Results};
use flotilla_types::ValueType;

impl Session<'_> {
    /// Builds a reply in the form that the client can read.
    pub(super) fn search_reply(&self, build: impl FnOnce(Protocol) -> Value) -> Value {
        if self.protocol == Protocol::Resp3 && self.tools.library_has(Need::SearchArrays) {
            return with_types_of_resp2(build(Protocol::Resp2));
        }
        build(self.protocol)
    }
}

fn with_types_of_resp2(value: Value) -> Value {
    let items: Vec<Value> = match value {
        Value::Array(items) | Value::Set(items) => items,
        Value::Pairs(pairs) => pairs.into_iter().flat_map(<[Value; 2]>::from).collect(),
        Value::Map(fields) => {
            fields.into_iter().flat_map(|(name, value)| [Value::bulk(name), value]).collect()
        }
        Value::Double(number) => return Value::bulk(format_double(number)),
        other => return other,
    };
    Value::Array(items.into_iter().map(with_types_of_resp2).collect())
}

pub(super) fn results(results: Results, search: &Search, protocol: Protocol) -> Value {
    let Results { total, hits, mut contents, .. } = results;
    let total = Value::Integer(total as i64);
    let parts_of_hits = hits.into_iter().map(|hit| {
        let mut parts = vec![("id", Value::Bulk(hit.key.to_bytes()))];
        if search.shows_scores {
            parts.push(("score", Value::Double(hit.score)));
        }
        if search.shows_sort_keys {
            parts.push(("sortkey", sort_key(hit.sort_value)));
        }
        if let Some(Content(pairs)) = contents.remove(&hit.key) {
            let pair = |(name, value)| (Value::Bulk(name), Value::Bulk(value));
            parts.push(("extra_attributes", Value::Pairs(pairs.into_iter().map(pair).collect())));
        }
        parts
    });
    if protocol == Protocol::Resp2 {
        let values = parts_of_hits.flatten().map(|(_, value)| value);
        return Value::Array([total].into_iter().chain(values).collect());
    }
    results_of_resp3(total, parts_of_hits)
}

pub(super) fn results_of_resp3(
    total: Value,
    parts_of_hits: impl Iterator<Item = Vec<(&'static str, Value)>>,
) -> Value {
    let nothing = || Value::Array(Vec::new());
    let result = |mut parts: Vec<_>| {
        parts.push(("values", nothing()));
        Value::Map(parts)
    };
    Value::Map(vec![
        ("attributes", nothing()),
        ("format", Value::Status("STRING")),
        ("results", Value::Array(parts_of_hits.map(result).collect())),
        ("total_results", total),
        ("warning", nothing()),
    ])
}

fn sort_key(value: Option<SortValue>) -> Value {
    match value {
        Some(SortValue::Number(number)) => Value::bulk(format_args!("#{}", format_double(number))),
        Some(SortValue::LargeInteger(number)) => {
            Value::bulk(format_args!("#{}", number.to_large_integer().unwrap_or_default()))
        }
        Some(SortValue::String(string)) => Value::Bulk([b"$", &string[..]].concat().into()),
        None => Value::Null,
    }
}

pub(super) fn info(index: &Index, counts: Counts, protocol: Protocol) -> Value {
    let schema = &index.schema;
    let attributes = schema.fields.iter().map(|field| attribute(field, protocol));
    let mut info = vec![
        ("index_name", Value::Bulk(index.name.clone())),
        ("index_options", Value::Array(schema.hints.iter().map(Value::bulk).collect())),
        ("index_definition", definition(schema)),
        ("attributes", Value::Array(attributes.collect())),
        ("num_docs", Value::Integer(counts.matches as i64)),
        ("hash_indexing_failures", Value::Integer(counts.rejected as i64)),
        // Clients wait for these two. A search never has to.
        ("indexing", Value::Integer(counts.is_backfilling.into())),
        ("percent_indexed", Value::Double(f64::from(counts.backfill_percent()) / 100.0)),
    ];
    if let Some(stopwords) = schema.own_stopwords() {
        info.push(("stopwords_list", Value::Array(stopwords.map(Value::bulk).collect())));
    }
    info.push(("Index Errors", errors(counts)));
    Value::Map(info)
}

/// Searches know no order of the writes, so the "last" error is any of the present ones.
fn errors(counts: Counts) -> Value {
    let (cause, key) = match counts.rejection {
        Some(Rejection { key, cause }) => (Value::bulk(cause), Value::Bulk(key.to_bytes())),
        None => (Value::Status("N/A"), Value::Status("N/A")),
    };
    Value::Map(vec![
        ("indexing failures", Value::Integer(counts.rejected as i64)),
        ("last indexing error", cause),
        ("last indexing error key", key),
    ])
}

fn definition(schema: &Schema) -> Value {
    let key_type = if schema.value_type == ValueType::Json { "JSON" } else { "HASH" };
    let mut definition = vec![
        ("key_type", Value::Status(key_type)),
        ("prefixes", Value::Array(schema.prefixes.iter().cloned().map(Value::Bulk).collect())),
        ("default_score", Value::Double(schema.score)),
    ];
    if let Some(identifier) = schema.score_field() {
        definition.push(("score_field", Value::Bulk(identifier.clone())));
    }
    if schema.language != Language::ENGLISH {
        definition.push(("default_language", Value::Status(schema.language.name())));
    }
    if let Some(identifier) = schema.language_field() {
        definition.push(("language_field", Value::Bulk(identifier.clone())));
    }
    Value::Map(definition)
}

/// In RESP2, the flags follow the pairs as single words.
fn attribute(field: &Field, protocol: Protocol) -> Value {
    let mut pairs = vec![
        (Value::Status("identifier"), Value::Bulk(field.identifier().clone())),
        (Value::Status("attribute"), Value::Bulk(field.name.clone())),
        (Value::Status("type"), Value::Status(field.kind.name())),
    ];
    pairs.extend(options_of(&field.kind));
    let flags = [
        ("CASESENSITIVE", matches!(field.kind, Kind::Tag { is_case_sensitive: true, .. })),
        ("SORTABLE", field.is_sortable),
        ("UNF", field.is_sortable && (field.is_unnormalized || field.kind == Kind::Numeric)),
        ("NOSTEM", matches!(field.kind, Kind::Text { is_stemmed: false, .. })),
        ("NOINDEX", !field.is_indexed),
        ("WITHSUFFIXTRIE", field.has_suffix_trie),
        ("INDEXEMPTY", field.indexes_empty),
        ("INDEXMISSING", field.indexes_missing),
    ];
    let flags =
        flags.into_iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| Value::Status(flag));
    if protocol == Protocol::Resp2 {
        return Value::Array(pairs.into_iter().flat_map(<[Value; 2]>::from).chain(flags).collect());
    }
    pairs.push((Value::Status("flags"), Value::Array(flags.collect())));
    Value::Pairs(pairs)
}

fn options_of(kind: &Kind) -> Vec<(Value, Value)> {
    match kind {
        Kind::Numeric | Kind::Geo => Vec::new(),
        Kind::Text { weight, .. } => vec![(Value::Status("WEIGHT"), Value::Double(*weight))],
        Kind::Tag { separator, .. } => {
            vec![(Value::Status("SEPARATOR"), Value::Bulk(Bytes::from_iter(*separator)))]
        }
        Kind::Vector(format) => {
            let mut options = vec![
                (Value::Status("algorithm"), Value::Status(format.algorithm)),
                (Value::Status("data_type"), Value::Status(format.precision.name())),
                (Value::Status("dim"), Value::Integer(format.dimensions as i64)),
                (Value::Status("distance_metric"), Value::Status(format.metric.name())),
            ];
            for (name, value) in &format.tuning {
                let name = if name == "M" { name.clone() } else { name.to_ascii_lowercase() };
                options.push((Value::bulk(name), Value::Bulk(value.clone())));
            }
            options
        }
    }
}
