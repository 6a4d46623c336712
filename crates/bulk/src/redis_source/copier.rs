//! Copies keys from Redis into an import.
//!
//! Strings and small collections need two round trips for a whole batch. A larger collection is
//! read alone into a temporary file, so the speed of the cluster does not lengthen that read.

use super::Connection;
use crate::import::{Import, Kind, Put, describe_key};
use crate::part::{Part, Splitter};
use anyhow::{Context, bail};
use bytes::Bytes;
use flotilla_api::http::EXPIRES_AT_MS_MAX;
use flotilla_api::redis::Value;
use flotilla_commands::stream::StreamItem;
use flotilla_commands::transfer::{Cursor, Item, write_items};
use flotilla_types::{Key, Space, ValueType};
use indicatif::ProgressBar;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Seek, Write};
use std::time::{SystemTime, UNIX_EPOCH};
use tempfile::SpooledTempFile;

/// Redis keeps the replies for this many keys until they are read.
pub const BATCH_KEYS: usize = 128;
const FIRST_PAGE_ITEMS: usize = 128;
const PAGE_ITEMS_MAX: usize = 2_000;
const PAGE_BYTES: usize = 1 << 20;
const SPOOL_MEMORY_BYTES: usize = 32 << 20;
const REPETITIONS_MAX: usize = 3;

/// A database of Redis, and the one that gets its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Route {
    pub source: u32,
    pub target: Space,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mode {
    Once,
    /// The caller copies each changed key again. An absent key is deleted from the cluster.
    Follow,
}

pub struct Copier {
    pub redis: Connection,
    pub import: Import,
    mode: Mode,
    /// `PEXPIRETIME`, which needs Redis 7. Otherwise deadlines follow from `PTTL` and our clock.
    has_exact_deadlines: bool,
    /// With the reason.
    left_out: BTreeMap<(Route, Bytes), String>,
    /// Whether the copy of each stream has groups.
    streams: BTreeMap<(Route, Bytes), bool>,
}

enum Found {
    Absent,
    String(Bytes),
    Collection(Box<Spool>),
    /// It has more pages, or has changed during the read.
    Incomplete,
    Unreadable(String),
}

/// The parts of a collection.
struct Spool {
    splitter: Splitter,
    file: SpooledTempFile,
    /// The parts in the file, with their sizes.
    parts: Vec<(Part, usize)>,
    groups: BTreeSet<Bytes>,
}

impl Copier {
    /// # Errors
    /// If the connection fails.
    pub async fn new(mut redis: Connection, import: Import, mode: Mode) -> anyhow::Result<Copier> {
        redis.queue(&["PEXPIRETIME", "key"]);
        let has_exact_deadlines = matches!(redis.reply().await?, Value::Integer(_));
        Ok(Copier {
            redis,
            import,
            mode,
            has_exact_deadlines,
            left_out: BTreeMap::new(),
            streams: BTreeMap::new(),
        })
    }

    /// # Errors
    /// If Redis or the cluster fails.
    pub async fn copy_database(&mut self, route: Route, bar: &ProgressBar) -> anyhow::Result<()> {
        self.redis.select(route.source).await?;
        let mut cursor = Bytes::from("0");
        loop {
            let (keys, next) = self.redis.scan(&cursor).await?;
            for batch in keys.chunks(BATCH_KEYS) {
                self.copy_keys(route, batch).await?;
                bar.inc(batch.len() as u64);
            }
            if next == "0" {
                return Ok(());
            }
            cursor = next;
        }
    }

    /// Copies up to [`BATCH_KEYS`] keys.
    ///
    /// # Errors
    /// If Redis or the cluster fails.
    pub async fn copy_keys(&mut self, route: Route, keys: &[Bytes]) -> anyhow::Result<()> {
        self.redis.select(route.source).await?;
        for key in keys {
            self.redis.queue(&[b"TYPE", &key[..]]);
        }
        let mut typed = Vec::new();
        for key in keys {
            match type_of(self.redis.reply().await?, key) {
                Ok(value_type) => typed.push((key, value_type)),
                Err(found) => self.store(route, key, found, None).await?,
            }
        }
        for (key, value_type) in &typed {
            match Cursor::start(*value_type) {
                Some(cursor) => self.redis.queue(&cursor.command(key, FIRST_PAGE_ITEMS)),
                None => self.redis.queue(&[b"GET", &key[..]]),
            }
            self.ask_deadline(key);
        }
        let asked_ms = now_ms();
        let mut incomplete = Vec::new();
        for (key, value_type) in typed {
            let found = first_page(value_type, self.redis.reply().await?)?;
            match self.with_deadline(found, asked_ms).await? {
                (Found::Incomplete, _) => incomplete.push(key),
                (found, deadline) => self.store(route, key, found, deadline).await?,
            }
        }
        for key in incomplete {
            self.copy_alone(route, key).await?;
        }
        Ok(())
    }

    /// Copies the streams that have or had consumer groups, whose changes Redis does not report.
    ///
    /// # Errors
    /// If Redis or the cluster fails.
    pub async fn copy_groups(&mut self) -> anyhow::Result<()> {
        for ((route, key), had_groups) in self.streams.clone() {
            self.redis.select(route.source).await?;
            self.redis.queue(&[b"XINFO", &b"GROUPS"[..], &key]);
            let has_groups = self.redis.reply().await? != Value::Array(Vec::new());
            if has_groups || had_groups {
                self.copy_alone(route, &key).await?;
            }
        }
        Ok(())
    }

    /// # Errors
    /// If Redis fails.
    pub async fn has_key(&mut self, route: Route, key: &[u8]) -> anyhow::Result<bool> {
        self.redis.select(route.source).await?;
        Ok(self.redis.call(&[b"EXISTS", key]).await? != Value::Integer(0))
    }

    /// One line for each key that was not copied.
    pub fn left_out(&self) -> impl Iterator<Item = String> {
        let keys = self.left_out.iter();
        keys.map(|((route, key), reason)| format!("{}: {reason}", describe_key(route.target, key)))
    }

    async fn copy_alone(&mut self, route: Route, key: &Bytes) -> anyhow::Result<()> {
        for _ in 0..=REPETITIONS_MAX {
            let found = self.read_alone(key).await?;
            self.ask_deadline(key);
            let (found, deadline) = self.with_deadline(found, now_ms()).await?;
            if !matches!(found, Found::Incomplete) {
                return self.store(route, key, found, deadline).await;
            }
        }
        self.store(route, key, Found::Incomplete, None).await
    }

    async fn read_alone(&mut self, key: &Bytes) -> anyhow::Result<Found> {
        self.redis.queue(&[b"TYPE", &key[..]]);
        let value_type = match type_of(self.redis.reply().await?, key) {
            Ok(value_type) => value_type,
            Err(found) => return Ok(found),
        };
        match value_type {
            ValueType::String => {
                self.redis.queue(&[b"GET", &key[..]]);
                first_page(value_type, self.redis.reply().await?)
            }
            // A write shifts the ranks, so pages could miss items that it has not touched.
            ValueType::List | ValueType::SortedSet if self.mode == Mode::Once => {
                self.redis.call(&[b"WATCH", &key[..]]).await?;
                let found = self.read_pages(key, value_type).await?;
                self.redis.call(&["MULTI"]).await?;
                let is_unchanged = matches!(self.redis.call(&["EXEC"]).await?, Value::Array(_));
                Ok(if is_unchanged { found } else { Found::Incomplete })
            }
            _ => self.read_pages(key, value_type).await,
        }
    }

    async fn read_pages(&mut self, key: &Bytes, value_type: ValueType) -> anyhow::Result<Found> {
        let mut spool = Spool::new(value_type);
        let mut next = Cursor::start(value_type);
        let mut count = FIRST_PAGE_ITEMS;
        while let Some(cursor) = next {
            self.redis.queue(&cursor.command(key, count));
            let (items, rest) = match self.redis.reply().await? {
                Value::Error(error) => return Ok(refusal(error)),
                reply => cursor.advance(&reply, count, now_ms())?,
            };
            if let Some(fitting) = (PAGE_BYTES * items.len()).checked_div(spool.add(&items)?) {
                count = fitting.clamp(1, PAGE_ITEMS_MAX);
            }
            next = rest;
        }
        Ok(Found::Collection(spool))
    }

    fn ask_deadline(&mut self, key: &[u8]) {
        let name = if self.has_exact_deadlines { "PEXPIRETIME" } else { "PTTL" };
        self.redis.queue(&[name.as_bytes(), key]);
    }

    /// Reads the reply to `ask_deadline`. The key may have expired since its content was read.
    async fn with_deadline(
        &mut self,
        found: Found,
        asked_ms: u64,
    ) -> anyhow::Result<(Found, Option<u64>)> {
        let start_ms = if self.has_exact_deadlines { 0 } else { asked_ms };
        Ok(match self.redis.reply().await? {
            Value::Integer(-2) => (Found::Absent, None),
            Value::Integer(-1) => (found, None),
            Value::Integer(ms @ 0..) => (found, Some(EXPIRES_AT_MS_MAX.min(start_ms + ms as u64))),
            Value::Error(error) => (Found::Unreadable(error), None),
            _ => bail!("unexpected reply to a request for a deadline"),
        })
    }

    async fn store(
        &mut self,
        route: Route,
        key: &Bytes,
        found: Found,
        expires_at_ms: Option<u64>,
    ) -> anyhow::Result<()> {
        let name = (route, key.clone());
        self.left_out.remove(&name);
        self.streams.remove(&name);
        let put = |kind, value| Put {
            space: route.target,
            key: key.to_vec(),
            kind,
            value,
            expires_at_ms,
            ..Put::default()
        };
        match found {
            Found::Absent if self.mode == Mode::Once || Key::new(key.clone()).is_err() => {}
            Found::Absent => self.import.write(put(Kind::Delete, Vec::new())).await?,
            Found::String(value) => self.import.write(put(Kind::String, value.into())).await?,
            Found::Collection(mut spool) => {
                spool.file.rewind()?;
                for (part, bytes) in spool.parts {
                    let mut json = vec![0; bytes];
                    spool.file.read_exact(&mut json).context("cannot read a temporary file")?;
                    self.import.write(put(Kind::Items(part), json)).await?;
                }
                let (part, json) = spool.splitter.finish();
                self.import.write(put(Kind::Items(part), json)).await?;
                if part.value_type == ValueType::Stream && self.mode == Mode::Follow {
                    self.streams.insert(name, !spool.groups.is_empty());
                }
            }
            Found::Incomplete => {
                let reason = "it keeps changing: stop its writers, or use --follow";
                self.left_out.insert(name, reason.to_owned());
            }
            Found::Unreadable(reason) => {
                self.left_out.insert(name, reason);
            }
        }
        Ok(())
    }
}

impl Spool {
    fn new(value_type: ValueType) -> Box<Spool> {
        Box::new(Spool {
            splitter: Splitter::new(value_type),
            file: SpooledTempFile::new(SPOOL_MEMORY_BYTES),
            parts: Vec::new(),
            groups: BTreeSet::new(),
        })
    }

    /// Returns the size of the items.
    fn add(&mut self, items: &[Item]) -> anyhow::Result<usize> {
        let mut bytes = 0;
        let mut json = Vec::new();
        for item in items {
            match item {
                Item::Stream(StreamItem::Group { name, .. }) => {
                    self.groups.insert(name.clone());
                }
                // The group was created during the read.
                Item::Stream(StreamItem::Pending { group, .. }) if !self.groups.contains(group) => {
                    continue;
                }
                _ => {}
            }
            json.clear();
            write_items(&mut json, std::slice::from_ref(item));
            bytes += json.len();
            if let Some((part, items)) = self.splitter.push(&json) {
                self.file.write_all(&items).context("cannot write a temporary file in $TMPDIR")?;
                self.parts.push((part, items.len()));
            }
        }
        Ok(bytes)
    }
}

/// The error is the result for a key that needs no further read.
fn type_of(reply: Value, key: &Bytes) -> Result<ValueType, Found> {
    let name = match reply {
        Value::Line(name) if name == "none" => return Err(Found::Absent),
        Value::Line(name) => name,
        Value::Error(error) => return Err(Found::Unreadable(error)),
        _ => return Err(Found::Unreadable("unexpected reply to TYPE".to_owned())),
    };
    Key::new(key.clone()).map_err(|error| Found::Unreadable(error.to_string()))?;
    ValueType::from_name(&name).ok_or_else(|| {
        Found::Unreadable(format!("its type {} is not supported", name.escape_ascii()))
    })
}

fn first_page(value_type: ValueType, reply: Value) -> anyhow::Result<Found> {
    Ok(match (Cursor::start(value_type), reply) {
        (_, Value::Error(error)) => refusal(error),
        (None, Value::Bulk(value)) => Found::String(value),
        (None, Value::Null) => Found::Absent,
        (None, _) => bail!("unexpected reply to GET"),
        (Some(cursor), reply) => match cursor.advance(&reply, FIRST_PAGE_ITEMS, now_ms())? {
            (items, None) if items.is_empty() => Found::Absent,
            (items, None) => {
                let mut spool = Spool::new(value_type);
                spool.add(&items)?;
                Found::Collection(spool)
            }
            (_, Some(_)) => Found::Incomplete,
        },
    })
}

fn refusal(error: String) -> Found {
    let changes = ["WRONGTYPE", "NOGROUP", "ERR no such key"];
    let has_changed = changes.iter().any(|start| error.starts_with(start));
    if has_changed { Found::Incomplete } else { Found::Unreadable(error) }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
}
