//! Turns the lines of an export into commands that Redis and Valkey accept.

use anyhow::{Context, Error};
use bytes::Bytes;
use flotilla_api::http::{Text, bytes_from_field, parse_collection_type};
use flotilla_api::printable::describe_key;
use flotilla_api::redis::{Protocol, Value};
use flotilla_commands::stream::{StreamId, StreamItem};
use flotilla_commands::transfer::{Item, add_commands, parse_items};
use flotilla_input::Index;
use flotilla_types::{Key, Space, ValueType};
use serde::Deserialize;
use serde_json::value::RawValue;
use std::io::{self, Write};

pub(super) struct RespWriter<'a> {
    out: &'a mut dyn Write,
    /// The start of an incomplete line.
    line: Vec<u8>,
    commands: Vec<u8>,
    selects: bool,
    selected: Option<u8>,
    /// The entries of the current stream, in order.
    entries: Vec<StreamId>,
    field_deadlines: Finds,
    documents: Finds,
    indexes: Finds,
    consumers: Finds,
    own_libraries: Finds,
    pending_without_entry: Finds,
}

/// Something that a target may not hold.
#[derive(Default)]
struct Finds {
    count: u64,
    first_key: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Line<'a> {
    db: u8,
    #[serde(borrow)]
    key: Option<Text<'a>>,
    key_b64: Option<Text<'a>>,
    value: Option<Text<'a>>,
    value_b64: Option<Text<'a>>,
    code: Option<Text<'a>>,
    code_b64: Option<Text<'a>>,
    expires_at_ms: Option<u64>,
    r#type: String,
    library: String,
    items: Option<&'a RawValue>,
    part: u64,
    more: bool,
}

fn words(text: &str) -> impl Iterator<Item = Bytes> {
    text.split_whitespace().map(|word| word.to_owned().into())
}

impl Finds {
    fn add(&mut self, key: &Key) {
        if self.count == 0 {
            self.first_key = describe_key(key.space(), key.as_bytes());
        }
        self.count += 1;
    }

    fn describe(&self, text: &str) -> Option<String> {
        let Finds { count, first_key } = self;
        (*count > 0).then(|| format!("{text} ({count}, such as in {first_key})"))
    }
}

impl<'a> RespWriter<'a> {
    pub(super) fn new(out: &'a mut dyn Write, selects: bool) -> RespWriter<'a> {
        RespWriter {
            out,
            line: Vec::new(),
            commands: Vec::new(),
            selects,
            selected: None,
            entries: Vec::new(),
            field_deadlines: Finds::default(),
            documents: Finds::default(),
            indexes: Finds::default(),
            consumers: Finds::default(),
            own_libraries: Finds::default(),
            pending_without_entry: Finds::default(),
        }
    }

    /// What not every target accepts. `redis-cli` counts the errors.
    pub(super) fn notes(&self) -> Vec<String> {
        let notes = [
            self.field_deadlines.describe(
                "deadlines of fields need Redis 7.4 or Valkey 9; older servers report errors, and \
                 keep these fields forever",
            ),
            self.documents.describe("documents need Redis 8, or a server with a JSON module"),
            self.indexes
                .describe("indexes need the search of Redis 8, which has them in database 0"),
            self.consumers.describe("the idle times of consumers start again"),
        ];
        notes.into_iter().flatten().collect()
    }

    /// What no command of Redis can create.
    pub(super) fn left_out(&self) -> Vec<String> {
        let lines = [
            self.own_libraries
                .describe("libraries that belong to one user, because Redis shares all"),
            self.pending_without_entry
                .describe("pending entries that their stream no longer contains"),
        ];
        lines.into_iter().flatten().collect()
    }

    fn select(&mut self, db: u8) {
        if self.selects && self.selected.replace(db) != Some(db) {
            self.push(words(&format!("SELECT {db}")));
        }
    }

    fn push(&mut self, command: impl IntoIterator<Item = Bytes>) {
        Value::Array(command.into_iter().map(Value::Bulk).collect())
            .write(Protocol::Resp2, &mut self.commands);
    }

    /// `name` and `options` are plain words. The user's bytes are between them.
    fn command(&mut self, name: &str, key: &Key, names: &[Bytes], options: &str) {
        self.push(
            words(name).chain([key.to_bytes()]).chain(names.iter().cloned()).chain(words(options)),
        );
    }

    fn convert(&mut self, line: &[u8]) -> anyhow::Result<()> {
        if line.starts_with(Index::LINE_START) {
            let Index { space, name, arguments, aliases } = Index::from_json(line)?;
            self.indexes.add(&Key::in_space(space, name.clone())?);
            self.select(space.number());
            self.push(words("FT.CREATE").chain([name.clone()]).chain(arguments));
            for alias in aliases {
                self.push(words("FT.ALIASUPDATE").chain([alias, name.clone()]));
            }
            return Ok(());
        }
        let line: Line = serde_json::from_slice(line)?;
        let field = |name, text, base64| bytes_from_field(name, text, base64).map_err(Error::msg);
        if line.library.contains('@') {
            self.own_libraries.add(&Key::new(line.library)?);
            return Ok(());
        }
        if let Some(code) = field("code", line.code, line.code_b64)? {
            self.push(words("FUNCTION LOAD REPLACE").chain([code.into()]));
            return Ok(());
        }
        let key = &Key::in_space(
            Space::decode(line.db)?,
            field("key", line.key, line.key_b64)?.context("missing key")?,
        )?;
        self.select(line.db);
        let value = field("value", line.value, line.value_b64)?;
        let is_document = line.r#type == ValueType::Json.name();
        if !is_document && let Some(value) = value {
            self.command(
                "SET",
                key,
                &[value.into()],
                &line.expires_at_ms.map_or_else(String::new, |ms| format!("PXAT {ms}")),
            );
            return Ok(());
        }
        // The same export can then run again.
        if line.part <= 1 {
            self.command("DEL", key, &[], "");
            self.entries.clear();
        }
        if is_document {
            self.documents.add(key);
            self.command(
                "JSON.SET",
                key,
                &["$".into(), value.context("missing value")?.into()],
                "",
            );
        } else {
            let value_type = parse_collection_type(&line.r#type).map_err(Error::msg)?;
            let items = parse_items(value_type, line.items.context("missing items")?.get())
                .map_err(Error::msg)?;
            self.add_items(key, value_type, items);
        }
        if let Some(ms) = line.expires_at_ms.filter(|_| !line.more) {
            self.command("PEXPIREAT", key, &[], &ms.to_string());
        }
        Ok(())
    }

    fn add_items(&mut self, key: &Key, value_type: ValueType, items: Vec<Item>) {
        let mut plain = Vec::new();
        for item in items {
            match item {
                Item::Stream(item) => self.add_to_stream(key, item),
                // With two commands, an older server at least gets the field.
                Item::Hash { field, value, expires_at_ms: Some(ms) } => {
                    self.field_deadlines.add(key);
                    self.command("HSET", key, &[field.clone(), value], "");
                    self.command(
                        "HPEXPIREAT",
                        key,
                        &Vec::from_iter(words(&format!("{ms} FIELDS 1")).chain([field])),
                        "",
                    );
                }
                item => plain.push(item),
            }
        }
        for command in add_commands(&key.to_bytes(), value_type, &plain) {
            self.push(command);
        }
    }

    fn add_to_stream(&mut self, key: &Key, item: StreamItem) {
        match item {
            StreamItem::Entry { id, fields } => {
                self.entries.push(id);
                let fields = fields.into_iter().flat_map(<[Bytes; 2]>::from);
                self.command(
                    "XADD",
                    key,
                    &Vec::from_iter(words(&id.to_string()).chain(fields)),
                    "",
                );
            }
            StreamItem::State { last_id, max_deleted_id, entries_added } => {
                if self.entries.is_empty() {
                    self.command("XGROUP CREATE", key, &[], "new 0 MKSTREAM");
                    self.command("XGROUP DESTROY", key, &[], "new");
                }
                self.command(
                    "XSETID",
                    key,
                    &[],
                    &format!(
                        "{last_id} ENTRIESADDED {entries_added} MAXDELETEDID {max_deleted_id}"
                    ),
                );
            }
            StreamItem::Group { name, last_id, entries_read } => {
                let read =
                    entries_read.map_or_else(String::new, |count| format!("ENTRIESREAD {count}"));
                self.command("XGROUP CREATE", key, &[name], &format!("{last_id} {read}"));
            }
            StreamItem::Consumer { group, name, .. } => {
                self.consumers.add(key);
                self.command("XGROUP CREATECONSUMER", key, &[group, name], "");
            }
            StreamItem::Pending { id, .. } if self.entries.binary_search(&id).is_err() => {
                self.pending_without_entry.add(key)
            }
            StreamItem::Pending { group, id, consumer, delivered_ms, deliveries } => {
                self.command(
                    "XCLAIM",
                    key,
                    &[group, consumer],
                    &format!("0 {id} TIME {delivered_ms} RETRYCOUNT {deliveries} FORCE JUSTID"),
                );
            }
        }
    }
}

impl Write for RespWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            self.line.extend_from_slice(piece);
            if piece.ends_with(b"\n") {
                let line = std::mem::take(&mut self.line);
                self.convert(&line).map_err(io::Error::other)?;
            }
        }
        self.out.write_all(&std::mem::take(&mut self.commands))?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
