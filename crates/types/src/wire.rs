//! Reads and writes the primitives of our binary formats (docs/formats.md): fixed-width
//! little-endian integers, and byte strings with a u32 length prefix.
//!
//! Input from a disk or a peer may be invalid. So reading never panics, nor allocates by an
//! unchecked length.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Buf, BufMut, Bytes, BytesMut};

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

    pub fn remaining(&self) -> usize {
        self.0.len()
    }

    /// Skips the next byte if it is `byte`.
    pub fn skip_if(&mut self, byte: u8) -> bool {
        let is_next = self.0.first() == Some(&byte);
        self.0.advance(usize::from(is_next));
        is_next
    }

    fn need(&self, count: usize, what: &'static str) -> Result<(), DecodeError> {
        if self.0.len() < count { Err(DecodeError::Short(what)) } else { Ok(()) }
    }

    pub fn u8(&mut self, what: &'static str) -> Result<u8, DecodeError> {
        self.need(1, what)?;
        Ok(self.0.get_u8())
    }

    pub fn u16(&mut self, what: &'static str) -> Result<u16, DecodeError> {
        self.need(2, what)?;
        Ok(self.0.get_u16_le())
    }

    pub fn u32(&mut self, what: &'static str) -> Result<u32, DecodeError> {
        self.need(4, what)?;
        Ok(self.0.get_u32_le())
    }

    pub fn u64(&mut self, what: &'static str) -> Result<u64, DecodeError> {
        self.need(8, what)?;
        Ok(self.0.get_u64_le())
    }

    pub fn u128(&mut self, what: &'static str) -> Result<u128, DecodeError> {
        self.need(16, what)?;
        Ok(self.0.get_u128_le())
    }

    /// 0 or 1; any other byte is an error.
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
        self.need(length, what)?;
        Ok(self.0.split_to(length))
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
pub trait Write: BufMut {
    fn write_bool(&mut self, value: bool) {
        self.put_u8(u8::from(value));
    }

    /// Appends a byte string with a u32 length prefix.
    fn write_bytes(&mut self, bytes: &[u8]) {
        self.put_u32_le(
            u32::try_from(bytes.len()).expect("every byte string we write is bounded below 4 GiB"),
        );
        self.put_slice(bytes);
    }

    /// Appends a value with a derived encoding.
    fn write_value(&mut self, value: &impl BorshSerialize) {
        value.serialize(&mut self.writer()).expect("a buffer in memory accepts all bytes");
    }
}

/// Encodes a value after the number of its format.
pub fn encode_with_format(format: u8, value: &impl BorshSerialize) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(format);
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

impl Write for BytesMut {}
impl Write for Vec<u8> {}
