//! Prints results and messages. Text for people may quote a file or a server, so it must not
//! control the terminal.

use crate::CommandError;
use flotilla_api::printable;
use std::fmt::Display;
use std::io::{ErrorKind, Write};

/// Prints an error or a warning as one line, without secrets. Standard error may be closed.
pub fn warn(message: impl Display) {
    let line = format!("flotilla: {}\n", printable::message(&message.to_string()));
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Escapes all control characters except line ends.
pub fn escape_lines(text: &str) -> String {
    text.split('\n').map(printable::escape_controls).collect::<Vec<_>>().join("\n")
}

/// Writes data unchanged. Standard output may be closed, as in `flotilla scan | head`.
pub fn print(bytes: &[u8]) -> Result<(), CommandError> {
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

/// Prints text for people, with control characters escaped.
pub fn print_text(text: &str) -> Result<(), CommandError> {
    print(escape_lines(text).as_bytes())
}

pub fn print_line(line: &str) -> Result<(), CommandError> {
    print_text(&format!("{line}\n"))
}

/// Prints JSON as one line, with control characters escaped.
pub fn print_json(body: &[u8]) -> Result<(), CommandError> {
    print(&[&*printable::escape_json(body.trim_ascii_end()), b"\n"].concat())
}

/// A value for a terminal. It keeps its lines and tabs.
pub fn escape_value(value: &[u8]) -> String {
    String::from_utf8_lossy(value).split('\t').map(escape_lines).collect::<Vec<_>>().join("\t")
}

/// Escapes the control characters of JSON that arrives in arbitrary pieces.
pub struct EscapedJson<W> {
    out: W,
    /// The bytes after the last ASCII character, which may end within a character. JSON itself
    /// ends with ASCII.
    pending: Vec<u8>,
}

impl<W> EscapedJson<W> {
    pub fn new(out: W) -> EscapedJson<W> {
        EscapedJson { out, pending: Vec::new() }
    }
}

impl<W: Write> Write for EscapedJson<W> {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        let mut rest = bytes;
        if let Some(last) = bytes.iter().rposition(u8::is_ascii) {
            self.pending.extend_from_slice(&bytes[..=last]);
            self.out.write_all(&printable::escape_json(&std::mem::take(&mut self.pending)))?;
            rest = &bytes[last + 1..];
        }
        self.pending.extend_from_slice(rest);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_escaped_wherever_it_is_divided() {
        let json = "\"東\x7f\u{9b}\u{202e}\"\n";
        for size in 1..=json.len() {
            let mut writer = EscapedJson::new(Vec::new());
            for piece in json.as_bytes().chunks(size) {
                writer.write_all(piece).unwrap();
            }
            assert_eq!(writer.out, "\"東\\u007f\\u009b\\u202e\"\n".as_bytes());
        }
    }

    #[test]
    fn value_keeps_only_its_lines_and_tabs() {
        assert_eq!(escape_value(b"a\tb\n\x1b[2J\x9b"), "a\tb\n\\x1b[2J\u{fffd}");
    }
}
