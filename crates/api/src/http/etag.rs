//! Entity tags (RFC 9110, section 8.8.3). Ours are versions in quotes.
//!
//! Other tags, such as `"abc"` or `"007"`, are valid but match nothing. `If-Match` uses the strong
//! comparison, so a weak tag never matches. `If-None-Match` uses the weak one (sections 13.1.1 and
//! 13.1.2).

use crate::{ErrorCode, Problem};
use flotilla_types::{Match, Version};
use std::fmt::NumBuffer;

pub fn write_etag(out: &mut Vec<u8>, version: Version) {
    out.push(b'"');
    out.extend_from_slice(version.0.format_into(&mut NumBuffer::new()).as_bytes());
    out.push(b'"');
}

/// Parses the values of all `If-Match` headers. `None` if there are none.
///
/// # Errors
/// If they are malformed.
pub fn parse_if_match<'a>(
    fields: impl Iterator<Item = &'a [u8]>,
) -> Result<Option<Match>, Problem> {
    parse(fields, "If-Match", |weak| !weak)
}

/// Parses the values of all `If-None-Match` headers. `None` if there are none.
///
/// # Errors
/// If they are malformed.
pub fn parse_if_none_match<'a>(
    fields: impl Iterator<Item = &'a [u8]>,
) -> Result<Option<Match>, Problem> {
    parse(fields, "If-None-Match", |_| true)
}

/// Several headers with the same name are equal to one with their values joined by commas.
fn parse<'a>(
    fields: impl Iterator<Item = &'a [u8]>,
    name: &str,
    is_counted: impl Fn(bool) -> bool,
) -> Result<Option<Match>, Problem> {
    let malformed = || {
        let detail = format!(
            "invalid {name}: expected * or a list of entity tags in quotes, such as \"42\""
        );
        Problem::new(ErrorCode::BadCondition, detail)
    };
    let (mut any, mut tags, mut present) = (false, 0usize, false);
    let mut versions = Vec::new();
    for field in fields {
        present = true;
        let mut rest = field.trim_ascii();
        if rest == b"*" {
            // `*` must be the only value.
            if any || tags > 0 {
                return Err(malformed());
            }
            any = true;
            continue;
        }
        while !rest.is_empty() {
            // Empty elements are ignored (section 5.6.1.2).
            if let Some(after) = rest.strip_prefix(b",") {
                rest = after.trim_ascii_start();
                continue;
            }
            let weak = rest.starts_with(b"W/");
            let quoted = if weak { &rest[2..] } else { rest };
            let inside = quoted.strip_prefix(b"\"").ok_or_else(malformed)?;
            let length = memchr::memchr(b'"', inside).ok_or_else(malformed)?;
            let tag = &inside[..length];
            if !tag
                .iter()
                .all(|&byte| byte == 0x21 || (0x23..=0x7e).contains(&byte) || byte >= 0x80)
            {
                return Err(malformed());
            }
            tags += 1;
            if is_counted(weak) {
                versions.extend(version_of(tag));
            }
            rest = inside[length + 1..].trim_ascii_start();
            if !rest.is_empty() && !rest.starts_with(b",") {
                return Err(malformed());
            }
        }
    }
    match (present, any, tags) {
        (false, ..) => Ok(None),
        (true, true, 0) => Ok(Some(Match::Any)),
        (true, false, 1..) => Ok(Some(Match::Versions(versions))),
        _ => Err(malformed()),
    }
}

/// `None` if [`write_etag`] writes no version this way.
fn version_of(tag: &[u8]) -> Option<Version> {
    let digits = std::str::from_utf8(tag)
        .ok()
        .filter(|digits| digits.bytes().all(|byte| byte.is_ascii_digit()))?;
    let canonical = digits == "0" || !digits.starts_with('0');
    digits.parse().ok().filter(|_| canonical).map(Version)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn versions(numbers: &[u64]) -> Result<Option<Match>, ErrorCode> {
        Ok(Some(Match::Versions(numbers.iter().copied().map(Version).collect())))
    }

    fn if_match(fields: &[&str]) -> Result<Option<Match>, ErrorCode> {
        parse_if_match(fields.iter().map(|field| field.as_bytes())).map_err(|problem| problem.code)
    }

    #[test]
    fn conditions_follow_rfc_9110() {
        assert_eq!(if_match(&[]), Ok(None));
        assert_eq!(if_match(&[" * "]), Ok(Some(Match::Any)));
        assert_eq!(if_match(&["\"7\""]), versions(&[7]));
        assert_eq!(if_match(&["\"7\" , \"8\"", ",,\"9\","]), versions(&[7, 8, 9]));
        assert_eq!(
            if_match(&["\"abc\",\"007\",\"\",\"99999999999999999999\",\"+1\",\"a,b\""]),
            versions(&[]),
            "no version has these tags"
        );
        assert_eq!(if_match(&["W/\"7\", \"8\""]), versions(&[8]), "If-Match ignores weak tags");
        let weak =
            parse_if_none_match([&b"W/\"7\""[..]].into_iter()).map_err(|problem| problem.code);
        assert_eq!(weak, versions(&[7]), "If-None-Match accepts weak tags");
    }

    #[test]
    fn malformed_conditions_are_refused() {
        for field in [
            "",
            "7",
            "\"7",
            "7\"",
            "\"7\" \"8\"",
            "\"7\"x",
            "*,\"7\"",
            "\"7\",*",
            "**",
            "w/\"7\"",
            "W/7",
            "W/",
            ",",
            "\"a b\"",
            "'7'",
        ] {
            assert_eq!(if_match(&[field]), Err(ErrorCode::BadCondition), "{field}");
        }
        assert_eq!(if_match(&["*", "*"]), Err(ErrorCode::BadCondition));
        assert_eq!(if_match(&["*", "\"7\""]), Err(ErrorCode::BadCondition));
        assert_eq!(if_match(&["\"7\"", "*"]), Err(ErrorCode::BadCondition));
    }

    proptest! {
        #[test]
        fn written_tag_is_parsed(number: u64) {
            let mut tag = Vec::new();
            write_etag(&mut tag, Version(number));
            let read = parse_if_match([tag.as_slice()].into_iter()).map_err(|problem| problem.code);
            prop_assert_eq!(read, versions(&[number]));
        }

        #[test]
        fn never_panics(fields in prop::collection::vec("[\"W/*, 0-9a\u{e9}]{0,12}", 0..3)) {
            let _ = parse_if_match(fields.iter().map(String::as_bytes));
            let _ = parse_if_none_match(fields.iter().map(String::as_bytes));
        }
    }
}
