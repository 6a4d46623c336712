//! Reads and writes the primitives of our binary formats (docs/internals/formats.md): fixed-width
//! little-endian integers, and byte strings with a u32 length prefix.
//!
//! Input from a disk or a peer may be invalid. So reading never panics, nor allocates by an
//! unchecked length.

use crate::{KEY_BYTES_MAX, Key, Space, Tag, Version};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Buf, BufMut, Bytes, BytesMut};
use std::io::{self, Read};

/// The length of a key has 3 bytes. Its space follows.
const KEY_LENGTH_BITS: u32 = 24;
const KEY_LENGTH_MAX: usize = (1 << KEY_LENGTH_BITS) - 1;
/// The version of a value has 7 bytes. Its tag follows.
const VERSION_BITS: u32 = 56;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("the bytes end in the middle of {0}")]
    Short(&'static str),
    #[error("{0} holds {1}, which is no such thing")]
    Invalid(&'static str, u64),
    #[error("{0} has format {1}, which this version does not support")]
    Format(&'static str, u8),
    /// A value with a derived encoding is invalid.
    #[error("invalid {0}: {1}")]
    Derived(&'static str, String),
    #[error("{0} bytes are left over behind the end")]
    Trailing(usize),
}

/// Reads values from the front of shared bytes. Byte strings are slices of the same memory.
#[derive(Clone, Debug)]
pub struct Reader(Bytes);

impl Reader {
    pub fn new(bytes: Bytes) -> Reader {
        Reader(bytes)
    }

    #[inline]
    pub fn remaining(&self) -> usize {
        self.0.len()
    }

    /// Skips the next byte if it is `byte`.
    #[inline]
    pub fn skip_if(&mut self, byte: u8) -> bool {
        let is_next = self.0.first() == Some(&byte);
        self.0.advance(usize::from(is_next));
        is_next
    }

    #[inline]
    fn need(&self, count: usize, what: &'static str) -> Result<(), DecodeError> {
        if self.0.len() < count { Err(DecodeError::Short(what)) } else { Ok(()) }
    }

    #[inline]
    pub fn u8(&mut self, what: &'static str) -> Result<u8, DecodeError> {
        self.need(1, what)?;
        Ok(self.0.get_u8())
    }

    pub fn u16(&mut self, what: &'static str) -> Result<u16, DecodeError> {
        self.need(2, what)?;
        Ok(self.0.get_u16_le())
    }

    #[inline]
    pub fn u32(&mut self, what: &'static str) -> Result<u32, DecodeError> {
        self.need(4, what)?;
        Ok(self.0.get_u32_le())
    }

    #[inline]
    pub fn u64(&mut self, what: &'static str) -> Result<u64, DecodeError> {
        self.need(8, what)?;
        Ok(self.0.get_u64_le())
    }

    pub fn u128(&mut self, what: &'static str) -> Result<u128, DecodeError> {
        self.need(16, what)?;
        Ok(self.0.get_u128_le())
    }

    /// 0 or 1; any other byte is an error.
    #[inline]
    pub fn bool(&mut self, what: &'static str) -> Result<bool, DecodeError> {
        match self.u8(what)? {
            0 => Ok(false),
            1 => Ok(true),
            other => Err(DecodeError::Invalid(what, u64::from(other))),
        }
    }

    /// A byte string with a u32 length prefix.
    pub fn bytes(&mut self, what: &'static str) -> Result<Bytes, DecodeError> {
        let length = self.u32(what)? as usize;
        self.take(length, what)
    }

    /// So many bytes.
    #[inline]
    pub fn take(&mut self, length: usize, what: &'static str) -> Result<Bytes, DecodeError> {
        self.need(length, what)?;
        Ok(self.0.split_to(length))
    }

    /// The remaining bytes, without taking them.
    pub fn peek(&self) -> &[u8] {
        &self.0
    }

    pub fn key(&mut self) -> Result<Key, DecodeError> {
        let (space, length) = split_key_header(self.u32("key")?);
        self.need(length, "key")?;
        Key::in_space(Space::decode(space)?, self.0.split_to(length))
            .map_err(|_| DecodeError::Invalid("key length", length as u64))
    }

    pub fn tagged_version(&mut self) -> Result<(Version, Tag), DecodeError> {
        split_tagged_version(self.u64("version")?)
    }

    /// A u32 count of items with at least `bytes_each` bytes each. Fails if the input is too short
    /// for them, before the caller allocates anything.
    pub fn count(&mut self, bytes_each: usize, what: &'static str) -> Result<usize, DecodeError> {
        let count = self.u32(what)? as usize;
        self.need(count.saturating_mul(bytes_each.max(1)), what)?;
        Ok(count)
    }

    /// A value with a derived encoding. Its byte strings are copied.
    pub fn value<T: BorshDeserialize>(&mut self, what: &'static str) -> Result<T, DecodeError> {
        let mut rest = &self.0[..];
        let value = T::deserialize(&mut rest)
            .map_err(|error| DecodeError::Derived(what, error.to_string()))?;
        let read = self.0.len() - rest.len();
        self.0.advance(read);
        Ok(value)
    }

    /// All remaining bytes.
    pub fn rest(self) -> Bytes {
        self.0
    }

    /// Fails if any bytes remain.
    pub fn finish(self) -> Result<(), DecodeError> {
        if self.0.is_empty() { Ok(()) } else { Err(DecodeError::Trailing(self.0.len())) }
    }
}

/// Appends values to a buffer; the counterpart of [`Reader`].
///
/// Unlike those of [`BufMut`], its methods are inlined, so a number needs no call of `memcpy`.
pub trait Write: BufMut {
    fn write_raw(&mut self, bytes: &[u8]);

    #[inline]
    fn write_u8(&mut self, value: u8) {
        self.write_raw(&[value]);
    }

    #[inline]
    fn write_u32(&mut self, value: u32) {
        self.write_raw(&value.to_le_bytes());
    }

    #[inline]
    fn write_u64(&mut self, value: u64) {
        self.write_raw(&value.to_le_bytes());
    }

    fn write_bool(&mut self, value: bool) {
        self.write_u8(u8::from(value));
    }

    /// Appends a byte string with a u32 length prefix.
    fn write_bytes(&mut self, bytes: &[u8]) {
        self.write_u32(
            u32::try_from(bytes.len()).expect("every byte string we write is bounded below 4 GiB"),
        );
        self.write_raw(bytes);
    }

    fn write_key(&mut self, key: &Key) {
        self.write_u32(key_header(key.space().number(), key.as_bytes().len()));
        self.write_raw(key.as_bytes());
    }

    fn write_tagged_version(&mut self, version: Version, tag: Tag) {
        self.write_u64(version.0 | u64::from(tag.encode()) << VERSION_BITS);
    }

    /// Appends a value with a derived encoding.
    fn write_value(&mut self, value: &impl BorshSerialize) {
        value.serialize(&mut Appender(self)).expect("a buffer in memory accepts all bytes");
    }
}

/// The counterpart of [`Write::write_tagged_version`].
#[inline]
pub fn split_tagged_version(both: u64) -> Result<(Version, Tag), DecodeError> {
    Ok((Version(both % (1 << VERSION_BITS)), Tag::decode((both >> VERSION_BITS) as u8)?))
}

fn key_header(space: u8, length: usize) -> u32 {
    u32::from(space) << KEY_LENGTH_BITS | length as u32
}

fn split_key_header(header: u32) -> (u8, usize) {
    ((header >> KEY_LENGTH_BITS) as u8, header as usize & KEY_LENGTH_MAX)
}

/// Writes a key, a prefix or a bound inside a derived encoding.
pub fn write_in_space(space: u8, bytes: &[u8], writer: &mut impl io::Write) -> io::Result<()> {
    // A longer bound selects the same keys after the cut, because keys are far shorter.
    let bytes = &bytes[..bytes.len().min(KEY_LENGTH_MAX)];
    key_header(space, bytes.len()).serialize(writer)?;
    writer.write_all(bytes)
}

/// The counterpart of [`write_in_space`].
pub fn read_in_space(reader: &mut impl Read) -> io::Result<(u8, Bytes)> {
    let (space, length) = split_key_header(u32::deserialize_reader(reader)?);
    let mut bytes = vec![0; length.min(KEY_BYTES_MAX)];
    reader.read_exact(&mut bytes)?;
    let rest = length - bytes.len();
    if rest > 0 && reader.take(rest as u64).read_to_end(&mut bytes)? < rest {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok((space, bytes.into()))
}

/// Encodes a value after the number of its format.
pub fn encode_with_format(format: u8, value: &impl BorshSerialize) -> Bytes {
    let mut out = BytesMut::new();
    out.write_u8(format);
    out.write_value(value);
    out.freeze()
}

/// Fails if the value has another format.
pub fn decode_with_format<T: BorshDeserialize>(
    format: u8,
    what: &'static str,
    bytes: Bytes,
) -> Result<T, DecodeError> {
    let mut reader = Reader::new(bytes);
    let found = reader.u8(what)?;
    if found != format {
        return Err(DecodeError::Format(what, found));
    }
    let value = reader.value(what)?;
    reader.finish()?;
    Ok(value)
}

impl Write for BytesMut {
    #[inline(always)]
    fn write_raw(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

impl Write for Vec<u8> {
    #[inline(always)]
    fn write_raw(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }
}

/// Takes the bytes of a derived encoding.
struct Appender<'a, W: ?Sized>(&'a mut W);

impl<W: Write + ?Sized> io::Write for Appender<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.write_all(bytes).map(|()| bytes.len())
    }

    #[inline(always)]
    fn write_all(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.0.write_raw(bytes);
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
