//! The flags that settle how an ambiguous input is read.

use clap::{Args, ValueEnum};
use encoding_rs::Encoding;

#[derive(Args, Clone, Debug, Default)]
#[command(next_help_heading = "Input (usually detected)")]
pub struct InputOptions {
    /// The format. `map` is one JSON object whose names are the keys.
    #[arg(long)]
    pub(super) format: Option<Format>,
    /// The encoding of text without a byte order mark, such as windows-1252, shift_jis or utf-16le
    /// [default: utf-8].
    #[arg(long, value_name = "NAME", value_parser = parse_encoding)]
    pub(super) encoding: Option<&'static Encoding>,
    /// Skip this many lines at the start.
    #[arg(long, value_name = "COUNT", default_value = "0")]
    pub(super) skip_lines: u64,
    /// The field or column with the keys [default: key].
    #[arg(long, value_name = "NAME")]
    pub(super) key_field: Option<String>,
    /// The field or column with the values [default: value].
    #[arg(long, value_name = "NAME")]
    pub(super) value_field: Option<String>,
    /// Leave out this field or column. Can be repeated.
    #[arg(long, value_name = "NAME")]
    pub(super) ignore_field: Vec<String>,
    /// JSON: store a value that is not a string, such as 42 or {"a":1}, as its JSON text.
    #[arg(long)]
    pub(super) json_values: bool,
    /// The unit of a field such as `ttl`: a duration from now, or a time since 1970.
    #[arg(long, value_name = "UNIT", conflicts_with = "documents")]
    pub(super) ttl_unit: Option<TtlUnit>,
    /// Store each whole record as a JSON document, under the key in --key-field.
    #[arg(long, conflicts_with_all = ["value_field", "json_values"], help_heading = "Documents")]
    pub(super) documents: bool,
    /// Put this text before each key, such as `user:`.
    #[arg(long, value_name = "TEXT", requires = "documents", help_heading = "Documents")]
    pub(super) key_prefix: Option<String>,
    /// Store this column or field as numbers, not as strings. Can be repeated.
    #[arg(long, value_name = "NAME", requires = "documents", help_heading = "Documents")]
    pub(super) number_field: Vec<String>,
    /// The decimal mark in those numbers. The other one of the two then separates thousands.
    #[arg(long, value_name = "MARK", requires = "number_field", help_heading = "Documents")]
    pub(super) decimal_mark: Option<DecimalMark>,
    /// Leave the cells and strings with this text out of their documents, such as NA, NULL or ''.
    /// Can be repeated.
    #[arg(long, value_name = "TEXT", requires = "documents", help_heading = "Documents")]
    #[arg(allow_negative_numbers = true)]
    pub(super) empty_value: Vec<String>,
    /// Accept records with the same key. The later one wins.
    #[arg(long, requires = "documents", help_heading = "Documents")]
    pub(super) allow_duplicates: bool,
    /// Tables: the character between cells, or `tab`.
    #[arg(long, value_name = "CHAR", value_parser = parse_separator)]
    pub(super) separator: Option<u8>,
    /// Tables: the first row is data. The columns are named 1, 2 and so on.
    #[arg(long)]
    pub(super) no_header: bool,
    /// Tables: a quote is an ordinary character.
    #[arg(long)]
    pub(super) no_quotes: bool,
    /// Tables: what to do with spaces around a cell that has no quotes.
    #[arg(long, value_name = "ACTION")]
    pub(super) spaces: Option<Spaces>,
    /// Tables: what to do with the last row, which may be a total.
    #[arg(long, value_name = "ACTION")]
    pub(super) last_row: Option<LastRow>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Format {
    Json,
    Map,
    Csv,
    Consul,
    Etcd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum TtlUnit {
    S,
    Ms,
    UnixS,
    UnixMs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum DecimalMark {
    Point,
    Comma,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Spaces {
    Keep,
    Trim,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum LastRow {
    Keep,
    Skip,
}

impl InputOptions {
    /// Whether the flags show that the input is a table, even if it starts like JSON.
    pub(super) fn describe_table(&self) -> bool {
        self.separator.is_some() || self.no_header
    }

    pub(super) fn is_empty_value(&self, text: &str) -> bool {
        self.empty_value.iter().any(|empty| empty.trim() == text.trim())
    }

    pub(super) fn key_name(&self) -> &str {
        self.key_field.as_deref().unwrap_or("key")
    }
}

fn parse_encoding(name: &str) -> Result<&'static Encoding, &'static str> {
    let name = name.to_ascii_lowercase();
    // Python and iconv have names that the Encoding Standard lacks.
    let label = match name.as_str() {
        "latin-1" => "latin1",
        "cp932" => "shift_jis",
        "cp936" => "gbk",
        "cp949" => "euc-kr",
        "cp950" => "big5",
        "macroman" | "mac-roman" | "mac_roman" => "macintosh",
        label => label,
    };
    Encoding::for_label_no_replacement(label.as_bytes())
        .ok_or("expected a name such as windows-1252, windows-1251, shift_jis, gbk or euc-kr")
}

fn parse_separator(text: &str) -> Result<u8, &'static str> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [separator] if !b"\"\r\n".contains(separator) => Ok(*separator),
        _ => Err("expected one ASCII character, such as ';', or `tab`"),
    }
}
