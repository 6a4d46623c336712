//! The format of a page: entries, one after the other (docs/internals/formats.md).
//!
//! A page has no header and no table of offsets. So a change of one entry leaves all bytes before
//! and after it equal, and the Raft log gets only that entry.

use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

// The two lowest bits of the number that begins an entry.
const ITEM: u64 = 0;
const CHILD: u64 = 1;
const CHILD_WITH_PREFIX: u64 = 2;
/// Ends a root inside a head. No entry begins with it.
pub const END: u8 = 3;

/// The level of a leaf. The page of one large item has level 0.
pub const LEAF: u8 = 1;

/// What a parent knows of a page.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Child {
    pub number: u64,
    /// The items in and below it.
    pub count: u64,
    /// Its size, with all pages below it.
    pub bytes: u64,
    pub checksum: u64,
}

#[derive(Clone, Debug)]
pub struct Entry<'a> {
    /// For a child, the key of its first item.
    pub key: &'a [u8],
    /// Whether `key` is only the beginning of that key.
    pub is_prefix: bool,
    pub content: Content<'a>,
    /// Its bytes in the page.
    pub span: Range<usize>,
}

#[derive(Clone, Copy, Debug)]
pub enum Content<'a> {
    Value(&'a [u8]),
    Child(Child),
}

/// The sums over the entries of a page.
#[derive(Clone, Copy, Debug, Default)]
pub struct Totals {
    pub count: u64,
    pub bytes_below: u64,
    /// Where the last valid entry ends.
    pub end: usize,
}

impl Totals {
    /// Those of a page, by what its parent knows.
    #[inline]
    pub fn of_child(child: &Child, page: &[u8]) -> Totals {
        Totals {
            count: child.count,
            bytes_below: child.bytes.saturating_sub(page.len() as u64),
            end: page.len(),
        }
    }

    #[inline]
    pub fn add(&mut self, other: Totals) {
        self.count = self.count.saturating_add(other.count);
        self.bytes_below = self.bytes_below.saturating_add(other.bytes_below);
        self.end += other.end;
    }

    #[inline]
    pub fn subtract(&mut self, other: Totals) {
        self.count = self.count.saturating_sub(other.count);
        self.bytes_below = self.bytes_below.saturating_sub(other.bytes_below);
        self.end = self.end.saturating_sub(other.end);
    }
}

impl<'a> Entry<'a> {
    /// Returns `None` unless a valid entry begins at this offset.
    ///
    /// A command reads hundreds of entries. Inlined, each loop computes only the fields it uses.
    #[inline(always)]
    pub fn at(page: &'a [u8], offset: usize) -> Option<Entry<'a>> {
        let mut rest = page.get(offset..)?;
        let first = read_number(&mut rest)?;
        let key = rest.split_off(..usize::try_from(first >> 2).ok()?)?;
        let content = match first & 3 {
            ITEM => Content::Value(read_bytes(&mut rest)?),
            CHILD | CHILD_WITH_PREFIX => Content::Child(Child {
                number: read_number(&mut rest)?,
                count: read_number(&mut rest)?,
                bytes: read_number(&mut rest)?,
                checksum: u64::from_le_bytes(*rest.split_off(..8)?.first_chunk()?),
            }),
            _ => return None,
        };
        let is_prefix = first & 3 == CHILD_WITH_PREFIX;
        Some(Entry { key, is_prefix, content, span: offset..page.len() - rest.len() })
    }

    #[inline]
    pub fn child(&self) -> Option<Child> {
        match self.content {
            Content::Value(_) => None,
            Content::Child(child) => Some(child),
        }
    }

    #[inline]
    pub fn count(&self) -> u64 {
        self.child().map_or(1, |child| child.count)
    }
}

/// Stops at invalid bytes. Callers notice that by the counts.
#[inline]
pub fn entries(page: &[u8]) -> impl Iterator<Item = Entry<'_>> {
    entries_from(page, 0)
}

/// An entry must begin at `offset`.
#[inline]
pub fn entries_from(page: &[u8], offset: usize) -> impl Iterator<Item = Entry<'_>> {
    Entries { page, offset }
}

struct Entries<'a> {
    page: &'a [u8],
    offset: usize,
}

impl<'a> Iterator for Entries<'a> {
    type Item = Entry<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<Entry<'a>> {
        let entry = Entry::at(self.page, self.offset)?;
        self.offset = entry.span.end;
        Some(entry)
    }
}

/// The keys and values that are stored in the page itself.
#[inline]
pub fn items(page: &[u8]) -> impl Iterator<Item = (&[u8], &[u8])> {
    entries(page).filter_map(|entry| match entry.content {
        Content::Value(value) => Some((entry.key, value)),
        Content::Child(_) => None,
    })
}

#[inline]
pub fn totals(page: &[u8]) -> Totals {
    let mut totals = Totals::default();
    for entry in entries(page) {
        let bytes = entry.child().map_or(0, |child| child.bytes);
        totals.count = totals.count.saturating_add(entry.count());
        totals.bytes_below = totals.bytes_below.saturating_add(bytes);
        totals.end = entry.span.end;
    }
    totals
}

#[inline]
pub fn write_item(key: &[u8], value: &[u8], out: &mut Vec<u8>) {
    out.reserve(key.len() + value.len() + 8);
    write_number((key.len() as u64) << 2 | ITEM, out);
    out.extend_from_slice(key);
    write_bytes(value, out);
}

/// Writes the entry that refers to `page`.
///
/// Any prefix of the first key is correct, because a search for a key with that prefix reads the
/// page. Two bytes more than the first two keys have in common make that rare.
pub fn write_child(
    number: u64,
    page: &[u8],
    totals: Totals,
    key_bytes_max: usize,
    out: &mut Vec<u8>,
) {
    let mut entries = entries(page);
    let first = entries.next().expect("a new page has an entry");
    let mut length = first.key.len().min(key_bytes_max);
    if let (Content::Value(_), Some(second)) = (first.content, entries.next()) {
        let shared = first.key.iter().zip(second.key).take_while(|(a, b)| a == b).count();
        length = length.min(shared + 2);
    }
    let is_prefix = first.is_prefix || length < first.key.len();
    let kind = if is_prefix { CHILD_WITH_PREFIX } else { CHILD };
    write_number((length as u64) << 2 | kind, out);
    out.extend_from_slice(&first.key[..length]);
    write_number(number, out);
    write_number(totals.count, out);
    write_number(totals.bytes_below.saturating_add(page.len() as u64), out);
    out.extend_from_slice(&xxh3_64(page).to_le_bytes());
}

#[inline]
pub fn write_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    write_number(bytes.len() as u64, out);
    out.extend_from_slice(bytes);
}

#[inline(always)]
pub fn read_bytes<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = usize::try_from(read_number(rest)?).ok()?;
    rest.split_off(..length)
}

/// LEB128.
#[inline]
pub fn write_number(mut number: u64, out: &mut Vec<u8>) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

#[inline(always)]
pub fn read_number(rest: &mut &[u8]) -> Option<u64> {
    let first = *rest.split_off_first()?;
    if first < 0x80 {
        return Some(first.into());
    }
    let mut number = u64::from(first & 0x7f);
    let mut shift = 7;
    while shift < u64::BITS {
        let byte = *rest.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
    None
}
