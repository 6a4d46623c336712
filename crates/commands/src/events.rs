//! Keyspace events, as calls record them (decision 76).
//!
//! The changes of a key do not show which commands made them. So a commit puts an [`EventRecord`]
//! before its writes, and deletes it after them. Only watches see it.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::wire::{DecodeError, decode_with_format, encode_with_format};
use flotilla_types::{EventClasses, Key, Purpose, ValueType};
use std::borrow::Cow;
use xxhash_rust::xxh3::xxh3_128_with_seed;

const FORMAT: u8 = 1;

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Event {
    /// Each of them switches it on.
    pub classes: EventClasses,
    pub name: Cow<'static, str>,
}

/// What one commit has done to one key.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct EventRecord {
    pub key: Key,
    pub events: Vec<Event>,
    /// The connection that has made all the changes, if it has signed its calls.
    pub signer: Option<u64>,
}

/// The events of each key that a command writes. Without a rule, it edits under its own name.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EventRule {
    /// This event, in the class of the key's type. `del` follows if the key is gone.
    Edits(&'static str),
    /// Like `Edits`, but an empty result has only `del`.
    Stores(&'static str),
    /// This event in the class `g`, whatever becomes of the key.
    Generic(&'static str),
    /// The command reports its events itself, or has none.
    Silent,
}

impl Event {
    pub const DEL: Event = Event::new(EventClasses::GENERIC, "del");
    pub const EXPIRE: Event = Event::new(EventClasses::GENERIC, "expire");
    pub const PERSIST: Event = Event::new(EventClasses::GENERIC, "persist");
    pub const SET: Event = Event::new(EventClasses::STRING, "set");
    pub const JSON_SET: Event = Event::new(EventClasses::MODULE, "json.set");
    pub const EXPIRED: Event = Event::new(EventClasses::EXPIRED, "expired");
    pub const EVICTED: Event = Event::new(EventClasses::EVICTED, "evicted");
    /// Redis has it in the class `h`, and Valkey in `x`.
    pub const FIELDS_EXPIRED: Event =
        Event::new(EventClasses::HASH.union(EventClasses::EXPIRED), "hexpired");
    pub const NEW_KEY: Event = Event::new(EventClasses::NEW_KEY, "new");
    /// No subscriber gets it. It only ensures that a key has a record.
    pub(crate) const SIGNED: Event = Event::new(EventClasses::NONE, "");

    pub(crate) const fn new(classes: EventClasses, name: &'static str) -> Event {
        Event { classes, name: Cow::Borrowed(name) }
    }

    pub(crate) fn of_type(value_type: ValueType, name: &'static str) -> Event {
        let class = match value_type {
            ValueType::String => EventClasses::STRING,
            ValueType::List => EventClasses::LIST,
            ValueType::Set => EventClasses::SET,
            ValueType::Hash => EventClasses::HASH,
            ValueType::SortedSet => EventClasses::SORTED_SET,
            ValueType::Stream => EventClasses::STREAM,
            ValueType::Json => EventClasses::MODULE,
        };
        Event::new(class, name)
    }
}

impl EventRecord {
    /// It has the slot of its subject, so that both have one history.
    pub(crate) fn row_key(&self) -> Key {
        let name = xxh3_128_with_seed(self.key.as_bytes(), self.key.space().number().into());
        Key::internal(Purpose::Events, self.key.slot(), &name.to_le_bytes())
    }

    pub fn encode(&self) -> Bytes {
        encode_with_format(FORMAT, self)
    }

    /// # Errors
    /// If a newer release has written it.
    pub fn decode(bytes: Bytes) -> Result<EventRecord, DecodeError> {
        decode_with_format(FORMAT, "keyspace events", bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn record_keeps_its_encoding() {
        let key = Key::new("k").unwrap();
        let record = EventRecord { key, events: vec![Event::DEL], signer: None };
        assert_eq!(record.encode(), "\x01\x01\0\0\0k\x01\0\0\0\x01\0\x03\0\0\0del\0");
        assert_eq!(EventRecord::decode(record.encode()), Ok(record));
    }
}
