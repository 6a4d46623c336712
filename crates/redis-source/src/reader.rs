//! Reads keys from one server. Each `ask_*` queues commands, and its partner takes their replies.

use crate::Mode;
use crate::cluster_nodes::Redirect;
use crate::connection::Connection;
use crate::probe::Abilities;
use crate::spool::Spool;
use bytes::Bytes;
use flotilla_api::http::{EXPIRES_AT_MS_MAX, parse_document};
use flotilla_api::redis::Value;
use flotilla_commands::transfer::{Cursor, Item};
use flotilla_console::clock;
use flotilla_types::{Key, ValueType};

const FIRST_PAGE_ITEMS: usize = 128;
const PAGE_ITEMS_MAX: usize = 2_000;
const PAGE_BYTES: usize = 1 << 20;
const REPETITIONS_MAX: usize = 3;

pub struct Reader<'a> {
    pub(super) redis: &'a mut Connection,
    pub(super) abilities: Abilities,
    pub(super) mode: Mode,
    pub(super) needs_asking: bool,
}

/// The result of reading a key.
pub type Found = Result<Entry, Miss>;

pub struct Entry {
    pub content: Content,
    pub expires_at_ms: Option<u64>,
}

pub enum Content {
    String(Bytes),
    /// Checked JSON text.
    Document(Bytes),
    /// A collection that fits into its first page.
    Items(ValueType, Vec<Item>),
    Spooled(Box<Spool>),
}

pub enum Miss {
    Absent,
    /// It has more pages, or has changed during the read.
    Incomplete,
    Redirected(Redirect),
    Unreadable(String),
}

/// The outer error is a failure of the connection or of a temporary file.
type Read<T> = anyhow::Result<Result<T, Miss>>;

impl Reader<'_> {
    fn queue(&mut self, words: &[impl AsRef<[u8]>]) {
        if self.needs_asking {
            self.redis.queue_ignoring_reply("ASKING");
        }
        self.redis.queue(words);
    }

    pub(super) async fn run(&mut self, words: &[impl AsRef<[u8]>]) -> anyhow::Result<Value> {
        self.queue(words);
        self.redis.reply().await
    }

    pub fn ask_type(&mut self, key: &[u8]) {
        self.queue(&[b"TYPE", key]);
    }

    pub async fn value_type(&mut self, key: &Bytes) -> Read<ValueType> {
        let name = match self.redis.reply().await? {
            Value::Line(name) if name == "none" => return Ok(Err(Miss::Absent)),
            Value::Line(name) => name,
            Value::Error(error) => return Ok(Err(Miss::of(error))),
            _ => return Ok(Err(Miss::unexpected("TYPE"))),
        };
        if let Err(error) = Key::new(key.clone()) {
            return Ok(Err(Miss::Unreadable(error.to_string())));
        }
        let unsupported = || format!("its type {} is not supported", name.escape_ascii());
        Ok(ValueType::from_redis_name(&name).ok_or_else(|| Miss::Unreadable(unsupported())))
    }

    pub fn ask_first_page(&mut self, key: &Bytes, value_type: ValueType) {
        match Cursor::start(value_type) {
            Some(cursor) => self.queue(&cursor.command(key, FIRST_PAGE_ITEMS)),
            None if value_type == ValueType::Json => self.queue(&[b"JSON.GET", &key[..]]),
            None => self.queue(&[b"GET", &key[..]]),
        }
        self.ask_deadline(key);
    }

    pub async fn first_page(&mut self, value_type: ValueType, asked_ms: u64) -> Read<Entry> {
        let content = match (Cursor::start(value_type), self.redis.reply().await?) {
            (_, Value::Error(error)) => Err(Miss::of(error)),
            (None, Value::Bulk(text)) if value_type == ValueType::Json => {
                let checked = parse_document(&text, usize::MAX);
                checked.map(Content::Document).map_err(|problem| Miss::Unreadable(problem.detail))
            }
            (None, Value::Bulk(value)) => Ok(Content::String(value)),
            (None, Value::Null) => Err(Miss::Absent),
            (None, _) if value_type == ValueType::Json => Err(Miss::unexpected("JSON.GET")),
            (None, _) => Err(Miss::unexpected("GET")),
            (Some(cursor), reply) => {
                match advance(cursor, &reply, FIRST_PAGE_ITEMS) {
                    Err(miss) => Err(miss),
                    // The hashes and sets of a batch stay in memory until their deadlines are read.
                    Ok((items, None)) if bytes_of(&items) > PAGE_BYTES => Err(Miss::Incomplete),
                    Ok((items, None)) => Ok(Content::Items(value_type, items)),
                    Ok((_, Some(_))) => Err(Miss::Incomplete),
                }
            }
        };
        self.with_deadline(content, asked_ms).await
    }

    /// Reads a key of any size. No reply may be outstanding.
    pub async fn read_alone(&mut self, key: &Bytes) -> Read<Entry> {
        for _ in 0..REPETITIONS_MAX {
            match self.read_once(key).await? {
                Err(Miss::Incomplete) => {}
                found => return Ok(found),
            }
        }
        self.read_once(key).await
    }

    async fn read_once(&mut self, key: &Bytes) -> Read<Entry> {
        self.ask_type(key);
        let content = match self.value_type(key).await? {
            Err(miss) => return Ok(Err(miss)),
            Ok(whole @ (ValueType::String | ValueType::Json)) => {
                self.ask_first_page(key, whole);
                return self.first_page(whole, clock::now().0).await;
            }
            // A write shifts the ranks, so pages could miss items that it has not touched.
            Ok(ranked @ (ValueType::List | ValueType::SortedSet)) if self.mode == Mode::Once => {
                self.read_unchanged(key, ranked).await?
            }
            Ok(value_type) => self.read_pages(key, value_type).await?,
        };
        self.ask_deadline(key);
        self.with_deadline(content, clock::now().0).await
    }

    async fn read_unchanged(&mut self, key: &Bytes, value_type: ValueType) -> Read<Content> {
        if let Value::Error(error) = self.run(&[b"WATCH", &key[..]]).await? {
            return Ok(Err(Miss::of(error)));
        }
        let content = self.read_pages(key, value_type).await?;
        self.redis.call(&["MULTI"]).await?;
        self.redis.queue(&["EXEC"]);
        Ok(match self.redis.reply().await? {
            Value::Array(_) => content,
            Value::Error(error) => Err(Miss::of(error)),
            _ => content.and(Err(Miss::Incomplete)),
        })
    }

    async fn read_pages(&mut self, key: &Bytes, value_type: ValueType) -> Read<Content> {
        let mut spool = Spool::new(value_type);
        let mut next = Cursor::start(value_type);
        let mut count = FIRST_PAGE_ITEMS;
        while let Some(cursor) = next {
            let page = match self.run(&cursor.command(key, count)).await? {
                Value::Error(error) => Err(Miss::of(error)),
                reply => advance(cursor, &reply, count),
            };
            let (items, rest) = match page {
                Ok(page) => page,
                Err(miss) => return Ok(Err(miss)),
            };
            let items = if self.needs_item_deadlines(&items) {
                self.ask_item_deadlines(key, &items);
                match self.with_item_deadlines(items).await? {
                    Ok(items) => items,
                    Err(miss) => return Ok(Err(miss)),
                }
            } else {
                items
            };
            if let Some(fitting) = (PAGE_BYTES * items.len()).checked_div(spool.add(&items)?) {
                count = fitting.clamp(1, PAGE_ITEMS_MAX);
            }
            next = rest;
        }
        Ok(Ok(Content::Spooled(spool)))
    }

    pub fn needs_item_deadlines(&self, items: &[Item]) -> bool {
        match items.first() {
            Some(Item::Hash { .. }) => self.abilities.has_field_deadlines,
            Some(Item::Set { .. }) => self.abilities.has_member_deadlines,
            _ => false,
        }
    }

    pub fn ask_item_deadlines(&mut self, key: &[u8], items: &[Item]) {
        let [command, keyword] = deadline_command(items);
        let count = items.len().to_string();
        let mut words = vec![command.as_bytes(), key, keyword.as_bytes(), count.as_bytes()];
        words.extend(items.iter().filter_map(|item| match item {
            Item::Hash { field: name, .. } | Item::Set { member: name } => Some(&name[..]),
            _ => None,
        }));
        self.queue(&words);
    }

    /// Drops the items that have expired since they were read.
    pub async fn with_item_deadlines(&mut self, items: Vec<Item>) -> Read<Vec<Item>> {
        let [command, _] = deadline_command(&items);
        let deadlines = match self.redis.reply().await? {
            Value::Array(deadlines) if deadlines.len() == items.len() => deadlines,
            Value::Error(error) => return Ok(Err(Miss::of(error))),
            _ => return Ok(Err(Miss::unexpected(command))),
        };
        let mut remaining = Vec::new();
        for (mut item, deadline) in items.into_iter().zip(deadlines) {
            match (&mut item, deadline) {
                (_, Value::Integer(-2)) => continue,
                (_, Value::Integer(-1)) => {}
                (Item::Hash { expires_at_ms, .. }, Value::Integer(ms @ 0..)) => {
                    *expires_at_ms = Some(EXPIRES_AT_MS_MAX.min(ms as u64));
                }
                (Item::Set { .. }, Value::Integer(0..)) => {
                    let reason = "it has members with a TTL, which a set of Flotilla cannot have";
                    return Ok(Err(Miss::Unreadable(reason.to_owned())));
                }
                _ => return Ok(Err(Miss::unexpected(command))),
            }
            remaining.push(item);
        }
        Ok(Ok(remaining))
    }

    fn ask_deadline(&mut self, key: &[u8]) {
        self.queue(&[self.key_deadline_command().as_bytes(), key]);
    }

    fn key_deadline_command(&self) -> &'static str {
        if self.abilities.has_exact_deadlines { "PEXPIRETIME" } else { "PTTL" }
    }

    /// The key may have expired or moved since its content was read.
    async fn with_deadline(
        &mut self,
        content: Result<Content, Miss>,
        asked_ms: u64,
    ) -> Read<Entry> {
        let start_ms = if self.abilities.has_exact_deadlines { 0 } else { asked_ms };
        let expires_at_ms = match self.redis.reply().await? {
            Value::Integer(-2) => return Ok(Err(Miss::Absent)),
            Value::Integer(-1) => None,
            Value::Integer(ms @ 0..) => Some(EXPIRES_AT_MS_MAX.min(start_ms + ms as u64)),
            Value::Error(error) => return Ok(Err(Miss::of(error))),
            _ => return Ok(Err(Miss::unexpected(self.key_deadline_command()))),
        };
        Ok(content.map(|content| Entry { content, expires_at_ms }))
    }
}

impl Miss {
    fn unexpected(command: &str) -> Miss {
        Miss::Unreadable(format!("unexpected reply to {command}"))
    }

    fn of(error: String) -> Miss {
        let changes = ["WRONGTYPE", "NOGROUP", "ERR no such key", "Existing key has wrong"];
        if changes.iter().any(|start| error.starts_with(start)) {
            return Miss::Incomplete;
        }
        Redirect::of(&error).map_or(Miss::Unreadable(error), Miss::Redirected)
    }
}

fn advance(
    cursor: Cursor,
    reply: &Value,
    count: usize,
) -> Result<(Vec<Item>, Option<Cursor>), Miss> {
    cursor.clone().advance(reply, count, clock::now().0).map_err(|_| {
        let command = cursor.command(&Bytes::new(), count);
        Miss::unexpected(&String::from_utf8_lossy(&command[0]))
    })
}

/// The command that reads the deadlines of these items, and the word before their number.
fn deadline_command(items: &[Item]) -> [&'static str; 2] {
    match items.first() {
        Some(Item::Set { .. }) => ["SPEXPIRETIME", "MEMBERS"],
        _ => ["HPEXPIRETIME", "FIELDS"],
    }
}

/// Only of a hash or a set.
fn bytes_of(items: &[Item]) -> usize {
    let bytes = |item: &Item| match item {
        Item::Hash { field, value, .. } => field.len() + value.len(),
        Item::Set { member } => member.len(),
        _ => 0,
    };
    items.iter().map(bytes).sum()
}
