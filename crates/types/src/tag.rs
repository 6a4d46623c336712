//! The type of a key's value.

use crate::wire::DecodeError;
use borsh::{BorshDeserialize, BorshSerialize};
use std::io;

const HAS_PAGES: u8 = 8;

/// All types except `String` and `Json` are collections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum ValueType {
    #[default]
    String = 0,
    Hash = 1,
    List = 2,
    Set = 3,
    SortedSet = 4,
    Stream = 5,
    /// A document, as compact text. It has no pages.
    Json = 6,
}

/// How the value of a key is to be read.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Tag {
    pub value_type: ValueType,
    /// Whether the value begins with [`crate::Pages`].
    pub has_pages: bool,
}

impl ValueType {
    /// In the order of their numbers.
    pub const ALL: [ValueType; 7] = [
        ValueType::String,
        ValueType::Hash,
        ValueType::List,
        ValueType::Set,
        ValueType::SortedSet,
        ValueType::Stream,
        ValueType::Json,
    ];

    /// Its name in the HTTP API and in exports.
    pub fn name(self) -> &'static str {
        match self {
            ValueType::String => "string",
            ValueType::Hash => "hash",
            ValueType::List => "list",
            ValueType::Set => "set",
            ValueType::SortedSet => "zset",
            ValueType::Stream => "stream",
            ValueType::Json => "json",
        }
    }

    /// The reply to `TYPE`.
    pub fn redis_name(self) -> &'static str {
        if self == ValueType::Json { "ReJSON-RL" } else { self.name() }
    }

    /// Whether its value is a head with items.
    pub fn is_collection(self) -> bool {
        !matches!(self, ValueType::String | ValueType::Json)
    }

    /// Ignores case.
    pub fn from_name(name: &[u8]) -> Option<ValueType> {
        ValueType::ALL.into_iter().find(|known| name.eq_ignore_ascii_case(known.name().as_bytes()))
    }

    /// Ignores case.
    pub fn from_redis_name(name: &[u8]) -> Option<ValueType> {
        let has_name = |known: &ValueType| name.eq_ignore_ascii_case(known.redis_name().as_bytes());
        ValueType::ALL.into_iter().find(has_name)
    }
}

impl Tag {
    pub const STRING: Tag = Tag::of(ValueType::String);

    /// A value without pages.
    pub const fn of(value_type: ValueType) -> Tag {
        Tag { value_type, has_pages: false }
    }

    pub fn is_string(self) -> bool {
        self.value_type == ValueType::String
    }

    pub fn is_collection(self) -> bool {
        self.value_type.is_collection()
    }

    pub fn is_document(self) -> bool {
        self.value_type == ValueType::Json
    }

    /// Below 16, and 0 for a string.
    pub fn encode(self) -> u8 {
        self.value_type as u8 | if self.has_pages { HAS_PAGES } else { 0 }
    }

    #[inline]
    pub fn decode(byte: u8) -> Result<Tag, DecodeError> {
        match ValueType::ALL.get(usize::from(byte & !HAS_PAGES)) {
            Some(&value_type) => Ok(Tag { value_type, has_pages: byte & HAS_PAGES != 0 }),
            None => Err(DecodeError::Invalid("value type", byte.into())),
        }
    }
}

impl BorshSerialize for Tag {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        self.encode().serialize(writer)
    }
}

impl BorshDeserialize for Tag {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Tag> {
        Tag::decode(u8::deserialize_reader(reader)?).map_err(io::Error::other)
    }
}
