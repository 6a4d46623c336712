//! Numbers of keys by space. While only database 0 has keys, each encoding is a single number
//! (docs/internals/formats.md, "Spaces and types").

use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::Space;
use std::io;

/// Begins a [`Size`] with keys in other spaces.
const SIZE_WITH_SPACES: i64 = i64::MIN;
/// Begins a [`KeyCount`] with internal keys.
const COUNT_WITH_INTERNAL: u64 = u64::MAX;

/// The number of keys in each database.
pub type DatabaseCounts = [u64; Space::DATABASES as usize];

/// How many keys of a total are in each space after database 0. That database has the rest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SpaceCounts([i64; Space::COUNT - 1]);

/// Keys, and the bytes of these and their values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Size {
    /// In all spaces.
    pub keys: i64,
    pub bytes: i64,
    pub spaces: SpaceCounts,
}

/// The keys that clients see, and the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyCount {
    pub databases: u64,
    pub internal: u64,
}

impl SpaceCounts {
    pub fn is_empty(&self) -> bool {
        *self == SpaceCounts::default()
    }

    /// The spaces whose count is not 0.
    pub fn iter(&self) -> impl Iterator<Item = (Space, i64)> {
        Space::all().skip(1).zip(self.0).filter(|(_, keys)| *keys != 0)
    }

    /// Ignores database 0.
    pub fn add(&mut self, space: Space, keys: i64) {
        if let Some(at) = usize::from(space.number()).checked_sub(1) {
            self.0[at] = self.0[at].wrapping_add(keys);
        }
    }

    /// Divides the total into the keys of databases and internal ones.
    pub fn split(&self, total: u64) -> KeyCount {
        let [.., internal] = self.0;
        let internal = internal.max(0).unsigned_abs();
        KeyCount { databases: total.saturating_sub(internal), internal }
    }
}

impl Size {
    /// A key of this space has changed.
    pub fn grow(&mut self, space: Space, keys: i64, bytes: i64) {
        self.keys = self.keys.wrapping_add(keys);
        self.bytes = self.bytes.wrapping_add(bytes);
        self.spaces.add(space, keys);
    }

    #[must_use]
    pub fn plus(self, other: Size) -> Size {
        self.combine(other, i64::wrapping_add)
    }

    #[must_use]
    pub fn minus(self, other: Size) -> Size {
        self.combine(other, i64::wrapping_sub)
    }

    pub fn key_count(&self) -> KeyCount {
        self.spaces.split(self.keys.max(0).unsigned_abs())
    }

    pub fn by_database(&self) -> DatabaseCounts {
        let in_default = self.spaces.0.into_iter().fold(self.keys, i64::wrapping_sub);
        let keys = |number: usize| if number == 0 { in_default } else { self.spaces.0[number - 1] };
        std::array::from_fn(|number| keys(number).max(0).unsigned_abs())
    }

    fn combine(self, other: Size, operator: fn(i64, i64) -> i64) -> Size {
        let spaces = std::array::from_fn(|at| operator(self.spaces.0[at], other.spaces.0[at]));
        Size {
            keys: operator(self.keys, other.keys),
            bytes: operator(self.bytes, other.bytes),
            spaces: SpaceCounts(spaces),
        }
    }
}

impl KeyCount {
    pub fn add(&mut self, space: Space, keys: i64) {
        let count = if space.is_internal() { &mut self.internal } else { &mut self.databases };
        *count = count.wrapping_add_signed(keys);
    }
}

impl std::iter::Sum for KeyCount {
    fn sum<I: Iterator<Item = KeyCount>>(counts: I) -> KeyCount {
        counts.fold(KeyCount::default(), |sum, count| KeyCount {
            databases: sum.databases.wrapping_add(count.databases),
            internal: sum.internal.wrapping_add(count.internal),
        })
    }
}

impl std::fmt::Display for KeyCount {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.internal {
            0 => write!(f, "{} keys", self.databases),
            internal => write!(f, "{} keys and {internal} internal rows", self.databases),
        }
    }
}

impl BorshSerialize for SpaceCounts {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        (self.iter().count() as u8).serialize(writer)?;
        self.iter().try_for_each(|count| count.serialize(writer))
    }
}

impl BorshDeserialize for SpaceCounts {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<SpaceCounts> {
        let mut counts = SpaceCounts::default();
        for _ in 0..u8::deserialize_reader(reader)? {
            let (space, keys) = BorshDeserialize::deserialize_reader(reader)?;
            counts.add(space, keys);
        }
        Ok(counts)
    }
}

impl BorshSerialize for Size {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        if !self.spaces.is_empty() || self.keys == SIZE_WITH_SPACES {
            (SIZE_WITH_SPACES, self.spaces).serialize(writer)?;
        }
        (self.keys, self.bytes).serialize(writer)
    }
}

impl BorshDeserialize for Size {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Size> {
        let (spaces, keys) = match i64::deserialize_reader(reader)? {
            SIZE_WITH_SPACES => BorshDeserialize::deserialize_reader(reader)?,
            keys => (SpaceCounts::default(), keys),
        };
        Ok(Size { keys, bytes: i64::deserialize_reader(reader)?, spaces })
    }
}

impl BorshSerialize for KeyCount {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        if self.internal != 0 || self.databases == COUNT_WITH_INTERNAL {
            (COUNT_WITH_INTERNAL, self.internal).serialize(writer)?;
        }
        self.databases.serialize(writer)
    }
}

impl BorshDeserialize for KeyCount {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<KeyCount> {
        let (internal, databases) = match u64::deserialize_reader(reader)? {
            COUNT_WITH_INTERNAL => BorshDeserialize::deserialize_reader(reader)?,
            databases => (0, databases),
        };
        Ok(KeyCount { databases, internal })
    }
}
