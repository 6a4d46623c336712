//! Formats the log of a node. No line has a secret or a raw control character.

use crate::commands::CommandError;
use flotilla_api::{printable, secret};
use flotilla_config::LogFormat;
use flotilla_host::output;
use serde_json::Value;
use std::io::{self, IsTerminal, Write};
use tracing_subscriber::EnvFilter;
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::fmt::format::debug_fn;

pub(super) fn log_to_stderr(level: &str, format: LogFormat) -> Result<(), CommandError> {
    let filter = parse_filter(level)
        .map_err(|error| CommandError::Usage(format!("--log-level {level:?}: {error}")))?;
    let subscriber = tracing_subscriber::fmt()
        .log_internal_errors(false)
        .with_env_filter(filter)
        .with_writer(move || LineWriter(format));
    let fields = debug_fn(|out, field, value| {
        let value = printable::message(&format!("{value:?}"));
        match field.name() {
            "message" => write!(out, "{value}"),
            name => write!(out, "{name}={value}"),
        }
    });
    match format {
        LogFormat::Text => subscriber
            .with_ansi(io::stderr().is_terminal())
            .fmt_fields(fields.delimited(" "))
            .init(),
        LogFormat::Json => subscriber
            .json()
            .flatten_event(true)
            .with_span_list(false)
            .with_current_span(false)
            .init(),
    }
    Ok(())
}

/// The library passes it one whole line at a time.
struct LineWriter(LogFormat);

impl Write for LineWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let line = String::from_utf8_lossy(bytes).into_owned();
        output::STDERR.push(match self.0 {
            LogFormat::Text => line,
            LogFormat::Json => filter_json(line),
        });
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Filters each field alone, so that the line remains valid JSON.
fn filter_json(line: String) -> String {
    let Ok(Value::Object(mut fields)) = serde_json::from_str(&line) else {
        return secret::hide(&line).into_owned();
    };
    let mut has_changed = false;
    for value in fields.values_mut() {
        if let Value::String(text) = value {
            let filtered = printable::message(text);
            has_changed |= filtered != *text;
            *text = filtered;
        }
    }
    if has_changed { format!("{}\n", Value::Object(fields)) } else { line }
}

/// Parses levels and `module=level`, separated by commas.
fn parse_filter(text: &str) -> Result<EnvFilter, String> {
    let parts: Vec<&str> = text.split(',').map(str::trim).collect();
    for part in &parts {
        // The library would accept a misspelled level as the name of a module.
        let level = part.rsplit_once('=').map_or(*part, |(_, level)| level);
        if !["off", "error", "warn", "info", "debug", "trace"]
            .contains(&level.to_ascii_lowercase().as_str())
        {
            return Err(format!(
                "invalid level {level:?}: expected error, warn, info, debug, trace or off, or \
                 MODULE=LEVEL"
            ));
        }
    }
    EnvFilter::try_new(parts.join(",")).map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_has_levels_and_modules() {
        for filter in
            ["info", "INFO", "off", "warn,flotilla_server::peer=debug", "info, flotilla_node=trace"]
        {
            assert!(parse_filter(filter).is_ok(), "{filter}");
        }
        for filter in ["", "wran", "flotilla_node", "info,", "flotilla_node=loud", "info;debug"] {
            assert!(parse_filter(filter).is_err(), "{filter}");
        }
    }
}
