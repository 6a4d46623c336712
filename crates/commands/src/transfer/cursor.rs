//! Reads a collection page by page. The caller runs the commands, in RESP2.

use super::{Item, StreamCursor};
use crate::collections::Hash;
use crate::stream::StreamItem;
use crate::{Context, Stop};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{Key, ValueType};
use std::str::FromStr;

/// The position of the next item: the cursor of a scan, or a rank.
#[derive(Clone, Debug, BorshSerialize, BorshDeserialize)]
pub enum Cursor {
    Hash(u64),
    List(u64),
    Set(u64),
    SortedSet(u64),
    Stream(StreamCursor),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the reply does not fit the command")]
pub struct UnexpectedReply;

impl Cursor {
    /// `None` for a string.
    pub fn start(value_type: ValueType) -> Option<Cursor> {
        Some(match value_type {
            ValueType::String | ValueType::Json => return None,
            ValueType::Hash => Cursor::Hash(0),
            ValueType::List => Cursor::List(0),
            ValueType::Set => Cursor::Set(0),
            ValueType::SortedSet => Cursor::SortedSet(0),
            ValueType::Stream => Cursor::Stream(StreamCursor::START),
        })
    }

    /// Runs [`Cursor::command`] and [`Cursor::advance`] on stored rows. Unlike these, it returns
    /// the deadlines of fields, and the same fields at any time.
    pub fn read(
        &self,
        cx: &mut Context,
        key: &Key,
        count: usize,
    ) -> Result<(Vec<Item>, Option<Cursor>), Stop> {
        if let Cursor::Hash(cursor) = self {
            let batch = Hash::open_as_stored(cx, key)?.scan(cx, *cursor, count as u64)?;
            let next = (batch.cursor != 0).then_some(Cursor::Hash(batch.cursor));
            return Ok((batch.items.into_iter().map(Item::of_field).collect(), next));
        }
        match cx.run(&self.command(&key.to_bytes(), count))? {
            error @ Value::Error(_) => Err(error.into()),
            reply => self.clone().advance(&reply, count, cx.now().0).map_err(Stop::error),
        }
    }

    /// The command that reads about `count` items, which must not be 0.
    pub fn command(&self, key: &Bytes, count: usize) -> Vec<Bytes> {
        let last = |first: &u64| first.saturating_add(count as u64 - 1);
        let (name, arguments) = match self {
            Cursor::Hash(cursor) => ("HSCAN", format!("{cursor} COUNT {count}")),
            Cursor::Set(cursor) => ("SSCAN", format!("{cursor} COUNT {count}")),
            Cursor::List(first) => ("LRANGE", format!("{first} {}", last(first))),
            Cursor::SortedSet(first) => ("ZRANGE", format!("{first} {} WITHSCORES", last(first))),
            Cursor::Stream(cursor) => return cursor.command(key, count),
        };
        let arguments = arguments.split(' ').map(|word| word.to_owned().into());
        [name.into(), key.clone()].into_iter().chain(arguments).collect()
    }

    /// The items in the reply to [`Cursor::command`], and the next cursor unless they are the last.
    /// Any page may be empty.
    ///
    /// # Errors
    /// If the reply is an error, or belongs to another command.
    pub fn advance(
        self,
        reply: &Value,
        count: usize,
        now_ms: u64,
    ) -> Result<(Vec<Item>, Option<Cursor>), UnexpectedReply> {
        let next_rank = |first: u64, items: &[Item]| {
            (items.len() >= count).then(|| first.saturating_add(items.len() as u64))
        };
        match self {
            Cursor::Hash(_) => {
                let (next, page) = scan_page(reply)?;
                let items = convert(page, |[field, value]| {
                    Ok(Item::Hash {
                        field: bytes(field)?,
                        value: bytes(value)?,
                        expires_at_ms: None,
                    })
                })?;
                Ok((items, next.map(Cursor::Hash)))
            }
            Cursor::Set(_) => {
                let (next, page) = scan_page(reply)?;
                let items = convert(page, |[member]| Ok(Item::Set { member: bytes(member)? }))?;
                Ok((items, next.map(Cursor::Set)))
            }
            Cursor::List(first) => {
                let items = convert(reply, |[value]| Ok(Item::List { value: bytes(value)? }))?;
                let next = next_rank(first, &items);
                Ok((items, next.map(Cursor::List)))
            }
            Cursor::SortedSet(first) => {
                let items = convert(reply, |[member, score]| {
                    let score =
                        if let Value::Double(score) = score { *score } else { number(score)? };
                    Ok(Item::SortedSet { member: bytes(member)?, score })
                })?;
                let next = next_rank(first, &items);
                Ok((items, next.map(Cursor::SortedSet)))
            }
            Cursor::Stream(cursor) => {
                let (items, mut next) = cursor.advance(reply, now_ms)?;
                // A stream with a fast writer may never return an empty page of entries.
                if items.len() < count && matches!(items.first(), Some(StreamItem::Entry { .. })) {
                    next = Some(StreamCursor::GROUPS);
                }
                Ok((items.into_iter().map(Item::Stream).collect(), next.map(Cursor::Stream)))
            }
        }
    }

    pub fn encode(&self) -> Vec<u8> {
        borsh::to_vec(self).expect("a vector accepts all bytes")
    }

    pub fn decode(bytes: &[u8]) -> Option<Cursor> {
        borsh::from_slice(bytes).ok()
    }
}

fn scan_page(reply: &Value) -> Result<(Option<u64>, &Value), UnexpectedReply> {
    let Value::Array(parts) = reply else { return Err(UnexpectedReply) };
    let [cursor, page] = &parts[..] else { return Err(UnexpectedReply) };
    let cursor: u64 = number(cursor)?;
    Ok(((cursor != 0).then_some(cursor), page))
}

/// Makes an item of each `N` values of an array.
fn convert<const N: usize>(
    array: &Value,
    item_of: impl Fn(&[Value; N]) -> Result<Item, UnexpectedReply>,
) -> Result<Vec<Item>, UnexpectedReply> {
    let Value::Array(values) = array else { return Err(UnexpectedReply) };
    let (groups, []) = values.as_chunks() else { return Err(UnexpectedReply) };
    groups.iter().map(item_of).collect()
}

pub(super) fn bytes(value: &Value) -> Result<Bytes, UnexpectedReply> {
    if let Value::Bulk(bytes) = value { Ok(bytes.clone()) } else { Err(UnexpectedReply) }
}

fn number<T: FromStr>(value: &Value) -> Result<T, UnexpectedReply> {
    String::from_utf8_lossy(&bytes(value)?).parse().map_err(|_| UnexpectedReply)
}
