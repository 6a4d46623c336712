//! Reads all fields of a stored hash (docs/internals/formats.md, "Collections").
//!
//! A command reads a few items of a tree within a call. A search has no call, and needs all items
//! of a view, so it only follows the entries of each page. A test compares both readers.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::page::{Content, entries};
use flotilla_types::{Key, Pages, Root, Tag, Timestamp, Version};
use xxhash_rust::xxh3::xxh3_64;

/// Before the field in a key: its hash if there are pages, or its deadline.
const HASH_BYTES: usize = 7;
const DEADLINE_BYTES: usize = 8;

/// A page that a view lacks, because its hash was renamed from another shard.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct WantedPage {
    pub key: Key,
    checksum: u64,
}

impl WantedPage {
    /// Whether it is the page that the hash had in the view.
    pub fn accepts(&self, page: &[u8]) -> bool {
        xxh3_64(page) == self.checksum
    }
}

/// A hash whose pages a step needs.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct LackingHash {
    pub key: Key,
    /// While the key has this version, none of its pages changes.
    #[borsh(serialize_with = "Version::write_short", deserialize_with = "Version::read_short")]
    pub version: Version,
    /// With all its pages.
    pub bytes: u32,
    pub pages: Vec<WantedPage>,
}

pub(crate) struct Hash {
    /// Names and values, in the order of `HGETALL`.
    pub(crate) fields: Vec<(Bytes, Bytes)>,
    /// Those of the first fields, in ascending order. The others have none.
    pub(crate) deadlines: Vec<Timestamp>,
}

pub(crate) enum ReadHash {
    Whole(Hash),
    Lacks(Vec<WantedPage>),
    Invalid,
}

/// `load` returns a page only if it is the wanted one.
pub(crate) fn read<E>(
    tag: Tag,
    head: &Bytes,
    mut load: impl FnMut(&WantedPage) -> Result<Option<Bytes>, E>,
) -> Result<ReadHash, E> {
    let mut roots = Vec::new();
    if Root::for_each(tag, head, |root| roots.push(root)).is_none() {
        return Ok(ReadHash::Invalid);
    }
    let pages = Pages::of(tag, head);
    let mut hash = Hash { fields: Vec::new(), deadlines: Vec::new() };
    let mut wanted = Vec::new();
    // The second tree has the fields with a deadline. The third is only an index of the second.
    for (position, root) in roots.into_iter().enumerate().take(2).rev() {
        let has_deadlines = position == 1;
        let name_start = match (has_deadlines, pages) {
            (true, _) => DEADLINE_BYTES,
            (false, Some(_)) => HASH_BYTES,
            (false, None) => 0,
        };
        // The pages from the root down, each with the offset of its next entry.
        let mut path = vec![(head.slice_ref(root.page), 0)];
        while let Some((page, offset)) = path.last_mut() {
            let Some(entry) = entries(&page[*offset..]).next() else {
                path.pop();
                continue;
            };
            *offset += entry.span.len();
            match (entry.content, pages) {
                (Content::Value(value), _) => {
                    let Some(name) = entry.key.get(name_start..) else {
                        return Ok(ReadHash::Invalid);
                    };
                    if has_deadlines && let Some(ms) = entry.key.first_chunk() {
                        hash.deadlines.push(Timestamp(u64::from_be_bytes(*ms)));
                    }
                    hash.fields.push((page.slice_ref(name), page.slice_ref(value)));
                }
                (Content::Child(child), Some(pages)) => {
                    if path.len() > root.level.into() {
                        return Ok(ReadHash::Invalid);
                    }
                    let child =
                        WantedPage { key: pages.key(child.number), checksum: child.checksum };
                    match load(&child)? {
                        Some(page) => path.push((page, 0)),
                        None => wanted.push(child),
                    }
                }
                (Content::Child(_), None) => return Ok(ReadHash::Invalid),
            }
        }
    }
    Ok(if wanted.is_empty() { ReadHash::Whole(hash) } else { ReadHash::Lacks(wanted) })
}
