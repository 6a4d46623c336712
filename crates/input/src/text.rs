//! A window on the input, converted to UTF-8. A parser extends it until a record is complete.

use anyhow::bail;
use encoding_rs::{Decoder, DecoderResult, Encoding};
use flotilla_api::text::{BYTE_ORDER_MARK, BinaryFormat, DETECTION_BYTES, TextError, Unicode};
use flotilla_types::ByteSize;
use std::io::Read;

pub(super) const CHUNK_BYTES: usize = 64 << 10;
/// Enough for the largest value (64 MiB) in base64 and its key.
pub(super) const RECORD_BYTES_MAX: usize = 96 << 20;
/// A longer window gets its full capacity at once.
const GROWING_BYTES_MAX: usize = 4 << 20;

pub(super) struct Text {
    bytes: Box<dyn Read>,
    decoding: Decoding,
    /// Bytes that are read but not converted, such as half a character.
    undecoded: Vec<u8>,
    window: String,
    /// The parser has consumed this many bytes of `window`.
    position: usize,
    line: u64,
    follows_carriage_return: bool,
    is_at_line_start: bool,
    is_complete: bool,
    /// The first line that has more than ASCII, and so shows the encoding.
    first_non_ascii_line: Option<u64>,
}

enum Decoding {
    Unicode(Unicode),
    Declared(Decoder),
}

impl Text {
    /// A byte order mark overrides the `declared` encoding.
    pub(super) fn new(
        mut bytes: Box<dyn Read>,
        declared: Option<&'static Encoding>,
    ) -> anyhow::Result<Text> {
        let mut start = Vec::new();
        bytes.by_ref().take(DETECTION_BYTES as u64).read_to_end(&mut start)?;
        if start.starts_with(&flotilla_feed::MAGIC) {
            bail!("this is a backup, not an export: use `flotilla restore`");
        }
        if let Some(format) = BinaryFormat::detect(&start) {
            bail!(TextError::Binary(format));
        }
        let decoding = match (Unicode::detect(&start), declared) {
            (Some(unicode), _) => Decoding::Unicode(unicode),
            (None, Some(declared)) => Decoding::Declared(declared.new_decoder()),
            (None, None) => Decoding::Unicode(Unicode::Utf8),
        };
        let mut text = Text {
            bytes,
            decoding,
            undecoded: start,
            window: String::new(),
            position: 0,
            line: 1,
            follows_carriage_return: false,
            is_at_line_start: true,
            is_complete: false,
            first_non_ascii_line: None,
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
        let decoded = self.window.len();
        let mut is_valid = true;
        for _ in 0..wanted.div_ceil(CHUNK_BYTES) {
            let mut chunk = self.bytes.by_ref().take(CHUNK_BYTES as u64);
            self.is_complete = chunk.read_to_end(&mut self.undecoded)? < CHUNK_BYTES;
            is_valid = self.decode();
            if self.is_complete || !is_valid || self.window.len() >= RECORD_BYTES_MAX {
                break;
            }
        }
        if self.first_non_ascii_line.is_none() {
            self.check_first_non_ascii_line(decoded)?;
        }
        if is_valid {
            return Ok(true);
        }
        let line = self.line_after(self.window.len());
        let has_valid_line = self.first_non_ascii_line.is_some_and(|first| first < line);
        match &self.decoding {
            Decoding::Unicode(Unicode::Utf8) if has_valid_line => bail!(
                "line {line} is not UTF-8, unlike earlier lines: correct it if the file is cut \
                 off or mixes encodings; --encoding applies to all lines"
            ),
            Decoding::Unicode(Unicode::Utf8) => bail!(
                "line {line} is not UTF-8: name the encoding, such as `--encoding windows-1252` \
                 for Western Europe and the Americas, or save the file as UTF-8"
            ),
            Decoding::Unicode(unicode) => {
                bail!("line {line} is not {unicode}, unlike the start: save the file as UTF-8")
            }
            Decoding::Declared(decoder) => {
                bail!("line {line} is not {}: correct --encoding", decoder.encoding().name())
            }
        }
    }

    /// An encoding with one byte per character accepts UTF-8 too, and turns `ü` into `Ã¼`.
    fn check_first_non_ascii_line(&mut self, start: usize) -> anyhow::Result<()> {
        let Some(offset) = self.window[start..].bytes().position(|byte| !byte.is_ascii()) else {
            return Ok(());
        };
        let line = self.line_after(start + offset);
        self.first_non_ascii_line = Some(line);
        let Decoding::Declared(decoder) = &self.decoding else { return Ok(()) };
        let encoding = decoder.encoding();
        let text = self.window[start + offset..].split(['\r', '\n']).next().unwrap_or_default();
        let (bytes, ..) = encoding.encode(text);
        if encoding.is_single_byte() && str::from_utf8(&bytes).is_ok() {
            bail!(
                "line {line} looks like UTF-8: remove --encoding, or convert the file with \
                 `iconv` if it really is {}",
                encoding.name()
            );
        }
        Ok(())
    }

    /// Moves the complete characters of `undecoded` to the window. Returns false at an invalid one.
    fn decode(&mut self) -> bool {
        match &mut self.decoding {
            Decoding::Unicode(unicode) => {
                let used = unicode.decode_start(&self.undecoded, &mut self.window);
                self.undecoded.drain(..used);
                let may_continue = !self.is_complete && self.undecoded.len() < size_of::<char>();
                self.undecoded.is_empty() || may_continue
            }
            Decoding::Declared(decoder) => {
                let space = decoder.max_utf8_buffer_length(self.undecoded.len());
                self.window.reserve(space.expect("a chunk is much smaller than memory"));
                let (result, _) = decoder.decode_to_string_without_replacement(
                    &self.undecoded,
                    &mut self.window,
                    self.is_complete,
                );
                self.undecoded.clear();
                result == DecoderResult::InputEmpty
            }
        }
    }
}
