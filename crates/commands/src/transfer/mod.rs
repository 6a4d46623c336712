//! Collections as sequences of items, for the HTTP API, exports and imports.
//!
//! Items are read and written with ordinary commands. So the same code reads from a node and from
//! a Redis server, and knows nothing about pages.

mod cursor;
mod json;
mod rows;
mod stream_cursor;
#[cfg(test)]
mod tests;

pub use crate::collections::MemberOrder;
pub use cursor::{Cursor, UnexpectedReply};
pub use json::{ITEMS_MAX, parse_items, write_items};
pub use rows::{RowReader, UnreadableRows};
pub use stream_cursor::StreamCursor;

use crate::collections::{Field, Items};
use crate::stream::{StreamItem, restore_command};
use bytes::Bytes;
use flotilla_types::ValueType;

#[derive(Clone, Debug, PartialEq)]
pub enum Item {
    Hash { field: Bytes, value: Bytes, expires_at_ms: Option<u64> },
    List { value: Bytes },
    Set { member: Bytes },
    SortedSet { member: Bytes, score: f64 },
    Stream(StreamItem),
}

impl Item {
    pub fn all_of(items: Items) -> Vec<Item> {
        match items {
            Items::Hash(all) => all.into_iter().map(Item::of_field).collect(),
            Items::List(all) => all.into_iter().map(|value| Item::List { value }).collect(),
            Items::Set(all) => all.into_iter().map(|member| Item::Set { member }).collect(),
            Items::SortedSet(all) => {
                all.into_iter().map(|(member, score)| Item::SortedSet { member, score }).collect()
            }
        }
    }

    fn of_field(Field { name, value, deadline }: Field) -> Item {
        Item::Hash { field: name, value, expires_at_ms: deadline.map(|deadline| deadline.0) }
    }

    pub fn has_deadline(&self) -> bool {
        self.expires_at_ms().is_some()
    }

    pub fn expires_at_ms(&self) -> Option<u64> {
        if let Item::Hash { expires_at_ms, .. } = self { *expires_at_ms } else { None }
    }

    /// False for the state and the groups of a stream.
    pub fn adds_to_length(&self) -> bool {
        match self {
            Item::Stream(item) => matches!(item, StreamItem::Entry { .. }),
            _ => true,
        }
    }
}

/// The commands that add items of one type to a key: one for each run of equal deadlines.
pub fn add_commands(key: &Bytes, value_type: ValueType, items: &[Item]) -> Vec<Vec<Bytes>> {
    let runs = items.chunk_by(|item, next| item.expires_at_ms() == next.expires_at_ms());
    runs.filter_map(|run| add_command(key, value_type, run)).collect()
}

fn add_command(key: &Bytes, value_type: ValueType, items: &[Item]) -> Option<Vec<Bytes>> {
    let deadline = items.first()?.expires_at_ms();
    let mut arguments = vec![key.clone()];
    if let Some(ms) = deadline {
        let count = items.len().to_string();
        arguments.extend(["PXAT".into(), ms.to_string().into(), "FIELDS".into(), count.into()]);
    }
    let mut of_stream = Vec::new();
    for item in items {
        match item.clone() {
            Item::Hash { field, value, .. } => arguments.extend([field, value]),
            Item::List { value: bytes } | Item::Set { member: bytes } => arguments.push(bytes),
            Item::SortedSet { member, score } => {
                arguments.extend([format!("{score:?}").into(), member]);
            }
            Item::Stream(item) => of_stream.push(item),
        }
    }
    let name = match value_type {
        ValueType::String | ValueType::Json => return None,
        ValueType::Hash if deadline.is_some() => "HSETEX",
        ValueType::Hash => "HSET",
        ValueType::List => "RPUSH",
        ValueType::Set => "SADD",
        ValueType::SortedSet => "ZADD",
        ValueType::Stream => return Some(restore_command(key, &of_stream)),
    };
    arguments.insert(0, name.into());
    Some(arguments)
}
