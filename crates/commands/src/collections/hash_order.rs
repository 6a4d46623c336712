//! Trees that are ordered by a hash of each member. The hash is the cursor of a scan, so a cursor
//! needs no state, and is valid on every node.
//!
//! Lua prints only 14 digits of a number. So a step ends with a *bucket*, the hashes whose first 32
//! bits are equal, and a cursor is the number of the next bucket.

use crate::tree::{Collection, Direction, ITEM_WORK, Item, Tree};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_types::Tag;
use xxhash_rust::xxh3::xxh3_64_with_seed;

const HASH_BITS: u32 = 53;
const HASH_BYTES: usize = 7;
const BUCKETS: u64 = 1 << 32;
const HASHES_PER_BUCKET: u64 = (1 << HASH_BITS) / BUCKETS;

/// The order of the members of one collection. Adding members in this order rewrites few pages.
#[derive(Clone, Copy, Debug)]
pub struct MemberOrder {
    seed: u64,
}

impl MemberOrder {
    /// `None` unless the row is the head of a collection with pages.
    pub fn of_head(tag: Tag, head: &Bytes) -> Option<MemberOrder> {
        Collection::stored_seed(tag, head).map(|seed| MemberOrder { seed })
    }

    pub fn hash(self, member: &[u8]) -> u64 {
        xxh3_64_with_seed(member, self.seed) >> (u64::BITS - HASH_BITS)
    }
}

/// A step of a scan.
#[derive(Debug)]
pub(crate) struct Batch<T> {
    pub(crate) items: Vec<T>,
    /// 0 at the end.
    pub(crate) cursor: u64,
}

pub(super) fn key(collection: &Collection, member: &[u8]) -> Vec<u8> {
    [&prefix(hash(collection, member)), member].concat()
}

pub(super) fn member(key: &Bytes) -> Bytes {
    key.slice(HASH_BYTES.min(key.len())..)
}

/// Fills an empty tree with distinct members and their values.
pub(super) fn fill<'a>(
    cx: &mut Context,
    collection: &mut Collection,
    tree: Tree,
    items: impl Iterator<Item = (&'a Bytes, impl AsRef<[u8]>)>,
) -> Result<(), Stop> {
    let mut items: Vec<_> =
        items.map(|(member, value)| (hash(collection, member), member, value)).collect();
    cx.charge(ITEM_WORK * items.len())?;
    items.sort_unstable_by_key(|(hash, member, _)| (*hash, *member));
    let items =
        items.iter().map(|(hash, member, value)| ([&prefix(*hash), &member[..]].concat(), value));
    collection.splice(cx, tree, 0..0, items)
}

/// Returns about `count` items, with their members as keys.
pub(super) fn scan(
    cx: &mut Context,
    collection: &Collection,
    tree: Tree,
    cursor: u64,
    count: u64,
) -> Result<Batch<Item>, Stop> {
    // A cursor that no step returns starts the scan again, so that it misses no member.
    let first = if cursor < BUCKETS { cursor * HASHES_PER_BUCKET } else { 0 };
    let start = collection.rank(cx, tree, &prefix(first))?;
    let mut items = collection.batch(cx, tree, start..u64::MAX, Direction::Forward, count)?;
    let end = start + items.len() as u64;
    let mut cursor = 0;
    if let Some(last) = items.last()
        && end < collection.len(tree)
    {
        // The step includes all members that its cursor cannot separate from the last one.
        let after = hash(collection, &member(&last.key)) + 1;
        let next = after.next_multiple_of(HASHES_PER_BUCKET);
        let next_rank = collection.rank(cx, tree, &prefix(next))?;
        items.extend(collection.items(cx, tree, end..next_rank)?);
        cursor = next / HASHES_PER_BUCKET % BUCKETS;
    }
    for item in &mut items {
        item.key = member(&item.key);
    }
    Ok(Batch { items, cursor })
}

/// Whether a scan that has reached this cursor has passed the member.
pub(super) fn is_before(collection: &Collection, member: &[u8], cursor: u64) -> bool {
    cursor == 0 || hash(collection, member) / HASHES_PER_BUCKET < cursor
}

fn hash(collection: &Collection, member: &[u8]) -> u64 {
    MemberOrder { seed: collection.seed() }.hash(member)
}

fn prefix(hash: u64) -> [u8; HASH_BYTES] {
    let [_, prefix @ ..] = hash.to_be_bytes();
    prefix
}
