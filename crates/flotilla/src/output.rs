//! Text for people. It may quote a file or a server, so it must not control the terminal.

use flotilla_api::printable;
use std::fmt::Display;
use std::io::Write;

/// Prints an error or a warning as one line, without secrets. Standard error may be closed.
pub fn warn(message: impl Display) {
    let line = format!("flotilla: {}\n", printable::message(&message.to_string()));
    let _ = std::io::stderr().write_all(line.as_bytes());
}

/// Escapes all control characters except line ends.
pub fn escape_lines(text: &str) -> String {
    text.split('\n').map(printable::escape_controls).collect::<Vec<_>>().join("\n")
}
