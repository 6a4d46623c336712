//! Prepares text that a user supplies: a file, standard input or the body of a request.
//!
//! The first bytes decide what the input is, never the name of a file. Only Unicode is recognized.
//! Older encodings look alike, and a wrong guess would change the data.

use std::borrow::Cow;
use std::fmt;

/// This many bytes are enough for [`Unicode::detect`] and [`BinaryFormat::detect`].
pub const DETECTION_BYTES: usize = 512;

/// Converts UTF-8, UTF-16 or UTF-32 to text without a byte order mark. UTF-8 is not copied.
///
/// # Errors
/// If the input is binary or has another encoding. The message has none of its content, and
/// follows the name of the input: `cannot read FILE: MESSAGE`.
pub fn decode(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    if let Some(format) = BinaryFormat::detect(bytes) {
        return Err(TextError::Binary(format));
    }
    let encoding = Unicode::detect(bytes).unwrap_or(Unicode::Utf8);
    if encoding == Unicode::Utf8
        && let Ok(text) = str::from_utf8(bytes)
    {
        return Ok(Cow::Borrowed(text.trim_start_matches(BYTE_ORDER_MARK)));
    }
    let mut text = String::new();
    if encoding.decode_start(bytes, &mut text) < bytes.len() {
        let line = 1 + text.matches('\n').count();
        return Err(TextError::Invalid { encoding, line });
    }
    Ok(Cow::Owned(text.trim_start_matches(BYTE_ORDER_MARK).to_owned()))
}

pub const BYTE_ORDER_MARK: char = '\u{feff}';

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TextError {
    #[error("it is {0}, not text: {next_step}", next_step = .0.next_step())]
    Binary(BinaryFormat),
    #[error("line {line} is not {encoding}: save the text as UTF-8")]
    Invalid { encoding: Unicode, line: usize },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unicode {
    Utf8,
    Utf16Le,
    Utf16Be,
    Utf32Le,
    Utf32Be,
}

impl Unicode {
    /// The encoding that a byte order mark declares, or that the zero bytes of ASCII characters
    /// reveal. `None` for UTF-8 without a mark, which starts like any older encoding.
    pub fn detect(start: &[u8]) -> Option<Unicode> {
        match start {
            [0xef, 0xbb, 0xbf, ..] => Some(Unicode::Utf8),
            [0xff, 0xfe, 0, 0, ..] | [1..=0x7f, 0, 0, 0, ..] => Some(Unicode::Utf32Le),
            [0, 0, 0xfe, 0xff, ..] | [0, 0, 0, 1..=0x7f, ..] => Some(Unicode::Utf32Be),
            [0xff, 0xfe, ..] | [1..=0x7f, 0, ..] => Some(Unicode::Utf16Le),
            [0xfe, 0xff, ..] | [0, 1..=0x7f, ..] => Some(Unicode::Utf16Be),
            _ => None,
        }
    }

    /// Appends characters to `text`, up to the first invalid or incomplete one. Returns the number
    /// of bytes that it has used.
    pub fn decode_start(self, bytes: &[u8], text: &mut String) -> usize {
        match self {
            Unicode::Utf8 => {
                let valid = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
                text.push_str(valid);
                valid.len()
            }
            Unicode::Utf16Le => decode_utf16(bytes, u16::from_le_bytes, text),
            Unicode::Utf16Be => decode_utf16(bytes, u16::from_be_bytes, text),
            Unicode::Utf32Le => decode_utf32(bytes, u32::from_le_bytes, text),
            Unicode::Utf32Be => decode_utf32(bytes, u32::from_be_bytes, text),
        }
    }
}

fn decode_utf16(bytes: &[u8], unit: fn([u8; 2]) -> u16, text: &mut String) -> usize {
    let units = bytes.as_chunks().0.iter().copied().map(unit);
    let mut used = 0;
    for character in char::decode_utf16(units).map_while(Result::ok) {
        text.push(character);
        used += 2 * character.len_utf16();
    }
    used
}

fn decode_utf32(bytes: &[u8], unit: fn([u8; 4]) -> u32, text: &mut String) -> usize {
    let units = bytes.as_chunks().0.iter().copied().map(unit);
    let mut used = 0;
    for character in units.map_while(char::from_u32) {
        text.push(character);
        used += 4;
    }
    used
}

impl fmt::Display for Unicode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Unicode::Utf8 => "UTF-8",
            Unicode::Utf16Le | Unicode::Utf16Be => "UTF-16",
            Unicode::Utf32Le | Unicode::Utf32Be => "UTF-32",
        })
    }
}

/// A format that users supply in place of text.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BinaryFormat {
    Gzip,
    Zstd,
    Bzip2,
    Xz,
    Lz4,
    Zip,
    SevenZip,
    Tar,
    Workbook,
    Parquet,
    Sqlite,
    RedisDump,
    /// In RESP, as in an append-only file.
    RedisCommands,
    EtcdSnapshot,
}

impl BinaryFormat {
    pub fn detect(start: &[u8]) -> Option<BinaryFormat> {
        let has = |offset: usize, magic: &[u8]| {
            start.get(offset..).is_some_and(|rest| rest.starts_with(magic))
        };
        Some(match start {
            [0x1f, 0x8b, ..] => BinaryFormat::Gzip,
            // `pzstd` starts with a skippable frame.
            [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => {
                BinaryFormat::Zstd
            }
            [b'B', b'Z', b'h', ..] if has(4, b"1AY&SY") || has(4, b"\x17rE8P") => {
                BinaryFormat::Bzip2
            }
            [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => BinaryFormat::Xz,
            [0x04, 0x22, 0x4d, 0x18, ..] => BinaryFormat::Lz4,
            [b'P', b'K', 3, 4, ..] | [b'P', b'K', 5, 6, ..] => BinaryFormat::Zip,
            [b'7', b'z', 0xbc, 0xaf, ..] => BinaryFormat::SevenZip,
            [0xd0, 0xcf, 0x11, 0xe0, ..] => BinaryFormat::Workbook,
            _ if has(257, b"ustar\0") || has(257, b"ustar  \0") => BinaryFormat::Tar,
            _ if has(0, b"PAR1\x15") => BinaryFormat::Parquet,
            _ if has(0, b"SQLite format 3\0") => BinaryFormat::Sqlite,
            _ if (has(0, b"REDIS00") || has(0, b"VALKEY")) && has(9, b"\xfa") => {
                BinaryFormat::RedisDump
            }
            // Before Redis 3.2, the first database follows the version directly.
            _ if has(0, b"REDIS000") && has(9, b"\xfe") => BinaryFormat::RedisDump,
            // The list of the append-only files.
            _ if has(0, b"file appendonly.aof") => BinaryFormat::RedisDump,
            _ if starts_with_resp(start) => BinaryFormat::RedisCommands,
            _ if has(16, b"\xed\xda\x0c\xed") => BinaryFormat::EtcdSnapshot,
            _ => return None,
        })
    }

    /// How to get text from this format.
    pub fn next_step(self) -> &'static str {
        match self {
            BinaryFormat::Gzip => "decompress it with `zcat`",
            BinaryFormat::Zstd => "decompress it with `zstdcat`",
            BinaryFormat::Bzip2 => "decompress it with `bzcat`",
            BinaryFormat::Xz => "decompress it with `xzcat`",
            BinaryFormat::Lz4 => "decompress it with `lz4cat`",
            BinaryFormat::Zip => "extract the file with `unzip`",
            BinaryFormat::SevenZip => "extract the file with `7z x`",
            BinaryFormat::Tar => "extract the file with `tar xf`",
            BinaryFormat::Workbook => "save the sheet as \"CSV UTF-8\"",
            BinaryFormat::Parquet | BinaryFormat::Sqlite => "export its data as CSV or JSON",
            BinaryFormat::RedisDump => {
                "start Redis or Valkey on it, then run `flotilla import --from redis://HOST`"
            }
            BinaryFormat::RedisCommands => {
                "send them to a node with `redis-cli -h HOST -p PORT --pipe < FILE`"
            }
            BinaryFormat::EtcdSnapshot => "export the keys with `etcdctl get --prefix '' -w json`",
        }
    }
}

/// Such as `*3\r\n$3\r\n`. In an append-only file, a line with the time may precede it.
fn starts_with_resp(start: &[u8]) -> bool {
    fn after_line<'a>(bytes: &'a [u8], marker: &[u8]) -> Option<&'a [u8]> {
        let rest = bytes.strip_prefix(marker)?;
        let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        rest[digits..].strip_prefix(b"\r\n")
    }
    let command = after_line(start, b"#TS:").unwrap_or(start);
    after_line(command, b"*").and_then(|rest| after_line(rest, b"$")).is_some()
}

impl fmt::Display for BinaryFormat {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            BinaryFormat::Gzip => "gzip data",
            BinaryFormat::Zstd => "zstd data",
            BinaryFormat::Bzip2 => "bzip2 data",
            BinaryFormat::Xz => "xz data",
            BinaryFormat::Lz4 => "LZ4 data",
            BinaryFormat::Zip => "a ZIP archive",
            BinaryFormat::SevenZip => "a 7-Zip archive",
            BinaryFormat::Tar => "a tar archive",
            BinaryFormat::Workbook => "a spreadsheet workbook",
            BinaryFormat::Parquet => "a Parquet file",
            BinaryFormat::Sqlite => "an SQLite database",
            BinaryFormat::RedisDump => "a Redis dump",
            BinaryFormat::RedisCommands => "a file of Redis commands",
            BinaryFormat::EtcdSnapshot => "an etcd snapshot",
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unicode_is_read_with_and_without_byte_order_mark() {
        let expected = "{Zürich 東京 🚢}\r\n";
        for text in [expected.to_owned(), format!("\u{feff}{expected}")] {
            let encoded: [Vec<u8>; 5] = [
                text.bytes().collect(),
                text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
                text.chars().map(u32::from).flat_map(u32::to_le_bytes).collect(),
                text.chars().map(u32::from).flat_map(u32::to_be_bytes).collect(),
            ];
            for bytes in encoded {
                assert_eq!(decode(&bytes).as_deref(), Ok(expected), "{bytes:?}");
            }
        }
    }

    #[test]
    fn other_input_is_refused_with_its_cause() {
        for (bytes, expected) in [
            (&b"a\nZ\xfcrich"[..], "line 2 is not UTF-8"),
            (b"\xff\xfea\0\n\0\x00\xd8a\0", "line 2 is not UTF-16"),
            (b"\xff\xfea\0b", "line 1 is not UTF-16"),
            (b"\x1f\x8b\x08\0", "it is gzip data, not text: decompress it with `zcat`"),
            (b"PK\x03\x04", "it is a ZIP archive"),
            (b"REDIS0011\xfa", "it is a Redis dump, not text: start Redis or Valkey on it"),
            (b"VALKEY080\xfa", "it is a Redis dump"),
            (b"*2\r\n$6\r\nSELECT\r\n$1\r\n0\r\n", "it is a file of Redis commands"),
        ] {
            let error = decode(bytes).expect_err("not text").to_string();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
