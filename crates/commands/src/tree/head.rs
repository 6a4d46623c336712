//! The format of a head: the value in the row of a collection's key (docs/internals/formats.md).

use super::index::Stale;
use super::{Item, Tree};
use bytes::{BufMut, Bytes};
use flotilla_types::page::{END, LEAF, items, read_bytes, totals, write_bytes};
use flotilla_types::wire::{DecodeError, Reader};
use flotilla_types::{FieldTimes, Pages, Tag};

const FORMAT: u8 = 1;
pub(super) const TREES_MAX: usize = 8;
/// Bounds all recursion.
pub(super) const LEVEL_MAX: u8 = 48;
/// Of counts and page numbers. No disk is that large, and sums of them cannot overflow.
const NUMBER_MAX: u64 = 1 << 56;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Head {
    /// `None` while the collection is one row.
    pub(super) paging: Option<Paging>,
    /// Only with pages.
    pub(super) stale: Option<Stale>,
    /// Only in a hash, whose second tree then has the fields with deadlines.
    pub(super) times: Option<FieldTimes>,
    /// At least one.
    pub(super) roots: Vec<Root>,
    pub(crate) metadata: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Paging {
    pub(super) pages: Pages,
    /// For the hashes of members. A copy has another id, but the same seed and the same pages.
    pub(super) seed: u64,
    pub(super) next_number: u64,
}

/// The top page of a tree.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Root {
    pub(super) page: Bytes,
    pub(super) level: u8,
    pub(super) count: u64,
}

pub(super) static EMPTY: Root = Root { page: Bytes::new(), level: LEAF, count: 0 };

impl Default for Root {
    fn default() -> Root {
        EMPTY.clone()
    }
}

impl Default for Head {
    fn default() -> Head {
        Head {
            paging: None,
            stale: None,
            times: None,
            roots: vec![Root::default()],
            metadata: Bytes::new(),
        }
    }
}

impl Head {
    pub(crate) fn decode(tag: Tag, bytes: &Bytes) -> Result<Head, DecodeError> {
        let pages = Pages::of(tag, bytes);
        if tag.has_pages && pages.is_none() {
            return Err(DecodeError::Short("the id of a collection"));
        }
        let mut reader = Reader::new(bytes.slice(pages.map_or(0, |_| Pages::BYTES)..));
        let format = reader.u8("a collection")?;
        let times = Some(FieldTimes::of(tag, bytes)).filter(|times| times.due().is_some());
        let [plain_format, stale_format] = formats(times);
        let has_stale_entries = format == stale_format && tag.has_pages;
        if format != plain_format && !has_stale_entries {
            return Err(DecodeError::Format("a collection", format));
        }
        if times.is_some() {
            reader.u128("the times of fields")?;
        }
        let mut paging = None;
        if let Some(pages) = pages {
            let seed = reader.u64("a seed")?;
            let next_number = reader.u64("a page number")?;
            if next_number > NUMBER_MAX {
                return Err(DecodeError::Invalid("a page number", next_number));
            }
            paging = Some(Paging { pages, seed, next_number });
        }
        let stale = has_stale_entries.then(|| read_stale(&mut reader)).transpose()?;
        let mut rest = &bytes[bytes.len() - reader.remaining()..];
        let mut roots = vec![Root::read(bytes, &mut rest)?];
        let metadata = read_bytes(&mut rest).ok_or(DecodeError::Short("a collection"))?;
        while !rest.is_empty() {
            if roots.len() == TREES_MAX {
                return Err(DecodeError::Trailing(rest.len()));
            }
            roots.push(Root::read(bytes, &mut rest)?);
        }
        Ok(Head { paging, stale, times, roots, metadata: bytes.slice_ref(metadata) })
    }

    pub(super) fn encode(&self) -> Bytes {
        let mut out = Vec::with_capacity(self.root_bytes() + self.metadata.len() + 48);
        if let Some(paging) = self.paging {
            out.put_slice(&paging.pages.encode());
        }
        let [plain_format, stale_format] = formats(self.times);
        out.put_u8(if self.stale.is_some() { stale_format } else { plain_format });
        if let Some(times) = self.times {
            out.put_slice(&times.encode());
        }
        if let Some(paging) = self.paging {
            out.put_u64_le(paging.seed);
            out.put_u64_le(paging.next_number);
            if let Some(stale) = &self.stale {
                out.put_u128_le(*stale.bounds.start());
                out.put_u128_le(*stale.bounds.end());
                out.put_u64_le(stale.next_rank);
            }
        } else {
            assert!(self.stale.is_none(), "only a collection with pages defers removals");
        }
        // An append to a stream changes the end of the first root and the metadata. They are
        // adjacent, so that the difference is small.
        self.roots[0].write(&mut out);
        write_bytes(&self.metadata, &mut out);
        for root in &self.roots[1..] {
            root.write(&mut out);
        }
        out.into()
    }

    /// The length of the collection.
    pub(crate) fn len(&self) -> u64 {
        let expiring = if self.times.is_some() { self.root(Tree(1)).count } else { 0 };
        self.roots[0].count + expiring
    }

    pub(super) fn root(&self, tree: Tree) -> &Root {
        self.roots.get(tree.0).unwrap_or(&EMPTY)
    }

    /// The items of the first tree that are stored in the head itself.
    pub(crate) fn inline_items(&self) -> impl Iterator<Item = Item> {
        self.inline_items_of(Tree(0))
    }

    pub(crate) fn inline_items_of(&self, tree: Tree) -> impl Iterator<Item = Item> {
        let page = &self.root(tree).page;
        items(page)
            .map(|(key, value)| Item { key: page.slice_ref(key), value: page.slice_ref(value) })
    }

    /// The size of all pages.
    pub(crate) fn page_bytes(&self) -> u64 {
        let sizes = self.roots.iter().map(|root| totals(&root.page).bytes_below.min(NUMBER_MAX));
        sizes.sum()
    }

    /// The number of items in all trees.
    pub(super) fn count(&self) -> u64 {
        self.roots.iter().map(|root| root.count).sum()
    }

    pub(super) fn root_bytes(&self) -> usize {
        self.roots.iter().map(|root| root.page.len()).sum()
    }
}

impl Root {
    /// `rest` is a part of `head`.
    fn read(head: &Bytes, rest: &mut &[u8]) -> Result<Root, DecodeError> {
        let level = *rest.split_off_first().ok_or(DecodeError::Short("a root"))?;
        if !(LEAF..=LEVEL_MAX).contains(&level) {
            return Err(DecodeError::Invalid("the level of a root", level.into()));
        }
        let totals = totals(rest);
        if totals.count > NUMBER_MAX {
            return Err(DecodeError::Invalid("the count of a root", totals.count));
        }
        let (page, [END, after @ ..]) = rest.split_at(totals.end) else {
            return Err(DecodeError::Short("a root"));
        };
        *rest = after;
        Ok(Root { page: head.slice_ref(page), level, count: totals.count })
    }

    fn write(&self, out: &mut Vec<u8>) {
        out.push(self.level);
        out.extend_from_slice(&self.page);
        out.push(END);
    }
}

/// The formats of a head without and with stale entries.
fn formats(times: Option<FieldTimes>) -> [u8; 2] {
    match times {
        Some(_) => [FieldTimes::HEAD_FORMAT, FieldTimes::STALE_HEAD_FORMAT],
        None => [FORMAT, Pages::STALE_HEAD_FORMAT],
    }
}

fn read_stale(reader: &mut Reader) -> Result<Stale, DecodeError> {
    let bounds = reader.u128("a bound")?..=reader.u128("a bound")?;
    Ok(Stale { bounds, next_rank: reader.u64("a rank")? })
}
