//! Access to private decoders for the fuzz targets (`crates/fuzzing`).

use crate::apply::{expiry, idempotency};
use crate::format::rows::{decode_head, parse_name};
use crate::format::snapshot::Incoming;
use crate::maintenance::load;
use bytes::Bytes;
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES};

/// Decodes a row of each kind with this relative key and body, after correcting the checksum.
pub fn row(relative_key: &[u8], body: &[u8]) {
    if relative_key.is_empty() {
        return;
    }
    let sealed = layout::seal(relative_key, body);
    let _ = decode_head(relative_key, sealed.clone());
    let _ = parse_name(relative_key[0], &relative_key[1..]);
    let _ = idempotency::read_row(relative_key, &sealed);
    let _ = expiry::read_row(relative_key, &sealed);
    let _ = load::decode_state(relative_key, &sealed);
    let _ = (layout::parse_replica(relative_key), layout::parse_generation(relative_key));
}

/// Receives chunks of a snapshot, each with a u16 length before it, after correcting their
/// checksums.
pub fn snapshot_chunks(mut input: &[u8]) {
    let mut incoming = Incoming::new([0; GENERATION_PREFIX_BYTES]);
    while let Some((length, rest)) = input.split_first_chunk::<2>() {
        let (body, rest) = rest.split_at(usize::from(u16::from_le_bytes(*length)).min(rest.len()));
        input = rest;
        let chunk = [&crc32c::crc32c(body).to_le_bytes(), body].concat();
        let _ = incoming.take(Bytes::from(chunk));
    }
}

/// Encodes a row as in a chunk.
pub fn row_in_chunk(relative_key: &[u8], body: &[u8]) -> Vec<u8> {
    let value = layout::seal(relative_key, body);
    let length = |bytes: &[u8]| (bytes.len() as u32).to_le_bytes();
    [&length(relative_key), relative_key, &length(&value), &value].concat()
}
