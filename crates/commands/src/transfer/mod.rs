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

use crate::collections::Items;
use crate::stream::{StreamItem, restore_command};
use bytes::Bytes;
use flotilla_types::ValueType;

#[derive(Clone, Debug, PartialEq)]
pub enum Item {
    Hash { field: Bytes, value: Bytes },
    List { value: Bytes },
    Set { member: Bytes },
    SortedSet { member: Bytes, score: f64 },
    Stream(StreamItem),
}

impl Item {
    pub fn all_of(items: Items) -> Vec<Item> {
        match items {
            Items::Hash(all) => {
                all.into_iter().map(|(field, value)| Item::Hash { field, value }).collect()
            }
            Items::List(all) => all.into_iter().map(|value| Item::List { value }).collect(),
            Items::Set(all) => all.into_iter().map(|member| Item::Set { member }).collect(),
            Items::SortedSet(all) => {
                all.into_iter().map(|(member, score)| Item::SortedSet { member, score }).collect()
            }
        }
    }

    /// False for the state and the groups of a stream.
    pub fn adds_to_length(&self) -> bool {
        match self {
            Item::Stream(item) => matches!(item, StreamItem::Entry { .. }),
            _ => true,
        }
    }
}

/// The command that adds items of one type to a key. `None` if there is nothing to add.
pub fn add_command(key: &Bytes, value_type: ValueType, items: Vec<Item>) -> Option<Vec<Bytes>> {
    if items.is_empty() {
        return None;
    }
    let mut arguments = vec![key.clone()];
    let mut of_stream = Vec::new();
    for item in items {
        match item {
            Item::Hash { field, value } => arguments.extend([field, value]),
            Item::List { value: bytes } | Item::Set { member: bytes } => arguments.push(bytes),
            Item::SortedSet { member, score } => {
                arguments.extend([format!("{score:?}").into(), member]);
            }
            Item::Stream(item) => of_stream.push(item),
        }
    }
    let name = match value_type {
        ValueType::String => return None,
        ValueType::Hash => "HSET",
        ValueType::List => "RPUSH",
        ValueType::Set => "SADD",
        ValueType::SortedSet => "ZADD",
        ValueType::Stream => return Some(restore_command(key, &of_stream)),
    };
    arguments.insert(0, name.into());
    Some(arguments)
}
