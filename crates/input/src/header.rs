//! Finds the header of a table, and with it the separator and the meaning of each column.
//!
//! The separator is the one that splits a line into the names of a key and a value. Counting
//! characters instead would fail for values that contain commas. For documents, the name of
//! the key is enough.

use crate::document::{DOCUMENTS_ADVICE, find_name};
use crate::lifetime::LifetimeField;
use crate::options::Spaces;
use crate::property::{Property, ignore};
use crate::record::{Field, excerpt};
use crate::rows::{Cell, Syntax};
use crate::text::Text;
use crate::{InputOptions, Warnings};
use anyhow::{anyhow, bail};

pub(super) const SEPARATORS: &[u8] = b",;\t|";
/// The header is in these first lines. Without one, these rows show the separator.
const SEARCHED_LINES: usize = 30;

pub(super) struct Header {
    pub(super) syntax: Syntax,
    /// Up to the last one that has a name.
    pub(super) columns: Vec<Column>,
    /// The line in which it starts.
    pub(super) line: u64,
    /// The number of its cells, with the empty ones at the end.
    pub(super) width: usize,
}

pub(super) struct Column {
    pub(super) name: String,
    /// `None` if the name is unknown. In a table of documents, only the key has a field.
    pub(super) field: Option<Field>,
    /// For an unknown name such as `ttl`.
    pub(super) lifetime: Option<LifetimeField>,
    /// For a column that describes the key, such as `db`.
    pub(super) property: Option<Property>,
}

impl Column {
    fn new(name: String, options: &InputOptions) -> Column {
        let field = Field::named(&name, options);
        let (lifetime, property) = match (field, LifetimeField::named(&name)) {
            (None, Some(lifetime)) => (Some(lifetime), None),
            (None | Some(Field::Ignored), _) => (None, Property::named(&name)),
            (Some(_), _) => (None, None),
        };
        Column { name, field, lifetime, property }
    }
}

impl Header {
    /// Consumes the text up to the first row of data.
    pub(super) fn read(
        text: &mut Text,
        options: &InputOptions,
        warnings: &mut Warnings,
    ) -> anyhow::Result<Header> {
        let declared = read_separator_line(text)?;
        let separators =
            options.separator.or(declared).map_or(SEPARATORS.to_vec(), |one| vec![one]);
        let syntax = |separator| Syntax {
            separator,
            has_quotes: !options.no_quotes,
            trims: options.spaces == Some(Spaces::Trim),
        };
        let syntaxes: Vec<Syntax> = separators.into_iter().map(syntax).collect();
        text.preview()?;
        if options.no_header {
            let header = Header::numbered(text, &syntaxes, options)?;
            if !options.documents {
                header.check_columns()?;
            }
            return Ok(header);
        }
        for (offset, _) in lines(text.rest()) {
            let rest = &text.rest()[offset..];
            let found = syntaxes.iter().find_map(|syntax| Header::parse(rest, *syntax, options));
            let Some((mut header, length)) = found else { continue };
            header.line = text.line_after(offset);
            header.check_title(text, offset, options, warnings)?;
            if !options.documents {
                header.check_columns()?;
            }
            text.consume(offset + length);
            return Ok(header);
        }
        Err(explain_missing_header(text, options))
    }

    /// The first row and its length, if it names a key and a value. A name may have line ends.
    fn parse(text: &str, mut syntax: Syntax, options: &InputOptions) -> Option<(Header, usize)> {
        let (mut cells, rest) = Syntax { trims: true, ..syntax }.split_row(text).ok()??;
        let width = cells.len();
        while cells.pop_if(|cell| cell.is_blank()).is_some() {}
        // The author of `key, value` also puts spaces into the other rows.
        if options.spaces.is_none() {
            let (untrimmed, _) = syntax.split_row(text).ok()??;
            let mut later_names = untrimmed.iter().skip(1).filter(|cell| !cell.is_blank());
            syntax.trims = cells.len() > 1
                && later_names.all(|cell| !cell.is_quoted && cell.text.starts_with(' '));
        }
        let header = Header::named(cells.into_iter().map(|cell| cell.text), syntax, options)?;
        Some((Header { width, ..header }, text.len() - rest.len()))
    }

    fn named(
        names: impl Iterator<Item = String>,
        syntax: Syntax,
        options: &InputOptions,
    ) -> Option<Header> {
        if options.documents {
            let column = |name| Column { name, field: None, lifetime: None, property: None };
            let mut columns = Vec::from_iter(names.map(column));
            let key = find_name(columns.iter().map(|column| &*column.name), options.key_name())?;
            columns[key].field = Some(Field::Key);
            return Some(Header { syntax, line: 1, width: columns.len(), columns });
        }
        let columns: Vec<Column> = names.map(|name| Column::new(name, options)).collect();
        let header = Header { syntax, line: 1, width: columns.len(), columns };
        header.position(Field::is_key)?;
        header.position(Field::is_value)?;
        Some(header)
    }

    /// For `--no-header`.
    fn numbered(
        text: &Text,
        syntaxes: &[Syntax],
        options: &InputOptions,
    ) -> anyhow::Result<Header> {
        let mut fitting = syntaxes.to_vec();
        if fitting.len() > 1 {
            fitting.retain(|syntax| first_widths(text, *syntax).iter().all(|width| *width > 1));
        }
        let [syntax] = fitting[..] else {
            bail!("the first rows do not show one separator: name it with --separator");
        };
        // Unless the user chooses columns, a third cell may be the rest of a value.
        let chooses_columns = options.key_field.is_some() || options.value_field.is_some();
        let first_width = first_widths(text, syntax).first().copied().unwrap_or(2);
        let width = if chooses_columns || options.documents { first_width } else { 2 };
        let mut options = options.clone();
        options.key_field.get_or_insert_with(|| "1".to_owned());
        options.value_field.get_or_insert_with(|| "2".to_owned());
        let names = (1..=width).map(|number| number.to_string());
        Header::named(names, syntax, &options).ok_or_else(|| {
            if options.documents {
                return anyhow!("--key-field needs a number from 1 to {width}");
            }
            anyhow!("--key-field and --value-field need two different numbers from 1 to {width}")
        })
    }

    /// The first column of this kind.
    pub(super) fn position(&self, is_wanted: fn(Field) -> bool) -> Option<usize> {
        self.columns.iter().position(|column| column.field.is_some_and(is_wanted))
    }

    /// The text before `offset` is skipped, unless a line of it could be a record.
    fn check_title(
        &self,
        text: &Text,
        offset: usize,
        options: &InputOptions,
        warnings: &mut Warnings,
    ) -> anyhow::Result<()> {
        let header_line = self.line;
        for (start, _) in lines(&text.rest()[..offset]) {
            let row = self.syntax.split_row(&text.rest()[start..]).ok().flatten();
            let cells = row.map_or_default(|(cells, _)| cells);
            let has = |is_wanted| {
                let cell = self.position(is_wanted).and_then(|column| cells.get(column));
                cell.is_some_and(|cell| !cell.is_blank())
            };
            let number = text.line_after(start);
            let is_record = if options.documents {
                let filled = cells.iter().filter(|cell| !cell.is_blank()).count();
                filled >= self.columns.len().min(2)
            } else {
                has(Field::is_key) && has(Field::is_value)
            };
            if is_record {
                bail!(
                    "line {number} looks like data, but the header is in line {header_line}: use \
                     --skip-lines {} to start there, or --no-header if all rows are data",
                    header_line - 1
                );
            }
            warnings.add(number, "the text above the header is not imported");
        }
        Ok(())
    }

    /// The cells of `db`, `type` and columns without a name are checked with their rows.
    fn check_columns(&self) -> anyhow::Result<()> {
        let line = self.line;
        let mut unknown = Vec::new();
        for (index, Column { name, field, lifetime, property }) in self.columns.iter().enumerate() {
            let earlier = &self.columns[..index];
            let name = excerpt(name);
            match (field, property) {
                (None, _) if lifetime.is_some() || name.is_empty() => {}
                (None, Some(Property::Database))
                    if earlier
                        .iter()
                        .any(|other| other.field.is_none() && other.property == *property) =>
                {
                    bail!("line {line}: two columns name the database: {}", ignore(&name))
                }
                (None, Some(Property::Database | Property::Type)) | (Some(Field::Ignored), _) => {}
                (None, Some(property)) => {
                    bail!("line {line}: unknown column `{name}`: {}", property.advice(&name))
                }
                (None, None) => unknown.push(name),
                (Some(_), _) if earlier.iter().any(|other| other.field == *field) => {
                    bail!("line {line}: two columns are named `{name}`: rename one")
                }
                (Some(_), _) => {}
            }
        }
        if let Some(first) = unknown.first() {
            let flags = unknown.iter().map(|name| format!("--ignore-field '{name}'"));
            bail!(
                "line {line}: unknown column `{first}`: to import only keys and values, use {}; \
                 base64 belongs in key_b64 or value_b64; {DOCUMENTS_ADVICE}",
                Vec::from_iter(flags).join(" ")
            );
        }
        Ok(())
    }
}

/// Consumes a first line such as `sep=;`, which names the separator for Excel.
fn read_separator_line(text: &mut Text) -> anyhow::Result<Option<u8>> {
    let first = text.preview()?.split(['\r', '\n']).next().unwrap_or_default();
    let &[b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', separator] =
        first.trim_matches('"').as_bytes()
    else {
        return Ok(None);
    };
    text.skip_lines(1)?;
    Ok(Some(separator))
}

/// The first lines that are not blank, each with its offset.
fn lines(text: &str) -> Vec<(usize, &str)> {
    let mut lines = Vec::new();
    let mut offset = 0;
    for line in text.split(['\r', '\n']) {
        if lines.len() < SEARCHED_LINES && !line.trim().is_empty() {
            lines.push((offset, line));
        }
        offset += line.len() + 1;
    }
    lines
}

/// The number of cells in each of the first rows; 0 for a first row that is invalid.
fn first_widths(text: &Text, syntax: Syntax) -> Vec<usize> {
    let mut widths = Vec::new();
    let mut rest = text.rest();
    while widths.len() < SEARCHED_LINES && !rest.is_empty() {
        let Ok(Some((cells, after))) = syntax.split_row(rest) else { break };
        let is_cut = after.is_empty() && !text.is_complete() && !widths.is_empty();
        if !is_cut && !cells.iter().all(Cell::is_blank) {
            widths.push(cells.len());
        }
        rest = after.trim_start_matches(['\r', '\n']);
    }
    if widths.is_empty() { vec![0] } else { widths }
}

/// Quotes nothing of the input, which may be any file.
fn explain_missing_header(text: &Text, options: &InputOptions) -> anyhow::Error {
    let is_json = |line: &str| line.starts_with('{') || line.starts_with("[{") || line == "[";
    let json = lines(text.rest()).into_iter().find(|(_, line)| is_json(line.trim()));
    let first = text.line();
    match json.map(|(offset, _)| text.line_after(offset)) {
        Some(line) if line > first => anyhow!(
            "line {first}: a comment or other text precedes the JSON in line {line}: delete it, \
             or use --skip-lines {}",
            line - 1
        ),
        _ if text.rest().trim_start().starts_with('<') => {
            anyhow!("it is HTML or XML, perhaps from a failed download: expected JSON or CSV")
        }
        _ if options.documents => anyhow!(
            "line {first}: not a JSON object, and no header has the column `{}`: name the column \
             with the keys with --key-field; column numbers need --no-header, and an unusual \
             separator --separator",
            excerpt(options.key_name())
        ),
        _ if options.key_field.is_some() || options.value_field.is_some() => anyhow!(
            "line {first}: no header has both `{}` and `{}`: correct --key-field and \
             --value-field; column numbers need --no-header, and an unusual separator --separator; \
             {DOCUMENTS_ADVICE}",
            excerpt(options.key_name()),
            excerpt(options.value_field.as_deref().unwrap_or("value"))
        ),
        _ => anyhow!(
            "line {first}: not a JSON object, and not a CSV header with a key and a value column: \
             name the columns with --key-field and --value-field, or use --no-header if the first \
             row is data; an unusual separator needs --separator; {DOCUMENTS_ADVICE}"
        ),
    }
}
