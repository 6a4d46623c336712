//! The type of a key's value.

use crate::wire::DecodeError;
use borsh::{BorshDeserialize, BorshSerialize};
use std::io;

const HAS_PAGES: u8 = 8;

/// All types except `String` are collections, and need format level 2.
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
    pub const ALL: [ValueType; 6] = [
        ValueType::String,
        ValueType::Hash,
        ValueType::List,
        ValueType::Set,
        ValueType::SortedSet,
        ValueType::Stream,
    ];

    /// The reply to `TYPE`.
    pub fn name(self) -> &'static str {
        match self {
            ValueType::String => "string",
            ValueType::Hash => "hash",
            ValueType::List => "list",
            ValueType::Set => "set",
            ValueType::SortedSet => "zset",
            ValueType::Stream => "stream",
        }
    }

    /// Ignores case.
    pub fn from_name(name: &[u8]) -> Option<ValueType> {
        ValueType::ALL.into_iter().find(|known| name.eq_ignore_ascii_case(known.name().as_bytes()))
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
