//! Changes of keys, and the requests that read them (decision 27).

use super::migration::Departure;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::{
    GroupId, Key, KeyRange, Purpose, Slot, Slots, Space, Tag, Timestamp, Version, wire,
};
use std::io;

/// A point in the changes of a shard, the same on all replicas: twice the shard's version counter.
/// An odd position belongs to an expired key that the next change overwrites. The positions of a
/// slot also rise when it moves to another shard.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize,
)]
pub struct Position(pub u64);

/// A shard was at the position when its clock jumped from `since` to `clock`. Nodes that are rolled
/// back to old copies of their data reuse positions and terms, but not times.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Mark {
    pub since: Timestamp,
    pub clock: Timestamp,
    pub position: Position,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct KeyChange {
    pub kind: ChangeKind,
    pub key: Key,
    #[borsh(serialize_with = "Version::write_short", deserialize_with = "Version::read_short")]
    pub version: Version,
    /// That of a string if the key is gone, except for [`KeyChange::is_expiry_of_fields`].
    pub tag: Tag,
    pub deadline: Option<Timestamp>,
    /// Empty if the key is gone, or values were not requested.
    pub value: Bytes,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum ChangeKind {
    /// Also a key of a list.
    Create,
    Update,
    /// Only the deadline and the version are new.
    Deadline,
    Delete,
    Expire,
    /// From a cache. Backups store it as `Delete`.
    Evict,
}

/// The keys of a watch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    pub spaces: Spaces,
    pub prefix: Bytes,
    /// Only the prefix itself matches.
    pub is_exact: bool,
    pub keys_only: bool,
}

/// The spaces of a watch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Spaces {
    One(Space),
    Databases,
    All,
}

/// Asks one node for the changes after some positions. It goes to the leader of the first shard.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct WatchRequest {
    pub filter: Filter,
    pub positions: Vec<(GroupId, Slots, Position)>,
    /// The last change may exceed it.
    pub bytes_max: u32,
    /// How long it waits if there is no change.
    pub wait_ms: u32,
}

/// The answer for one shard.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Watched {
    /// All matching changes up to `end`. They end early if some of the slots have left the shard.
    /// `clock` is the shard's.
    Changes {
        changes: Vec<(Position, KeyChange)>,
        end: Position,
        clock: Timestamp,
        has_more: bool,
        leads: bool,
        departure: Option<Departure>,
    },
    /// The leader's history begins after the position.
    Expired,
    /// The node has no replica whose history has the position.
    Behind,
}

/// Asks for the next keys of a shard, including expired ones that are not deleted yet.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ListRequest {
    pub slots: Slots,
    pub filter: Filter,
    /// The first page waits for prepared transactions, whose clients may have their answers.
    pub after: Option<Key>,
    pub bytes_max: u32,
    /// A restore may list a shard that is closed to clients.
    pub is_for_restore: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ListPage {
    pub keys: Vec<KeyChange>,
    pub position: Position,
    pub clock: Timestamp,
    /// It can be beyond the last key, if rows of other slots were skipped.
    pub listed: Listed,
}

/// How far the keys of a shard are listed.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Listed {
    #[default]
    None,
    Through(Key),
    All,
}

impl Listed {
    pub fn contains(&self, key: &Key) -> bool {
        match self {
            Listed::None => false,
            Listed::Through(last) => key <= last,
            Listed::All => true,
        }
    }

    pub fn cursor(&self) -> Option<Key> {
        if let Listed::Through(key) = self { Some(key.clone()) } else { None }
    }
}

impl Position {
    pub fn of(counter: Version) -> Position {
        Position(2 * counter.0)
    }

    pub fn version(self) -> Version {
        Version(self.0 / 2)
    }
}

impl ChangeKind {
    /// Its effect on the number of keys.
    pub fn growth(self) -> i64 {
        match self {
            ChangeKind::Create => 1,
            ChangeKind::Update | ChangeKind::Deadline => 0,
            ChangeKind::Delete | ChangeKind::Expire | ChangeKind::Evict => -1,
        }
    }

    pub fn removes(self) -> bool {
        self.growth() < 0
    }
}

impl KeyChange {
    /// Whether a hash has expired with its last field, not at its own deadline.
    pub fn is_expiry_of_fields(&self) -> bool {
        self.kind == ChangeKind::Expire && !self.tag.is_string()
    }

    pub fn bytes(&self) -> usize {
        size_of::<KeyChange>() + self.key.as_bytes().len() + self.value.len()
    }
}

impl Spaces {
    const DATABASES: u8 = 254;
    const ALL: u8 = 255;

    pub fn iter(self) -> impl Iterator<Item = Space> {
        Space::all().filter(move |space| self.contains(*space))
    }

    pub fn contains(self, space: Space) -> bool {
        match self {
            Spaces::One(own) => own == space,
            Spaces::Databases => !space.is_internal(),
            Spaces::All => true,
        }
    }
}

impl Default for Spaces {
    fn default() -> Spaces {
        Spaces::One(Space::DEFAULT)
    }
}

impl From<Space> for Spaces {
    fn from(space: Space) -> Spaces {
        Spaces::One(space)
    }
}

impl Filter {
    /// Whether it is that of a backup or a migration. They need only the rows after each
    /// transaction, so a history omits the interim states of amended strings.
    pub fn is_of_copy(&self) -> bool {
        *self == Filter::all(Spaces::All)
    }

    /// All keys of these spaces, with their values.
    pub fn all(spaces: Spaces) -> Filter {
        Filter { spaces, ..Filter::default() }
    }

    /// One key, without its value.
    pub fn of_key(key: &Key) -> Filter {
        Filter {
            spaces: key.space().into(),
            prefix: key.to_bytes(),
            is_exact: true,
            keys_only: true,
        }
    }

    pub fn matches(&self, space: Space, key: &[u8]) -> bool {
        if !self.spaces.contains(space) {
            return false;
        }
        if self.is_exact { key == self.prefix } else { key.starts_with(&self.prefix) }
    }

    /// Whether the changes of a key include its value. Keyspace events are nothing without it.
    pub fn has_value(&self, space: Space, key: &[u8]) -> bool {
        !self.keys_only || (space.is_internal() && key.first() == Some(&(Purpose::Events as u8)))
    }

    /// The slot of all its keys, if they have only one.
    pub fn slot(&self) -> Option<Slot> {
        let range = self.range();
        match self.spaces {
            Spaces::All => None,
            _ if self.is_exact && !self.prefix.is_empty() => {
                Some(Slot::in_space(range.space, &self.prefix))
            }
            _ => range.slot(),
        }
    }

    /// Its keys in its first space. The bounds are the same in the others.
    pub fn range(&self) -> KeyRange {
        let mut range = KeyRange::of_prefix(&self.prefix);
        if let Spaces::One(space) = self.spaces {
            range.space = space;
        }
        if self.is_exact {
            range.end = Some([&self.prefix[..], &[0]].concat().into());
        }
        range
    }
}

impl BorshSerialize for Filter {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        let spaces = match self.spaces {
            Spaces::One(space) => space.number(),
            Spaces::Databases => Spaces::DATABASES,
            Spaces::All => Spaces::ALL,
        };
        wire::write_in_space(spaces, &self.prefix, writer)?;
        (self.is_exact, self.keys_only).serialize(writer)
    }
}

impl BorshDeserialize for Filter {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Filter> {
        let (spaces, prefix) = wire::read_in_space(reader)?;
        let spaces = match spaces {
            Spaces::DATABASES => Spaces::Databases,
            Spaces::ALL => Spaces::All,
            number => Spaces::One(Space::decode(number).map_err(io::Error::other)?),
        };
        let (is_exact, keys_only) = BorshDeserialize::deserialize_reader(reader)?;
        Ok(Filter { spaces, prefix, is_exact, keys_only })
    }
}

impl Watched {
    pub fn bytes(&self) -> usize {
        const FIXED: usize = 16;
        let Watched::Changes { changes, .. } = self else { return FIXED };
        FIXED + changes.iter().map(|(_, change)| change.bytes()).sum::<usize>()
    }
}
