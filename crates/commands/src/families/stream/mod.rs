//! Streams and their consumer groups.
//!
//! A stream is a collection with five trees: the entries by id, and four for its groups (see
//! `groups`). Its [`State`] is in the head. So each part may be larger than memory, and each count
//! is a difference of two ranks. docs/internals/formats.md has the bytes.

mod delete;
mod edit;
mod group_admin;
mod groups;
mod id;
mod info;
mod lag;
mod pending;
mod read;
mod references;
mod restore;
mod table;
#[cfg(test)]
mod tests;

pub use id::StreamId;
pub use read::StreamRead;
pub use restore::{StreamItem, restore_command};
pub(crate) use table::COMMANDS;

use crate::error_kind::THE_LIMIT_IS;
use crate::tree::{Collection, Direction, Head, Item, Tree, gather};
use crate::{Context, Stop};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{Key, Tag, ValueType};
use id::NewId;
use std::ops::{Range, RangeInclusive};

const ENTRIES: Tree = Tree(0);
const ALL_IDS: RangeInclusive<StreamId> = StreamId::ZERO..=StreamId::MAX;
/// In an entry, this length is followed by the real one, in four bytes.
const LONG_WORD: u8 = u8::MAX;

/// Changes take effect with [`Stream::save`].
struct Stream {
    trees: Collection,
    state: State,
}

#[derive(Default, BorshSerialize, BorshDeserialize)]
struct State {
    /// Of the first entry, or zero.
    first_id: StreamId,
    /// No entry has a higher id.
    last_id: StreamId,
    /// By `XDEL`. Trimming does not count.
    max_deleted_id: StreamId,
    entries_added: u64,
    /// For the next group or consumer.
    next_number: u64,
}

struct Entry {
    id: StreamId,
    /// Fields and values, alternating.
    words: Vec<Bytes>,
}

impl Entry {
    fn reply(self) -> Value {
        let words = self.words.into_iter().map(Value::Bulk).collect();
        Value::Array(vec![Value::bulk(self.id), Value::Array(words)])
    }

    fn decode(item: Item) -> Option<Entry> {
        let mut words = Vec::new();
        let mut rest = &item.value[..];
        while let Some((&first, after)) = rest.split_first() {
            let (length, after) = if first == LONG_WORD {
                let (length, after) = after.split_first_chunk()?;
                (u32::from_le_bytes(*length) as usize, after)
            } else {
                (usize::from(first), after)
            };
            words.push(item.value.slice_ref(after.get(..length)?));
            rest = &after[length..];
        }
        Some(Entry { id: StreamId::from_key(&item.key)?, words })
    }

    fn encode(words: &[Bytes]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(words.iter().map(|word| word.len() + 5).sum());
        for word in words {
            if word.len() < usize::from(LONG_WORD) {
                bytes.push(word.len() as u8);
            } else {
                bytes.push(LONG_WORD);
                bytes.extend((word.len() as u32).to_le_bytes());
            }
            bytes.extend_from_slice(word);
        }
        bytes
    }
}

impl Stream {
    fn new(key: &Key) -> Stream {
        Stream { trees: Collection::new(key, ValueType::Stream), state: State::default() }
    }

    fn open(cx: &mut Context, key: &Key) -> Result<Option<Stream>, Stop> {
        let Some(trees) = Collection::open(cx, key, ValueType::Stream)? else { return Ok(None) };
        let state = borsh::from_slice(trees.metadata()).map_err(|_| trees.damaged())?;
        Ok(Some(Stream { trees, state }))
    }

    fn open_existing(cx: &mut Context, key: &Key) -> Result<Stream, Stop> {
        Stream::open(cx, key)?.ok_or_else(Stop::no_such_key)
    }

    /// Writes nothing if nothing has changed.
    fn save(mut self, cx: &mut Context) -> Result<(), Stop> {
        self.trees.set_metadata(encode(&self.state).into());
        self.trees.purge(cx, groups::INDEX)?;
        self.trees.save(cx)
    }

    fn len(&self) -> u64 {
        self.trees.len(ENTRIES)
    }

    /// The ranks of the entries with these ids.
    fn ranks(&self, cx: &mut Context, ids: RangeInclusive<StreamId>) -> Result<Range<u64>, Stop> {
        let start = self.rank(cx, *ids.start())?;
        let end = ids.end().next().map_or(Ok(self.len()), |after| self.rank(cx, after))?;
        Ok(start..end.max(start))
    }

    /// Counts the entries below `id`. A reader that has caught up needs no page for this.
    fn rank(&self, cx: &mut Context, id: StreamId) -> Result<u64, Stop> {
        if id <= self.state.first_id {
            Ok(0)
        } else if id > self.state.last_id {
            Ok(self.len())
        } else {
            self.trees.rank(cx, ENTRIES, &id.to_key())
        }
    }

    fn entries(&self, cx: &mut Context, ranks: Range<u64>) -> Result<Vec<Entry>, Stop> {
        let items = self.trees.items(cx, ENTRIES, ranks)?;
        gather(items, |item| self.decode_entry(cx, item))
    }

    fn decode_entry(&self, cx: &mut Context, item: Item) -> Result<Entry, Stop> {
        let entry = self.intact(Entry::decode(item))?;
        cx.hold(entry.words.len() * (size_of::<Bytes>() + size_of::<Value>()))?;
        cx.charge(entry.words.len())?;
        Ok(entry)
    }

    fn entries_after(
        &self,
        cx: &mut Context,
        id: StreamId,
        count: u64,
    ) -> Result<Vec<Entry>, Stop> {
        let Some(start) = id.next() else { return Ok(Vec::new()) };
        let mut ranks = self.ranks(cx, start..=StreamId::MAX)?;
        self.entries(cx, Direction::Forward.take(&mut ranks, count))
    }

    fn entry(&self, cx: &mut Context, id: StreamId) -> Result<Option<Entry>, Stop> {
        let key = Bytes::copy_from_slice(&id.to_key());
        let value = self.trees.get(cx, ENTRIES, &key)?;
        value.map(|value| self.decode_entry(cx, Item { key, value })).transpose()
    }

    fn contains(&self, cx: &mut Context, id: StreamId) -> Result<bool, Stop> {
        Ok(self.trees.find(cx, ENTRIES, &id.to_key())?.is_found)
    }

    fn last_entry(&self, cx: &mut Context) -> Result<Option<Entry>, Stop> {
        Ok(self.entries(cx, self.len().saturating_sub(1)..self.len())?.pop())
    }

    fn append(&mut self, cx: &mut Context, id: NewId, words: &[Bytes]) -> Result<StreamId, Stop> {
        let id = id.choose(self.state.last_id, now_ms(cx))?;
        let size: usize = words.iter().map(|word| word.len().max(1)).sum();
        let limit = cx.limits().value_bytes_max;
        if size > limit {
            return Err(Stop::error(format_args!(
                "the entry has {size} bytes: {THE_LIMIT_IS} {limit}"
            )));
        }
        self.trees.push(cx, ENTRIES, &id.to_key(), &Entry::encode(words))?;
        if self.len() == 1 {
            self.state.first_id = id;
        }
        self.state.last_id = id;
        self.state.entries_added = self.state.entries_added.saturating_add(1);
        Ok(id)
    }

    /// Must follow a removal of the first entry.
    fn update_first_id(&mut self, cx: &mut Context) -> Result<(), Stop> {
        self.state.first_id = match self.trees.keys(cx, ENTRIES, 0..1)?.pop() {
            Some(key) => self.intact(StreamId::from_key(&key))?,
            None => StreamId::ZERO,
        };
        Ok(())
    }

    fn intact<T>(&self, decoded: Option<T>) -> Result<T, Stop> {
        decoded.ok_or_else(|| self.trees.damaged())
    }
}

fn encode(record: &impl BorshSerialize) -> Vec<u8> {
    borsh::to_vec(record).expect("a vector accepts all bytes")
}

/// The id that `$` stands for. `None` if `head` is not that of a stream.
pub fn last_id(tag: Tag, head: &Bytes) -> Option<StreamId> {
    if tag.value_type != ValueType::Stream {
        return None;
    }
    let state: State = borsh::from_slice(&Head::decode(tag, head).ok()?.metadata).ok()?;
    Some(state.last_id)
}

fn size(ranks: &Range<u64>) -> u64 {
    ranks.end.saturating_sub(ranks.start)
}

fn number(number: u64) -> Value {
    Value::Integer(i64::try_from(number).unwrap_or(i64::MAX))
}

/// An integer that is not negative.
fn unsigned(word: &[u8], if_negative: &str) -> Result<u64, Value> {
    u64::try_from(crate::arguments::integer(word)?).map_err(|_| Value::error(if_negative))
}

fn subcommand_syntax_error(name: &str) -> Stop {
    let (container, subcommand) = name.split_once('|').unwrap_or_default();
    Stop::error(format_args!(
        "unknown subcommand or wrong number of arguments for '{subcommand}'. Try {} HELP.",
        container.to_uppercase()
    ))
}

fn now_ms(cx: &mut Context) -> u64 {
    cx.now_micros() / 1000
}
