//! Scans: parameters, cursors, pages and streamed items.
//!
//! A cursor contains the rest of the range, so it never expires and works on every node. It also
//! has a fingerprint of `db`, `prefix`, `start`, `end` and `reverse`. A request with a cursor
//! repeats these parameters or omits all of them.

use super::collection::WriteSummary;
use super::document::TYPE_FIELD;
use super::json::{write_bytes_field, write_json_string, write_number_field};
use super::pieces::Pieces;
use super::query::Query;
use crate::{ErrorCode, Problem};
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use bytes::Bytes;
use flotilla_types::wire::{Reader, Write};
use flotilla_types::{Key, KeyRange, Space, Tag, Timestamp, Version};

pub const SCAN_PARAMETERS: &[&str] = &[
    "prefix",
    "start",
    "end",
    "limit",
    "reverse",
    "keys_only",
    "skip_damaged",
    "cursor",
    "db",
    "timeout",
];
pub const DELETE_RANGE_PARAMETERS: &[&str] = &["prefix", "start", "end", "db", "timeout"];
/// Items per page.
pub const LIMIT_DEFAULT: u32 = 100;
pub const LIMIT_MAX: u32 = 10_000;
/// One JSON object per line.
pub const NDJSON_CONTENT_TYPE: &str = "application/x-ndjson";

const CURSOR_FORMAT: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScanParameters {
    /// With a cursor, the rest of the range.
    pub range: KeyRange,
    pub limit: Option<u32>,
    pub reverse: bool,
    pub keys_only: bool,
    pub skips_damaged: bool,
    /// Identifies the scan in its cursors.
    fingerprint: u32,
}

impl ScanParameters {
    /// # Errors
    /// If a parameter is invalid, or the cursor is damaged or belongs to another scan.
    pub fn parse(query: &Query, limit_max: u32) -> Result<ScanParameters, Problem> {
        let limit = query.value("limit").map(|value| parse_limit(value, limit_max)).transpose()?;
        let (reverse, keys_only) =
            (query.switch("reverse")?, query.switch("keys_only")?.unwrap_or(false));
        let (skips_damaged, bounds) =
            (query.switch("skip_damaged")?.unwrap_or(false), parse_range(query)?);
        let all = KeyRange::all(query.database()?);
        let is_requested = bounds.is_some() || reverse.is_some() || query.value("db").is_some();
        let requested = is_requested.then(|| {
            let (range, reverse) = (bounds.unwrap_or(all), reverse.unwrap_or(false));
            (fingerprint(&range, reverse), range, reverse)
        });
        let Some(cursor) = given(query, "cursor") else {
            let (fingerprint, range, reverse) = requested.unwrap_or_else(|| {
                (fingerprint(&KeyRange::default(), false), KeyRange::default(), false)
            });
            return Ok(ScanParameters {
                range,
                limit,
                reverse,
                keys_only,
                skips_damaged,
                fingerprint,
            });
        };
        let cursor = Cursor::decode(cursor)
            .ok_or_else(|| bad("invalid cursor: expected the cursor of the previous page"))?;
        if requested.is_some_and(|(fingerprint, ..)| fingerprint != cursor.fingerprint) {
            return Err(bad("the cursor belongs to another scan: repeat db, prefix, start, end \
                            and reverse of the first request, or omit all of them"));
        }
        Ok(ScanParameters {
            range: cursor.rest,
            limit,
            reverse: cursor.reverse,
            keys_only,
            skips_damaged,
            fingerprint: cursor.fingerprint,
        })
    }

    /// The cursor of the next page. `rest` is the part of the range that it continues with.
    pub fn cursor(&self, rest: KeyRange) -> String {
        Cursor { reverse: self.reverse, fingerprint: self.fingerprint, rest }.encode()
    }
}

/// The intersection of `prefix` with `start` to `end`. `None` if all of them are missing or empty.
///
/// # Errors
/// If a bound is longer than any key.
pub fn parse_range(query: &Query) -> Result<Option<KeyRange>, Problem> {
    let (prefix, start, end) = (given(query, "prefix"), given(query, "start"), given(query, "end"));
    for (name, value) in [("prefix", prefix), ("start", start), ("end", end)] {
        if value.is_some_and(|value| value.len() > KeyRange::BOUND_BYTES_MAX) {
            return Err(bad(format!("{name} is longer than any key")));
        }
    }
    if prefix.is_none() && start.is_none() && end.is_none() {
        return Ok(None);
    }
    let space = query.database()?;
    let bounds = KeyRange {
        space,
        start: Bytes::copy_from_slice(start.unwrap_or_default()),
        end: end.map(Bytes::copy_from_slice),
    };
    Ok(Some(prefix.map_or_else(
        || bounds.clone(),
        |prefix| bounds.intersection(&KeyRange::of_prefix(prefix).in_space(space)),
    )))
}

/// Whether the `Accept` headers name [`NDJSON_CONTENT_TYPE`] without `q=0`.
pub fn accepts_ndjson<'a>(accept: impl Iterator<Item = &'a [u8]>) -> bool {
    let is_ndjson = |range: &[u8]| {
        let mut parts = range.split(|&byte| byte == b';').map(<[u8]>::trim_ascii);
        let is_named = parts
            .next()
            .is_some_and(|name| name.eq_ignore_ascii_case(NDJSON_CONTENT_TYPE.as_bytes()));
        let is_refused = parts.any(|part| {
            let weight = part.strip_prefix(b"q=").or_else(|| part.strip_prefix(b"Q="));
            weight.is_some_and(|weight| {
                weight.starts_with(b"0") && weight.iter().all(|byte| matches!(byte, b'0' | b'.'))
            })
        });
        is_named && !is_refused
    };
    accept.flat_map(|field| field.split(|&byte| byte == b',')).any(is_ndjson)
}

#[derive(Clone, Copy, Debug)]
pub struct Item<'a> {
    pub key: &'a Key,
    pub version: Version,
    /// `None` if the scan omits values.
    pub value: Option<&'a [u8]>,
    pub expires_at: Option<Timestamp>,
}

/// Appends `{"key","value","version","expires_at_ms"}`, with `key_b64` and `value_b64` for bytes
/// that are not UTF-8.
pub fn write_item(out: &mut Vec<u8>, item: &Item<'_>) {
    write_item_start(out, item.key);
    if let Some(value) = item.value {
        out.push(b',');
        write_bytes_field(out, "value", value);
    }
    write_item_end(out, item.version, item.expires_at);
}

/// Like [`write_item`], if the value is the text of a document.
pub fn write_document_item(out: &mut Vec<u8>, item: &Item<'_>) {
    write_item_with(out, item, |out| {
        out.extend_from_slice(TYPE_FIELD);
        if let Some(text) = item.value {
            out.push(b',');
            write_bytes_field(out, "value", text);
        }
    });
}

/// Like [`write_item`], with other fields in place of the value.
pub fn write_item_with(out: &mut Vec<u8>, item: &Item<'_>, fields: impl FnOnce(&mut Vec<u8>)) {
    write_item_start(out, item.key);
    out.push(b',');
    fields(out);
    write_item_end(out, item.version, item.expires_at);
}

/// An [`Item`] whose value a response can keep without a copy.
#[derive(Clone, Copy, Debug)]
pub struct SharedItem<'a> {
    pub key: &'a Key,
    pub version: Version,
    pub tag: Tag,
    pub value: Option<&'a Bytes>,
    pub expires_at: Option<Timestamp>,
}

impl SharedItem<'_> {
    /// For a string, appends the same text as [`write_item`].
    pub fn write(&self, pieces: &mut Pieces, write_summary: WriteSummary) {
        write_item_start(pieces.text(), self.key);
        if self.tag.is_document() {
            pieces.text().extend([b",", TYPE_FIELD].concat());
        }
        if self.tag.is_collection() {
            pieces.text().push(b',');
            write_summary(pieces.text(), self.tag, self.value);
        } else if let Some(value) = self.value {
            pieces.text().push(b',');
            pieces.write_value(value);
        }
        write_item_end(pieces.text(), self.version, self.expires_at);
    }
}

fn write_item_start(out: &mut Vec<u8>, key: &Key) {
    out.push(b'{');
    write_bytes_field(out, "key", key.as_bytes());
}

fn write_item_end(out: &mut Vec<u8>, version: Version, expires_at: Option<Timestamp>) {
    write_number_field(out, "version", version.0);
    if let Some(deadline) = expires_at {
        write_number_field(out, "expires_at_ms", deadline.0);
    }
    out.push(b'}');
}

/// `{"items":[...],"cursor":...}`.
pub fn scan_response<'a>(
    items: impl Iterator<Item = SharedItem<'a>>,
    cursor: Option<&str>,
    write_summary: WriteSummary,
) -> Pieces {
    let mut pieces = Pieces::default();
    pieces.text().extend_from_slice(b"{\"items\":[");
    for (number, item) in items.enumerate() {
        pieces.text().extend_from_slice(if number == 0 { b"\n" } else { b",\n" });
        item.write(&mut pieces, write_summary);
    }
    let json = pieces.text();
    json.extend_from_slice(b"],\"cursor\":");
    match cursor {
        Some(cursor) => write_json_string(json, cursor),
        None => json.extend_from_slice(b"null"),
    }
    json.extend_from_slice(b"}\n");
    pieces
}

/// The last line of a stream that failed: `{"error":{...}}`.
pub fn error_line(problem: &Problem) -> Vec<u8> {
    [&b"{\"error\":"[..], problem.to_json().trim_ascii_end(), b"}\n"].concat()
}

/// The value of a parameter, unless it is missing or empty.
pub(super) fn given<'a>(query: &'a Query, name: &str) -> Option<&'a [u8]> {
    query.value(name).filter(|value| !value.is_empty())
}

pub(super) fn parse_limit(value: &[u8], limit_max: u32) -> Result<u32, Problem> {
    let digits = std::str::from_utf8(value)
        .ok()
        .filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
    let limit = digits
        .and_then(|digits| digits.parse().ok())
        .filter(|limit| (1..=limit_max).contains(limit));
    limit.ok_or_else(|| bad(format!("limit must be a whole number from 1 to {limit_max}")))
}

fn bad(detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail)
}

fn fingerprint(range: &KeyRange, reverse: bool) -> u32 {
    let mut bytes = vec![u8::from(reverse)];
    write_range(&mut bytes, range);
    crc32c::crc32c(&bytes)
}

fn write_range(out: &mut Vec<u8>, range: &KeyRange) {
    out.write_bytes(&range.start);
    out.write_bool(range.end.is_some());
    out.write_bytes(range.end.as_deref().unwrap_or_default());
    if !range.space.is_default() {
        out.push(range.space.number());
    }
}

/// Encoded as u8 format, bool reverse, u32 fingerprint, the range and u32 CRC-32C, in URL-safe
/// base64. The range ends with its database, unless that is 0.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Cursor {
    reverse: bool,
    fingerprint: u32,
    rest: KeyRange,
}

impl Cursor {
    fn encode(&self) -> String {
        let mut bytes = vec![CURSOR_FORMAT, u8::from(self.reverse)];
        bytes.extend_from_slice(&self.fingerprint.to_le_bytes());
        write_range(&mut bytes, &self.rest);
        let sum = crc32c::crc32c(&bytes);
        bytes.extend_from_slice(&sum.to_le_bytes());
        BASE64_URL_SAFE_NO_PAD.encode(bytes)
    }

    fn decode(text: &[u8]) -> Option<Cursor> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).ok()?;
        let (body, sum) = bytes.split_last_chunk::<4>()?;
        if crc32c::crc32c(body) != u32::from_le_bytes(*sum) {
            return None;
        }
        let mut reader = Reader::new(Bytes::copy_from_slice(body));
        if reader.u8("format").ok()? != CURSOR_FORMAT {
            return None;
        }
        let (reverse, fingerprint) =
            (reader.bool("reverse").ok()?, reader.u32("fingerprint").ok()?);
        let (start, has_end, end) =
            (reader.bytes("start").ok()?, reader.bool("end").ok()?, reader.bytes("end").ok()?);
        let space = Space::database(reader.u8("database").unwrap_or(0))?;
        reader.finish().ok()?;
        let rest = KeyRange { space, start, end: has_end.then_some(end) };
        let is_valid = rest.start.len() <= KeyRange::BOUND_BYTES_MAX
            && rest.end.as_ref().is_none_or(|end| end.len() <= KeyRange::BOUND_BYTES_MAX);
        is_valid.then_some(Cursor { reverse, fingerprint, rest })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::prelude::BASE64_STANDARD;
    use proptest::prelude::*;

    fn parse(query: &str) -> Result<ScanParameters, String> {
        let query = Query::parse(Some(query), SCAN_PARAMETERS).map_err(|problem| problem.detail)?;
        ScanParameters::parse(&query, LIMIT_MAX).map_err(|problem| {
            assert_eq!(problem.code, ErrorCode::BadParameter);
            problem.detail
        })
    }

    fn range(query: &str) -> KeyRange {
        parse(query).expect(query).range
    }

    #[test]
    fn prefix_start_and_end_are_intersected() {
        assert_eq!(range(""), KeyRange::default());
        assert_eq!(
            range("prefix=&start=&end=&cursor="),
            KeyRange::default(),
            "empty parameters are ignored"
        );
        assert_eq!(range("prefix=a%2Fb"), KeyRange::of_prefix(b"a/b"));
        let b_to_c = KeyRange {
            space: Space::DEFAULT,
            start: Bytes::from_static(b"b"),
            end: Some(Bytes::from_static(b"c")),
        };
        assert_eq!(range("start=b&end=c"), b_to_c);
        assert_eq!(range("prefix=b&end=d"), b_to_c);
        for empty in [
            "start=b&end=b",
            "start=c&end=b",
            "prefix=b&start=c",
            "prefix=b&end=b",
            "prefix=b&start=c&end=d",
        ] {
            assert!(range(empty).is_empty(), "{empty}");
        }
        assert_eq!(
            parse("limit=7&reverse=true&keys_only=1").map(|p| (p.limit, p.reverse, p.keys_only)),
            Ok((Some(7), true, true))
        );
        assert_eq!(
            parse("reverse=false&keys_only=0").map(|p| (p.limit, p.reverse, p.keys_only)),
            Ok((None, false, false))
        );
    }

    #[test]
    fn invalid_parameters_are_refused() {
        for invalid in [
            "limit=0",
            "limit=10001",
            "limit=",
            "limit=-1",
            "limit=1e3",
            "limit=99999999999999999999",
            "reverse=",
            "reverse=yes",
            "keys_only=2",
            "cursor=x",
            "cursor=AAAA",
        ] {
            assert!(parse(invalid).is_err(), "{invalid}");
        }
        assert!(parse(&format!("prefix={}", "k".repeat(KeyRange::BOUND_BYTES_MAX + 1))).is_err());
    }

    #[test]
    fn cursor_continues_only_its_own_scan() {
        let first = parse("prefix=a&reverse=true").expect("fine");
        let rest = first.range.before(b"ab");
        let cursor = first.cursor(rest.clone());
        for query in
            [format!("cursor={cursor}"), format!("prefix=a&reverse=true&limit=5&cursor={cursor}")]
        {
            let next = parse(&query).expect("valid");
            assert_eq!((&next.range, next.reverse), (&rest, true));
            assert_eq!(
                next.cursor(next.range.before(b"aa")),
                first.cursor(first.range.before(b"aa")),
                "after the second page"
            );
        }
        for other in [
            "prefix=b&reverse=true",
            "prefix=a",
            "prefix=a&reverse=false",
            "reverse=true",
            "start=a&end=ab&reverse=true",
        ] {
            assert!(parse(&format!("{other}&cursor={cursor}")).is_err(), "{other}");
        }
        for place in 0..cursor.len() {
            for replacement in ["A", "-", "_", "", "%00", "AB"] {
                let changed = format!("{}{replacement}{}", &cursor[..place], &cursor[place + 1..]);
                assert!(
                    changed == cursor || parse(&format!("cursor={changed}")).is_err(),
                    "{changed}"
                );
            }
        }
    }

    #[test]
    fn accept_header_selects_ndjson() {
        for (accept, expected) in [
            (&["application/x-ndjson"][..], true),
            (&["text/html, Application/X-NDJSON;q=0.5"], true),
            (&["text/html", "application/x-ndjson ; q=1"], true),
            (&["application/x-ndjson;q=0"], false),
            (&["application/x-ndjson;q=0.000"], false),
            (&["*/*"], false),
            (&["application/json"], false),
            (&[], false),
        ] {
            assert_eq!(
                accepts_ndjson(accept.iter().map(|field| field.as_bytes())),
                expected,
                "{accept:?}"
            );
        }
    }

    proptest! {
        #[test]
        fn page_is_json(
            key in prop::collection::vec(any::<u8>(), 1..9),
            value in prop::option::of(prop::collection::vec(any::<u8>(), 0..9)),
            version: u64,
            expires_at_ms in prop::option::of(any::<u64>()),
        ) {
            let key = Key::new(key).expect("a key");
            let bytes = value.clone().map(Bytes::from);
            let item = SharedItem {
                tag: Tag::STRING,
                key: &key,
                version: Version(version),
                value: bytes.as_ref(),
                expires_at: expires_at_ms.map(Timestamp),
            };
            let page = scan_response([item; 2].into_iter(), Some("c"), |_, _, _| ());
            let page = Vec::from_iter(page.flatten());
            let page: serde_json::Value = serde_json::from_slice(&page).expect("valid JSON");
            prop_assert_eq!(&page["cursor"], "c");
            let item = page["items"][1].as_object().expect("an item");
            let field = |name: &str| match (item.get(name), item.get(&format!("{name}_b64"))) {
                (Some(text), None) => Some(text.as_str().expect("text").as_bytes().to_vec()),
                (None, Some(text)) => BASE64_STANDARD.decode(text.as_str().expect("text")).ok(),
                _ => None,
            };
            prop_assert_eq!(field("key"), Some(key.as_bytes().to_vec()));
            prop_assert_eq!(field("value"), value);
            prop_assert_eq!(&item["version"], version);
            let deadline = item.get("expires_at_ms").map(|ms| ms.as_u64().expect("a number"));
            prop_assert_eq!(deadline, expires_at_ms);
        }

        #[test]
        fn encoded_cursor_is_decoded(
            start: Vec<u8>,
            end in prop::option::of(any::<Vec<u8>>()),
            reverse: bool,
            fingerprint: u32,
        ) {
            let end = end.map(Bytes::from);
            let rest = KeyRange { space: Space::DEFAULT, start: start.into(), end };
            let cursor = Cursor { reverse, fingerprint, rest };
            let text = cursor.encode();
            let is_url_safe = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
            prop_assert!(text.bytes().all(is_url_safe));
            prop_assert_eq!(Cursor::decode(text.as_bytes()), Some(cursor));
        }

        #[test]
        fn never_panics(
            cursor in "[A-Za-z0-9_=+-]{0,80}",
            query in "(prefix|start|end|limit|cursor|reverse)=[a-z0-9&=]{0,20}",
        ) {
            let _ = Cursor::decode(cursor.as_bytes());
            let _ = parse(&query);
        }
    }
}
