//! The data of a shard's log entry: the leader's clock and a batch of mutations and steps of
//! transactions (docs/internals/formats.md, "Entries and mutations").
//!
//! A replica stops at an unknown mutation. If it skipped the mutation, it would differ from the
//! others.

use crate::apply::earlier::Rules;
use bytes::{Bytes, BytesMut};
use flotilla_protocol::put_batch::Puts;
use flotilla_protocol::transaction::ShardWrite;
use flotilla_types::wire::{DecodeError, Reader, Write};
use flotilla_types::{Feature, LimitFactor, Mutation, Timestamp, WriteTicket};

/// The most mutations in one entry.
pub const ENTRY_KEYS_MAX: usize = 1000;
/// The most bytes in one entry. A single mutation may be longer.
pub const ENTRY_BYTES_MAX: usize = 16 << 20;

/// The buffer of a longer entry is not kept for the next one.
const REUSED_BYTES_MAX: usize = 256 << 10;
/// [`Rules::of`] knows the earlier ones.
pub(crate) const FORMAT: u8 = 6;
/// That of the previous release.
const FORMAT_BEFORE_PARTS: u8 = 5;
/// The format and the clock. The [`LimitFactor`] follows.
pub(crate) const HEADER_BYTES: usize = 9;
/// Begins a step. No mutation begins with it.
const STEP: u8 = 7;
/// Begins a step with a limit for its rewrites.
const LIMITED_STEP: u8 = 20;
/// Begins the ticket of the next item.
const TICKET: u8 = 21;
/// Begins packed puts.
const PUTS: u8 = 22;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Item {
    Mutation(Mutation),
    ShardWrite(Box<ShardWrite>),
    Puts(Puts),
}

/// Encodes the mutations of one entry.
#[derive(Debug, Default)]
pub struct MutationBatch {
    bytes: BytesMut,
    count: usize,
    rewrites: bool,
    rewrite_limit: Option<u32>,
    limit_factor: LimitFactor,
    next_ticket: Option<WriteTicket>,
    is_of_previous_release: bool,
}

/// Decodes the mutations of one entry.
#[derive(Clone, Debug)]
pub struct Mutations {
    clock: Timestamp,
    reader: Reader,
    rewrite_limit: Option<u32>,
    rules: Rules,
    limit_factor: LimitFactor,
    ticket: Option<WriteTicket>,
}

impl MutationBatch {
    /// Appends a mutation. Returns false if the entry has no room for it; an empty entry takes any
    /// mutation.
    pub fn push(&mut self, mutation: &Mutation) -> bool {
        self.add(mutation.encoded_bytes(), mutation.rewrites_value(), |out| mutation.encode(out))
    }

    /// Like [`MutationBatch::push`].
    pub fn push_puts(&mut self, puts: &Puts) -> bool {
        self.add(1 + puts.encoded_bytes(), false, |out| {
            out.write_u8(PUTS);
            puts.encode(out);
        })
    }

    /// Like [`MutationBatch::push`].
    pub fn push_step(&mut self, step: &ShardWrite) -> bool {
        // The end of a transaction rewrites whatever its prepare contained.
        let rewrites = step.transaction().map_or(1, |transaction| {
            transaction.mutations().filter(|mutation| mutation.rewrites_value()).count()
        });
        let limit = if rewrites > 1 { self.rewrite_limit } else { None };
        self.add(step.bytes(), rewrites > 0, |out| {
            match limit {
                Some(limit) => out.write_value(&(LIMITED_STEP, limit)),
                None => out.write_u8(STEP),
            }
            step.encode(out);
        })
    }

    /// Replicas refuse each later step that would copy more than this many bytes of stored values,
    /// besides its largest one.
    pub fn set_rewrite_limit(&mut self, limit: Option<u32>) {
        self.rewrite_limit = limit;
    }

    /// Replicas apply the entries with limits that are raised by this factor.
    pub fn set_limit_factor(&mut self, factor: LimitFactor) {
        self.limit_factor = factor;
    }

    /// Until the upgrade has ended, all replicas must write the rows of the previous release.
    pub fn set_format_level(&mut self, level: u32) {
        self.is_of_previous_release = !Feature::PartsOfValues.is_allowed_at(level);
    }

    /// Applies to the next push only.
    pub fn set_ticket(&mut self, ticket: Option<WriteTicket>) {
        self.next_ticket = ticket;
    }

    /// The rows of an entry must fit into memory together, so it has at most one item that may
    /// rewrite large values.
    fn add(&mut self, bytes: usize, rewrites: bool, encode: impl FnOnce(&mut BytesMut)) -> bool {
        let ticket = self.next_ticket.take();
        let bytes = bytes + ticket.map_or(0, |ticket| 1 + size_of_val(&ticket));
        let is_full = self.count >= ENTRY_KEYS_MAX || self.bytes.len() + bytes > ENTRY_BYTES_MAX;
        let rewrites_twice = rewrites && self.rewrites;
        if self.count > 0 && (is_full || rewrites_twice) {
            return false;
        }
        self.begin(bytes);
        if let Some(ticket) = ticket {
            self.bytes.write_value(&(TICKET, ticket));
        }
        encode(&mut self.bytes);
        self.count += 1;
        self.rewrites |= rewrites;
        true
    }

    /// The entry's data with the leader's clock. The batch is empty afterwards.
    pub fn finish(&mut self, clock: Timestamp) -> Bytes {
        self.begin(0);
        self.bytes[1..HEADER_BYTES].copy_from_slice(&clock.0.to_le_bytes());
        self.count = 0;
        self.rewrites = false;
        // An entry stays in memory for long, so it gets an allocation of exactly its size.
        if self.bytes.len() > REUSED_BYTES_MAX {
            return Vec::from(std::mem::take(&mut self.bytes)).into_boxed_slice().into();
        }
        let data = Bytes::copy_from_slice(&self.bytes);
        self.bytes.clear();
        data
    }

    fn begin(&mut self, bytes: usize) {
        if self.bytes.is_empty() {
            self.bytes.reserve(HEADER_BYTES + 1 + bytes);
            self.bytes.write_u8(if self.is_of_previous_release {
                FORMAT_BEFORE_PARTS
            } else {
                FORMAT
            });
            self.bytes.write_u64(0);
            self.bytes.write_u8(self.limit_factor.to_byte());
        }
        self.bytes.reserve(bytes);
    }
}

impl Mutations {
    /// Fails if a newer version wrote the entry.
    pub fn decode(data: Bytes) -> Result<Mutations, DecodeError> {
        let mut reader = Reader::new(data);
        let format = reader.u8("entry format")?;
        let rules = Rules::of(format).ok_or(DecodeError::Invalid("entry format", format.into()))?;
        let clock = Timestamp(reader.u64("entry clock")?);
        let byte = if rules.has_limit_factor { reader.u8("limit factor")? } else { 1 };
        let limit_factor = LimitFactor::from_byte(byte)
            .ok_or(DecodeError::Invalid("limit factor", byte.into()))?;
        Ok(Mutations { clock, reader, rewrite_limit: None, rules, limit_factor, ticket: None })
    }

    /// The leader's clock when it proposed the entry.
    pub fn clock(&self) -> Timestamp {
        self.clock
    }

    /// The [limit](MutationBatch::set_rewrite_limit) of the item that was returned last.
    pub fn rewrite_limit(&self) -> Option<u32> {
        self.rewrite_limit
    }

    /// The ticket of the item that was returned last.
    pub fn ticket(&self) -> Option<WriteTicket> {
        self.ticket
    }

    pub fn limit_factor(&self) -> LimitFactor {
        self.limit_factor
    }

    pub(crate) fn rules(&self) -> Rules {
        self.rules
    }

    /// Returns `None` after the last item. Fails if a newer version wrote the item.
    pub fn next_item(&mut self) -> Result<Option<Item>, DecodeError> {
        if self.reader.remaining() == 0 {
            return Ok(None);
        }
        self.rewrite_limit = None;
        self.ticket = None;
        if self.reader.skip_if(TICKET) {
            self.ticket = Some(self.reader.value("ticket")?);
        }
        Ok(Some(if self.reader.skip_if(STEP) {
            Item::ShardWrite(Box::new(ShardWrite::decode(&mut self.reader)?))
        } else if self.reader.skip_if(LIMITED_STEP) {
            self.rewrite_limit = Some(self.reader.value("rewrite limit")?);
            Item::ShardWrite(Box::new(ShardWrite::decode(&mut self.reader)?))
        } else if self.reader.skip_if(PUTS) {
            Item::Puts(Puts::decode(&mut self.reader)?)
        } else {
            Item::Mutation(Mutation::decode(&mut self.reader)?)
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::apply::earlier::in_format;
    use flotilla_types::{Change, Condition, Key, Match, RequestId, Ttl, Version};
    use std::time::Duration;

    fn read(data: Bytes) -> Result<(Timestamp, Vec<Mutation>), DecodeError> {
        let mut mutations = Mutations::decode(data)?;
        let mut all = Vec::new();
        while let Some(Item::Mutation(mutation)) = mutations.next_item()? {
            all.push(mutation);
        }
        Ok((mutations.clock(), all))
    }

    #[test]
    fn entries_name_their_limit_factor() {
        let wide = LimitFactor::of(flotilla_types::Slots::ALL);
        for (factor, bytes) in [
            (wide, &b"\x06\x2a\0\0\0\0\0\0\0\x06"[..]),
            (LimitFactor::ONE, b"\x06\x2a\0\0\0\0\0\0\0\x01"),
        ] {
            let mut batch = MutationBatch::default();
            batch.set_limit_factor(factor);
            let entry = batch.finish(Timestamp(42));
            assert_eq!(entry, bytes);
            assert_eq!(Mutations::decode(entry).unwrap().limit_factor(), factor);
        }
        for (bytes, factor) in [
            (&b"\x04\x2a\0\0\0\0\0\0\0\x06"[..], wide),
            (b"\x03\x2a\0\0\0\0\0\0\0", LimitFactor::ONE),
        ] {
            let earlier = Mutations::decode(Bytes::from_static(bytes)).unwrap();
            assert_eq!(earlier.limit_factor(), factor);
            assert!(!earlier.rules().digests_page_checksums);
        }
        assert!(Mutations::decode(Bytes::from_static(b"\x04\x2a\0\0\0\0\0\0\0\0")).is_err());
    }

    #[test]
    fn first_format_stays_readable() {
        let data = b"\x01\x2a\0\0\0\0\0\0\0\
            \x01\x00\x01\0\0\0a\x02\0\0\0hi\
            \x01\x12\x01\0\0\0\x07\0\0\0\0\0\0\0\x01\0\0\0b\0\0\0\0\
            \x02\x01\x01\0\0\0c\
            \x03\x00\x01\0\0\0d\xfe\xff\xff\xff\xff\xff\xff\xff\
            \x04\x00\x01\0\0\0f\x02\0\0\0ho\xe8\x03\0\0\0\0\0\0\
            \x05\x00\x01\0\0\0f\
            \x06\x2b\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x02\x00\x01\0\0\0e\
            \x12\x00\x01\0\0\0g\x02\0\0\0hu\xe9\x03\0\0\0\0\0\0";
        let mutation =
            |key: &'static str, change| Mutation::new(Key::new(key).expect("valid"), change);
        let put = |value: &'static str, ttl| Change::Put { value: value.into(), ttl };
        let b = Condition {
            if_match: Some(Match::Versions(vec![Version(7)])),
            if_none_match: Some(Match::Any),
        };
        let exists = Condition { if_match: Some(Match::Any), if_none_match: None };
        let expected = vec![
            mutation("a", put("hi", None)),
            Mutation { condition: b, ..mutation("b", put("", None)) },
            Mutation { condition: exists, ..mutation("c", Change::Delete) },
            mutation("d", Change::Increment { by: -2 }),
            mutation("f", put("ho", Some(Ttl::For(Duration::from_secs(1))))),
            mutation("f", Change::Expire),
            Mutation { request_id: Some(RequestId(43)), ..mutation("e", Change::Delete) },
            mutation("g", put("hu", Some(Ttl::Until(Timestamp(1001))))),
        ];
        let mut batch = MutationBatch::default();
        assert!(expected.iter().all(|mutation| batch.push(mutation)));
        assert_eq!(in_format(1, &batch.finish(Timestamp(42))), &data[..]);
        assert_eq!(read(Bytes::from_static(data)), Ok((Timestamp(42), expected)));
        assert_eq!(
            read(Bytes::from_static(b"\x07\0\0\0\0\0\0\0\0")),
            Err(DecodeError::Invalid("entry format", 7))
        );
    }

    #[test]
    fn entry_has_limits_for_mutations_and_bytes() {
        let mut batch = MutationBatch::default();
        let delete = Mutation::new(Key::new("k").expect("valid"), Change::Delete);
        let put = |bytes| Mutation {
            change: Change::Put { value: vec![0; bytes].into(), ttl: None },
            ..delete.clone()
        };
        assert_eq!(
            (0..2 * ENTRY_KEYS_MAX).take_while(|_| batch.push(&delete)).count(),
            ENTRY_KEYS_MAX
        );
        batch.finish(Timestamp(0));
        assert!(batch.push(&put(2 * ENTRY_BYTES_MAX)), "a single mutation always fits");
        assert!(!batch.push(&delete));
        batch.finish(Timestamp(0));
        assert!(
            batch.push(&put(ENTRY_BYTES_MAX - 100))
                && !batch.push(&put(100))
                && batch.push(&put(50))
        );
    }

    #[test]
    fn only_a_step_with_several_rewrites_has_the_limit() {
        use flotilla_protocol::transaction::Part;
        use flotilla_types::{Edit, Key, Operation, Transaction};
        let edit = Edit::SetDeadline { ttl: None, rules: Vec::new() };
        let rewrite = Operation::Write(Mutation::edit(Key::new("k").expect("short"), edit));
        for (count, start, limit) in [(1, &[7][..], None), (2, &[20, 5, 0, 0, 0], Some(5))] {
            let transaction = Transaction::of(vec![rewrite.clone(); count]);
            let step = ShardWrite::Run(Part { transaction, ..Part::default() });
            let mut batch = MutationBatch::default();
            batch.set_rewrite_limit(Some(5));
            assert!(batch.push_step(&step));
            let data = batch.finish(Timestamp(1));
            assert!(data[HEADER_BYTES + 1..].starts_with(start));
            let mut items = Mutations::decode(data).expect("an entry");
            assert_eq!(items.next_item(), Ok(Some(Item::ShardWrite(Box::new(step)))));
            assert_eq!(items.rewrite_limit(), limit);
        }
    }
}
