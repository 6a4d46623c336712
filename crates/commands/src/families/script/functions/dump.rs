//! The payload of `FUNCTION DUMP`, which Redis and Valkey also read and write.
//!
//! Each library is the byte 245 and a string of the RDB format. The version of that format (u16)
//! and a CRC-64 follow, both little-endian.

use super::catalog::{CODE_BYTES_MAX, FUNCTIONS_MAX};
use crate::error_kind::LIMIT_OF;
use crate::{Context, Stop};
use bytes::{Buf, BufMut, Bytes};
use flotilla_lua::SOURCE_BYTES_MAX;

const LIBRARY: u8 = 245;
/// That of Redis 7.0, so that every server with functions accepts it.
const VERSION: u16 = 10;
const LENGTH_OF_32_BITS: u8 = 0x80;
const COMPRESSED: u8 = 0xc3;
/// The polynomial "Jones", with its bits reversed.
const POLYNOMIAL: u64 = 0x95ac_9329_ac4b_c9b5;

pub(super) fn encode(cx: &mut Context, codes: &[Bytes]) -> Result<Bytes, Stop> {
    let bytes = 10 + codes.iter().map(|code| 6 + code.len()).sum::<usize>();
    cx.hold(bytes)?;
    let mut payload = Vec::with_capacity(bytes);
    for code in codes {
        payload.put_slice(&[LIBRARY, LENGTH_OF_32_BITS]);
        payload.put_u32(code.len() as u32);
        payload.put_slice(code);
    }
    payload.put_u16_le(VERSION);
    payload.put_u64_le(checksum(cx, &payload)?);
    Ok(payload.into())
}

/// Accepts any version: a new encoding of libraries gets a new first byte.
pub(super) fn decode(cx: &mut Context, payload: &[u8]) -> Result<Vec<Bytes>, Stop> {
    let wrong = || Stop::error("DUMP payload version or checksum are wrong");
    let (checked, sum) = payload.split_last_chunk().ok_or_else(wrong)?;
    let (mut rest, _version) = checked.split_last_chunk::<2>().ok_or_else(wrong)?;
    if checksum(cx, checked)? != u64::from_le_bytes(*sum) {
        return Err(wrong());
    }
    let mut codes = Vec::new();
    let mut bytes = 0;
    while let Ok(kind) = rest.try_get_u8() {
        if kind != LIBRARY {
            return Err(Stop::error("given type is not a function"));
        }
        let Some(code) = read_string(&mut rest) else {
            return Err(Stop::error(format_args!(
                "a library of the payload is malformed, or has over {SOURCE_BYTES_MAX} bytes"
            )));
        };
        cx.hold(code.len())?;
        cx.charge(code.len() / 4)?;
        bytes += code.len();
        codes.push(code.into());
        if bytes > CODE_BYTES_MAX || codes.len() > FUNCTIONS_MAX {
            return Err(Stop::error(format_args!(
                "the payload exceeds the {LIMIT_OF} {FUNCTIONS_MAX} libraries with \
                 {CODE_BYTES_MAX} bytes of code"
            )));
        }
    }
    Ok(codes)
}

fn checksum(cx: &mut Context, bytes: &[u8]) -> Result<u64, Stop> {
    let mut sum = 0;
    for byte in bytes {
        cx.charge(1)?;
        sum ^= u64::from(*byte);
        for _ in 0..8 {
            sum = (sum >> 1) ^ ((sum & 1) * POLYNOMIAL);
        }
    }
    Ok(sum)
}

fn read_string(input: &mut &[u8]) -> Option<Vec<u8>> {
    if input.first() != Some(&COMPRESSED) {
        let length = read_length(input)?;
        return input.split_off(..length).map(<[u8]>::to_vec);
    }
    input.advance(1);
    let compressed_length = read_length(input)?;
    let length = read_length(input)?;
    decompress(input.split_off(..compressed_length)?, length)
}

fn read_length(input: &mut &[u8]) -> Option<usize> {
    let length = match input.try_get_u8().ok()? {
        short @ ..0x40 => usize::from(short),
        high @ 0x40..0x80 => (usize::from(high - 0x40) << 8) + read_byte(input)?,
        LENGTH_OF_32_BITS => input.try_get_u32().ok()? as usize,
        _ => return None,
    };
    (length <= SOURCE_BYTES_MAX).then_some(length)
}

fn read_byte(input: &mut &[u8]) -> Option<usize> {
    input.try_get_u8().ok().map(usize::from)
}

/// LZF: a control byte begins either up to 32 literal bytes, or a copy of earlier output.
fn decompress(mut input: &[u8], length: usize) -> Option<Vec<u8>> {
    let mut output = Vec::with_capacity(length);
    while output.len() < length {
        let control = read_byte(&mut input)?;
        let count = match control >> 5 {
            0 => {
                output.extend_from_slice(input.split_off(..=control)?);
                continue;
            }
            7 => 9 + read_byte(&mut input)?,
            short => 2 + short,
        };
        let distance = ((control & 31) << 8) + read_byte(&mut input)? + 1;
        let start = output.len().checked_sub(distance)?;
        // The copy may overlap its own output.
        for position in start..start + count {
            output.push(output[position]);
        }
    }
    (input.is_empty() && output.len() == length).then_some(output)
}

#[cfg(test)]
proptest::proptest! {
    #[test]
    fn any_bytes_give_the_announced_length_or_nothing(input: Vec<u8>, length in 0..300_usize) {
        let input = [b"\x01ab", &input[..]].concat();
        assert!(decompress(&input, length).is_none_or(|output| output.len() == length));
    }
}
