//! Formats the log of a node. No line has a secret or a raw control character.

use crate::commands::CommandError;
use flotilla_api::{printable, secret};
use flotilla_config::LogFormat;
use flotilla_host::output;
use serde_json::Value;
use std::io::{self, IsTerminal, Write};
use tracing_subscriber::field::MakeExt;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::debug_fn;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

pub(super) fn log_to_stderr(level: &str, format: LogFormat) -> Result<(), CommandError> {
    let filter = parse_filter(level)
        .map_err(|error| CommandError::Usage(format!("--log-level {level:?}: {error}")))?;
    let subscriber = tracing_subscriber::fmt()
        .log_internal_errors(false)
        .with_max_level(LevelFilter::TRACE)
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
            .finish()
            .with(filter)
            .init(),
        LogFormat::Json => subscriber
            .json()
            .flatten_event(true)
            .with_span_list(false)
            .with_current_span(false)
            .finish()
            .with(filter)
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
fn parse_filter(text: &str) -> Result<Targets, String> {
    let mut parts: Vec<&str> = text.split(',').map(str::trim).collect();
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
        if !part.starts_with(|c: char| c.is_alphanumeric() || "[-:_".contains(c)) {
            return Err(format!("invalid module in {part:?}: expected MODULE=LEVEL"));
        }
    }
    parts.retain(|part| !selects_spans(part));
    if parts.is_empty() {
        return Ok(Targets::new());
    }
    parts.join(",").parse::<Targets>().map_err(|error| error.to_string())
}

/// `[name]=level` and `[{field=value}]=level` are valid, but a node has no spans.
fn selects_spans(part: &str) -> bool {
    let inside = part.split_once('[').and_then(|(_, rest)| rest.rsplit_once("]="));
    inside.is_some_and(|(span, _)| !span.starts_with('{') || span.contains('='))
}

#[cfg(test)]
mod tests {
    use super::*;
    use tracing::Level;

    #[test]
    fn filter_has_levels_and_modules() {
        for filter in
            ["info", "INFO", "off", "warn,flotilla_server::peer=debug", "info, flotilla_node=trace"]
        {
            assert!(parse_filter(filter).is_ok(), "{filter}");
        }
        for filter in [
            "",
            "wran",
            "flotilla_node",
            "info,",
            "flotilla_node=loud",
            "info;debug",
            "=info",
            "*=info",
        ] {
            assert!(parse_filter(filter).is_err(), "{filter}");
        }
    }

    #[test]
    fn longest_prefix_decides() {
        let filter = parse_filter("flotilla_server::peer=debug,flotilla=off,warn").unwrap();
        assert!(filter.would_enable("flotilla_server::peer", &Level::DEBUG));
        assert!(!filter.would_enable("flotilla_node", &Level::ERROR));
        assert!(filter.would_enable("other", &Level::WARN));
    }

    #[test]
    fn filters_of_spans_are_accepted_and_select_nothing() {
        for text in ["[a]=info", "flotilla_node[a{b}]=info", "[{peer=n1}]=info", "off,[a]=info"] {
            assert!(!parse_filter(text).unwrap().would_enable("flotilla_node", &Level::ERROR));
        }
        assert_eq!(parse_filter("[{peer}]=debug").unwrap().to_string(), "[{peer}]=debug");
    }
}
