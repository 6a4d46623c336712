//! Why a definition or a search is refused.

use std::fmt::Display;

/// The page of the manual that lists what searches support.
pub const GUIDE: &str = "docs/guides/search.md";

/// A message for the client, without an error code.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(String);

impl Error {
    pub(crate) fn new(message: impl Display) -> Error {
        Error(message.to_string())
    }

    pub(crate) fn unsupported(feature: impl Display) -> Error {
        Error(format!("{feature} is not supported: see {GUIDE}"))
    }

    pub(crate) fn over_limit(subject: impl Display, limit: usize, unit: &str) -> Error {
        Error(format!("{subject} exceeds the limit of {limit} {unit}"))
    }
}

/// The start of a client's word, for a message.
pub(crate) fn shown(word: &[u8]) -> String {
    const BYTES_MAX: usize = 64;
    String::from_utf8_lossy(&word[..word.len().min(BYTES_MAX)]).into_owned()
}
