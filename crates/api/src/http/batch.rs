//! Batches: several operations in one request.
//!
//! The body is `{"ops":[{"put":{...}},{"get":{...}},{"delete":{...}}]}`. One malformed operation
//! refuses the whole batch.

use super::collection::{CollectionPut, WriteSummary, parse_collection_type};
use super::document::{TYPE_FIELD, put_document};
use super::json::{
    Text, bytes_from_field, write_bytes_field, write_compact_field, write_number_field,
};
use super::json_input::{JsonBody, Object};
use super::path::key_of;
use super::pieces::Pieces;
use super::query::{TTL_MAX, parse_ttl};
use crate::{ErrorCode, Problem};
use bytes::Bytes;
use flotilla_types::{
    Change, Condition, Key, Match, Mutation, Outcome, Space, Tag, Timestamp, Ttl, ValueType,
    Version,
};
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, SeqAccess, Visitor};
use serde_json::value::RawValue;
use std::fmt;
use std::fmt::NumBuffer;
use std::ops::RangeInclusive;
use std::time::Duration;

pub const BATCH_PARAMETERS: &[&str] = &["db", "timeout"];
pub const BATCH_OPS_MAX: usize = 10_000;
/// Some JSON parsers cannot represent larger integers.
pub const EXPIRES_AT_MS_MAX: u64 = (1 << 53) - 1;
/// As seconds, these are the years 2001 to 5138. As milliseconds, they are before 1974.
const LIKE_SECONDS: RangeInclusive<u64> = 1_000_000_000..=100_000_000_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BatchOp {
    Get { key: Key },
    Write(Mutation),
    PutCollection(Box<CollectionPut>),
}

/// The result of one operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BatchResult {
    Put {
        version: Version,
        /// Whether the key did not exist before.
        created: bool,
    },
    /// A put of items has no version, because a later write of the same commit changed its key.
    Superseded {
        created: bool,
    },
    /// The `expires_at_ms` of the put was in the past, so the key does not exist.
    Expired,
    Value {
        version: Version,
        tag: Tag,
        value: Bytes,
        expires_at: Option<Timestamp>,
    },
    Deleted {
        /// Whether the key existed.
        deleted: bool,
    },
    Failed {
        problem: Problem,
        /// `None` for reads.
        outcome: Option<Outcome>,
        /// The current version, if a condition failed.
        present: Option<Version>,
    },
}

impl BatchOp {
    pub fn key(&self) -> &Key {
        match self {
            BatchOp::Get { key } | BatchOp::Write(Mutation { key, .. }) => key,
            BatchOp::PutCollection(put) => &put.key,
        }
    }

    pub fn is_write(&self) -> bool {
        !matches!(self, BatchOp::Get { .. })
    }
}

/// # Errors
/// If the body or one of its operations is invalid.
pub fn parse_batch(
    json: &[u8],
    space: Space,
    value_bytes_max: usize,
) -> Result<Vec<BatchOp>, Problem> {
    let json = JsonBody::decode("batch", json)?;
    let body: Body<'_> = json.parse()?;
    if body.ops.0.len() > BATCH_OPS_MAX {
        return Err(bad(format!(
            "invalid batch: expected a list of at most {BATCH_OPS_MAX} operations"
        )));
    }
    body.ops.convert("ops", |op| op.check(space, value_bytes_max))
}

/// A put that a client sends.
#[derive(Clone, Copy, Debug)]
pub struct PutOp<'a> {
    pub key: &'a [u8],
    pub content: Content<'a>,
    /// The version that the key must have. 0 means that it must not exist.
    pub if_version: Option<u64>,
    pub expires_at_ms: Option<u64>,
}

/// What the key of a [`PutOp`] gets.
#[derive(Clone, Copy, Debug)]
pub enum Content<'a> {
    String(&'a [u8]),
    /// JSON text.
    Document(&'a [u8]),
    Items {
        value_type: ValueType,
        json: &'a [u8],
        is_append: bool,
    },
    /// The operation is a delete, and has no deadline.
    Absent,
}

impl PutOp<'_> {
    /// Appends the operation in the format of [`parse_batch`].
    pub fn write(&self, out: &mut Vec<u8>) {
        let is_delete = matches!(self.content, Content::Absent);
        out.extend_from_slice(if is_delete { b"{\"delete\":{" } else { b"{\"put\":{" });
        write_bytes_field(out, "key", self.key);
        match self.content {
            Content::String(value) => {
                out.push(b',');
                write_compact_field(out, "value", value);
            }
            Content::Document(text) => {
                out.extend([b",", TYPE_FIELD, b","].concat());
                write_compact_field(out, "value", text);
            }
            Content::Items { value_type, json, is_append } => {
                let name = value_type.name();
                out.extend(
                    format!(",\"type\":\"{name}\",\"append\":{is_append},\"items\":").bytes(),
                );
                out.extend_from_slice(json);
            }
            Content::Absent => {}
        }
        if let Some(version) = self.if_version {
            write_number_field(out, "if_version", version);
        }
        if let Some(deadline) = self.expires_at_ms {
            write_number_field(out, "expires_at_ms", deadline);
        }
        out.extend_from_slice(b"}}");
    }
}

/// `{"results":[...]}`, in the order of the operations.
pub fn batch_response(results: &[BatchResult], write_summary: WriteSummary) -> Pieces {
    response("{", results, write_summary)
}

pub(super) fn response(
    start: &str,
    results: &[BatchResult],
    write_summary: WriteSummary,
) -> Pieces {
    let mut pieces = Pieces::default();
    pieces.text().reserve(40 + 48 * results.len());
    pieces.text().extend_from_slice(start.as_bytes());
    pieces.text().extend_from_slice(b"\"results\":[");
    for (number, result) in results.iter().enumerate() {
        pieces.text().extend_from_slice(if number == 0 { b"\n" } else { b",\n" });
        write_result(&mut pieces, result, write_summary);
    }
    pieces.text().extend_from_slice(b"]}\n");
    pieces
}

fn write_result(pieces: &mut Pieces, result: &BatchResult, write_summary: WriteSummary) {
    let json = pieces.text();
    match result {
        BatchResult::Put { version, created } => {
            json.extend_from_slice(if *created { b"{\"status\":201" } else { b"{\"status\":200" });
            write_number_field(json, "version", version.0);
        }
        BatchResult::Superseded { created } => {
            json.extend_from_slice(if *created { b"{\"status\":201" } else { b"{\"status\":200" });
        }
        BatchResult::Expired => json.extend_from_slice(b"{\"status\":200,\"expired\":true"),
        BatchResult::Value { version, tag, value, expires_at } => {
            json.extend_from_slice(b"{\"status\":200,");
            if tag.is_string() {
                pieces.write_value(value);
            } else if tag.is_document() {
                json.extend([TYPE_FIELD, b","].concat());
                pieces.write_value(value);
            } else {
                write_summary(json, *tag, Some(value));
            }
            let json = pieces.text();
            write_number_field(json, "version", version.0);
            if let Some(deadline) = expires_at {
                write_number_field(json, "expires_at_ms", deadline.0);
            }
        }
        BatchResult::Deleted { deleted: true } => {
            json.extend_from_slice(b"{\"status\":200,\"deleted\":true")
        }
        BatchResult::Deleted { deleted: false } => {
            json.extend_from_slice(b"{\"status\":200,\"deleted\":false")
        }
        BatchResult::Failed { problem, outcome, present } => {
            json.extend_from_slice(b"{\"status\":");
            json.extend_from_slice(
                problem.code.status().format_into(&mut NumBuffer::new()).as_bytes(),
            );
            json.push(b',');
            write_bytes_field(json, "code", problem.code.as_str().as_bytes());
            json.push(b',');
            write_bytes_field(json, "detail", problem.detail.as_bytes());
            if let Some(outcome) = outcome {
                json.push(b',');
                write_bytes_field(json, "outcome", outcome.as_str().as_bytes());
            }
            if let Some(version) = present {
                write_number_field(json, "version", version.0);
            }
        }
    }
    pieces.text().push(b'}');
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Body<'a> {
    #[serde(borrow)]
    ops: List<Op<'a>>,
}

/// A list of objects. It keeps at most one item more than [`BATCH_OPS_MAX`].
pub(super) struct List<T>(pub(super) Vec<T>);

/// Exactly one field must be present. An enum would report that as a syntax error.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Op<'a> {
    #[serde(borrow)]
    put: Option<Object<Put<'a>>>,
    get: Option<Object<Get<'a>>>,
    delete: Option<Object<Delete<'a>>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Put<'a> {
    #[serde(borrow)]
    key: Option<Text<'a>>,
    key_b64: Option<Text<'a>>,
    value: Option<Text<'a>>,
    value_b64: Option<Text<'a>>,
    r#type: Option<Text<'a>>,
    items: Option<&'a RawValue>,
    append: Option<bool>,
    ttl: Option<Text<'a>>,
    ttl_ms: Option<u64>,
    expires_at_ms: Option<u64>,
    if_version: Option<u64>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Get<'a> {
    #[serde(borrow)]
    key: Option<Text<'a>>,
    key_b64: Option<Text<'a>>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Delete<'a> {
    #[serde(borrow)]
    key: Option<Text<'a>>,
    key_b64: Option<Text<'a>>,
    if_version: Option<u64>,
}

impl<T> Default for List<T> {
    fn default() -> List<T> {
        List(Vec::new())
    }
}

impl<T> List<T> {
    /// Converts each item. An error gets the name of the list and the position.
    pub(super) fn convert<U>(
        self,
        name: &str,
        convert: impl Fn(T) -> Result<U, Problem>,
    ) -> Result<Vec<U>, Problem> {
        let locate = |place, problem: Problem| Problem {
            detail: format!("{name}[{place}]: {}", problem.detail),
            ..problem
        };
        self.0
            .into_iter()
            .enumerate()
            .map(|(place, item)| convert(item).map_err(|problem| locate(place, problem)))
            .collect()
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for List<T> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<List<T>, D::Error> {
        deserializer.deserialize_seq(List::default())
    }
}

impl<'de, T: Deserialize<'de>> Visitor<'de> for List<T> {
    type Value = List<T>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list")
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut items: A) -> Result<List<T>, A::Error> {
        while self.0.len() <= BATCH_OPS_MAX {
            let Some(Object(item)) = items.next_element()? else { return Ok(self) };
            self.0.push(item);
        }
        while items.next_element::<IgnoredAny>()?.is_some() {}
        Ok(self)
    }
}

impl Op<'_> {
    pub(super) fn check(self, space: Space, value_bytes_max: usize) -> Result<BatchOp, Problem> {
        Ok(match (self.put, self.get, self.delete) {
            (Some(Object(put)), None, None) if put.is_of_collection() => {
                BatchOp::PutCollection(Box::new(put.into_collection(space)?))
            }
            (Some(Object(put)), None, None) => {
                let ttl = put.expiry()?;
                let is_document = put.is_of_document();
                let value = required("value", put.value, put.value_b64)?;
                if value.len() > value_bytes_max {
                    let detail = format!(
                        "the value has {} bytes: the limit is {value_bytes_max}",
                        value.len()
                    );
                    return Err(Problem::new(ErrorCode::TooLarge, detail));
                }
                let key = key_of(space, required("key", put.key, put.key_b64)?)?;
                let change = if is_document {
                    put_document(&value, ttl, value_bytes_max)?
                } else {
                    Change::Put { value: value.into(), ttl }
                };
                BatchOp::Write(Mutation {
                    condition: condition(put.if_version),
                    ..Mutation::new(key, change)
                })
            }
            (None, Some(Object(get)), None) => {
                BatchOp::Get { key: key_of(space, required("key", get.key, get.key_b64)?)? }
            }
            (None, None, Some(Object(delete))) => {
                let key = key_of(space, required("key", delete.key, delete.key_b64)?)?;
                BatchOp::Write(Mutation {
                    condition: condition(delete.if_version),
                    ..Mutation::new(key, Change::Delete)
                })
            }
            _ => return Err(bad("expected exactly one of put, get and delete")),
        })
    }
}

impl Put<'_> {
    fn is_of_document(&self) -> bool {
        self.r#type.as_ref().is_some_and(|Text(name)| name == ValueType::Json.name())
    }

    fn is_of_collection(&self) -> bool {
        (self.r#type.is_some() && !self.is_of_document())
            || self.items.is_some()
            || self.append.is_some()
    }

    fn into_collection(self, space: Space) -> Result<CollectionPut, Problem> {
        let ttl = self.expiry()?;
        let value = self.value.or(self.value_b64);
        let (Some(Text(name)), Some(items), None) = (self.r#type, self.items, value) else {
            return Err(bad("a put has either a value, or type and items"));
        };
        let is_append = self.append.unwrap_or(false);
        let value_type = parse_collection_type(&name).map_err(bad)?;
        // The version of a hash changes whenever a field expires, and a field cannot be doubled.
        if is_append && self.if_version.is_none() && value_type != ValueType::Hash {
            return Err(bad("append needs if_version, so that a retry cannot add items twice"));
        }
        Ok(CollectionPut {
            key: key_of(space, required("key", self.key, self.key_b64)?)?,
            value_type,
            items_json: items.get().to_owned(),
            is_append,
            if_version: self.if_version,
            ttl,
        })
    }

    fn expiry(&self) -> Result<Option<Ttl>, Problem> {
        let ttl = match (&self.ttl, self.ttl_ms, self.expires_at_ms) {
            (None, None, None) => return Ok(None),
            (Some(Text(text)), None, None) => {
                Ttl::For(parse_ttl(text.as_bytes()).map_err(|problem| bad(problem.detail))?)
            }
            (None, Some(ms), None) => {
                let ms_max = TTL_MAX.as_millis();
                if !(1..=ms_max).contains(&u128::from(ms)) {
                    return Err(bad(format!("invalid ttl_ms {ms}: expected 1 to {ms_max}")));
                }
                Ttl::For(Duration::from_millis(ms))
            }
            (None, None, Some(ms)) => {
                check_expires_at_ms(ms).map_err(bad)?;
                Ttl::Until(Timestamp(ms))
            }
            _ => return Err(bad("give at most one of ttl, ttl_ms and expires_at_ms")),
        };
        Ok(Some(ttl))
    }
}

/// # Errors
/// If the deadline is too large, or seems to be in seconds: such a put would delete its key.
pub fn check_expires_at_ms(ms: u64) -> Result<(), String> {
    if LIKE_SECONDS.contains(&ms) {
        return Err(format!(
            "invalid expires_at_ms {ms}: this looks like seconds; multiply it by 1000"
        ));
    }
    if ms > EXPIRES_AT_MS_MAX {
        return Err(format!(
            "invalid expires_at_ms {ms}: expected milliseconds since 1970, at most \
             {EXPIRES_AT_MS_MAX}"
        ));
    }
    Ok(())
}

/// Version 0 means that the key must not exist.
fn condition(if_version: Option<u64>) -> Condition {
    match if_version {
        None => Condition::ALWAYS,
        Some(0) => Condition::IF_ABSENT,
        Some(version) => Condition {
            if_match: Some(Match::Versions(vec![Version(version)])),
            if_none_match: None,
        },
    }
}

pub(super) fn required(
    name: &str,
    text: Option<Text<'_>>,
    base64: Option<Text<'_>>,
) -> Result<Vec<u8>, Problem> {
    bytes_from_field(name, text, base64)
        .map_err(bad)?
        .ok_or_else(|| bad(format!("{name} or {name}_b64 is missing")))
}

pub(super) fn bad(detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadBody, detail)
}

/// Reads `120`, `120.0` and `1.20E+2`. In `1.2E+2`, a spreadsheet may have dropped a digit.
pub fn parse_exact_integer(text: &str) -> Option<u64> {
    if let Ok(integer) = text.parse() {
        return Some(integer);
    }
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, decimals) = mantissa.split_once('.')?;
    let (shifted, fraction) = decimals.split_at_checked(exponent.parse().ok()?)?;
    if fraction.bytes().any(|digit| digit != b'0') {
        return None;
    }
    format!("{whole}{shifted}").parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn parse(json: &str) -> Result<Vec<BatchOp>, Problem> {
        parse_batch(json.as_bytes(), Space::DEFAULT, 8)
    }

    #[test]
    fn operations_keep_their_order() {
        let key = |text: &'static [u8]| Key::new(text).expect("a key");
        let ops = parse(
            r#"{"ops":[{"put":{"key":"a","value":"\u00e4","ttl_ms":30000}},
                {"get":{"key_b64":"/w=="}},
                {"put":{"key":"a","value_b64":"AAE=","if_version":7,"expires_at_ms":1}},
                {"delete":{"key":"a","if_version":0}},{"delete":{"key":"a"}}]}"#,
        );
        let version_7 =
            Condition { if_match: Some(Match::Versions(vec![Version(7)])), if_none_match: None };
        let absent = Condition { if_match: None, if_none_match: Some(Match::Any) };
        let until = Mutation::put_with_ttl(key(b"a"), vec![0, 1], Ttl::Until(Timestamp(1)));
        let delete = || Mutation::new(key(b"a"), Change::Delete);
        assert_eq!(
            ops.expect("a batch"),
            [
                BatchOp::Write(Mutation::put_with_ttl(
                    key(b"a"),
                    "ä",
                    Ttl::For(Duration::from_secs(30))
                )),
                BatchOp::Get { key: key(b"\xff") },
                BatchOp::Write(Mutation { condition: version_7, ..until }),
                BatchOp::Write(Mutation { condition: absent, ..delete() }),
                BatchOp::Write(delete()),
            ]
        );
        assert_eq!(parse(r#"{"ops":[]}"#), Ok(Vec::new()));
    }

    #[test]
    fn invalid_batches_are_refused() {
        for (body, code, words) in [
            ("", ErrorCode::BadBody, "empty"),
            ("[]", ErrorCode::BadBody, "invalid batch"),
            (r#"{"ops":[]}x"#, ErrorCode::BadBody, "trailing"),
            (r#"{"ops":[],"more":1}"#, ErrorCode::BadBody, "more"),
            (r#"{"ops":[],"ops":[]}"#, ErrorCode::BadBody, "duplicate"),
            (r#"{"ops":[{"incr":{"key":"a"}}]}"#, ErrorCode::BadBody, "incr"),
            (r#"{"ops":[{"get":{"key":"a"},"put":{}}]}"#, ErrorCode::BadBody, "exactly one"),
            (
                r#"{"ops":[{"get":{"key":"a"}},{"get":{}}]}"#,
                ErrorCode::BadBody,
                "ops[1]: key or key_b64 is missing",
            ),
            (r#"{"ops":[{"get":{"key":"a","key_b64":"YQ=="}}]}"#, ErrorCode::BadBody, "not both"),
            (r#"{"ops":[{"get":{"key_b64":"YQ"}}]}"#, ErrorCode::BadBody, "base64"),
            (r#"{"ops":[{"put":{"key":"a","value":"123456789"}}]}"#, ErrorCode::TooLarge, "ops[0]"),
            (r#"{"ops":[{"put":{"key":"a"}}]}"#, ErrorCode::BadBody, "value or value_b64"),
            (
                r#"{"ops":[{"put":{"key":"a","value":"v","ttl":"0s"}}]}"#,
                ErrorCode::BadBody,
                "ops[0]: invalid ttl",
            ),
            (
                r#"{"ops":[{"put":{"key":"a","value":"v","ttl_ms":0}}]}"#,
                ErrorCode::BadBody,
                "ops[0]: invalid ttl_ms 0",
            ),
            (
                r#"{"ops":[{"put":{"key":"a","value":"v","ttl_ms":315360000001}}]}"#,
                ErrorCode::BadBody,
                "ttl_ms",
            ),
            (
                r#"{"ops":[{"put":{"key":"a","value":"v","expires_at_ms":9007199254740992}}]}"#,
                ErrorCode::BadBody,
                "expires_at_ms",
            ),
            (
                r#"{"ops":[{"put":{"key":"a","value":"v","ttl_ms":1,"expires_at_ms":1}}]}"#,
                ErrorCode::BadBody,
                "at most one",
            ),
            (
                r#"{"ops":[{"get":{"key":"a","version":1}}]}"#,
                ErrorCode::BadBody,
                "unknown field `version`",
            ),
            (
                r#"{"ops":[{"put":{"key":"a","value":"v","if_version":-1}}]}"#,
                ErrorCode::BadBody,
                "invalid batch",
            ),
            (r#"{"ops":[{"get":{"key":""}}]}"#, ErrorCode::KeyEmpty, "ops[0]"),
        ] {
            let problem = parse(body).expect_err(body);
            assert_eq!(problem.code, code, "{body}");
            assert!(problem.detail.contains(words), "{body}: {}", problem.detail);
        }
        let long = format!(r#"{{"ops":[{{"get":{{"key":"{}"}}}}]}}"#, "k".repeat(5_000));
        assert_eq!(parse(&long).expect_err("too long").code, ErrorCode::KeyTooLong);
    }

    #[test]
    fn number_of_operations_is_limited() {
        let of = |count: usize| {
            format!(r#"{{"ops":[{}]}}"#, vec![r#"{"get":{"key":"a"}}"#; count].join(","))
        };
        assert_eq!(parse(&of(BATCH_OPS_MAX)).expect("at the limit").len(), BATCH_OPS_MAX);
        let problem = parse(&of(BATCH_OPS_MAX + 1)).expect_err("above the limit");
        assert!(problem.detail.contains("at most 10000 operations"), "{}", problem.detail);
    }

    #[test]
    fn results_are_json() {
        let failed = |outcome, present| BatchResult::Failed {
            problem: Problem::new(ErrorCode::ConditionFailed, "a \"d\""),
            outcome,
            present,
        };
        let results = [
            BatchResult::Put { version: Version(1), created: true },
            BatchResult::Put { version: Version(2), created: false },
            BatchResult::Value {
                tag: Tag::STRING,
                version: Version(2),
                value: Bytes::from_static(b"\xff"),
                expires_at: Some(Timestamp(9)),
            },
            BatchResult::Expired,
            BatchResult::Deleted { deleted: false },
            failed(Some(Outcome::NotApplied), Some(Version(2))),
            failed(None, None),
        ];
        let json: serde_json::Value = serde_json::from_slice(&Vec::from_iter(
            batch_response(&results, |_, _, _| ()).flatten(),
        ))
        .expect("valid JSON");
        let condition =
            serde_json::json!({"status":412,"code":"condition_failed","detail":"a \"d\""});
        let mut with_outcome = condition.clone();
        with_outcome["outcome"] = "not-applied".into();
        with_outcome["version"] = 2.into();
        assert_eq!(
            json["results"],
            serde_json::json!([
                {"status": 201, "version": 1},
                {"status": 200, "version": 2},
                {"status": 200, "value_b64": "/w==", "version": 2, "expires_at_ms": 9},
                {"status": 200, "expired": true},
                {"status": 200, "deleted": false},
                with_outcome,
                condition,
            ])
        );
    }

    proptest! {
        #[test]
        fn written_put_is_parsed(
            key in prop::collection::vec(any::<u8>(), 1..9),
            value in prop::collection::vec(any::<u8>(), 0..9),
            if_version: Option<u64>,
            expires_at_ms in prop::option::of(LIKE_SECONDS.end() + 1..=EXPIRES_AT_MS_MAX),
        ) {
            let mut json = b"{\"ops\":[".to_vec();
            let content = Content::String(&value);
            PutOp { key: &key, content, if_version, expires_at_ms }.write(&mut json);
            json.extend_from_slice(b"]}");
            let ttl = expires_at_ms.map(|ms| Ttl::Until(Timestamp(ms)));
            let change = Change::Put { value: value.into(), ttl };
            let mut put = Mutation::new(Key::new(key).expect("a key"), change);
            put.condition = condition(if_version);
            prop_assert_eq!(parse_batch(&json, Space::DEFAULT, 9), Ok(vec![BatchOp::Write(put)]));
        }

        #[test]
        fn never_panics(json in concat!(
            r#"\{"ops":\[(\{"(put|get|delete)":\{"#,
            r#"("(key|key_b64|value|ttl_ms|expires_at_ms|if_version)":"#,
            r#"("[a-z=0-9]{0,5}"|[0-9]{1,3}),?){0,3}\}\},?){0,3}\]\}"#,
        )) {
            let _ = parse(&json);
        }
    }
}
