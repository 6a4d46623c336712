//! `GET` and `POST /v1/indexes/{name}/search`. A body suits vectors, which are too long for a URL.

use super::{Indexes, json_response, problem};
use crate::request::HttpRequest;
use crate::request_body::RequestBody;
use crate::response::{Response, problem_of};
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use flotilla_api::http::{JsonBody, Query, write_bytes_field, write_json_string};
use flotilla_api::{ErrorCode, Problem};
use flotilla_protocol::status::IndexStatus;
use flotilla_search::{Content, Field, Kind, Schema};
use flotilla_searcher::{Access, Results, Versions};
use flotilla_types::ValueType;
use serde::Deserialize;
use serde_json::json;
use std::time::Duration;

pub(crate) const PARAMETERS: &[&str] =
    &["timeout", "db", "q", "limit", "offset", "sort", "keys_only", "vector", "vector_field"];
const BODY_BYTES_MAX: usize = 1 << 20;
const LIMIT_DEFAULT: usize = 10;
/// The name of the distance in the query. Results have it in their own field.
const DISTANCE: &str = "__distance";

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Parameters {
    q: Option<String>,
    limit: Option<usize>,
    offset: Option<usize>,
    /// A field, after a minus sign for the descending order.
    sort: Option<String>,
    keys_only: Option<bool>,
    vector: Option<Vec<f64>>,
    vector_field: Option<String>,
}

pub(crate) async fn get(request: &HttpRequest<'_>, name: &str) -> Result<Response, Problem> {
    search(request, name, Parameters::of_query(&request.query)?).await
}

pub(crate) async fn post(
    request: &HttpRequest<'_>,
    name: &str,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let text = request.read_body(body, BODY_BYTES_MAX).await?;
    let parameters = JsonBody::decode("search", &text)?.parse()?;
    search(request, name, parameters).await
}

async fn search(
    request: &HttpRequest<'_>,
    name: &str,
    parameters: Parameters,
) -> Result<Response, Problem> {
    let indexes = Indexes::of(request)?;
    let (index, mut memory) = indexes.load(name, Access::Search).await?;
    let words = parameters.words(&index.schema, request.time_left()?)?;
    let searcher = indexes.searcher()?;
    let search = searcher.parse(&index, &words).map_err(problem)?;
    memory.grow(search.memory_bytes).map_err(problem_of)?;
    let results =
        searcher.search(&index, &words, &search, Versions::Needed).await.map_err(problem)?;
    json_response(request, parameters.encode(results, &index.schema))
}

fn bad_parameter(detail: String) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail)
}

impl Parameters {
    fn of_query(query: &Query) -> Result<Parameters, Problem> {
        let text = |name| Ok::<_, Problem>(query.text(name)?.map(str::to_owned));
        let count = |name| {
            let invalid = |_| bad_parameter(format!("invalid {name}: expected a whole number"));
            query.text(name)?.map(|text| text.parse().map_err(invalid)).transpose()
        };
        let numbers = |text: &str| {
            let numbers = text.trim_matches(['[', ']']).split(',');
            let numbers =
                numbers.map(|one| one.trim().parse().ok().filter(|n: &f64| n.is_finite()));
            let invalid =
                || bad_parameter("invalid vector: expected numbers such as 0.5,-1".into());
            numbers.collect::<Option<_>>().ok_or_else(invalid)
        };
        Ok(Parameters {
            q: text("q")?,
            limit: count("limit")?,
            offset: count("offset")?,
            sort: text("sort")?,
            keys_only: query.switch("keys_only")?,
            vector: query.text("vector")?.map(numbers).transpose()?,
            vector_field: text("vector_field")?,
        })
    }

    fn is_by_score(&self) -> bool {
        self.sort.is_none() && self.vector.is_none()
    }

    /// The field to sort by, and the word for its direction.
    fn order(&self) -> Option<(&str, &'static str)> {
        let sort = self.sort.as_deref()?;
        Some(sort.strip_prefix('-').map_or((sort, "ASC"), |field| (field, "DESC")))
    }

    /// Whether the search adds a value with this name to the fields of a hash.
    fn adds(&self, name: &Bytes, schema: &Schema) -> bool {
        let is_alias = |field: &Field| field.name == name && field.identifier() != name;
        let is_sorted_by = self.order().is_some_and(|(field, _)| name == field);
        (self.vector.is_some() && name == DISTANCE)
            || (is_sorted_by && schema.fields.iter().any(is_alias))
    }

    /// Those of `FT.SEARCH`.
    fn words(&self, schema: &Schema, timeout: Duration) -> Result<Vec<Bytes>, Problem> {
        let (offset, limit) = (self.offset.unwrap_or(0), self.limit.unwrap_or(LIMIT_DEFAULT));
        let filter = self.q.as_deref().map(str::trim).filter(|text| !text.is_empty());
        let mut words: Vec<Bytes> = vec![filter.unwrap_or("*").to_owned().into()];
        if let Some(numbers) = &self.vector {
            let (field, packed) = self.pack(numbers, schema)?;
            let filter = filter.filter(|text| *text != "*");
            let filter = filter.map_or("*".to_owned(), |text| format!("({text})"));
            let start = format!("{filter}=>[KNN {} @", offset.saturating_add(limit));
            let escaped: Vec<u8> = field.iter().flat_map(|byte| [b'\\', *byte]).collect();
            let end = format!(" $vector AS {DISTANCE}]");
            words[0] = [start.as_bytes(), &escaped, end.as_bytes()].concat().into();
            words.extend(["PARAMS".into(), "2".into(), "vector".into(), packed.into()]);
        } else if self.vector_field.is_some() {
            return Err(bad_parameter("vector_field needs a vector".to_owned()));
        }
        let timeout_ms = timeout.as_millis().max(1).to_string();
        let mut options = vec!["LIMIT".into(), offset.to_string(), limit.to_string()];
        options.extend(["TIMEOUT".to_owned(), timeout_ms, "DIALECT".to_owned(), "2".to_owned()]);
        if let Some((field, order)) = self.order() {
            if self.vector.is_some() && offset > 0 {
                // Each page would sort another set of neighbors.
                return Err(bad_parameter("offset does not work with both vector and sort".into()));
            }
            if field == "$" && schema.value_type == ValueType::Json {
                // Its value would replace the document, which has this name in the content.
                return Err(bad_parameter(r#"cannot sort by a field named "$""#.to_owned()));
            }
            options.extend(["SORTBY".to_owned(), format!("@{field}"), order.to_owned()]);
        }
        if self.is_by_score() {
            options.push("WITHSCORES".to_owned());
        }
        if self.keys_only == Some(true) {
            options.push("NOCONTENT".to_owned());
        }
        words.extend(options.into_iter().map(Bytes::from));
        Ok(words)
    }

    /// Returns the name of the vector's field, and the vector in the format of that field.
    fn pack<'a>(
        &self,
        numbers: &[f64],
        schema: &'a Schema,
    ) -> Result<(&'a Bytes, Vec<u8>), Problem> {
        let is_wanted = |name: &Bytes| self.vector_field.as_ref().is_none_or(|own| name == own);
        let mut fields = schema.fields.iter().filter_map(|field| match &field.kind {
            Kind::Vector(format) if is_wanted(&field.name) => Some((&field.name, format)),
            _ => None,
        });
        let detail = match (fields.next(), fields.next(), &self.vector_field) {
            (Some((name, format)), None, _) => match format.pack(numbers) {
                Some(packed) => return Ok((name, packed)),
                None => format!(
                    "the vector has {} numbers, but its field has {} dimensions",
                    numbers.len(),
                    format.dimensions
                ),
            },
            (None, _, Some(name)) => format!("the index has no vector field {name:?}"),
            (None, _, None) => "the index has no vector field".to_owned(),
            (Some(_), Some(_), _) => "the index has several vector fields: name one".to_owned(),
        };
        Err(Problem::new(ErrorCode::BadQuery, detail))
    }

    fn encode(&self, Results { total, hits, mut contents }: Results, schema: &Schema) -> Vec<u8> {
        let mut out = format!("{{\"total\":{total},\"results\":[").into_bytes();
        for (position, hit) in hits.into_iter().enumerate() {
            out.extend_from_slice(if position == 0 { b"{" } else { b",{" });
            write_bytes_field(&mut out, "key", hit.key.as_bytes());
            let mut members = format!(",\"version\":{}", hit.version.0);
            if self.is_by_score() {
                members += &format!(",\"score\":{}", json!(hit.score));
            }
            if self.vector.is_some() {
                members += &format!(",\"distance\":{}", json!(hit.distance));
            }
            out.extend_from_slice(members.as_bytes());
            match contents.remove(&hit.key) {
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
        out.extend_from_slice(b"]}\n");
        out
    }
}

/// Values that are not text, such as vectors, go into an object of their own.
fn write_hash(out: &mut Vec<u8>, pairs: Vec<(Bytes, Bytes)>) {
    let is_text = |(_, value): &(Bytes, Bytes)| {
        let is_control = |byte: &u8| *byte < b' ' && !byte.is_ascii_whitespace();
        str::from_utf8(value).is_ok() && !value.iter().any(is_control)
    };
    let (texts, others): (Vec<_>, Vec<_>) = pairs.into_iter().partition(is_text);
    write_object(out, "hash", &texts, |value| String::from_utf8_lossy(value).into_owned());
    if !others.is_empty() {
        write_object(out, "hash_b64", &others, |value| BASE64_STANDARD.encode(value));
    }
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
