//! The text of a script: its name, and its optional first line `#!lua flags=...`.

use crate::FUNCTION_FLAGS;
use sha1::{Digest, Sha1};

pub const SOURCE_BYTES_MAX: usize = 1 << 20;
/// Of a library or a function.
const NAME_BYTES_MAX: usize = 1 << 10;

/// Whether the first line declares writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Undeclared,
    Writes,
    NoWrites,
}

pub fn sha1(text: &[u8]) -> [u8; 20] {
    Sha1::digest(text).into()
}

pub fn sha1_hex(hash: &[u8; 20]) -> String {
    let digit = |value: u8| char::from(b"0123456789abcdef"[usize::from(value)]);
    hash.iter().flat_map(|byte| [digit(byte >> 4), digit(byte & 15)]).collect()
}

/// Reads 40 hexadecimal digits of either case.
pub fn parse_sha1(hex: &[u8]) -> Option<[u8; 20]> {
    if hex.len() != 40 {
        return None;
    }
    let mut hash = [0; 20];
    for (index, &digit) in hex.iter().enumerate() {
        hash[index / 2] = (hash[index / 2] << 4) | char::from(digit).to_digit(16)? as u8;
    }
    Some(hash)
}

/// Returns the mode and the Lua code. The code keeps its line numbers.
pub(crate) fn split(text: &[u8]) -> Result<(Mode, &[u8]), String> {
    if text.len() > SOURCE_BYTES_MAX {
        return Err(format!("script has {} bytes; the limit is {SOURCE_BYTES_MAX}", text.len()));
    }
    if !text.starts_with(b"#!") {
        return Ok((Mode::Undeclared, text));
    }
    let (line, code) = text.split_at(memchr::memchr(b'\n', text).ok_or("Invalid script shebang")?);
    let line = String::from_utf8_lossy(line);
    let mut words = line.split_ascii_whitespace();
    let engine = words.next().map_or("", |word| &word[2..]);
    if !engine.eq_ignore_ascii_case("lua") {
        return Err(format!("Could not find scripting engine '{engine:.128}'"));
    }
    let mut mode = Mode::Writes;
    for option in words {
        let Some(flags) = option.strip_prefix("flags=") else {
            return Err(format!("Unknown lua shebang option: {option:.128}"));
        };
        for flag in flags.split_terminator(',') {
            match flag {
                "no-writes" => mode = Mode::NoWrites,
                _ if FUNCTION_FLAGS.contains(&flag) => {}
                _ => return Err(format!("Unexpected flag in script shebang: {flag:.128}")),
            }
        }
    }
    Ok((mode, code))
}

/// The name in the first line of a library. The error is the message for the client.
pub fn library_name(text: &[u8]) -> Result<String, String> {
    split_library(text).map(|(name, _)| name)
}

/// Returns the name and the Lua code. The code keeps its line numbers.
pub(crate) fn split_library(text: &[u8]) -> Result<(String, &[u8]), String> {
    const INVALID: &str = "Invalid library metadata";
    if text.len() > SOURCE_BYTES_MAX {
        return Err(format!("library has {} bytes; the limit is {SOURCE_BYTES_MAX}", text.len()));
    }
    if !text.starts_with(b"#!") {
        return Err("Missing library metadata".to_owned());
    }
    let (line, code) = text.split_at(memchr::memchr(b'\n', text).ok_or(INVALID)?);
    let line = String::from_utf8_lossy(line);
    let mut words = line.split_ascii_whitespace();
    let engine = words.next().map_or("", |word| &word[2..]);
    let mut name = None;
    for option in words {
        let value = match option.split_once('=') {
            Some((key, value)) if key.eq_ignore_ascii_case("name") => value,
            _ => return Err(format!("Invalid metadata value given: {option:.128}")),
        };
        if name.replace(unquote(value).ok_or(INVALID)?).is_some() {
            return Err("Invalid metadata value, name argument was given multiple times".to_owned());
        }
    }
    let name = name.ok_or("Library name was not given")?;
    check_name("Library", name)?;
    if !engine.eq_ignore_ascii_case("lua") {
        return Err(format!("Engine '{engine:.128}' not found"));
    }
    Ok((name.to_owned(), code))
}

/// `None` if the closing quote is missing.
fn unquote(value: &str) -> Option<&str> {
    match value.split_at_checked(1) {
        Some((quote @ ("\"" | "'"), rest)) => rest.strip_suffix(quote),
        _ => Some(value),
    }
}

pub(crate) fn check_name(kind: &str, name: &str) -> Result<(), String> {
    if name.is_empty() || !name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'_') {
        return Err(format!(
            "{kind} names can only contain letters, numbers, or underscores(_) and must be at \
             least one character long"
        ));
    }
    if name.len() > NAME_BYTES_MAX {
        return Err(format!("{kind} name has {} bytes; the limit is {NAME_BYTES_MAX}", name.len()));
    }
    Ok(())
}
