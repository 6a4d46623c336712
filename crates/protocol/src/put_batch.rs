//! Plain puts of one shard and one database, packed into one buffer (decision 108). The buffer
//! reaches the log unchanged (docs/internals/formats.md, "Entries and mutations").

use bytes::{Bytes, BytesMut};
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{Change, KEY_BYTES_MAX, Key, Mutation, Space, Transaction, Ttl};
use std::sync::OnceLock;
use std::time::Duration;

/// The lengths of the key and the value, and the time to live.
const HEADER_BYTES: usize = 2 + 2 + 8;

/// A put without a condition or a request id. Nothing but its shard can refuse it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Put<'a> {
    pub key: &'a [u8],
    /// Shorter than 64 KiB.
    pub value: &'a [u8],
    /// At least a millisecond.
    pub ttl: Option<Duration>,
}

/// At least one put. They take effect in their order, all or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Puts {
    database: Space,
    count: usize,
    bytes: Bytes,
}

#[derive(Debug, Default)]
pub struct PutsBuilder {
    count: usize,
    bytes: Vec<u8>,
}

/// The puts of several clients, as one request.
#[derive(Debug)]
pub struct PutBatch {
    puts: Puts,
    clients: u16,
    /// Only a leader needs them, to compare their keys with its locks and its limits.
    mutations: OnceLock<Vec<Mutation>>,
}

impl Put<'_> {
    #[inline]
    pub fn encoded_bytes(&self) -> usize {
        HEADER_BYTES + self.key.len() + self.value.len()
    }
}

/// Takes the first put. `None` if the bytes end before it does.
#[inline]
fn take_put<'a>(bytes: &mut &'a [u8]) -> Option<Put<'a>> {
    let (header, rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
    let [key_low, key_high, value_low, value_high, ttl_ms @ ..] = *header;
    let (key, rest) = rest.split_at_checked(u16::from_le_bytes([key_low, key_high]).into())?;
    let (value, rest) =
        rest.split_at_checked(u16::from_le_bytes([value_low, value_high]).into())?;
    *bytes = rest;
    let ttl = match u64::from_le_bytes(ttl_ms) {
        0 => None,
        ms => Some(Duration::from_millis(ms)),
    };
    Some(Put { key, value, ttl })
}

impl PutsBuilder {
    pub fn reserve(&mut self, bytes: usize) {
        self.bytes.reserve(bytes);
    }

    #[inline]
    pub fn push(&mut self, put: Put) {
        assert!((1..=KEY_BYTES_MAX).contains(&put.key.len()), "the caller has checked the key");
        let value_bytes = u16::try_from(put.value.len()).expect("long values are not packed");
        let mut header = [0; HEADER_BYTES];
        header[..2].copy_from_slice(&(put.key.len() as u16).to_le_bytes());
        header[2..4].copy_from_slice(&value_bytes.to_le_bytes());
        if let Some(ttl) = put.ttl {
            assert!(ttl.as_millis() > 0, "0 means that the key does not expire");
            header[4..].copy_from_slice(&(ttl.as_millis() as u64).to_le_bytes());
        }
        self.bytes.reserve(put.encoded_bytes());
        self.bytes.write_raw(&header);
        self.bytes.write_raw(put.key);
        self.bytes.write_raw(put.value);
        self.count += 1;
    }

    pub fn finish(self, database: Space) -> Puts {
        assert!((1..=Puts::COUNT_MAX).contains(&self.count), "a batch has {} puts", self.count);
        assert!(!database.is_internal(), "only clients pack puts");
        Puts { database, count: self.count, bytes: self.bytes.into() }
    }
}

impl Puts {
    pub const COUNT_MAX: usize = Transaction::OPERATIONS_MAX;

    pub fn database(&self) -> Space {
        self.database
    }

    pub fn count(&self) -> usize {
        self.count
    }

    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = Put<'_>> + Clone {
        let mut rest = &self.bytes[..];
        std::iter::from_fn(move || take_put(&mut rest))
    }

    /// The key of one of its puts. It shares their memory.
    #[inline]
    pub fn key_of(&self, put: Put) -> Key {
        Key::in_space(self.database, self.bytes.slice_ref(put.key)).expect("keys were checked")
    }

    /// One of its puts in the general form. It shares their memory.
    #[inline]
    pub fn mutation_of(&self, put: Put) -> Mutation {
        let value = self.bytes.slice_ref(put.value);
        Mutation::new(self.key_of(put), Change::Put { value, ttl: put.ttl.map(Ttl::For) })
    }

    pub fn encoded_bytes(&self) -> usize {
        1 + 4 + self.bytes.len()
    }

    pub fn encode(&self, out: &mut BytesMut) {
        out.write_u8(self.database.number());
        out.write_bytes(&self.bytes);
    }

    /// They share the memory of the reader.
    pub fn decode(reader: &mut Reader) -> Result<Puts, DecodeError> {
        let number = reader.u8("database")?;
        let database =
            Space::database(number).ok_or(DecodeError::Invalid("database", number.into()))?;
        let bytes = reader.bytes("puts")?;
        let mut rest = &bytes[..];
        let mut count = 0;
        while !rest.is_empty() {
            let put = take_put(&mut rest).ok_or(DecodeError::Short("a put"))?;
            if !(1..=KEY_BYTES_MAX).contains(&put.key.len()) {
                return Err(DecodeError::Invalid("key length", put.key.len() as u64));
            }
            count += 1;
        }
        if !(1..=Puts::COUNT_MAX).contains(&count) {
            return Err(DecodeError::Invalid("number of puts", count as u64));
        }
        Ok(Puts { database, count, bytes })
    }
}

impl PutBatch {
    /// Each of the clients has at least one of the puts.
    pub fn new(puts: Puts, clients: usize) -> PutBatch {
        assert!((1..=puts.count).contains(&clients), "{clients} clients of {} puts", puts.count);
        PutBatch { puts, clients: clients as u16, mutations: OnceLock::new() }
    }

    pub fn puts(&self) -> &Puts {
        &self.puts
    }

    /// The number of requests that it replaces.
    pub fn clients(&self) -> usize {
        self.clients.into()
    }

    pub fn mutations(&self) -> &[Mutation] {
        self.mutations.get_or_init(|| {
            let mut mutations = Vec::with_capacity(self.puts.count);
            mutations.extend(self.puts.iter().map(|put| self.puts.mutation_of(put)));
            mutations
        })
    }

    /// Its memory at the leader.
    pub fn bytes(&self) -> usize {
        self.puts.bytes.len() + self.puts.count * size_of::<Mutation>()
    }

    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.write_raw(&self.clients.to_le_bytes());
        self.puts.encode(out);
    }

    pub(crate) fn decode(reader: &mut Reader) -> Result<PutBatch, DecodeError> {
        let clients = reader.u16("number of clients")?;
        let puts = Puts::decode(reader)?;
        if !(1..=puts.count).contains(&clients.into()) {
            return Err(DecodeError::Invalid("number of clients", clients.into()));
        }
        Ok(PutBatch::new(puts, clients.into()))
    }
}

impl PartialEq for PutBatch {
    fn eq(&self, other: &PutBatch) -> bool {
        self.puts == other.puts && self.clients == other.clients
    }
}

impl Eq for PutBatch {}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::request::Request;
    use flotilla_types::GroupId;

    const BYTES: &[u8] = b"\x12\x02\0\0\0\x02\0\x03\x1c\0\0\0\
        \x01\0\x02\0\0\0\0\0\0\0\0\0ahi\
        \x01\0\0\0\xe8\x03\0\0\0\0\0\0b";

    fn decode(bytes: &[u8]) -> Result<Request, DecodeError> {
        Request::decode(&mut Reader::new(Bytes::copy_from_slice(bytes)))
    }

    #[test]
    fn batch_keeps_its_bytes() {
        let second = Duration::from_secs(1);
        let mut builder = PutsBuilder::default();
        builder.push(Put { key: b"a", value: b"hi", ttl: None });
        builder.push(Put { key: b"b", value: b"", ttl: Some(second) });
        let database = Space::database(3).unwrap();
        let request =
            Request::PutBatch(GroupId(2), PutBatch::new(builder.finish(database), 2).into());
        let mut out = BytesMut::new();
        request.encode(&mut out);
        assert_eq!(&out[..], BYTES);
        assert_eq!(decode(BYTES).as_ref(), Ok(&request));

        let key = |name: &'static str| Key::in_space(database, name).unwrap();
        let expected =
            [Mutation::put(key("a"), "hi"), Mutation::put_with_ttl(key("b"), "", Ttl::For(second))];
        assert!(request.mutations().eq(&expected));
        assert!(request.keys().eq(&[key("a"), key("b")]));
        assert!(request.is_write() && request.needs_time() && request.adds_to(database));
    }

    #[test]
    fn invalid_batch_is_refused() {
        for length in 0..BYTES.len() {
            assert!(decode(&BYTES[..length]).is_err());
        }
        // No client, too many, no database, no put, a put that is cut, and an empty key.
        for (at, byte) in [(5, 0), (5, 3), (7, 255), (8, 0), (8, 0x1b), (12, 0)] {
            let mut bytes = BYTES.to_vec();
            bytes[at] = byte;
            assert!(decode(&bytes).is_err(), "{byte} at {at}");
        }
    }
}
