//! Searches the recent changes of shards for the creation of some keys, for `WATCH` before format
//! level 3. A history that is missing, or that cannot be read in time, counts as no change.

use crate::bookmark::ShardCursor;
use crate::reader::{Item, PAUSE, Reader};
use flotilla_gateway::{Gateway, Retry, requests};
use flotilla_protocol::watch::{ChangeKind, Filter, Listed};
use flotilla_types::{Instant, Key, Slots, Timestamp};
use futures_util::{StreamExt, stream};
use std::collections::BTreeMap;
use std::future::ready;
use std::rc::Rc;
use std::time::Duration;

const PARALLEL_SHARDS_MAX: usize = 16;
const PAGE_BYTES: u32 = 16 << 10;

/// Keys whose changes count from some moment on. Until the search, no request is in flight.
#[derive(Default)]
pub struct Histories(Vec<History>);

struct History {
    start: ShardCursor,
    /// Sorted, not empty, and all in one database.
    keys: Vec<Key>,
}

impl Histories {
    /// Reads the present positions of the keys' shards.
    pub async fn from_now(mut keys: Vec<Key>, node: &dyn Gateway, timeout: Duration) -> Histories {
        let deadline = node.now() + timeout;
        let mut histories = Histories::default();
        let attempt = async || {
            keys = histories.add(std::mem::take(&mut keys), node, deadline).await;
            if keys.is_empty() { Ok(()) } else { Err(()) }
        };
        let retry = Retry { is_temporary: |()| true, pause: PAUSE, until: deadline };
        let _ = retry.run(node, attempt).await;
        histories
    }

    /// Returns the keys whose shards have not answered.
    async fn add(&mut self, mut keys: Vec<Key>, node: &dyn Gateway, deadline: Instant) -> Vec<Key> {
        let map = node.slots();
        let mut groups = BTreeMap::<_, Vec<Key>>::new();
        keys.sort();
        for key in keys {
            groups.entry((map.find(key.slot()), key.space())).or_default().push(key);
        }
        let reads = stream::iter(groups).map(async |(((shard, slots), _), keys)| {
            let timeout = deadline.saturating_since(node.now());
            let Ok(state) = requests::shard_state(shard, slots).send(node, timeout).await else {
                return Err(keys);
            };
            let position = state.position;
            let start =
                ShardCursor { slots, shard, position, clock: Timestamp(0), listed: Listed::All };
            Ok(History { start, keys })
        });
        let mut results = reads.buffer_unordered(PARALLEL_SHARDS_MAX);
        let mut unanswered = Vec::new();
        while let Some(result) = results.next().await {
            match result {
                Ok(history) => self.0.push(history),
                Err(keys) => unanswered.extend(keys),
            }
        }
        unanswered
    }

    pub fn append(&mut self, other: Histories) {
        self.0.extend(other.0);
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn keys(&self) -> impl Iterator<Item = &Key> + Clone {
        self.0.iter().flat_map(|history| &history.keys)
    }

    /// Whether one of the keys was created. A removal proves nothing: the key may have expired
    /// before the start.
    pub async fn any_created(&self, node: &Rc<dyn Gateway>, timeout: Duration) -> bool {
        let deadline = node.now() + timeout;
        let searches = stream::iter(&self.0).map(|history| history.any_created(node, deadline));
        searches.buffer_unordered(PARALLEL_SHARDS_MAX).any(ready).await
    }
}

impl History {
    async fn any_created(&self, node: &Rc<dyn Gateway>, deadline: Instant) -> bool {
        let mut reader = Reader::new(Rc::clone(node), self.filter(), PAGE_BYTES);
        reader.set_cursors(self.readable(std::slice::from_ref(&self.start), None, &**node));
        loop {
            match reader.take() {
                Some(Item::Change(change)) => {
                    if change.kind == ChangeKind::Create
                        && self.keys.binary_search(&change.key).is_ok()
                    {
                        return true;
                    }
                }
                Some(Item::Synced) => unreachable!("no keys are listed"),
                Some(Item::Expired(slots)) => {
                    reader.set_cursors(self.readable(&reader.cursors, Some(slots), &**node))
                }
                None if reader.has_caught_up() || node.now() >= deadline => return false,
                None => reader.fetch(false, deadline).await,
            }
        }
    }

    /// Where the search continues. The history of a merged shard continues in its successor.
    fn readable(
        &self,
        cursors: &[ShardCursor],
        expired: Option<Slots>,
        node: &dyn Gateway,
    ) -> Vec<ShardCursor> {
        let mut readable = Vec::new();
        for cursor in cursors {
            if node.is_dropped(cursor.shard) {
                let successor = |(shard, slots)| ShardCursor { shard, slots, ..cursor.clone() };
                readable.extend(node.slots().parts_of(cursor.slots).map(successor));
            } else if expired != Some(cursor.slots) {
                readable.push(cursor.clone());
            }
        }
        readable.retain(|cursor| self.keys.iter().any(|key| cursor.slots.has_key(key)));
        readable
    }

    /// The narrowest filter that matches all keys.
    fn filter(&self) -> Filter {
        let first = &self.keys[0];
        let last = &self.keys[self.keys.len() - 1];
        let pairs = first.as_bytes().iter().zip(last.as_bytes());
        let mut filter = Filter { is_exact: first == last, ..Filter::of_key(first) };
        filter.prefix.truncate(pairs.take_while(|(left, right)| left == right).count());
        filter
    }
}
