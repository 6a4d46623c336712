//! Shortens the words that `MONITOR` and `SLOWLOG` show, and removes credentials.

use bytes::Bytes;
use flotilla_api::Token;
use flotilla_commands::Command;

/// A token that begins in the shown part of a word ends within this many more bytes.
pub(super) const TOKEN_BYTES_MAX: usize = 96;

pub(super) struct Word<'a> {
    /// The name of the command has position 0.
    pub(super) position: usize,
    pub(super) start: &'a [u8],
    pub(super) length: usize,
}

impl Word<'_> {
    pub(super) fn shown(&self, command: &Command, bytes_max: usize) -> Bytes {
        let searched = &self.start[..self.length.min(bytes_max + TOKEN_BYTES_MAX)];
        if command.may_be_secret(self.position) || has_token(searched) {
            return Bytes::from_static(b"(redacted)");
        }
        if self.length <= bytes_max {
            return Bytes::copy_from_slice(self.start);
        }
        [&self.start[..bytes_max], &omitted(self.length - bytes_max, "bytes")].concat().into()
    }
}

pub(super) fn omitted(count: usize, unit: &str) -> Bytes {
    format!("... ({count} more {unit})").into()
}

/// Also finds one in a URL or in JSON.
fn has_token(text: &[u8]) -> bool {
    let is_separator = |byte: &u8| !byte.is_ascii_alphanumeric() && !b"-_".contains(byte);
    let is_token = |part| str::from_utf8(part).is_ok_and(|part| Token::parse(part).is_ok());
    text.split(is_separator).any(is_token)
}
