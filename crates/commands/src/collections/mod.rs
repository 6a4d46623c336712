//! How hashes, lists, sets and sorted sets arrange their items in trees
//! (docs/internals/formats.md).
//!
//! An absent key is an empty collection, and saving an empty collection deletes its key.

mod algebra;
mod hash;
mod hash_order;
mod list;
#[cfg(test)]
mod removal_tests;
mod score;
mod set;
mod sorted_set;
#[cfg(test)]
mod tests;

pub(crate) use algebra::{Aggregate, Combination, Operand, count_common};
pub use hash::Field;
pub(crate) use hash::Hash;
pub(crate) use hash_order::Batch;
pub use hash_order::MemberOrder;
pub(crate) use list::List;
pub(crate) use score::{parse_bound, parse_score};
pub(crate) use set::{Set, sort_integers};
pub(crate) use sorted_set::{Scored, SortedSet};

use crate::tree::Head;
use bytes::Bytes;
use flotilla_types::wire::DecodeError;
use flotilla_types::{Tag, ValueType};

/// What the head of a collection reveals without its pages.
#[derive(Clone, Debug, PartialEq)]
pub struct Summary {
    pub length: u64,
    /// The size of all pages in its trees.
    pub page_bytes: u64,
    /// `None` for a collection with pages, and for a stream.
    pub items: Option<Items>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Items {
    Hash(Vec<Field>),
    List(Vec<Bytes>),
    Set(Vec<Bytes>),
    SortedSet(Vec<(Bytes, f64)>),
}

/// # Errors
/// If the value is not the head of a collection.
pub fn summarize(tag: Tag, head: &Bytes) -> Result<Summary, DecodeError> {
    let head = Head::decode(tag, head)?;
    let items = head.inline_items();
    let items = match tag.value_type {
        _ if tag.has_pages => None,
        ValueType::String | ValueType::Json | ValueType::Stream => None,
        ValueType::Hash => Some(Items::Hash(hash::inline_fields(&head)?)),
        ValueType::List => Some(Items::List(items.map(|item| item.value).collect())),
        ValueType::Set => Some(Items::Set(items.map(|item| item.key).collect())),
        ValueType::SortedSet => {
            let members = items.map(|item| {
                let scored = Scored::from_key(item.key).ok_or(DecodeError::Short("a score"))?;
                Ok((scored.member, scored.score))
            });
            Some(Items::SortedSet(members.collect::<Result<_, DecodeError>>()?))
        }
    };
    Ok(Summary { length: head.len(), page_bytes: head.page_bytes(), items })
}
