//! Entry points for the fuzz target of compressed blocks in `crates/fuzzing`.

use super::is_damage;
use lsm_tree::coding::Encode;
use lsm_tree::table::Block;
use lsm_tree::table::block::{BlockType, Header};
use lsm_tree::{Checksum, CompressionType};
use xxhash_rust::xxh3::xxh3_128;

/// `content` as an LZ4 stream.
pub fn compress(content: &[u8]) -> Vec<u8> {
    encode(content).split_off(Header::serialized_len())
}

/// Flips bits in a compressed block of `content`. The read must report damage, unless none flipped.
pub fn damage_block(content: &[u8], position: usize, bits: u8) {
    let mut block = encode(content);
    let position = position % block.len();
    block[position] ^= bits;
    let expected = (bits == 0).then_some(content);
    assert_eq!(decode(&block).as_ref().map(|block| &*block.data), expected);
}

/// Reads any bytes as an LZ4 stream, in a block with correct checksums.
pub fn decompress(stream: &[u8], stated_bytes: u16) {
    let header = Header {
        block_type: BlockType::Data,
        checksum: Checksum::from_raw(xxh3_128(stream)),
        data_length: stream.len() as u32,
        uncompressed_length: stated_bytes.into(),
    };
    decode(&[&header.encode_into_vec(), stream].concat());
}

fn encode(content: &[u8]) -> Vec<u8> {
    let mut block = Vec::new();
    Block::write_into(&mut block, content, BlockType::Data, CompressionType::Lz4)
        .expect("a vector accepts all writes");
    block
}

/// `None` if the block is damaged. Any other error would stop a node instead of repairing it.
fn decode(mut block: &[u8]) -> Option<Block> {
    Block::from_reader(&mut block, CompressionType::Lz4)
        .inspect_err(|error| assert!(is_damage(error), "{error:?}"))
        .ok()
}
