//! Entry points for the fuzz targets in `crates/fuzzing`: the decoders of the log are private.

use super::segment::{
    BATCH_HEADER_BYTES, SEGMENT_HEADER_BYTES, encode_segment_header, finish_batch, segment_name,
};
use super::{LogOptions, LogRecord, RaftLog, record};
use crate::disk::SimulatedDisk;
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
    encode_segment_header(1, SEGMENT_BYTES, &mut bytes);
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

/// The content of the first segment without its header and the zeros at its end.
pub fn segment_of(disk: &SimulatedDisk) -> Vec<u8> {
    let bytes = disk.content(&segment_name(1)).expect("a log has a first segment");
    let end = bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| last + 1);
    bytes.get(SEGMENT_HEADER_BYTES as usize..end).map(<[u8]>::to_vec).unwrap_or_default()
}

/// Sets position and checksum of each batch, until a batch has an invalid length.
fn fix_checksums(bytes: &mut [u8]) {
    let mut offset = SEGMENT_HEADER_BYTES as usize;
    while let Some(header) = bytes.get(offset..offset + BATCH_HEADER_BYTES as usize) {
        let number = |at: usize| {
            u32::from_le_bytes([header[at], header[at + 1], header[at + 2], header[at + 3]])
        };
        let (length, synced, run) = (number(8) as usize, number(24), number(28));
        if length < BATCH_HEADER_BYTES as usize
            || !length.is_multiple_of(8)
            || offset + length > bytes.len()
        {
            return;
        }
        let mut batch = bytes[offset..offset + length].to_vec();
        finish_batch(&mut batch, 0, 1, offset as u32, run, synced);
        bytes[offset..offset + length].copy_from_slice(&batch);
        offset += length;
    }
}
