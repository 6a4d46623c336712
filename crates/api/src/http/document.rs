//! JSON documents in requests and responses. Outside of a body of its own, a document is a string
//! with its text, beside `"type":"json"`.

use crate::{ErrorCode, Problem};
use bytes::Bytes;
use flotilla_json::Error;
use flotilla_types::{Change, Edit, Lifetime, Tag, Ttl, ValueType};

pub(super) const TYPE_FIELD: &[u8] = b"\"type\":\"json\"";

/// The text that is stored for a document.
///
/// # Errors
/// If it is not JSON, exceeds a limit, or has an integer that would be rounded.
pub fn parse_document(text: &[u8], bytes_max: usize) -> Result<Bytes, Problem> {
    let problem_of = |error: Error| {
        let is_invalid = matches!(error, Error::Syntax { .. } | Error::RoundedInteger { .. });
        let code = if is_invalid { ErrorCode::BadBody } else { ErrorCode::TooLarge };
        Problem::new(code, error.to_string())
    };
    let compact = flotilla_json::compact(text, bytes_max).map_err(problem_of)?;
    Ok(compact.into_boxed_slice().into())
}

/// Replaces a key of any type with a document.
///
/// # Errors
/// Like [`parse_document`].
pub fn put_document(text: &[u8], ttl: Option<Ttl>, bytes_max: usize) -> Result<Change, Problem> {
    // Editors on Windows begin a file with this byte order mark.
    let text = parse_document(text.trim_prefix("\u{feff}".as_bytes()), bytes_max)?;
    let lifetime = ttl.map_or(Lifetime::Clear, Lifetime::Set);
    Ok(Change::Edit(Box::new(Edit::store(Tag::of(ValueType::Json), &[], &text, lifetime))))
}
