//! `flotilla scan`: prints one line per key, with a tab between key and value.
//!
//! Bytes that are not printable are escaped. A terminal shows only the start of a long value.

use crate::item::{Item, Summary};
use crate::scan::{Scan, ScanRequest};
use clap::Args;
use flotilla_api::printable::{escape, escape_json};
use flotilla_console::{CommandError, Database, Target, block_on};
use std::ffi::OsString;
use std::io::{BufWriter, ErrorKind, IsTerminal, Write};
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;

/// The length of a value on a terminal.
const VALUE_CHARS_MAX: usize = 100;

#[derive(Args, Debug)]
pub struct ScanArgs {
    #[command(flatten)]
    range: RangeArgs,
    /// Print at most this many keys.
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Start with the last key.
    #[arg(long)]
    reverse: bool,
    /// Print no values.
    #[arg(long)]
    keys_only: bool,
    /// Print one JSON object per line with key, value, version and expires_at_ms (key_b64 and
    /// value_b64 if not UTF-8).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    database: Database,
    #[command(flatten)]
    target: Target,
}

#[derive(Args, Clone, Debug)]
pub(crate) struct RangeArgs {
    /// Only keys with this prefix.
    #[arg(long, value_name = "TEXT", default_value = "")]
    prefix: OsString,
    /// Only keys from this one.
    #[arg(long, value_name = "KEY", default_value = "")]
    start: OsString,
    /// Only keys before this one.
    #[arg(long, value_name = "KEY", default_value = "")]
    end: OsString,
}

impl RangeArgs {
    pub(super) fn request(self) -> ScanRequest {
        let RangeArgs { prefix, start, end } = self;
        ScanRequest {
            prefix: prefix.into_vec(),
            start: start.into_vec(),
            end: end.into_vec(),
            ..ScanRequest::default()
        }
    }
}

impl ScanArgs {
    pub fn run(self) -> Result<ExitCode, CommandError> {
        block_on(self.execute())
    }

    async fn execute(self) -> Result<ExitCode, CommandError> {
        let ScanArgs { range, limit, reverse, keys_only, json, database, target } = self;
        let space = database.space();
        let request = ScanRequest { space, limit, reverse, keys_only, ..range.request() };
        let mut scan = Scan::new(target.client(), request, target.timeout);
        let is_terminal = std::io::stdout().is_terminal();
        let mut out = BufWriter::new(std::io::stdout().lock());
        while let Some(item) = scan.next().await? {
            let written = match json {
                true => out.write_all(&escape_json(&item.line)).and_then(|()| out.write_all(b"\n")),
                false => out.write_all(line(&item, is_terminal).as_bytes()),
            };
            match if is_terminal { written.and_then(|()| out.flush()) } else { written } {
                // The reader has closed the pipe, as in `flotilla scan | head`.
                Err(error) if error.kind() == ErrorKind::BrokenPipe => {
                    return Ok(ExitCode::SUCCESS);
                }
                result => result?,
            }
        }
        match out.flush() {
            Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.into()),
            _ => Ok(ExitCode::SUCCESS),
        }
    }
}

pub(super) fn line(item: &Item, is_terminal: bool) -> String {
    let key = escape(&item.key);
    if let Some(Summary { type_name, length: Some(length), .. }) = &item.collection {
        return format!("{key}\t({}, length {length})\n", escape(type_name.as_bytes()));
    }
    let Some(value) = &item.value else { return format!("{key}\n") };
    let start =
        if is_terminal { &value[..value.len().min(4 * VALUE_CHARS_MAX)] } else { &value[..] };
    let mut text = escape(start);
    if is_terminal && let Some((end, _)) = text.char_indices().nth(VALUE_CHARS_MAX) {
        text.truncate(end);
        text += &format!("… ({} bytes)", value.len());
    }
    format!("{key}\t{text}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_values_are_truncated_on_terminal() {
        let item = |value: Option<Vec<u8>>| Item {
            collection: None,
            line: Vec::new(),
            key: b"a\tb".to_vec(),
            value,
            expires_at_ms: None,
        };
        assert_eq!(line(&item(None), true), "a\\tb\n");
        assert_eq!(line(&item(Some(b"1\n\xff".to_vec())), false), "a\\tb\t1\\n\\xff\n");
        assert_eq!(line(&item(Some(vec![b'v'; 500])), false).len(), 506);
        let truncated = line(&item(Some(vec![b'v'; 500])), true);
        assert!(
            truncated.ends_with("v… (500 bytes)\n") && truncated.chars().count() < 130,
            "{truncated}"
        );
    }
}
