//! Spaces of keys: the numbered databases, and the internal keys that no client can name.

use crate::wire::DecodeError;
use borsh::{BorshDeserialize, BorshSerialize};
use std::{fmt, io};

/// Keys with the same bytes in different spaces are different keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub struct Space(u8);

/// The first byte of an internal key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Purpose {
    /// A part of a large collection.
    Page = 1,
    /// A marker for the pages of a deleted collection.
    Garbage = 2,
    Script = 3,
    /// A commit locks such a key to keep a reply in a shard where it has no other key. It writes
    /// no row, but stores and backups can contain such rows, which expire within a year.
    Receipt = 4,
    /// A published message.
    Message = 5,
    /// A marker for the pages that a range removal has detached from a collection. Earlier
    /// releases would take a garbage marker for the end of the whole collection.
    Detached = 6,
    /// A library of functions, or a row that lists them.
    Function = 8,
    /// The keyspace events of a key in one commit.
    Events = 9,
    /// Stands for a name that no key can have. No such row exists.
    Invalid = 10,
    /// The definition of an index.
    Index = 11,
}

impl Space {
    /// The number of databases.
    pub const DATABASES: u8 = 16;
    /// The number of spaces.
    pub const COUNT: usize = Space::DATABASES as usize + 1;
    /// Database 0.
    pub const DEFAULT: Space = Space(0);
    pub const INTERNAL: Space = Space(Space::DATABASES);

    pub fn database(number: u8) -> Option<Space> {
        (number < Space::DATABASES).then_some(Space(number))
    }

    pub fn databases() -> impl Iterator<Item = Space> + Clone {
        (0..Space::DATABASES).map(Space)
    }

    /// In the order of their keys.
    pub fn all() -> impl Iterator<Item = Space> + Clone {
        (0..=Space::INTERNAL.0).map(Space)
    }

    /// Also accepts the internal space. For the input of clients, use [`Space::database`].
    #[inline]
    pub fn decode(number: u8) -> Result<Space, DecodeError> {
        if number > Space::INTERNAL.0 {
            return Err(DecodeError::Invalid("space", number.into()));
        }
        Ok(Space(number))
    }

    /// The number of the database; 16 for the internal space.
    pub fn number(self) -> u8 {
        self.0
    }

    /// Its position in an array with one element for each space.
    pub fn index(self) -> usize {
        self.0.into()
    }

    pub fn is_default(self) -> bool {
        self == Space::DEFAULT
    }

    pub fn is_internal(self) -> bool {
        self == Space::INTERNAL
    }
}

impl BorshDeserialize for Space {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Space> {
        Space::decode(u8::deserialize_reader(reader)?).map_err(io::Error::other)
    }
}

impl fmt::Display for Space {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_internal() { f.write_str("internal") } else { write!(f, "db{}", self.0) }
    }
}
