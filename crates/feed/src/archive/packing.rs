//! Stores the rows of collections as their differences (decision 92).
//!
//! The writer tells readers which rows to put on their shelf. A later version of such a row names
//! only its place and its edits. The files that share a shelf are a *chain*.

use super::Outdated;
use super::deferred::DeferredEdits;
use super::difference;
use super::shelf::{self, PLACE_BYTES, PLACES_MAX, Scratch, Shelf};
use super::{Archive, ArchiveError, ArchiveFile, FileName, Files, Header};
use crate::Block;
use bytes::Bytes;
use flotilla_protocol::watch::{ChangeKind, KeyChange};
use flotilla_types::page::{read_bytes, read_number, write_bytes, write_number};
use flotilla_types::{Key, Pages, Tag, Version};
use futures_util::TryStreamExt;
use std::collections::BTreeMap;

/// Smaller collections would only displace pages.
const HEAD_BYTES_MIN: usize = 512;

pub(super) struct Packer {
    shelf: Shelf,
    /// By the hash of the key.
    places: BTreeMap<u64, usize>,
    /// The last hash in each place.
    owners: Vec<u64>,
    free: Vec<usize>,
    places_max: usize,
    evictions: usize,
    /// The size of the rows that readers must rebuild.
    pub(super) edited_bytes: u64,
}

/// Reads files, fastest in their order.
pub struct Unpacker {
    shelf: Shelf,
    deferred: DeferredEdits,
    /// The shelf is as this file has left it.
    last: Option<Header>,
    /// The key in each place, if it applies no edits.
    keys: Option<Vec<Option<Key>>>,
}

pub(super) fn hash_of(key: &Key) -> u128 {
    xxhash_rust::xxh3::xxh3_128_with_seed(key.as_bytes(), key.space().number().into())
}

fn may_be_edited(row: &KeyChange) -> bool {
    let is_large_head =
        row.tag.has_pages || !row.tag.is_string() && row.value.len() >= HEAD_BYTES_MIN;
    !row.kind.removes() && shelf::fits(row) && (is_large_head || Pages::of_key(&row.key).is_some())
}

/// `None` unless that saves much.
fn edits_between(old: &KeyChange, new: &KeyChange) -> Option<Vec<u8>> {
    if (&old.key, old.tag, old.deadline) != (&new.key, new.tag, new.deadline) {
        return None;
    }
    let edits = difference::between(&old.value, &new.value);
    assert!(
        difference::apply(&old.value, &edits).is_some_and(|value| value == new.value),
        "readers must get the same value"
    );
    (edits.len() < new.value.len()).then_some(edits)
}

impl Packer {
    pub(super) fn new(scratch: Box<dyn Scratch>) -> Packer {
        Packer {
            shelf: Shelf::new(scratch),
            places: BTreeMap::new(),
            owners: Vec::new(),
            free: Vec::new(),
            places_max: PLACES_MAX,
            evictions: 0,
            edited_bytes: 0,
        }
    }

    /// At most this much must be stored again after [`Packer::clear`].
    pub(super) fn bytes(&self) -> usize {
        self.places.len() * PLACE_BYTES
    }

    pub(super) fn clear(&mut self) {
        self.places.clear();
        self.owners.clear();
        self.free.clear();
        self.places_max = PLACES_MAX;
    }

    /// No key may occur twice in the block.
    pub(super) fn pack(&mut self, mut block: Block) -> Vec<u8> {
        let mut edited = Vec::new();
        let mut shelved = Vec::new();
        for row in std::mem::take(&mut block.changes) {
            if let Some((place, old)) = self.shelve(&row) {
                if let Some(old) = old
                    && let Some(edits) = edits_between(&old, &row)
                {
                    write_number(place as u64, &mut edited);
                    write_number(row.version.0.wrapping_sub(old.version.0), &mut edited);
                    write_bytes(&edits, &mut edited);
                    self.edited_bytes += row.value.len() as u64;
                    continue;
                }
                write_number(block.changes.len() as u64, &mut shelved);
                write_number(place as u64, &mut shelved);
            }
            block.changes.push(row);
        }
        let mut section = block.encode();
        section.reserve_exact(edited.len() + shelved.len() + size_of::<u64>());
        write_bytes(&edited, &mut section);
        section.extend(shelved);
        section
    }

    /// Returns the row's place, and its previous version. If the temporary file fails, rows are
    /// stored whole.
    fn shelve(&mut self, row: &KeyChange) -> Option<(usize, Option<KeyChange>)> {
        let hash = hash_of(&row.key) as u64;
        let known = self.places.remove(&hash);
        if !may_be_edited(row) {
            self.free.extend(known);
            return None;
        }
        let old = known.and_then(|place| self.shelf.get(place).ok()?);
        let place = known.or_else(|| self.free.pop()).unwrap_or_else(|| self.make_room());
        if self.shelf.set(place, row).is_err() {
            self.places_max = place;
            return None;
        }
        self.owners[place] = hash;
        self.places.insert(hash, place);
        Some((place, old))
    }

    fn make_room(&mut self) -> usize {
        if self.owners.len() < self.places_max {
            self.owners.push(0);
            return self.owners.len() - 1;
        }
        let place = self.evictions % self.places_max;
        self.evictions += 1;
        self.places.remove(&self.owners[place]);
        place
    }
}

fn take_place(bytes: &mut &[u8]) -> Option<usize> {
    read_number(bytes).map(|place| place as usize).filter(|place| *place < PLACES_MAX)
}

fn take_edit<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let start = *bytes;
    read_number(bytes)?;
    read_bytes(bytes)?;
    Some(&start[..start.len() - bytes.len()])
}

fn apply_edits(old: Option<KeyChange>, mut edits: &[u8]) -> Option<KeyChange> {
    let mut row = KeyChange { kind: ChangeKind::Update, ..old? };
    while !edits.is_empty() {
        row.version.0 = row.version.0.wrapping_add(read_number(&mut edits)?);
        row.value = difference::apply(&row.value, read_bytes(&mut edits)?)?.into();
    }
    Some(row).filter(shelf::fits)
}

fn skip_edit(key: Option<Key>, edited: &mut &[u8]) -> Option<KeyChange> {
    let version = Version(read_number(edited)?);
    read_bytes(edited)?;
    let value = Bytes::from_static(&[0; PLACE_BYTES / 2]);
    Some(KeyChange {
        kind: ChangeKind::Update,
        key: key?,
        version,
        tag: Tag::default(),
        deadline: None,
        value,
    })
}

impl Unpacker {
    pub fn new(files: &impl Files) -> Unpacker {
        Unpacker {
            shelf: Shelf::new(files.scratch()),
            deferred: DeferredEdits::default(),
            last: None,
            keys: None,
        }
    }

    /// It is quicker, but an edited row has only its key and a usual size.
    pub fn for_keys(files: &impl Files) -> Unpacker {
        Unpacker { keys: Some(Vec::new()), ..Unpacker::new(files) }
    }

    /// The files that it must read before this one.
    fn lacking(&self, header: &Header) -> Vec<FileName> {
        let is_next =
            |last: Header| last.name.next() == header.name && last.checksum == header.previous;
        match header.chain_start {
            Some(start) if !self.last.is_some_and(is_next) => {
                (start..header.name.number()).map(FileName::Log).collect()
            }
            _ => Vec::new(),
        }
    }

    fn unpack(
        &mut self,
        file: &ArchiveFile,
        is_needed: &dyn Fn(u128) -> bool,
        take: &mut dyn FnMut(Block),
    ) -> Result<(), ArchiveError> {
        let header = file.header;
        if !self.lacking(&header).is_empty() {
            return Err(ArchiveError::Forked(header.name.number()));
        }
        self.last = None;
        for section in file.sections() {
            let (mut block, rest) = section?;
            if header.chain_start.is_some() {
                self.complete(&mut block, &rest, header.name, is_needed)?;
            }
            take(block);
        }
        self.last = Some(header);
        Ok(())
    }

    /// The edits go first, because a whole row may have taken the place of an edited one.
    fn complete(
        &mut self,
        block: &mut Block,
        mut rest: &[u8],
        name: FileName,
        is_needed: &dyn Fn(u128) -> bool,
    ) -> Result<(), ArchiveError> {
        let damaged = || ArchiveError::Damaged(name);
        let mut edited = read_bytes(&mut rest).ok_or_else(damaged)?;
        while !edited.is_empty() {
            let place = take_place(&mut edited).ok_or_else(damaged)?;
            if let Some(keys) = &self.keys {
                block.changes.push(
                    skip_edit(keys.get(place).cloned().flatten(), &mut edited)
                        .ok_or_else(damaged)?,
                );
                continue;
            }
            let edit = take_edit(&mut edited).ok_or_else(damaged)?;
            let hash = self.deferred.push(place, edit).ok_or_else(damaged)?;
            if !is_needed(hash) && !self.deferred.is_full(place) {
                continue;
            }
            let row = apply_edits(self.shelf.get(place)?, &self.deferred.take(place))
                .ok_or_else(damaged)?;
            self.shelf.set(place, &row)?;
            block.changes.push(row);
        }
        while !rest.is_empty() {
            let row = read_number(&mut rest).and_then(|at| block.changes.get(at as usize));
            let row = row.filter(|row| shelf::fits(row)).ok_or_else(damaged)?;
            let place = take_place(&mut rest).ok_or_else(damaged)?;
            // Even without edits, this shows whether the temporary file has room.
            self.shelf.set(place, row)?;
            if let Some(keys) = &mut self.keys {
                keys.resize(keys.len().max(place + 1), None);
                keys[place] = Some(row.key.clone());
            } else {
                self.deferred.reset(place, hash_of(&row.key));
            }
        }
        Ok(())
    }
}

impl<F: Files> Archive<F> {
    /// Passes on the blocks of a file. It may first read the earlier files of its chain.
    pub async fn unpack(
        &self,
        unpacker: &mut Unpacker,
        file: &ArchiveFile,
        take: &mut dyn FnMut(Block),
    ) -> Result<(), ArchiveError> {
        self.unpack_without(&Outdated::default(), unpacker, file, take).await
    }

    /// The same without the outdated rows.
    pub async fn unpack_without(
        &self,
        outdated: &Outdated,
        unpacker: &mut Unpacker,
        file: &ArchiveFile,
        take: &mut dyn FnMut(Block),
    ) -> Result<(), ArchiveError> {
        let lacking = unpacker.lacking(&file.header);
        let mut files = self.read_all(&lacking);
        while let Some(earlier) = files.try_next().await? {
            unpacker.unpack(&earlier, &|_| false, &mut drop)?;
        }
        let is_needed = |hash| !outdated.contains(file.header.name, hash);
        unpacker.unpack(file, &is_needed, &mut |mut block| {
            block.changes.retain(|row| is_needed(hash_of(&row.key)));
            take(block);
        })
    }
}
