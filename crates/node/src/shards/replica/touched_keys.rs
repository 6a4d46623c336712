//! The keys that a proposed entry may change. A get of another key need not wait for the entry.

use crate::shards::requests::has_request_id;
use flotilla_protocol::request::Request;
use flotilla_protocol::transaction::ShardWrite;
use flotilla_types::Key;
use xxhash_rust::xxh3::xxh3_64;

const WORDS: usize = 16;

/// One bit for each hash of a key. A collision only makes a get wait.
#[derive(Debug, Default)]
pub(super) struct TouchedKeys([u64; WORDS]);

/// The position of a key in [`TouchedKeys`].
#[derive(Clone, Copy)]
pub(super) struct KeyBit {
    word: usize,
    mask: u64,
}

impl KeyBit {
    pub(super) fn of(key: &Key) -> KeyBit {
        let hash = xxh3_64(key.as_bytes());
        KeyBit { word: (hash / 64) as usize % WORDS, mask: 1 << (hash % 64) }
    }
}

impl TouchedKeys {
    pub(super) fn of(keys: &[Key]) -> TouchedKeys {
        let mut set = TouchedKeys::default();
        for bit in keys.iter().map(KeyBit::of) {
            set.0[bit.word] |= bit.mask;
        }
        set
    }

    pub(super) fn may_overlap(&self, other: &TouchedKeys) -> bool {
        self.0.iter().zip(&other.0).any(|(own, other)| own & other != 0)
    }

    pub(super) fn add(&mut self, write: &Request) {
        if affects_all_keys(write) {
            self.0 = [u64::MAX; WORDS];
        }
        for bit in write.keys().map(KeyBit::of) {
            self.0[bit.word] |= bit.mask;
        }
        if let Request::WriteShard(_, step) = write
            && let ShardWrite::Database(step) = &**step
        {
            for bit in step.evicted_keys().map(KeyBit::of) {
                self.0[bit.word] |= bit.mask;
            }
        }
    }

    pub(super) fn may_contain(&self, bit: KeyBit) -> bool {
        self.0[bit.word] & bit.mask != 0
    }
}

fn affects_all_keys(write: &Request) -> bool {
    // Recording its result can advance the shard's clock beyond the time in the entry.
    if has_request_id(write) {
        return true;
    }
    let Request::WriteShard(_, step) = write else { return false };
    match **step {
        ShardWrite::Restore(_) | ShardWrite::Migrate(_) => true,
        // Its transaction may have a request id.
        ShardWrite::Resolve(..) => true,
        ShardWrite::Run(_)
        | ShardWrite::Prepare(_)
        | ShardWrite::Forget(_)
        | ShardWrite::Fence(_)
        | ShardWrite::Database(_)
        | ShardWrite::Index(_)
        | ShardWrite::Session(_) => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::SHARD;
    use crate::shards::replica::clients::Clients;
    use crate::turn::effect::{ReplyTo, Waiter};
    use crate::turn::event::ReplyId;
    use flotilla_protocol::migration::MigrationStep;
    use flotilla_types::{Instant, LogIndex, Mutation, Term, Timestamp};

    #[test]
    fn get_waits_for_its_key_for_migrations_and_for_unknown_entries() {
        let key = |name: &'static str| Key::new(name).expect("it is short");
        let put = |name| Request::Write(Mutation::put(key(name), "value"));
        let migrate = ShardWrite::Migrate(MigrationStep::Clean { number: 1 });
        let migrate = Request::WriteShard(SHARD.group, migrate.into());
        let waiter = Waiter::new(ReplyTo::Local(ReplyId(1)), Instant::ZERO);
        let mut clients = Clients::default();
        for (index, write) in
            [(5, put("a")), (6, put("b")), (7, migrate), (8, put("b")), (10, put("b"))]
        {
            clients.add_write(waiter.clone(), write.into(), Default::default());
            clients.note_proposed(1, LogIndex(index), Term(2), Timestamp(0), 0);
        }
        let needed = |name, commit, term| {
            clients.index_needed_by(&[key(name)], LogIndex(commit), Term(term)).0
        };
        assert_eq!(["a", "b", "c"].map(|name| needed(name, 6, 2)), [5, 6, 4]);
        assert_eq!(needed("b", 5, 2), 4, "its write is not committed");
        assert_eq!(needed("c", 8, 2), 7, "the key may move");
        assert_eq!(needed("c", 10, 2), 9, "no client has proposed that entry");
        assert_eq!(needed("c", 6, 3), 6, "another leader may have replaced the entries");
    }
}
