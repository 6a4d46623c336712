//! Numbered places for the last versions of rows, to which later files refer.

use super::ArchiveError;
use bytes::{Buf, Bytes};
use flotilla_protocol::watch::KeyChange;
use std::io;
use xxhash_rust::xxh3::xxh3_64;

pub(super) const PLACES_MAX: usize = 400_000;
/// Of a key and its value. A page fits.
pub(super) const ROW_BYTES_MAX: usize = 2_200;
pub(super) const PLACE_BYTES: usize = 2_304;
const PLACES_IN_MEMORY: usize = 16_384;

/// A temporary file.
pub trait Scratch {
    fn write_at(&mut self, bytes: &[u8], offset: u64) -> io::Result<()>;

    fn read_at(&mut self, bytes: &mut [u8], offset: u64) -> io::Result<()>;
}

pub(super) struct Shelf {
    in_memory: Vec<Option<KeyChange>>,
    rest: Box<dyn Scratch>,
}

fn failure(error: io::Error) -> ArchiveError {
    ArchiveError::Unavailable(format!(
        "cannot use a temporary file ({error}): set TMPDIR to a directory with 1 GB of space"
    ))
}

fn offset_of(place: usize) -> Option<u64> {
    Some((place.checked_sub(PLACES_IN_MEMORY)? * PLACE_BYTES) as u64)
}

pub(super) fn fits(row: &KeyChange) -> bool {
    row.key.as_bytes().len() + row.value.len() <= ROW_BYTES_MAX
}

impl Shelf {
    pub(super) fn new(rest: Box<dyn Scratch>) -> Shelf {
        Shelf { in_memory: Vec::new(), rest }
    }

    pub(super) fn get(&mut self, place: usize) -> Result<Option<KeyChange>, ArchiveError> {
        let Some(offset) = offset_of(place) else {
            return Ok(self.in_memory.get(place).cloned().flatten());
        };
        let mut record = [0; PLACE_BYTES];
        self.rest.read_at(&mut record, offset).map_err(failure)?;
        let mut fields = &record[..];
        if fields.get_u64_le() != xxh3_64(fields) {
            return Err(failure(io::ErrorKind::InvalidData.into()));
        }
        borsh::BorshDeserialize::deserialize(&mut fields).map(Some).map_err(failure)
    }

    pub(super) fn set(&mut self, place: usize, row: &KeyChange) -> Result<(), ArchiveError> {
        assert!(place < PLACES_MAX && fits(row), "the caller checks the limits");
        let Some(offset) = offset_of(place) else {
            self.in_memory.resize(self.in_memory.len().max(place + 1), None);
            // The buffer of a decoded value can be larger than the value.
            let value = Bytes::copy_from_slice(&row.value);
            self.in_memory[place] = Some(KeyChange { value, ..row.clone() });
            return Ok(());
        };
        let mut record = [0; PLACE_BYTES];
        let (checksum, fields) = record.split_at_mut(size_of::<u64>());
        borsh::to_writer(&mut *fields, row).expect("a place has room for the other fields");
        checksum.copy_from_slice(&xxh3_64(fields).to_le_bytes());
        self.rest.write_at(&record, offset).map_err(failure)
    }
}
