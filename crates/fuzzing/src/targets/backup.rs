//! The blocks of a backup, and the files of an archive with their differences between rows.
//!
//! The input of `archive` is a list of sections, two for each file: its header and its block. The
//! target compresses the blocks, and chains the files by their checksums.

use bytes::{Buf, Bytes};
use flotilla_feed::archive::{Archive, ArchiveError, FileName, FileWriter, MemoryFiles, Unpacker};
use flotilla_feed::{BackupFormat, Block, BlockReader, End, Sequel, error_block};
use flotilla_protocol::watch::{ChangeKind, KeyChange, Position};
use flotilla_types::{Key, Tag, Timestamp, ValueType, Version};
use futures_util::FutureExt;
use lz4_flex::block::{compress_prepend_size, decompress_size_prepended};
use std::ops::Range;
use std::time::Duration;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

const BLOCK_HEADER_BYTES: usize = 20;
const PACKED_MAGIC: &[u8] = b"FLOTARC2";
/// The checksum of the previous file, in the fields of a header of the log.
const PREVIOUS: Range<usize> = 17..25;
const FILES: u64 = 3;

pub(super) fn backup(input: &[u8]) {
    let mut reader = BlockReader::default();
    for piece in seal_blocks(input).chunks(100) {
        reader.push(piece);
        while let Some(next) = reader.next_block().transpose() {
            let Ok((block, _)) = next else { return };
            let mut again = BlockReader::for_part();
            again.push(&block.encode());
            assert_eq!(again.next_block().ok().flatten().map(|(block, _)| block), Some(block));
        }
    }
    let _ = reader.finish();
}

pub(super) fn backup_seeds() -> Vec<Vec<u8>> {
    let last = Block { sequel: Sequel::End(end(2)), ..block(2) };
    let first = block(1).encode();
    vec![[first.clone(), last.encode()].concat(), [first, error_block("reason")].concat()]
}

pub(super) fn archive(input: &[u8]) {
    let _ = rows_of(files_of(input, |block| compress_prepend_size(&seal_blocks(block))));
    // This time, the input reaches the decompression.
    let _ = rows_of(files_of(input, <[u8]>::to_vec));
}

pub(super) fn archive_seeds() -> Vec<Vec<u8>> {
    let seed = |is_packed, is_counted| {
        let mut writer = FileWriter::log(None, Duration::from_secs(1));
        if is_packed {
            writer.pack(&MemoryFiles::default());
        }
        let mut input = Vec::new();
        for number in 1..=FILES {
            writer.push(block(number));
            if is_counted {
                writer.count_databases([1; 16]);
            }
            let (_, file) = writer.finish(b"[]");
            let (magic, mut rest) = file.split_at(PACKED_MAGIC.len());
            input.extend(section(&[magic, take_section(&mut rest).expect("a header")].concat()));
            rest.advance(size_of::<u64>());
            let block = decompress_size_prepended(take_section(&mut rest).expect("a block"));
            input.extend(section(&block.expect("it is intact")));
        }
        assert_eq!(writer.edited_bytes() > 0, is_packed);
        let rows = rows_of(files_of(&input, |block| compress_prepend_size(&seal_blocks(block))));
        assert_eq!(rows, Ok((1..=FILES).map(row).collect()), "the seed passes all checksums");
        input
    };
    // A block of four bytes that claims a large size must not get that memory.
    let plain = seed(false, false);
    let header = take_section(&mut &plain[..]).expect("a header");
    let oversized = [section(header), section(&(80_u32 << 20).to_le_bytes())].concat();
    vec![plain, seed(true, false), seed(true, true), oversized]
}

/// Reads all files, and then plans a restore of their last point.
fn rows_of(files: MemoryFiles) -> Result<Vec<KeyChange>, ArchiveError> {
    let archive = Archive(files);
    let read = async {
        let mut unpacker = Unpacker::new(&archive.0);
        let mut rows = Vec::new();
        for number in 1..=FILES {
            let file = archive.read(FileName::Log(number)).await?;
            // A plan lists all parts of a base, and a valid header can name a million of them.
            if file.header.point.is_some_and(|point| point.base.parts > 1_000) {
                return Ok(rows);
            }
            archive.unpack(&mut unpacker, &file, &mut |block| rows.extend(block.changes)).await?;
        }
        if let Some(point) = archive.find_point(Timestamp(FILES)).await? {
            archive.prepare(&mut archive.plan(None, point).await?, drop).await?;
        }
        Ok(rows)
    };
    read.now_or_never().expect("memory never waits")
}

fn files_of(mut input: &[u8], compress: impl Fn(&[u8]) -> Vec<u8>) -> MemoryFiles {
    let files = MemoryFiles::default();
    let mut previous = [0; 8];
    for number in 1..=FILES {
        let header = take_section(&mut input)
            .filter(|header| header.len() >= PACKED_MAGIC.len() + PREVIOUS.end);
        let Some((header, block)) = header.zip(take_section(&mut input)) else { break };
        let body = [section(&compress(block)), section(&compress_prepend_size(b"[]"))].concat();
        let (magic, fields) = header.split_at(PACKED_MAGIC.len());
        let mut fields = fields.to_vec();
        fields[PREVIOUS].copy_from_slice(&previous);
        previous = xxh3_64(&body).to_le_bytes();
        // The start of the chain and the keys of the databases can follow the checksum.
        let following = match magic {
            PACKED_MAGIC => 8,
            b"FLOTARC3" => 9 + 64,
            _ => 0,
        };
        let at = fields.len().saturating_sub(8 + following);
        fields[at..at + 8].copy_from_slice(&previous);
        let file = [magic, &section(&fields), &xxh3_64(&fields).to_le_bytes(), &body].concat();
        files.create(FileName::Log(number), file.into());
    }
    files
}

/// Corrects the checksum of each whole block.
fn seal_blocks(input: &[u8]) -> Vec<u8> {
    let mut bytes = input.to_vec();
    let mut rest = &mut bytes[..];
    while let Some(header) = rest.split_off_mut(..BLOCK_HEADER_BYTES) {
        let (fields, checksum) = header.split_at_mut(BLOCK_HEADER_BYTES - size_of::<u64>());
        let mut fields = &*fields;
        let magic = fields.get_u64_le();
        let Some(body) = rest.split_off_mut(..fields.get_u32_le() as usize) else { break };
        checksum.copy_from_slice(&xxh3_64_with_seed(body, magic).to_le_bytes());
    }
    bytes
}

fn section(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_le_bytes(), bytes].concat()
}

fn take_section<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let length = bytes.try_get_u32_le().ok()?;
    bytes.split_off(..length as usize)
}

/// The head of a collection, whose versions differ in two places.
fn row(version: u64) -> KeyChange {
    KeyChange {
        kind: ChangeKind::Update,
        key: Key::new("k").expect("a key"),
        version: Version(version),
        tag: Tag { value_type: ValueType::List, has_pages: true },
        deadline: None,
        value: Bytes::from(format!("first {version}, a part that stays, second {version}")),
    }
}

fn end(time: u64) -> End {
    End { point: Timestamp(time), keys: Default::default(), positions: vec![Position(2)] }
}

fn block(number: u64) -> Block {
    Block {
        format: BackupFormat::Continuous,
        backup: 7,
        number,
        ranges_total: 2,
        discarded: vec![1],
        changes: vec![row(number)],
        sequel: Sequel::Point { id: vec![1], end: end(number) },
    }
}
