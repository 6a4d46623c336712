//! Where the pages of a large collection are stored.

use crate::{FieldTimes, page};
use crate::{Key, KeyRange, Purpose, SLOT_COUNT, Slot, Tag};

const ID_BYTES: usize = size_of::<u128>();

/// The start of a head with pages, and the value of a garbage marker.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Pages {
    /// Random, and never reused.
    pub id: u128,
    /// The pages stay in this slot if the head is renamed.
    pub slot: Slot,
}

impl Pages {
    pub const BYTES: usize = ID_BYTES + 2;
    /// The next byte of a head whose index has stale entries.
    pub const STALE_HEAD_FORMAT: u8 = 2;

    /// The pages of a value, if it has any.
    pub fn of(tag: Tag, value: &[u8]) -> Option<Pages> {
        if tag.has_pages { Pages::decode(value) } else { None }
    }

    /// The size of the pages below a head, which its roots know. 0 for any other value.
    #[inline]
    pub fn bytes_below(tag: Tag, value: &[u8]) -> u64 {
        if tag.has_pages { sum_of_roots(value).unwrap_or(0) } else { 0 }
    }

    /// The inverse of [`Pages::key`]. `None` for other keys.
    pub fn of_key(key: &Key) -> Option<(Pages, u64)> {
        let (id, number) = key.internal_name(Purpose::Page)?.split_first_chunk()?;
        let pages = Pages { id: u128::from_le_bytes(*id), slot: key.slot() };
        Some((pages, u64::from_be_bytes(number.try_into().ok()?)))
    }

    pub fn encode(&self) -> [u8; Pages::BYTES] {
        let mut bytes = [0; Pages::BYTES];
        bytes[..ID_BYTES].copy_from_slice(&self.id.to_le_bytes());
        bytes[ID_BYTES..].copy_from_slice(&self.slot.0.to_le_bytes());
        bytes
    }

    /// Reads the first [`Pages::BYTES`] bytes.
    pub fn decode(bytes: &[u8]) -> Option<Pages> {
        let (id, rest) = bytes.split_first_chunk()?;
        let slot = u16::from_le_bytes(*rest.first_chunk()?);
        let pages = Pages { id: u128::from_le_bytes(*id), slot: Slot(slot) };
        (u32::from(slot) < SLOT_COUNT).then_some(pages)
    }

    pub fn key(&self, number: u64) -> Key {
        self.numbered_key(Purpose::Page, number)
    }

    /// The key of a marker for detached pages. A page is detached only once, so the `number` of
    /// one of them makes the key unique.
    pub fn detached_marker(&self, number: u64) -> Key {
        self.numbered_key(Purpose::Detached, number)
    }

    fn numbered_key(&self, purpose: Purpose, number: u64) -> Key {
        let mut name = [0; ID_BYTES + 8];
        name[..ID_BYTES].copy_from_slice(&self.id.to_le_bytes());
        name[ID_BYTES..].copy_from_slice(&number.to_be_bytes());
        Key::internal(purpose, self.slot, &name)
    }

    /// The keys of all pages.
    pub fn range(&self) -> KeyRange {
        let prefix = Key::internal(Purpose::Page, self.slot, &self.id.to_le_bytes());
        KeyRange::of_prefix(prefix.as_bytes()).in_space(prefix.space())
    }

    /// The key of the garbage marker, after the head was removed from this slot.
    pub fn marker(&self, head_slot: Slot) -> Key {
        Key::internal(Purpose::Garbage, head_slot, &self.id.to_le_bytes())
    }
}

/// The top page of one of a collection's trees. It is a part of the head.
#[derive(Clone, Copy, Debug)]
pub struct Root<'a> {
    /// 0 for a leaf.
    pub level: u8,
    pub page: &'a [u8],
    bytes_below: u64,
}

impl<'a> Root<'a> {
    /// Visits the roots in their order (docs/internals/formats.md). `None` if the head is invalid.
    #[inline]
    pub fn for_each(tag: Tag, head: &'a [u8], mut visit: impl FnMut(Root<'a>)) -> Option<()> {
        /// The seed and the next page number.
        const PAGING_BYTES: usize = 16;
        const STALE_BYTES: usize = 40;
        let (pages_bytes, paging_bytes) =
            if tag.has_pages { (Pages::BYTES, PAGING_BYTES) } else { (0, 0) };
        let (format, rest) = head.get(pages_bytes..)?.split_first()?;
        let optional_bytes = match *format {
            Pages::STALE_HEAD_FORMAT => STALE_BYTES,
            FieldTimes::HEAD_FORMAT => FieldTimes::BYTES,
            FieldTimes::STALE_HEAD_FORMAT => FieldTimes::BYTES + STALE_BYTES,
            _ => 0,
        };
        let mut rest = rest.get(paging_bytes + optional_bytes..)?;
        visit(Root::take(&mut rest)?);
        let _metadata = page::read_bytes(&mut rest)?;
        while !rest.is_empty() {
            visit(Root::take(&mut rest)?);
        }
        Some(())
    }

    fn take(rest: &mut &'a [u8]) -> Option<Root<'a>> {
        let level = *rest.split_off_first()?;
        let totals = page::totals(rest);
        let (_end, page) = rest.split_off(..=totals.end)?.split_last()?;
        Some(Root { level, page, bytes_below: totals.bytes_below })
    }
}

fn sum_of_roots(head: &[u8]) -> Option<u64> {
    let mut sum = 0u64;
    let tag = Tag { has_pages: true, ..Tag::default() };
    Root::for_each(tag, head, |root| sum = sum.saturating_add(root.bytes_below))?;
    // No disk is that large, and sums cannot overflow.
    (sum < 1 << 48).then_some(sum)
}
