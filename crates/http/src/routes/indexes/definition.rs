//! The definition of an index as JSON.

use bytes::Bytes;
use flotilla_api::http::{JsonBody, Word, parse_json};
use flotilla_api::{ErrorCode, Problem};
use flotilla_protocol::status::IndexStatus;
use flotilla_search::{Field, Kind, Language, Schema};
use flotilla_types::ValueType;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// After a field, `FT.CREATE` can take these words for options of that field. So only the first
/// field can have one of them as its path.
const FLAGS: [&str; 8] = [
    "SORTABLE",
    "UNF",
    "NOINDEX",
    "INDEXMISSING",
    "INDEXEMPTY",
    "WITHSUFFIXTRIE",
    "NOSTEM",
    "CASESENSITIVE",
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Definition {
    #[serde(default, rename = "type")]
    key_type: KeyType,
    prefix: Option<String>,
    #[serde(default)]
    prefixes: Vec<String>,
    /// Each is the name of a type, or [`Options`].
    fields: BTreeMap<String, Value>,
    stopwords: Option<Vec<String>>,
    language: Option<String>,
    /// The member or field in which a key names its own language. It can be a path.
    language_field: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Addition {
    fields: BTreeMap<String, Value>,
}

/// The other form of a definition, which has all options of `FT.CREATE`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Command {
    arguments: Vec<Word>,
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum KeyType {
    #[default]
    Json,
    Hash,
}

#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Options {
    #[serde(rename = "type")]
    kind: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    path: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    separator: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    case_sensitive: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    weight: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stem: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dimensions: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    metric: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    precision: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    index_missing: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    index_empty: Option<bool>,
}

/// Returns the words of `FT.CREATE`.
pub(super) fn parse(text: &[u8]) -> Result<Vec<Bytes>, Problem> {
    let body = JsonBody::decode("definition", text)?;
    if body.parse::<BTreeMap<String, IgnoredAny>>().is_ok_and(|all| all.contains_key("arguments")) {
        let Command { arguments } = body.parse()?;
        return Ok(arguments.into_iter().map(|word| word.0).collect());
    }
    let Definition { key_type, prefix, mut prefixes, fields, stopwords, language, language_field } =
        body.parse()?;
    prefixes.extend(prefix);
    if prefixes.is_empty() {
        return Err(invalid("expected a prefix; the empty one covers all keys".to_owned()));
    }
    let mut words = vec!["ON".to_owned()];
    words.push(if key_type == KeyType::Json { "JSON" } else { "HASH" }.to_owned());
    for (option, list) in [("PREFIX", Some(prefixes)), ("STOPWORDS", stopwords)] {
        if let Some(list) = list {
            words.extend([option.to_owned(), list.len().to_string()]);
            words.extend(list);
        }
    }
    if let Some(language) = language {
        words.extend(["LANGUAGE".to_owned(), language]);
    }
    if let Some(name) = language_field {
        let path = if name.starts_with('$') { name } else { default_path(&name, key_type) };
        words.extend(["LANGUAGE_FIELD".to_owned(), path]);
    }
    words.push("SCHEMA".to_owned());
    Ok(words.into_iter().map(Bytes::from).chain(words_of_fields(fields, key_type)?).collect())
}

/// Returns the words of `FT.ALTER` after `ADD`.
pub(super) fn parse_added(text: &[u8], schema: &Schema) -> Result<Vec<Bytes>, Problem> {
    let Addition { fields } = JsonBody::decode("definition", text)?.parse()?;
    let is_json = schema.value_type == ValueType::Json;
    words_of_fields(fields, if is_json { KeyType::Json } else { KeyType::Hash })
}

fn invalid(detail: String) -> Problem {
    Problem::new(ErrorCode::BadBody, format!("invalid definition: {detail}"))
}

fn words_of_fields(
    fields: BTreeMap<String, Value>,
    key_type: KeyType,
) -> Result<Vec<Bytes>, Problem> {
    if fields.is_empty() {
        return Err(invalid(r#"expected fields, such as {"price":"numeric"}"#.to_owned()));
    }
    let mut first: Vec<String> = Vec::new();
    let mut others = Vec::new();
    for (name, field) in fields {
        let in_field = |detail| invalid(format!("field {name:?}: {detail}"));
        let own = words_of_field(&name, field, key_type).map_err(in_field)?;
        let path = &own[0];
        if !FLAGS.iter().any(|flag| path.eq_ignore_ascii_case(flag)) {
            others.extend(own);
        } else if let Some(other) = first.first() {
            return Err(in_field(format!(
                "{path:?} and {other:?} are options of FT.CREATE, and an index can have only one \
                 field with such a path"
            )));
        } else {
            first = own;
        }
    }
    Ok(first.into_iter().chain(others).map(Bytes::from).collect())
}

fn words_of_field(name: &str, field: Value, key_type: KeyType) -> Result<Vec<String>, String> {
    let mut options = match field {
        Value::String(kind) => Options { kind, ..Options::default() },
        Value::Object(_) => parse_json(&field.to_string()).map_err(|error| match &*error.path {
            "" => error.reason,
            path => format!("{path}: {}", error.reason),
        })?,
        _ => return Err(r#"expected a type such as "tag", or an object with one"#.to_owned()),
    };
    let kind = std::mem::take(&mut options.kind).to_ascii_lowercase();
    if options.path.is_none() && key_type == KeyType::Json && name.contains('.') {
        return Err(format!("a name with a dot needs a path, such as $.{name}"));
    }
    let path = options.path.take().unwrap_or_else(|| default_path(name, key_type));
    let mut words = vec![path, "AS".to_owned(), name.to_owned(), kind.to_ascii_uppercase()];
    let mut flags = vec![("INDEXMISSING", options.index_missing.take())];
    match kind.as_str() {
        "numeric" | "geo" => {}
        "tag" => {
            if let Some(separator) = options.separator.take() {
                // A word such as `tag` would define a field with the name `SEPARATOR`.
                if separator.len() != 1 {
                    return Err("expected one ASCII character as the separator".to_owned());
                }
                words.extend(["SEPARATOR".to_owned(), separator]);
            }
            flags.push(("CASESENSITIVE", options.case_sensitive.take()));
            flags.push(("INDEXEMPTY", options.index_empty.take()));
        }
        "text" => {
            let weight = options.weight.take().filter(|weight| *weight != 1.0);
            words.extend(weight.into_iter().flat_map(|one| ["WEIGHT".into(), one.to_string()]));
            flags.push(("NOSTEM", options.stem.take().map(|stem| !stem)));
            flags.push(("INDEXEMPTY", options.index_empty.take()));
        }
        "vector" => {
            let dimensions = options.dimensions.take().ok_or("a vector needs its dimensions")?;
            let precision = options.precision.take().unwrap_or_else(|| "float32".to_owned());
            let metric = options.metric.take().unwrap_or_else(|| "cosine".to_owned());
            words.extend(
                ["FLAT", "6", "TYPE", &precision, "DISTANCE_METRIC", &metric]
                    .map(str::to_uppercase),
            );
            words.extend(["DIM".to_owned(), dimensions.to_string()]);
        }
        _ => {
            return Err(format!(
                "unknown type {kind:?}: expected tag, numeric, text, geo or vector"
            ));
        }
    }
    let rest = json!(options);
    if let Some(option) = rest.as_object().and_then(|rest| rest.keys().find(|key| *key != "type")) {
        return Err(format!("a {kind} field has no option {option:?}"));
    }
    flags.retain(|(_, is_set)| *is_set == Some(true));
    words.extend(flags.into_iter().map(|(flag, _)| flag.to_owned()));
    Ok(words)
}

/// The field of a hash, or the member of a document, that has the same name.
fn default_path(name: &str, key_type: KeyType) -> String {
    let is_plain = name.starts_with(|first: char| first.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
    match key_type {
        KeyType::Hash => name.to_owned(),
        KeyType::Json if is_plain => format!("$.{name}"),
        KeyType::Json => format!("$[{}]", json!(name)),
    }
}

/// [`parse`] accepts it. It omits the options that only `FT.CREATE` has.
pub(super) fn describe(schema: &Schema) -> Value {
    let text = |bytes: &Bytes| IndexStatus::name_of(bytes);
    let fields = schema.fields.iter().map(|field| (text(&field.name), json!(options_of(field))));
    let mut definition = json!({
        "type": if schema.value_type == ValueType::Json { "json" } else { "hash" },
        "prefixes": Vec::from_iter(schema.prefixes.iter().map(text)),
        "fields": Value::Object(fields.collect()),
    });
    if let Some(words) = schema.own_stopwords() {
        definition["stopwords"] = words.map(String::as_str).collect();
    }
    if schema.language != Language::ENGLISH {
        definition["language"] = schema.language.name().into();
    }
    if let Some(identifier) = schema.language_field() {
        definition["language_field"] = text(identifier).into();
    }
    definition
}

/// Whether both give the same results. Their words can differ in order and in default values.
pub(super) fn is_same(one: &Schema, other: &Schema) -> bool {
    let undescribed = |schema: &Schema| {
        let flags = |field: &Field| {
            let keeps_case =
                field.is_sortable && field.is_unnormalized && field.kind != Kind::Numeric;
            (field.name.clone(), [field.is_indexed, field.is_sortable, keeps_case])
        };
        let flags = BTreeMap::from_iter(schema.fields.iter().map(flags));
        (schema.score, schema.score_field().cloned(), flags)
    };
    describe(one) == describe(other) && undescribed(one) == undescribed(other)
}

fn options_of(field: &Field) -> Options {
    let if_set = |is_set: bool| is_set.then_some(true);
    let mut options = Options {
        kind: field.kind.name().to_ascii_lowercase(),
        path: Some(IndexStatus::name_of(field.identifier())),
        index_missing: if_set(field.indexes_missing),
        index_empty: if_set(field.indexes_empty),
        ..Options::default()
    };
    match &field.kind {
        Kind::Numeric | Kind::Geo => {}
        Kind::Tag { separator, is_case_sensitive } => {
            options.separator = separator.map(|byte| char::from(byte).to_string());
            options.case_sensitive = if_set(*is_case_sensitive);
        }
        Kind::Text { weight, is_stemmed } => {
            options.weight = Some(*weight).filter(|weight| *weight != 1.0);
            options.stem = (!is_stemmed).then_some(false);
        }
        Kind::Vector(format) => {
            options.dimensions = Some(format.dimensions);
            options.metric = Some(format.metric.name().to_ascii_lowercase());
            options.precision = Some(format.precision.name().to_ascii_lowercase());
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schema_of(text: &str) -> Result<Schema, String> {
        let words = parse(text.as_bytes()).map_err(|problem| problem.detail.to_string())?;
        Schema::parse(&words).map_err(|error| error.to_string())
    }

    #[test]
    fn description_defines_the_same_index() {
        let text = r#"{"prefix":"a:","stopwords":["x"],"language":"german","language_field":"l",
            "fields":{"n":"numeric","a b":"geo",
            "t":{"type":"tag","path":"$.t[*]","separator":";","case_sensitive":true},
            "w":{"type":"text","weight":2,"stem":false,"index_empty":true,"index_missing":true},
            "v":{"type":"vector","dimensions":3,"metric":"l2"}}}"#;
        let described = describe(&schema_of(text).unwrap());
        assert_eq!(described["fields"]["a b"], json!({"type": "geo", "path": "$[\"a b\"]"}));
        assert_eq!(described["fields"]["v"]["precision"], "float32");
        assert_eq!(parse(described.to_string().as_bytes()), parse(text.as_bytes()));
    }

    #[test]
    fn errors_name_the_field_and_its_fault() {
        for (fields, expected) in [
            (r#"{"a":"number"}"#, r#"field "a": unknown type "number""#),
            (r#"{"a":{"type":"tag","weight":2}}"#, r#"a tag field has no option "weight""#),
            (r#"{"a":{"type":"tag","colour":2}}"#, "unknown field `colour`"),
            (r#"{"a":"vector"}"#, "needs its dimensions"),
            (r#"{"a":{"type":"tag","separator":"tag"}}"#, "one ASCII character"),
            (r#"{"a":{"type":"text","weight":"x"}}"#, "weight: expected a number"),
            (r#"{"a":7}"#, "expected a type"),
            ("{}", "expected fields"),
        ] {
            let error = schema_of(&format!(r#"{{"prefix":"p","fields":{fields}}}"#)).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        assert!(schema_of(r#"{"fields":{"a":"tag"}}"#).unwrap_err().contains("expected a prefix"));
    }
}
