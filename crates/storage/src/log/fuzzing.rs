//! Entry points for the fuzz targets in `crates/fuzzing`: the decoders of the log are private.

use super::format::Format;
use super::segment::{
    BATCH_HEADER_BYTES, SEGMENT_HEADER_BYTES, encode_segment_header, finish_batch, segment_name,
};
use super::{LogOptions, LogRecord, RaftLog, Tail, record, sector};
use crate::disk::{FileId, SECTOR_BYTES, SimulatedDisk};
use bytes::Bytes;
use flotilla_types::wire::Reader;

const SEGMENT_BYTES: u32 = 4096;

/// Decodes records and their entries until one is invalid.
pub fn records(bytes: Bytes) {
    let mut reader = Reader::new(bytes);
    loop {
        let mut entries = reader.clone();
        if record::entries_record_len(&entries.clone().rest()).is_some() {
            let _ = record::decode_entries(&mut entries, 0, u64::MAX, &mut Vec::new(), |_| true);
        }
        let before = reader.remaining();
        match record::decode(&mut reader, record::RecordLayout::Current) {
            Ok(Some(_)) => assert!(reader.remaining() < before, "a record has at least one byte"),
            Ok(None) | Err(_) => return,
        }
    }
}

pub fn encoded(record: &LogRecord) -> Vec<u8> {
    let mut out = Vec::new();
    record.encode(1, &mut out);
    out
}

/// Opens a log with one segment that has this content and correct checksums. Then opens it again,
/// to read what the first opening wrote.
pub fn recover(content: &[u8]) {
    let mut bytes = Vec::new();
    encode_segment_header(Format::Plain, 1, SEGMENT_BYTES, FileId::default(), &mut bytes);
    bytes.extend_from_slice(
        &content[..content.len().min((SEGMENT_BYTES - SEGMENT_HEADER_BYTES) as usize)],
    );
    bytes.resize(SEGMENT_BYTES as usize, 0);
    fix_checksums(&mut bytes);
    let disk = SimulatedDisk::new();
    disk.put(&segment_name(1), &bytes);
    let options = LogOptions { segment_bytes: u64::from(SEGMENT_BYTES), ..LogOptions::default() };
    if let Ok((log, _)) = RaftLog::open(disk.clone(), options.clone()) {
        drop(log);
        let _ = RaftLog::open(disk, options);
    }
}

/// Like [`recover`], in format 2. The first byte of `input` selects a sector to damage, if the file
/// has that many. The rest are batches, which start a new page if their sync mark is odd.
pub fn recover_sectors(input: &[u8]) {
    const SIZE: u32 = 8 * SEGMENT_BYTES;
    let Some((&damaged, mut rest)) = input.split_first() else { return };
    let mut bytes = Vec::new();
    let mut part = Vec::new();
    encode_segment_header(Format::Sectors, 1, SIZE, FileId::default(), &mut part);
    while let Some((length, mut synced, run)) = stated_frame(rest) {
        if synced % 2 == 1 {
            synced = bytes.len() as u32;
            sector::pad(&mut bytes, 0, Format::Sectors.start_after_sync(synced) as usize);
        }
        let begin = part.len();
        part.extend_from_slice(&rest[..length]);
        rest = &rest[length..];
        finish_batch(&mut part, begin, 1, (bytes.len() + begin) as u32, run, synced);
        sector::encode(&mut part, bytes.len() as u32);
        bytes.append(&mut part);
    }
    sector::pad(&mut bytes, 0, SIZE as usize);
    bytes.truncate(SIZE as usize);
    let disk = SimulatedDisk::new();
    disk.put(&segment_name(1), &bytes);
    let is_damaged =
        disk.flip_bit_at(&segment_name(1), u64::from(damaged) * SECTOR_BYTES as u64, 0);
    let options = LogOptions { segment_bytes: SIZE.into(), ..LogOptions::default() };
    let Ok((_, first)) = RaftLog::open(disk.clone(), options.clone()) else { return };
    let is_bad = matches!(first.tail, Tail::BadSector { .. });
    assert!(is_damaged || !is_bad, "all sectors are valid");
    if let Ok((_, second)) = RaftLog::open(disk, options) {
        assert!(second.is_unsure || !is_bad, "a bad sector must not be forgotten");
    }
}

/// The content of the first segment without its header and the zeros at its end.
pub fn segment_of(disk: &SimulatedDisk) -> Vec<u8> {
    let bytes = disk.content(&segment_name(1)).expect("a log has a first segment");
    let end = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1);
    bytes.get(SEGMENT_HEADER_BYTES as usize..end).map_or_default(<[u8]>::to_vec)
}

/// Sets position and checksum of each batch, until a batch has an invalid length.
fn fix_checksums(bytes: &mut [u8]) {
    let mut offset = SEGMENT_HEADER_BYTES as usize;
    while let Some((length, synced, run)) = stated_frame(&bytes[offset..]) {
        let mut batch = bytes[offset..offset + length].to_vec();
        finish_batch(&mut batch, 0, 1, offset as u32, run, synced);
        bytes[offset..offset + length].copy_from_slice(&batch);
        offset += length;
    }
}

/// Length, sync mark and run of the batch at the start of `bytes`, if its length is valid.
fn stated_frame(bytes: &[u8]) -> Option<(usize, u32, u32)> {
    let (words, _) = bytes.get(..BATCH_HEADER_BYTES as usize)?.as_chunks::<4>();
    let [length, synced, run] = [2, 6, 7].map(|word| u32::from_le_bytes(words[word]));
    let is_valid =
        length >= BATCH_HEADER_BYTES && length.is_multiple_of(8) && length as usize <= bytes.len();
    is_valid.then_some((length as usize, synced, run))
}
