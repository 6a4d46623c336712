//! The limits and the encoding of a batch of gets (decision 72). Decoded keys and values are slices
//! of their message.

use bytes::BytesMut;
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{Key, OperationResult, Timestamp};
use std::sync::Arc;

pub const KEYS_MAX: usize = 128;
/// Values beyond this size together need their own gets.
pub const VALUE_BYTES_MAX: usize = 64 << 10;

const UNREAD: u8 = 0;
const VALUE: u8 = 1;
const EXPIRING_VALUE: u8 = 2;
const ABSENT: u8 = 3;

fn read_count(reader: &mut Reader) -> Result<usize, DecodeError> {
    match reader.count(1, "batch of gets")? {
        count @ 1..=KEYS_MAX => Ok(count),
        count => Err(DecodeError::Invalid("size of a batch of gets", count as u64)),
    }
}

pub(crate) fn read_keys(reader: &mut Reader) -> Result<Arc<[Key]>, DecodeError> {
    let count = read_count(reader)?;
    let mut keys = Vec::with_capacity(count);
    for _ in 0..count {
        keys.push(reader.key()?);
    }
    Ok(keys.into())
}

pub(crate) fn write_results(results: &[Option<OperationResult>], out: &mut BytesMut) {
    out.reserve(results.iter().flatten().map(OperationResult::bytes).sum());
    out.write_u32(results.len() as u32);
    for result in results {
        match result {
            None => out.write_u8(UNREAD),
            Some(OperationResult::Absent) => out.write_u8(ABSENT),
            Some(OperationResult::Value { version, tag, value, expires_at }) => {
                out.write_u8(if expires_at.is_some() { EXPIRING_VALUE } else { VALUE });
                out.write_tagged_version(*version, *tag);
                out.write_bytes(value);
                if let Some(deadline) = expires_at {
                    out.write_u64(deadline.0);
                }
            }
            Some(other) => unreachable!("{other:?} is not the result of a get"),
        }
    }
}

pub(crate) fn read_results(
    reader: &mut Reader,
) -> Result<Vec<Option<OperationResult>>, DecodeError> {
    let count = read_count(reader)?;
    let mut results = Vec::with_capacity(count);
    for _ in 0..count {
        results.push(match reader.u8("result of a get")? {
            UNREAD => None,
            ABSENT => Some(OperationResult::Absent),
            kind @ (VALUE | EXPIRING_VALUE) => {
                let (version, tag) = reader.tagged_version()?;
                let value = reader.bytes("value")?;
                let expires_at = if kind == EXPIRING_VALUE {
                    Some(Timestamp(reader.u64("deadline")?))
                } else {
                    None
                };
                Some(OperationResult::Value { version, tag, value, expires_at })
            }
            other => return Err(DecodeError::Invalid("result of a get", other.into())),
        });
    }
    Ok(results)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::{Reply, Request};
    use flotilla_types::{GroupId, Tag, Version};

    #[test]
    fn batch_and_its_reply_keep_their_bytes() {
        let request = Request::GetBatch(GroupId(2), [Key::new("k").unwrap()].into());
        let value = OperationResult::Value {
            version: Version(5),
            tag: Tag::STRING,
            value: "v".into(),
            expires_at: Some(Timestamp(6)),
        };
        let reply = Reply::Batch(vec![None, Some(OperationResult::Absent), Some(value)]);
        let mut out = BytesMut::new();
        request.encode(&mut out);
        assert_eq!(&out[..], b"\x10\x02\0\0\0\x01\0\0\0\x01\0\0\0k");
        assert_eq!(Request::decode(&mut Reader::new(out.split().freeze())), Ok(request));
        reply.encode(&mut out);
        let bytes = b"\x16\x03\0\0\0\0\x03\x02\x05\0\0\0\0\0\0\0\x01\0\0\0v\x06\0\0\0\0\0\0\0";
        assert_eq!(&out[..], bytes);
        assert_eq!(Reply::decode(&mut Reader::new(out.freeze())), Ok(reply));
    }
}
