//! Names and headers of segment files, and headers of batches (docs/internals/formats.md,
//! "The Raft log").
//!
//! Each batch has the number of its segment, its offset, and the run that wrote it. So leftovers
//! from earlier use of the file, and batches that were truncated when the log was opened, are never
//! mistaken for current ones.

use super::format::Format;
use crate::disk::FileId;

pub(super) const SEGMENT_HEADER_BYTES: u32 = 64;
pub(super) const BATCH_HEADER_BYTES: u32 = 32;
/// Batches start at multiples of this. That makes them easier to find after damage.
pub(super) const ALIGNMENT: u32 = 8;

pub(super) const WRONG_SIZE: &str = "the size of the file has changed";

const SEGMENT_MAGIC: [u8; 8] = *b"FLOTILOG";
const BATCH_MAGIC: u32 = 0xF107_B47C;

pub(super) fn segment_name(number: u64) -> String {
    format!("{number:016x}.log")
}

/// `None` if `name` is not the name of a segment.
pub(super) fn segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(".log")?;
    let number = u64::from_str_radix(digits, 16).ok()?;
    (segment_name(number) == name && number > 0).then_some(number)
}

/// The next spare file, until it is completely allocated.
pub(super) const FILLING_NAME: &str = "filling";

/// The name of a spare file for segments of `format`.
pub(super) fn spare_name(number: u64, format: Format) -> String {
    format!("{number:016x}{}", spare_suffix(format))
}

/// `None` if `name` is not the name of a spare file.
pub(super) fn parse_spare_name(name: &str) -> Option<(u64, Format)> {
    Format::ALL.into_iter().find_map(|format| {
        let digits = name.strip_suffix(spare_suffix(format))?;
        Some((u64::from_str_radix(digits, 16).ok()?, format))
    })
}

fn spare_suffix(format: Format) -> &'static str {
    match format {
        Format::Plain => ".spare",
        Format::Sectors => ".2.spare",
    }
}

pub(super) fn encode_segment_header(
    format: Format,
    number: u64,
    size: u32,
    file: FileId,
    out: &mut Vec<u8>,
) {
    let begin = out.len();
    out.extend_from_slice(&SEGMENT_MAGIC);
    out.extend_from_slice(&(format as u32).to_le_bytes());
    out.extend_from_slice(&[0; 4]);
    out.extend_from_slice(&number.to_le_bytes());
    out.extend_from_slice(&size.to_le_bytes());
    if format == Format::Sectors {
        out.extend_from_slice(&file.inode.to_le_bytes());
        out.extend_from_slice(&file.birth_nanos.unwrap_or(0).to_le_bytes());
    }
    out.resize(begin + SEGMENT_HEADER_BYTES as usize, 0);
    let crc = segment_header_crc(&out[begin..]);
    out[begin + 12..begin + 16].copy_from_slice(&crc.to_le_bytes());
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum HeaderCheck {
    Valid,
    /// A valid header with another format.
    Format(u32),
    Damaged(&'static str),
    /// The file was never a segment.
    Foreign,
}

/// Checks the header of segment `number`, whose file has `file_len` bytes.
pub(super) fn check_segment_header(bytes: &[u8], number: u64, file_len: u64) -> HeaderCheck {
    let Some(header) = bytes.get(..SEGMENT_HEADER_BYTES as usize) else {
        // The file is too short for a header. It was a segment if it starts like one.
        let magic = bytes.len().min(SEGMENT_MAGIC.len());
        return if bytes[..magic] == SEGMENT_MAGIC[..magic] {
            HeaderCheck::Damaged(WRONG_SIZE)
        } else {
            HeaderCheck::Foreign
        };
    };
    let is_valid = segment_header_crc(header) == u32_at(header, 12);
    match (header[..8] == SEGMENT_MAGIC, is_valid) {
        (false, false) if header.iter().all(|byte| *byte == 0) => {
            HeaderCheck::Damaged("the segment header has only zeros")
        }
        (false, false) => HeaderCheck::Foreign,
        (false, true) => HeaderCheck::Damaged("the magic number of the segment header is wrong"),
        (true, false) => HeaderCheck::Damaged("the checksum of the segment header does not match"),
        (true, true) if stated_format(header).is_none() => HeaderCheck::Format(u32_at(header, 8)),
        (true, true) if u64_at(header, 16) != number => {
            HeaderCheck::Damaged("the segment header has the number of another segment")
        }
        (true, true) if u64::from(u32_at(header, 24)) != file_len => {
            HeaderCheck::Damaged(WRONG_SIZE)
        }
        (true, true) => HeaderCheck::Valid,
    }
}

/// `None` if the header is damaged, or has an unknown format.
pub(super) fn stated_format(bytes: &[u8]) -> Option<Format> {
    let header = bytes.get(..SEGMENT_HEADER_BYTES as usize)?;
    if segment_header_crc(header) != u32_at(header, 12) {
        return None;
    }
    Format::from_number(u32_at(header, 8))
}

/// The file into which the header was written. `None` if it is damaged, or has format 1.
pub(super) fn stated_file(header: &[u8]) -> Option<FileId> {
    (stated_format(header)? == Format::Sectors).then(|| FileId {
        inode: u64_at(header, 28),
        birth_nanos: Some(u64_at(header, 36)).filter(|nanos| *nanos > 0),
    })
}

/// Calculated with the correct magic number, even if `header` has another one. So a damaged magic
/// number is not mistaken for a foreign file. All future formats must keep this checksum.
fn segment_header_crc(header: &[u8]) -> u32 {
    let crc = crc32c::crc32c_append(crc32c::crc32c(&SEGMENT_MAGIC), &header[8..12]);
    crc32c::crc32c_append(crc, &header[16..SEGMENT_HEADER_BYTES as usize])
}

/// The header of a valid batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    /// Length of header, records and padding.
    pub(super) bytes: u32,
    /// The sync mark: the segment was synced up to this offset when the batch was written.
    pub(super) synced: u32,
    pub(super) run: u32,
}

/// Clears the buffer and reserves space for the header of a batch.
pub(super) fn begin_batch(buffer: &mut Vec<u8>) {
    buffer.clear();
    buffer.resize(BATCH_HEADER_BYTES as usize, 0);
}

/// Pads the batch that starts at `begin` in the buffer, and writes its header.
pub(super) fn finish_batch(
    buffer: &mut Vec<u8>,
    begin: usize,
    segment: u64,
    offset: u32,
    run: u32,
    synced: u32,
) {
    let length = padded(buffer.len() - begin);
    buffer.resize(begin + length as usize, 0);
    let batch = &mut buffer[begin..];
    batch[0..4].copy_from_slice(&BATCH_MAGIC.to_le_bytes());
    batch[8..12].copy_from_slice(&length.to_le_bytes());
    batch[12..16].copy_from_slice(&offset.to_le_bytes());
    batch[16..24].copy_from_slice(&segment.to_le_bytes());
    batch[24..28].copy_from_slice(&synced.to_le_bytes());
    batch[28..32].copy_from_slice(&run.to_le_bytes());
    let crc = crc32c::crc32c(&batch[8..]);
    batch[4..8].copy_from_slice(&crc.to_le_bytes());
}

/// The length of a batch with padding.
pub(super) fn padded(length: usize) -> u32 {
    u32::try_from(length).expect("a batch is shorter than 4 GiB").next_multiple_of(ALIGNMENT)
}

/// Checks the batch at the start of `batch`, which was read from `offset` of a segment.
pub(super) fn check_batch(batch: &[u8], offset: u32, segment: u64) -> Result<Frame, &'static str> {
    let Some(header) = batch.get(..BATCH_HEADER_BYTES as usize) else {
        return Err("the file is too short for a batch");
    };
    if u32_at(header, 0) != BATCH_MAGIC {
        return Err("no batch starts here");
    }
    if u32_at(header, 12) != offset || u64_at(header, 16) != segment {
        return Err("the batch is from another position");
    }
    let length = u32_at(header, 8);
    let Some(batch) = batch
        .get(..length as usize)
        .filter(|_| length >= BATCH_HEADER_BYTES && length.is_multiple_of(ALIGNMENT))
    else {
        return Err("the length of the batch is invalid");
    };
    if crc32c::crc32c(&batch[8..]) != u32_at(header, 4) {
        return Err("the checksum of the batch does not match");
    }
    // The next run must have a higher number.
    let run = u32_at(header, 28);
    if run == u32::MAX {
        return Err("the run of the batch is invalid");
    }
    Ok(Frame { bytes: length, synced: u32_at(header, 24), run })
}

/// The length that a header states, if it is that of a batch at this position.
pub(super) fn stated_length(bytes: &[u8], offset: u32, segment: u64) -> Option<u32> {
    (matching_fields(bytes, offset, segment) == 3).then(|| u32_at(bytes, 8))
}

/// Whether a batch was written at this position, even if its header is damaged.
pub(super) fn resembles_batch(bytes: &[u8], offset: u32, segment: u64) -> bool {
    matching_fields(bytes, offset, segment) >= 2
}

/// The number of bytes, in whole alignments, before the first place where a batch may start.
pub(super) fn bytes_before_magic(bytes: &[u8]) -> u32 {
    let (words, _) = bytes.as_chunks::<{ ALIGNMENT as usize }>();
    let found = words.iter().position(|word| u32_at(word, 0) == BATCH_MAGIC);
    found.unwrap_or(words.len()) as u32 * ALIGNMENT
}

/// Counts the correct ones among magic number, offset and segment.
fn matching_fields(bytes: &[u8], offset: u32, segment: u64) -> u8 {
    let Some(header) = bytes.get(..BATCH_HEADER_BYTES as usize) else { return 0 };
    u8::from(u32_at(header, 0) == BATCH_MAGIC)
        + u8::from(u32_at(header, 12) == offset)
        + u8::from(u64_at(header, 16) == segment)
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("the slice has 4 bytes"))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("the slice has 8 bytes"))
}
