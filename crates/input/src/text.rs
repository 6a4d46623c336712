//! A window on the input, converted to UTF-8. A parser extends it until a record is complete.

use anyhow::bail;
use encoding_rs::{Decoder, Encoding, UTF_8};
use flotilla_api::text::{BYTE_ORDER_MARK, Fault, decode_chunk};
use flotilla_types::ByteSize;
use std::io::Read;

pub(super) const CHUNK_BYTES: usize = 64 << 10;
/// Enough for the largest value (64 MiB) in base64 and its key.
pub(super) const RECORD_BYTES_MAX: usize = 96 << 20;
/// A longer window gets its full capacity at once.
const GROWING_BYTES_MAX: usize = 4 << 20;

pub(super) struct Text {
    bytes: Box<dyn Read>,
    decoder: Decoder,
    window: String,
    /// The parser has consumed this many bytes of `window`.
    position: usize,
    line: u64,
    follows_carriage_return: bool,
    is_at_line_start: bool,
    is_complete: bool,
    /// Whether all text so far is ASCII.
    is_ascii: bool,
}

impl Text {
    /// A byte order mark overrides the `declared` encoding.
    pub(super) fn new(
        bytes: Box<dyn Read>,
        declared: Option<&'static Encoding>,
    ) -> anyhow::Result<Text> {
        let mut text = Text {
            bytes,
            decoder: declared.unwrap_or(UTF_8).new_decoder(),
            window: String::new(),
            position: 0,
            line: 1,
            follows_carriage_return: false,
            is_at_line_start: true,
            is_complete: false,
            is_ascii: true,
        };
        text.skip_while(|character| character == BYTE_ORDER_MARK)?;
        Ok(text)
    }

    /// The text that is read but not consumed.
    pub(super) fn rest(&self) -> &str {
        &self.window[self.position..]
    }

    /// The number of the line in which [`Text::rest`] starts, from 1.
    pub(super) fn line(&self) -> u64 {
        self.line
    }

    /// Like [`Text::line`], but the last line end of the input does not start a line.
    pub(super) fn lines_reached(&self) -> u64 {
        self.line - u64::from(self.is_at_line_start && self.rest().is_empty())
    }

    /// The number of the line after the next `length` bytes. CR, LF and CRLF each end a line.
    pub(super) fn line_after(&self, length: usize) -> u64 {
        let bytes = &self.rest().as_bytes()[..length];
        let follows_carriage_return = |at: usize| match at {
            0 => self.follows_carriage_return,
            _ => bytes[at - 1] == b'\r',
        };
        let ends = memchr::memchr2_iter(b'\r', b'\n', bytes)
            .filter(|at| bytes[*at] == b'\r' || !follows_carriage_return(*at));
        self.line + ends.count() as u64
    }

    /// Whether [`Text::rest`] reaches the end of the input.
    pub(super) fn is_complete(&self) -> bool {
        self.is_complete
    }

    /// Enough text to recognize a format.
    pub(super) fn preview(&mut self) -> anyhow::Result<&str> {
        while self.rest().len() < CHUNK_BYTES && self.extend()? {}
        Ok(self.rest())
    }

    pub(super) fn consume(&mut self, length: usize) {
        if length > 0 {
            self.line = self.line_after(length);
            self.follows_carriage_return = self.rest()[..length].ends_with('\r');
            self.is_at_line_start = self.rest()[..length].ends_with(['\r', '\n']);
            self.position += length;
        }
    }

    /// Returns the first other character without consuming it, or `None` at the end.
    pub(super) fn skip_while(
        &mut self,
        is_skipped: impl Fn(char) -> bool,
    ) -> anyhow::Result<Option<char>> {
        loop {
            self.consume(self.rest().len() - self.rest().trim_start_matches(&is_skipped).len());
            if !self.rest().is_empty() || !self.extend()? {
                return Ok(self.rest().chars().next());
            }
        }
    }

    pub(super) fn skip_lines(&mut self, count: u64) -> anyhow::Result<()> {
        let first_kept = self.line.saturating_add(count);
        while self.line < first_kept && self.skip_while(|c| c != '\r' && c != '\n')?.is_some() {
            self.consume(1);
        }
        Ok(())
    }

    /// Reads more text, so much that parsing a long record again and again takes linear time.
    /// Returns false if the text was complete before.
    pub(super) fn extend(&mut self) -> anyhow::Result<bool> {
        if self.is_complete {
            return Ok(false);
        }
        self.window.drain(..self.position);
        self.position = 0;
        if self.window.len() >= RECORD_BYTES_MAX {
            bail!(
                "line {}: the record is longer than {}: look for a quote or a bracket that is not \
                 closed",
                self.line,
                ByteSize(RECORD_BYTES_MAX as u64)
            );
        }
        let wanted = self.window.len().min(RECORD_BYTES_MAX - self.window.len()).max(CHUNK_BYTES);
        if self.window.len() > GROWING_BYTES_MAX {
            // Growing in steps would copy the window. The unused part is never resident.
            self.window.reserve_exact(RECORD_BYTES_MAX + GROWING_BYTES_MAX - self.window.len());
        }
        for _ in 0..wanted.div_ceil(CHUNK_BYTES) {
            self.read_chunk()?;
            if self.is_complete || self.window.len() >= RECORD_BYTES_MAX {
                break;
            }
        }
        Ok(true)
    }

    fn read_chunk(&mut self) -> anyhow::Result<()> {
        let mut bytes = Vec::with_capacity(CHUNK_BYTES);
        self.bytes.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut bytes)?;
        self.is_complete = bytes.len() < CHUNK_BYTES;
        let (text, fault) = decode_chunk(&mut self.decoder, &bytes, self.is_complete);
        self.window.push_str(&text);
        self.refuse_utf8_in_other_encoding(&text)?;
        let Some(fault) = fault else { return Ok(()) };
        let example = if fault == Fault::Nul { "utf-16le" } else { "windows-1252" };
        bail!(
            "line {} {fault}: save the text as UTF-8, or name the encoding of the whole file, as \
             in `--encoding {example}`",
            self.line_after(self.rest().len())
        )
    }

    /// An encoding of single bytes accepts any file. So the advice to name one would garble a file
    /// in UTF-8 that has one bad line. `added` is the end of the window.
    fn refuse_utf8_in_other_encoding(&mut self, added: &str) -> anyhow::Result<()> {
        let encoding = self.decoder.encoding();
        if !self.is_ascii || !encoding.is_single_byte() {
            return Ok(());
        }
        let Some(start) = added.find(|character: char| !character.is_ascii()) else {
            return Ok(());
        };
        self.is_ascii = false;
        let line = added[start..].split(['\r', '\n']).next().unwrap_or_default();
        if str::from_utf8(&encoding.encode(line).0).is_ok() {
            bail!(
                "line {} looks like UTF-8: remove --encoding, or convert the file with `iconv` if \
                 it really is {}",
                self.line_after(self.rest().len() - added.len() + start),
                encoding.name()
            );
        }
        Ok(())
    }
}
