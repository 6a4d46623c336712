//! Watched keys that were absent. A deleted key leaves no version, so only the history of its shard
//! shows that it has existed since (decision 55). A history that is missing counts as no change.

use crate::runtime::handle::NodeHandle;
use flotilla_gateway::Gateway;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::transaction::{ShardRead, ShardReply};
use flotilla_protocol::watch::{ChangeKind, Filter, KeyChange, Position, WatchRequest, Watched};
use flotilla_types::{Key, ShardId, Slots};
use futures_util::{StreamExt, stream};
use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a command tries to read positions or histories.
const TIME_MAX: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_millis(20);
const PARALLEL_REQUESTS_MAX: usize = 16;
const PAGE_BYTES: u32 = 16 << 10;

/// Keys of one database and shard, whose changes count after a position.
pub(super) struct AbsentKeys {
    shard: ShardId,
    after: Position,
    /// Sorted.
    keys: Vec<Key>,
}

/// Groups the keys, and reads the present positions of their shards.
pub(super) async fn locate(mut keys: Vec<Key>, node: &NodeHandle) -> Vec<AbsentKeys> {
    let deadline = Instant::now() + TIME_MAX;
    let mut located = Vec::new();
    while !keys.is_empty() && Instant::now() < deadline {
        let map = node.slots();
        let mut groups = BTreeMap::<_, Vec<Key>>::new();
        keys.sort();
        for key in keys.drain(..) {
            groups.entry((map.find(key.slot()), key.space())).or_default().push(key);
        }
        let reads = stream::iter(groups).map(|(((shard, slots), _), group)| async move {
            (shard, group, read(shard, ShardRead::State(slots), deadline, node).await)
        });
        let mut replies = reads.buffer_unordered(PARALLEL_REQUESTS_MAX);
        while let Some((shard, group, reply)) = replies.next().await {
            if let Some(ShardReply::State(state)) = reply {
                located.push(AbsentKeys { shard, after: state.position, keys: group });
            } else {
                keys.extend(group);
            }
        }
        if !keys.is_empty() {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
    located
}

/// Whether a history shows that one of the keys was created.
pub(super) async fn any_created(groups: Vec<AbsentKeys>, node: &NodeHandle) -> bool {
    let deadline = Instant::now() + TIME_MAX;
    let searches = stream::iter(groups).map(|group| group.find_creation(deadline, node));
    searches.buffer_unordered(PARALLEL_REQUESTS_MAX).any(ready).await
}

impl AbsentKeys {
    pub(super) fn keys(&self) -> &[Key] {
        &self.keys
    }

    /// Reads the history to its end, and follows keys that have moved to other shards.
    async fn find_creation(self, deadline: Instant, node: &NodeHandle) -> bool {
        let mut unread = vec![self];
        while Instant::now() < deadline
            && let Some(mut group) = unread.pop()
        {
            let Some(filter) = group.filter() else { continue };
            if node.is_dropped(group.shard) {
                group.shard = node.slots().shard_of(&group.keys[0]);
            }
            match group.next_page(filter, deadline, node).await {
                Some(Watched::Changes {
                    changes, end, has_more, departure, leads: true, ..
                }) => {
                    if changes.iter().any(|(_, change)| group.is_created_by(change)) {
                        return true;
                    }
                    group.after = end;
                    if let Some(departure) = departure {
                        let has_moved = |key: &mut Key| departure.slots.contains(key.slot());
                        let keys = group.keys.extract_if(.., has_moved).collect();
                        unread.push(AbsentKeys { shard: departure.target, after: end, keys });
                    } else if !has_more {
                        continue;
                    }
                }
                Some(Watched::Expired) => continue,
                _ => tokio::time::sleep(RETRY_PAUSE).await,
            }
            unread.push(group);
        }
        false
    }

    /// A removal proves nothing: the key may have expired before `WATCH`.
    fn is_created_by(&self, change: &KeyChange) -> bool {
        change.kind == ChangeKind::Create && self.keys.binary_search(&change.key).is_ok()
    }

    /// The narrowest filter that matches all keys, if there are any.
    fn filter(&self) -> Option<Filter> {
        let (first, last) = (self.keys.first()?, self.keys.last()?);
        let pairs = first.as_bytes().iter().zip(last.as_bytes());
        let mut filter = Filter { is_exact: first == last, ..Filter::of_key(first) };
        filter.prefix.truncate(pairs.take_while(|(left, right)| left == right).count());
        Some(filter)
    }

    async fn next_page(
        &self,
        filter: Filter,
        deadline: Instant,
        node: &NodeHandle,
    ) -> Option<Watched> {
        let positions = vec![(self.shard.group(), Slots::ALL, self.after)];
        let request = WatchRequest { filter, positions, bytes_max: PAGE_BYTES, wait_ms: 0 };
        match read(self.shard, ShardRead::Watch(request), deadline, node).await? {
            ShardReply::Watched(mut shards) => shards.pop(),
            _ => None,
        }
    }
}

async fn read(
    shard: ShardId,
    request: ShardRead,
    deadline: Instant,
    node: &NodeHandle,
) -> Option<ShardReply> {
    let timeout = deadline.checked_duration_since(Instant::now())?;
    match node.send(Request::ReadShard(shard.group(), Arc::new(request)), timeout).await {
        Reply::Shard(reply) => Some(reply),
        _ => None,
    }
}
