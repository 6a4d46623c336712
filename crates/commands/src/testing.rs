//! Steps on a [`MemoryStore`] that the unit tests share with those in `tests/`.

pub use crate::tree::check::check_rows;

use crate::{Attempt, CallReply, Delay, Found, MemoryStore, Source};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::Key;
use std::collections::BTreeSet;

/// A node without a replica: it has the heads, but only the pages that it has fetched.
struct Remote<'a> {
    leader: &'a dyn Source,
    fetched: &'a BTreeSet<Key>,
}

impl Source for Remote<'_> {
    fn row(&self, key: &Key) -> Found {
        self.leader.row(key)
    }

    fn page(&self, key: &Key, is_valid: &dyn Fn(&[u8]) -> bool) -> Option<Bytes> {
        let page = self.leader.page(key, is_valid).expect("only existing pages are asked for");
        self.fetched.contains(key).then_some(page)
    }
}

/// Returns the reply, the rounds of fetches, and the number of fetched pages.
pub fn run_remotely(store: &mut MemoryStore, line: &str) -> (Value, usize, usize) {
    let request = store.request(vec![MemoryStore::words(line)]);
    let mut fetched = BTreeSet::new();
    let mut first_seed = None;
    for rounds in 0..200 {
        let result = store.in_pass(&request, |pass, attempt| {
            let source = &Remote { leader: attempt.source, fetched: &fetched };
            let seed = *first_seed.get_or_insert(attempt.seed);
            pass.run(&Attempt { source, seed, ..*attempt })
        });
        match result {
            Ok(CallReply::Done(mut answer)) => {
                return (answer.values.remove(0), rounds, fetched.len());
            }
            Err(Delay::Missing(wanted)) => fetched.extend(wanted.pages.into_keys()),
            other => panic!("{line}: {other:?}"),
        }
    }
    panic!("{line} does not end");
}

/// Runs the command with `count` copies of `item`, in which `#` is the number of the copy.
pub fn fill(store: &mut MemoryStore, command: &str, item: &str, count: i64) {
    let mut words = MemoryStore::words(command);
    for number in 0..count {
        words.extend(item.split(' ').map(|word| word.replace('#', &number.to_string()).into()));
    }
    assert!(matches!(store.run_words(&words), Value::Integer(_)));
}

/// Whether the hash `k` has expired fields.
pub fn is_due(store: &MemoryStore) -> bool {
    let head = store.rows().get(&Key::new("k").expect("a valid key"));
    head.and_then(|row| row.head.purge_time()).is_some_and(|time| time <= store.now())
}

/// Does the work of the background for `k`, and returns its number of steps.
pub fn purge_all(store: &mut MemoryStore) -> usize {
    for steps in 0..1000 {
        if !is_due(store) {
            return steps;
        }
        assert_eq!(store.run("HPURGE k"), Value::OK);
    }
    panic!("the purge does not end");
}
