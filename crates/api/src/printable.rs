//! Makes text from a user, a file or a server safe for a terminal or a log.

use crate::secret;
use flotilla_types::Space;
use std::borrow::Cow;

/// An error or a log message as one line, without secrets and control characters. Backslashes are
/// kept, so a second call changes nothing.
pub fn message(text: &str) -> String {
    escape_controls(&secret::hide(text))
}

/// Names a key in a message.
pub fn describe_key(space: Space, key: &[u8]) -> String {
    match space.number() {
        0 => format!("the key \"{}\"", escape(key)),
        number => format!("the key \"{}\" of database {number}", escape(key)),
    }
}

/// Escapes control characters, as in `\n` and `\x1b`. All scripts stay readable.
pub fn escape_controls(text: &str) -> String {
    let mut escaped = String::with_capacity(text.len());
    for character in text.chars() {
        push_character(character, &mut escaped);
    }
    escaped
}

/// A key, a prefix or a value. Also escapes backslashes and bytes that are not UTF-8, so different
/// bytes give different text.
pub fn escape(bytes: &[u8]) -> String {
    let mut escaped = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        for character in chunk.valid().chars() {
            match character {
                '\\' => escaped.push_str("\\\\"),
                _ => push_character(character, &mut escaped),
            }
        }
        push_hex(chunk.invalid(), &mut escaped);
    }
    escaped
}

/// The same JSON, with `\uXXXX` for the control characters that JSON allows in a string.
pub fn escape_json(json: &[u8]) -> Cow<'_, [u8]> {
    if json.is_ascii() && !json.contains(&0x7f) {
        return Cow::Borrowed(json);
    }
    let mut escaped = Vec::with_capacity(json.len());
    for chunk in json.utf8_chunks() {
        let mut rest = chunk.valid();
        let must_escape =
            |(_, character): &(usize, char)| *character > ' ' && is_control(*character);
        while let Some((at, character)) = rest.char_indices().find(must_escape) {
            escaped.extend_from_slice(&rest.as_bytes()[..at]);
            escaped.extend_from_slice(format!("\\u{:04x}", u32::from(character)).as_bytes());
            rest = &rest[at + character.len_utf8()..];
        }
        escaped.extend_from_slice(rest.as_bytes());
        escaped.extend_from_slice(chunk.invalid());
    }
    Cow::Owned(escaped)
}

fn is_control(character: char) -> bool {
    // These end a line, or reorder the text that follows them.
    let changes_layout = matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    character.is_control() || changes_layout
}

fn push_character(character: char, escaped: &mut String) {
    match character {
        '\n' => escaped.push_str("\\n"),
        '\r' => escaped.push_str("\\r"),
        '\t' => escaped.push_str("\\t"),
        _ if is_control(character) => {
            push_hex(character.encode_utf8(&mut [0; 4]).as_bytes(), escaped);
        }
        _ => escaped.push(character),
    }
}

fn push_hex(bytes: &[u8], escaped: &mut String) {
    for byte in bytes {
        escaped.push_str(&format!("\\x{byte:02x}"));
    }
}

/// One argument of a printed command, in quotes if a shell would interpret it.
pub fn shell_word(word: &str) -> String {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_./:=,@+".contains(c);
    if !word.is_empty() && word.chars().all(is_plain) {
        return word.to_owned();
    }
    format!("'{}'", word.replace('\'', r"'\''"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unprintable_bytes_are_escaped() {
        assert_eq!(escape("a\tä\n\\".as_bytes()), "a\\tä\\n\\\\");
        assert_eq!(escape(b"\xff\0"), "\\xff\\x00");
    }

    #[test]
    fn message_is_one_line_and_keeps_other_scripts() {
        let printed = message("東京 שלום\x1b[2J\n\u{9b}\u{202e}");
        assert_eq!(printed, r"東京 שלום\x1b[2J\n\xc2\x9b\xe2\x80\xae");
        assert_eq!(message(&printed), printed);
    }
}
