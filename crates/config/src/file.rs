//! Reads the files that settings name. Errors never quote a line, which may contain a secret.

use crate::{ConfigError, Settings};
use clap::Args;
use flotilla_api::secret::{self, Secret};
use flotilla_api::{Token, printable, text};
use std::fs::File;
use std::io::Read;
use std::ops::Range;
use std::path::Path;

const FILE_BYTES_MAX: u64 = 1 << 20;

pub(super) fn read_settings(path: &Path) -> Result<Settings, ConfigError> {
    read_text(path).and_then(|text| parse_settings(&text)).map_err(|reason| {
        let path = printable::message(&path.to_string_lossy());
        ConfigError::File(format!("invalid configuration file {path}: {reason}"))
    })
}

/// A token, or `@FILE`.
pub(super) fn read_token(given: &str) -> Result<Token, String> {
    let Some(path) = given.strip_prefix('@') else { return parse_token(given) };
    if Token::parse(path.trim()).is_ok() {
        return Err("@ needs the path of a file: pass the token itself without @".to_owned());
    }
    read_text(Path::new(path))
        .and_then(|text| parse_token(&text))
        .map_err(|reason| format!("cannot read {}: {reason}", printable::message(path)))
}

/// A secret, or `@FILE`. Errors do not name the file: it may be a secret that begins with `@`.
pub(super) fn read_secret(given: &str) -> Result<String, String> {
    let secret = match given.strip_prefix('@') {
        Some(path) => read_text(Path::new(path))
            .map_err(|reason| format!("cannot read the file after @: {reason}"))?,
        None => given.to_owned(),
    };
    Ok(secret.trim_start_matches(text::BYTE_ORDER_MARK).trim().to_owned())
}

fn parse_token(given: &str) -> Result<Token, String> {
    // `$(cat FILE)` keeps the mark.
    let given = given.trim_start_matches(text::BYTE_ORDER_MARK).trim();
    Token::parse(given).map_err(|error| {
        let has_other_text = given.contains([' ', '\n', '"', '\'', '=']);
        match secret::find(given) {
            Some(Secret::Pem) => "it is a key or a certificate, not a token",
            Some(Secret::Token) if has_other_text => "remove the text around the token",
            None if given.is_empty() => "it is empty",
            None if given.contains('/') => "it is not a token: write @FILE to read one from a file",
            _ => error,
        }
        .to_owned()
    })
}

pub(super) fn read_text(path: &Path) -> Result<String, String> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    if let Err(error) = read {
        let given = path.to_string_lossy();
        if given.contains('\n') || secret::find(&given).is_some() {
            return Err("pass the path of a file, not its content".to_owned());
        }
        return Err(error.to_string());
    }
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err("it is larger than 1 MiB: check the path".to_owned());
    }
    text::decode(&bytes).map(String::from).map_err(|error| error.to_string())
}

pub(super) fn parse_settings(text: &str) -> Result<Settings, String> {
    let mut text = text.to_owned();
    // Each round quotes one more number.
    let error = loop {
        let error = match toml::from_str(&text) {
            Ok(settings) => return Ok(without_empty_addresses(settings)),
            Err(error) => error,
        };
        // Templates write `zone = 1`, and the help recommends `replace-after = 0`.
        let is_number = |span: &Range<usize>| text[span.clone()].parse::<u64>().is_ok();
        let span = error.span().filter(is_number);
        let Some(span) = span.filter(|_| error.message().ends_with("expected a string")) else {
            break error;
        };
        text.insert(span.end, '"');
        text.insert(span.start, '"');
    };
    Err(match other_format(&text) {
        Some(reason) => reason.to_owned(),
        None => printable::message(&describe(&error, &text)),
    })
}

/// A template writes an empty text for a missing value.
fn without_empty_addresses(mut settings: Settings) -> Settings {
    for address in [
        &mut settings.resp_addr,
        &mut settings.sentinel_addr,
        &mut settings.advertise_host,
        &mut settings.advertise_http,
        &mut settings.advertise_peer,
        &mut settings.advertise_resp,
        &mut settings.advertise_sentinel,
    ] {
        address.take_if(|text| text.is_empty());
    }
    settings
}

/// Recognizes files that users pass in place of the settings.
fn other_format(text: &str) -> Option<&'static str> {
    let mut lines = text.lines().map(str::trim);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with('#'))?;
    if Token::parse(first).is_ok() {
        Some("it contains a token, not settings: pass it with --join-token @FILE")
    } else if first.starts_with("-----BEGIN") {
        Some("it contains a key or a certificate, not settings: see --tls-key and --tls-cert")
    } else if first.starts_with('{') {
        Some("it is JSON, not TOML: write lines such as name = \"n1\"")
    } else if first == "---" || first.split_once(':').is_some_and(|(key, _)| is_setting(key)) {
        Some("it is YAML, not TOML: write lines such as name = \"n1\"")
    } else if is_redis_directive(first) {
        Some("it is a configuration of Redis, not TOML: `flotilla serve --help` lists our settings")
    } else if first.trim_start_matches("export ").starts_with("FLOTILLA_") {
        Some("it contains environment variables, not TOML: write lines such as name = \"n1\"")
    } else {
        None
    }
}

/// Such as `port 6379`. A setting of ours without `=` gets the parser's message.
fn is_redis_directive(line: &str) -> bool {
    let Some((name, rest)) = line.split_once([' ', '\t']) else { return false };
    let is_word = name.bytes().all(|byte| byte.is_ascii_lowercase() || byte == b'-');
    is_word && name != "export" && !is_setting(name) && !rest.trim_start().starts_with('=')
}

/// Names the line and its setting.
fn describe(error: &toml::de::Error, text: &str) -> String {
    let mut message = in_plain_words(error.message());
    let Some(before) = error.span().and_then(|span| text.get(..span.start)) else { return message };
    let index = before.matches('\n').count();
    let line = text.lines().nth(index).unwrap_or_default();
    let key = line.split('=').next().unwrap_or_default().trim();
    if text.parse::<toml::Table>().is_err()
        && let Some(advice) = syntax_advice(line)
    {
        advice.clone_into(&mut message);
    }
    if is_setting(key) {
        format!("line {}, {key}: {message}", index + 1)
    } else {
        format!("line {}: {message}", index + 1)
    }
}

/// Explains the mistakes for which the parser's message misleads.
fn syntax_advice(line: &str) -> Option<&'static str> {
    if line.parse::<toml::Table>().is_ok() {
        return None;
    }
    let (name, value) = line.split_once('=').unwrap_or_default();
    let value = value.trim();
    if line.trim_start().starts_with("```") {
        Some("remove this Markdown code fence")
    } else if line.contains(|c: char| c.is_whitespace() && !c.is_ascii()) {
        Some("replace the no-break or other special space with an ordinary one")
    } else if line.contains(['\u{200b}', '\u{200c}', '\u{200d}', '\u{2060}', '\u{feff}']) {
        Some("remove the invisible character: a zero-width space or a byte order mark")
    } else if name.contains(['‐', '‑', '–', '—', '−']) {
        Some("replace the dash in the name with an ordinary hyphen")
    } else if value.starts_with('"') && value.contains('\\') {
        Some("put text with a backslash into single quotes")
    } else if value.starts_with(['“', '”', '„', '‘', '’']) {
        Some("replace the curly quotes with straight ones")
    } else if !value.is_empty() && !value.contains(['"', '\'', '[']) {
        // The parser takes a token for a misspelled `false`, and an address for a number.
        Some("expected text in quotes, a number, true or false")
    } else {
        None
    }
}

fn in_plain_words(message: &str) -> String {
    let unknown = message.strip_prefix("unknown field `").and_then(|rest| rest.split('`').next());
    if let Some(key) = unknown {
        let similar = key.trim_start_matches('-').replace('_', "-").to_lowercase();
        if is_setting(&similar) {
            return format!("unknown setting `{key}`: write `{similar}`");
        }
        return format!("unknown setting `{key}`: `flotilla serve --help` lists all settings");
    }
    match message.rsplit_once("expected ") {
        Some((found, "u32" | "u64" | "usize")) => format!("{found}expected a positive integer"),
        Some((found, "a boolean")) => format!("{found}expected true or false, without quotes"),
        _ => message.to_owned(),
    }
}

fn is_setting(key: &str) -> bool {
    let command = Settings::augment_args(clap::Command::new("serve"));
    key != "config" && command.get_arguments().any(|flag| flag.get_long() == Some(key))
}
