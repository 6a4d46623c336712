//! Where the calls on busy keys meet, so that they share commits (docs/internals/busy-keys.md).
//! A wrong home costs only time.

use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::{Key, Timestamp};
use std::collections::BTreeMap;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// A full table starts again, unless most homes have ended. The busy keys soon return to it.
const TABLE_KEYS_MAX: usize = 4096;

/// The leader of `key` runs the calls. Of two homes, the lower one is older, and wins.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct Home {
    pub until: Timestamp,
    pub key: Key,
}

/// Stands for a key in messages and tables about homes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct KeyHash(u64);

/// A home, with the keys that have it or should get it.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct HomeOfKeys {
    pub home: Home,
    pub keys: Vec<KeyHash>,
}

#[derive(Debug, Default)]
pub struct HomeTable {
    homes: BTreeMap<KeyHash, Home>,
}

impl Home {
    /// Later keys of a call do not affect its home.
    pub const CALL_KEYS_MAX: usize = 64;

    /// The leaders choose its end.
    pub fn proposed(key: Key) -> Home {
        Home { key, until: Timestamp(u64::MAX) }
    }
}

impl KeyHash {
    pub fn of(key: &Key) -> KeyHash {
        KeyHash(xxh3_64_with_seed(key.as_bytes(), key.space().number().into()))
    }
}

impl HomeTable {
    /// Those of the keys that have a home, and the oldest of their homes.
    pub fn find(&self, keys: impl Iterator<Item = KeyHash>, now: Timestamp) -> Option<HomeOfKeys> {
        let home_of = |key: &KeyHash| self.homes.get(key).filter(|home| now < home.until);
        let keys = Vec::from_iter(keys.filter(|key| home_of(key).is_some()));
        let home = keys.iter().filter_map(home_of).min()?.clone();
        Some(HomeOfKeys { home, keys })
    }

    /// Gives all keys the oldest of their homes and the offered one. Returns that home, with the
    /// keys that had one before.
    pub fn merge(&mut self, offer: &HomeOfKeys, now: Timestamp) -> HomeOfKeys {
        let keys = offer.keys.iter().copied().take(TABLE_KEYS_MAX);
        let merged = match self.find(keys.clone(), now) {
            Some(known) if known.home <= offer.home || offer.home.until <= now => known,
            known => HomeOfKeys {
                home: Home { key: offer.home.key.unshared(), ..offer.home },
                keys: known.map_or_else(Vec::new, |known| known.keys),
            },
        };
        if self.homes.len() >= TABLE_KEYS_MAX {
            self.homes.retain(|_, home| now < home.until);
            if self.homes.len() > TABLE_KEYS_MAX / 2 {
                self.homes.clear();
            }
        }
        self.homes.extend(keys.map(|key| (key, merged.home.clone())));
        merged
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn home(until: u64, keys: &[u64]) -> HomeOfKeys {
        let home = Home { until: Timestamp(until), key: Key::new("h").unwrap() };
        HomeOfKeys { home, keys: keys.iter().copied().map(KeyHash).collect() }
    }

    #[test]
    fn oldest_home_spreads_and_ends_without_renewal() {
        let mut table = HomeTable::default();
        assert_eq!(table.merge(&home(10, &[1, 2]), Timestamp(0)), home(10, &[]));
        assert_eq!(table.merge(&home(15, &[2, 3]), Timestamp(5)), home(10, &[2]));
        assert_eq!(table.merge(&home(4, &[3]), Timestamp(5)), home(10, &[3]));
        assert_eq!(table.merge(&home(8, &[3]), Timestamp(5)), home(8, &[3]));
        assert_eq!(table.merge(&home(20, &[1, 3]), Timestamp(10)), home(20, &[]));
    }

    #[test]
    fn hints_keep_their_encoding() {
        use crate::{age::Age, terms::ReservationId, transaction::*};
        let bytes = b"\x02\0\0\0\0\0\0\0\x01\0\0\0h\x01\0\0\0\x03\0\0\0\0\0\0\0";
        let age = 4u64.to_le_bytes();
        let part = borsh::to_vec(&Part::default()).unwrap();
        let reserve =
            Reserve { id: ReservationId(4), age: Age(4), needs_rows: true, part: Part::default() };
        for (encoded, expected) in [
            (borsh::to_vec(&ShardRead::Peek(Part::default())), [&[16], &part[..]].concat()),
            (
                borsh::to_vec(&ShardRead::Reserve(reserve)),
                [&[14], &age[..], &age, &[1], &part].concat(),
            ),
            (borsh::to_vec(&ShardRead::OfferHome(home(2, &[3]))), [&[15], &bytes[..]].concat()),
            (borsh::to_vec(&ShardReply::Granted(Age(4))), [&[20], &age[..]].concat()),
            (
                borsh::to_vec(&ShardReply::Home(Age(4), home(2, &[3]).into())),
                [&[21], &age[..], bytes].concat(),
            ),
        ] {
            assert_eq!(encoded.unwrap(), expected);
        }
    }
}
