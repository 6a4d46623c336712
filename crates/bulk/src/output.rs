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

/// Prints the body of a response as one line.
pub fn print_json(body: &[u8]) -> Result<(), CommandError> {
    print(&[body.trim_ascii_end(), b"\n"].concat())
}
