//! The rights of a user. Its prefixes are the same in all its databases.

use crate::{Change, Check, Expected, Key, KeyRange, Operation, Space, Transaction};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use std::{fmt, io};

/// Replaces the flag of an administrator in the encoding. The databases follow.
const CONFINED: u8 = 2;
/// Replaces it for a user who may exceed quotas. The flag and the databases follow.
const BEYOND_QUOTA: u8 = 3;
/// Replaces it for a user with rules for commands or channels. All fields follow.
const WITH_RULES: u8 = 4;

/// What a user may do. Any user may see the status and the metrics of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Rights {
    /// Everything, including all keys.
    pub is_admin: bool,
    /// Prefixes of the keys that the user may read.
    pub read: Vec<Bytes>,
    /// Prefixes of the keys that the user may write.
    pub write: Vec<Bytes>,
    /// An administrator has all.
    pub databases: DatabaseSet,
    /// Quotas refuse this user only at a higher mark.
    pub is_beyond_quota: bool,
    /// The last rule that covers a command decides. Without rules, the other rights alone decide.
    pub commands: Vec<CommandRule>,
    /// Prefixes of the channels that the user may use. `None`: channels have the rights of keys.
    pub channels: Option<Vec<Bytes>>,
}

/// Like `+get` or `-@dangerous` in Redis.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct CommandRule {
    pub is_allowed: bool,
    /// `command`, `container|subcommand` or `@category`, in lower case.
    pub target: String,
}

impl fmt::Display for CommandRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.is_allowed { '+' } else { '-' }, self.target)
    }
}

/// By default, it has all databases.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct DatabaseSet {
    /// One bit for each database.
    missing: u16,
}

impl DatabaseSet {
    pub const ALL: DatabaseSet = DatabaseSet { missing: 0 };

    pub fn of(databases: &[Space]) -> DatabaseSet {
        DatabaseSet {
            missing: databases.iter().fold(u16::MAX, |bits, one| bits & !(1 << one.number())),
        }
    }

    #[inline]
    pub fn contains(self, space: Space) -> bool {
        u32::from(self.missing) >> space.number() & 1 == 0
    }

    pub fn overlaps(self, other: DatabaseSet) -> bool {
        self.missing | other.missing != u16::MAX
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAccess {
    Read,
    Write,
}

impl Rights {
    pub const ADMIN: Rights = Rights {
        is_admin: true,
        read: Vec::new(),
        write: Vec::new(),
        databases: DatabaseSet::ALL,
        is_beyond_quota: false,
        commands: Vec::new(),
        channels: None,
    };

    /// Whether they need `Feature::UserRules`.
    pub fn has_rules(&self) -> bool {
        !self.commands.is_empty() || self.channels.is_some()
    }

    pub fn is_confined(&self) -> bool {
        self.databases != DatabaseSet::ALL
    }

    #[inline]
    pub fn allows_key(&self, access: KeyAccess, key: &Key) -> bool {
        self.is_admin
            || self.databases.contains(key.space()) && self.allows_name(access, key.as_bytes())
            || key.is_stand_in()
    }

    /// Only the channels of notifications belong to a database. That of a message is checked
    /// separately.
    pub fn allows_channel(&self, access: KeyAccess, name: &[u8]) -> bool {
        let has_prefix = match &self.channels {
            Some(prefixes) => prefixes.iter().any(|prefix| name.starts_with(prefix)),
            None => self.allows_name(access, name),
        };
        has_prefix
            && database_of_channel(name).is_none_or(|database| self.databases.contains(database))
    }

    /// For a key whose database is checked separately.
    pub fn allows_name(&self, access: KeyAccess, name: &[u8]) -> bool {
        self.is_admin || self.prefixes(access).iter().any(|prefix| name.starts_with(prefix))
    }

    pub fn allows_operation(&self, operation: &Operation) -> bool {
        let allows = |access| self.allows_key(access, operation.key());
        match operation.mutation().map(|mutation| &mutation.change) {
            None => allows(KeyAccess::Read),
            // The result has the sum, which depends on the earlier value.
            Some(Change::Increment { .. }) => allows(KeyAccess::Read) && allows(KeyAccess::Write),
            Some(_) => allows(KeyAccess::Write),
        }
    }

    /// Checks both branches. A writer may compare versions, which its writes show anyway.
    pub fn allows_transaction(&self, transaction: &Transaction) -> bool {
        let allows_check = |Check { key, expected }: &Check| {
            let allows = |access| self.allows_key(access, key);
            allows(KeyAccess::Read)
                || (allows(KeyAccess::Write) && !matches!(expected, Expected::Value(_)))
        };
        transaction.checks.iter().all(allows_check)
            && transaction.operations().all(|operation| self.allows_operation(operation))
    }

    /// Whether one prefix covers the whole range. Otherwise, a result could show that there are
    /// other keys.
    pub fn allows_range(&self, access: KeyAccess, range: &KeyRange) -> bool {
        self.databases.contains(range.space) && self.allows_names(access, range)
    }

    /// Like [`Rights::allows_name`], for a range.
    pub fn allows_names(&self, access: KeyAccess, range: &KeyRange) -> bool {
        let covers =
            |prefix: &Bytes| KeyRange::of_prefix(prefix).in_space(range.space).covers(range);
        self.is_admin || self.prefixes(access).iter().any(covers)
    }

    pub fn allows_all_keys(&self, access: KeyAccess) -> bool {
        !self.is_confined() && self.allows_range(access, &KeyRange::default())
    }

    fn prefixes(&self, access: KeyAccess) -> &[Bytes] {
        match access {
            KeyAccess::Read => &self.read,
            KeyAccess::Write => &self.write,
        }
    }
}

/// Subscribers also use patterns such as `__key*@2__:*`, so any word may precede the number.
fn database_of_channel(name: &[u8]) -> Option<Space> {
    let rest = name.strip_prefix(b"__key")?.split(|byte| *byte == b'@').nth(1)?;
    let digits = rest.split(|byte| !byte.is_ascii_digit()).next()?;
    Space::database(str::from_utf8(digits).ok()?.parse().ok()?)
}

impl BorshSerialize for Rights {
    fn serialize<W: io::Write>(&self, writer: &mut W) -> io::Result<()> {
        if self.has_rules() {
            (WITH_RULES, self.is_admin, self.databases, self.is_beyond_quota).serialize(writer)?;
            (&self.commands, &self.channels).serialize(writer)?;
        } else if self.is_beyond_quota {
            (BEYOND_QUOTA, self.is_admin, self.databases).serialize(writer)?;
        } else if self.is_confined() {
            assert!(!self.is_admin, "an administrator has all databases");
            (CONFINED, self.databases).serialize(writer)?;
        } else {
            self.is_admin.serialize(writer)?;
        }
        (&self.read, &self.write).serialize(writer)
    }
}

impl BorshDeserialize for Rights {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Rights> {
        let mut rights = Rights::default();
        match u8::deserialize_reader(reader)? {
            WITH_RULES => {
                (rights.is_admin, rights.databases, rights.is_beyond_quota) =
                    BorshDeserialize::deserialize_reader(reader)?;
                (rights.commands, rights.channels) = BorshDeserialize::deserialize_reader(reader)?;
            }
            BEYOND_QUOTA => {
                rights.is_beyond_quota = true;
                (rights.is_admin, rights.databases) = BorshDeserialize::deserialize_reader(reader)?;
            }
            CONFINED => rights.databases = DatabaseSet::deserialize_reader(reader)?,
            flag => rights.is_admin = bool::try_from_slice(&[flag])?,
        }
        (rights.read, rights.write) = BorshDeserialize::deserialize_reader(reader)?;
        Ok(rights)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: Option<&'static str>) -> KeyRange {
        KeyRange { start: start.into(), end: end.map(Bytes::from), ..KeyRange::default() }
    }

    #[test]
    fn rights_end_at_their_prefixes() {
        let rights = Rights {
            read: vec!["shop/".into(), "config/".into()],
            write: vec!["shop/cart/".into()],
            ..Rights::default()
        };
        for (key, reads, writes) in [
            ("shop/1", true, false),
            ("shop/cart/1", true, true),
            ("shop", false, false),
            ("other", false, false),
        ] {
            let found = (
                rights.allows_name(KeyAccess::Read, key.as_bytes()),
                rights.allows_name(KeyAccess::Write, key.as_bytes()),
            );
            assert_eq!(found, (reads, writes), "{key}");
        }
        for (range, is_allowed) in [
            (KeyRange::of_prefix(b"shop/"), true),
            (KeyRange::of_prefix(b"shop/cart/"), true),
            (range("shop/a", Some("shop/b")), true),
            (range("shop/a", Some("shop0")), true),
            (range("shop/a", Some("shop1")), false),
            (range("shop/a", None), false),
            (KeyRange::of_prefix(b"shop/").in_space(crate::Space::database(3).unwrap()), true),
            (range("shop", Some("shop/z")), false),
            (range("config/", Some("shop/z")), false),
            (KeyRange::default(), false),
        ] {
            assert_eq!(rights.allows_range(KeyAccess::Read, &range), is_allowed, "{range:?}");
        }
        let all = Rights { read: vec![Bytes::new()], ..Rights::default() };
        assert!(
            all.allows_range(KeyAccess::Read, &KeyRange::default())
                && !all.allows_name(KeyAccess::Write, b"a")
        );
        assert!(Rights::ADMIN.allows_range(KeyAccess::Write, &KeyRange::default()));
    }

    #[test]
    fn channels_of_notifications_belong_to_their_databases() {
        let all = Rights { write: vec![Bytes::new()], ..Rights::default() };
        let databases = DatabaseSet::of(&[Space::database(1).unwrap()]);
        let confined = Rights { databases, ..all.clone() };
        for (name, is_allowed) in [
            ("__keyevent@2__:expired", false),
            ("__keyspace@12__:a@1__:", false),
            ("__keys@0__:a", false),
            ("__keyspace@1__:a@2__:", true),
            ("mail@2", true),
        ] {
            assert_eq!(confined.allows_channel(KeyAccess::Write, name.as_bytes()), is_allowed);
            assert!(all.allows_channel(KeyAccess::Write, name.as_bytes()));
        }
    }

    #[test]
    fn rights_keep_their_encodings() {
        let databases = DatabaseSet::of(&[Space::database(1).unwrap()]);
        for (rights, start) in [
            (Rights::ADMIN, &[1][..]),
            (Rights { databases, ..Rights::default() }, &[2, 0xfd, 0xff]),
            (Rights { databases, is_beyond_quota: true, ..Rights::default() }, &[3, 0, 0xfd, 0xff]),
            (
                Rights {
                    commands: vec![CommandRule { is_allowed: true, target: "a".into() }],
                    channels: Some(vec!["b".into()]),
                    ..Rights::default()
                },
                b"\x04\0\0\0\0\x01\0\0\0\x01\x01\0\0\0a\x01\x01\0\0\0\x01\0\0\0b",
            ),
        ] {
            let bytes = [start, &[0; 8]].concat();
            assert_eq!(borsh::to_vec(&rights).unwrap(), bytes);
            assert_eq!(Rights::try_from_slice(&bytes).unwrap(), rights);
        }
    }
}
