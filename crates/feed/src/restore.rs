//! Loads a backup into an empty cluster with any number of shards. All shards are closed to clients
//! until all blocks are loaded.
//!
//! Each shard stores its last block. A second attempt reads the backup from its start, and skips
//! what a shard already has.

mod files;
mod steps;

pub use files::{FileLoad, FileStep, Phase, Progress};

use crate::block::{BackupFormat, Block, End, VERSION_MAX};
use crate::{FeedError, is_closed};
use flotilla_gateway::{Gateway, Retry, TypedRequest, requests};
use flotilla_protocol::counts::KeyCount;
use flotilla_protocol::keyspace::{SlotMap, even_range};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::restore::{RestoreState, RestoreStep, ShardState};
use flotilla_protocol::watch::{ChangeKind, Filter, KeyChange, ListRequest};
use flotilla_types::{IdMap, ShardId, Slots, VERSION_MARGIN, Version, planted_bug};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(100);
const RETRY_TIME_MAX: Duration = Duration::from_secs(45);
/// A shard refuses to close if it has changed since it was read, as while it frees pages.
const START_ROUNDS_MAX: usize = 20;
/// The clocks of two clusters may differ by this much.
const CLOCK_ERROR_MS: u64 = 5_000;
const HAS_KEYS: &str = "the cluster has keys: to get back one database, use `flotilla export \
     --from BACKUP --db N` and `flotilla import`; to roll back all of them, restore into a new \
     cluster, or first delete them with FLUSHALL";
const IS_STUCK: &str = "`cluster recover` has interrupted this restore: restore into a new cluster";
const WAS_CHANGED: &str =
    "another restore or a recovery has changed a shard: run the restore again";
const HAS_OTHER: &str =
    "the cluster is restoring another backup: complete that one, or restore into a new cluster";

pub struct Restore {
    node: Rc<dyn Gateway>,
    /// The state of a shard before its first block.
    start: RestoreState,
    blocks: IdMap<ShardId, ShardBlocks>,
    /// Closed shards neither split nor merge.
    map: Arc<SlotMap>,
    steps: steps::Steps,
}

#[derive(Default)]
struct ShardBlocks {
    /// The last block so far that concerns the shard.
    last: u64,
    /// The last block that an earlier attempt has loaded into it.
    loaded: u64,
}

type StepRequest = TypedRequest<Option<RestoreState>>;

impl Restore {
    /// Closes all shards, or continues an earlier attempt.
    ///
    /// # Errors
    /// If the cluster is not empty or does not answer.
    pub async fn begin(node: Rc<dyn Gateway>, backup: u64) -> Result<Restore, FeedError> {
        let until = node.now() + RETRY_TIME_MAX;
        let retry = Retry { is_temporary: FeedError::is_moved, pause: 5 * RETRY_PAUSE, until };
        match retry.run(&*node, async || Restore::try_begin(Rc::clone(&node), backup).await).await {
            Err(error) if error.is_moved() && Restore::is_stuck(&*node).await => {
                Err(FeedError::NotEmpty(IS_STUCK))
            }
            result => result,
        }
    }

    /// A migration that is planned just as the shards close waits for the restore. A recovery then
    /// makes the restore wait for it.
    async fn is_stuck(node: &dyn Gateway) -> bool {
        for (shard, _) in node.slots().iter() {
            if let Ok(state) = requests::shard_state(shard, Slots::NONE).send(node, TIMEOUT).await
                && state.is_migrating
                && is_closed(&state)
            {
                return true;
            }
        }
        false
    }

    fn new(node: Rc<dyn Gateway>, backup: u64) -> Restore {
        Restore {
            map: node.slots(),
            start: RestoreState { backup, began: node.time(), block: 0, point: None },
            node,
            blocks: IdMap::new(),
            steps: steps::Steps::default(),
        }
    }

    async fn try_begin(node: Rc<dyn Gateway>, backup: u64) -> Result<Restore, FeedError> {
        let mut restore = Restore::new(node, backup);
        let mut states = restore.states().await?;
        if restore.node.has_migrations()
            && states.iter().all(|state| state.keys.databases == 0 && state.restore.is_none())
        {
            return Err(FeedError::Failed(Failure::migrating()));
        }
        // The step of an interrupted attempt may still arrive. So one shard starts first, and
        // decides which attempt all continue.
        for _ in 0..START_ROUNDS_MAX {
            restore.adopt(&states);
            let Some(mut steps) = restore.start_steps(&states).filter(|steps| !steps.is_empty())
            else {
                break;
            };
            if steps.len() == states.len() {
                steps.truncate(1);
            }
            restore.send(steps).await?;
            states = restore.states().await?;
        }
        if let Some(blocks) = restore.loaded_blocks(&states) {
            restore.blocks = blocks;
            restore.delete_internal_keys(&states).await?;
            return Ok(restore);
        }
        // A client, a migration or another restore was faster.
        restore.cancel(&states).await?;
        Err(restore.obstacle(&states))
    }

    /// An empty cluster may have scripts and garbage. Its markers must not meet restored pages.
    async fn delete_internal_keys(&self, states: &[ShardState]) -> Result<(), FeedError> {
        for ((shard, slots), state) in self.map.iter().zip(states) {
            if self.blocks[&shard].loaded == 0 && state.keys.internal > 0 {
                self.delete(shard, slots, 1).await?;
            }
        }
        Ok(())
    }

    /// The steps that close the remaining shards. `None` if one of these is in use.
    fn start_steps(&self, states: &[ShardState]) -> Option<Vec<StepRequest>> {
        let mut steps = Vec::new();
        for (shard, state) in self.shards().zip(states) {
            if self.own(state.restore).is_some() {
                continue;
            }
            if state.keys.databases > 0 || state.is_migrating || is_closed(state) {
                return None;
            }
            let start = RestoreStep::Start { expected: state.position, state: self.start };
            steps.push(requests::restore(shard, start));
        }
        Some(steps)
    }

    /// `None` unless all shards take part in this restore.
    fn loaded_blocks(&self, states: &[ShardState]) -> Option<IdMap<ShardId, ShardBlocks>> {
        let mut blocks = IdMap::new();
        for (shard, state) in self.shards().zip(states) {
            let own = self.own(state.restore)?;
            // A shard that is open again has all blocks, and may have split since.
            let loaded = if own.is_closed() { own.block } else { u64::MAX };
            blocks.insert(shard, ShardBlocks { last: 0, loaded });
        }
        Some(blocks)
    }

    /// Opens the shards that this restore has closed, unless it has loaded a block.
    async fn cancel(&self, states: &[ShardState]) -> Result<(), FeedError> {
        let mut steps = Vec::new();
        for (shard, state) in self.shards().zip(states) {
            let Some(own) = self.own(state.restore) else { continue };
            if own != self.start {
                return Ok(());
            }
            steps.push(requests::restore(shard, RestoreStep::Cancel { expected: self.start }));
        }
        self.send(steps).await?;
        Ok(())
    }

    /// Why the restore could not close all shards.
    fn obstacle(&self, states: &[ShardState]) -> FeedError {
        let is_empty = states.iter().all(|state| state.keys.databases == 0);
        let mut others = states
            .iter()
            .filter_map(|state| state.restore)
            .filter(|state| self.own(Some(*state)).is_none());
        if others.clone().any(RestoreState::is_closed) {
            FeedError::NotEmpty(HAS_OTHER)
        } else if is_empty {
            FeedError::Failed(Failure::migrating())
        } else if others.any(|other| other.backup == self.start.backup) {
            FeedError::AlreadyRestored
        } else {
            FeedError::NotEmpty(HAS_KEYS)
        }
    }

    /// Call this for each block, in order.
    ///
    /// # Errors
    /// If a shard does not take it. Then a new attempt must begin.
    pub async fn load(&mut self, block: Block) -> Result<(), FeedError> {
        let number = block.number;
        let mut parts = IdMap::<ShardId, Vec<KeyChange>>::new();
        for range in block.discarded {
            self.flush().await?;
            for (shard, slots) in self.map.parts_of(even_range(range, block.ranges_total)) {
                if self.blocks[&shard].loaded < number {
                    self.delete(shard, slots, number).await?;
                }
                parts.entry(shard).or_default();
            }
        }
        for change in block.changes {
            parts.entry(self.map.shard_of(&change.key)).or_default().push(change);
        }
        self.add_parts(number, parts);
        self.send_if_full().await
    }

    async fn load_parts(
        &mut self,
        number: u64,
        parts: IdMap<ShardId, Vec<KeyChange>>,
    ) -> Result<(), FeedError> {
        self.add_parts(number, parts);
        self.flush().await
    }

    /// Opens the shards.
    ///
    /// # Errors
    /// If keys are missing, or a shard does not answer.
    pub async fn finish(mut self, end: &End) -> Result<(), FeedError> {
        self.flush().await?;
        let states = self.states().await?;
        let now = self.node.time();
        // If a shard is open, an earlier attempt has counted, and clients may have written since.
        let keys: KeyCount = states.iter().map(|state| state.keys).sum();
        let mut own = states.iter().filter_map(|state| self.own(state.restore));
        if keys != end.keys && own.all(RestoreState::is_closed) {
            return Err(FeedError::Invalid(format!(
                "the backup has {}, but {keys} were loaded: restore into a new cluster",
                end.keys
            )));
        }
        // Clients may have versions from after the backup. A shard uses fewer than one per
        // microsecond.
        let highest = end.positions.iter().max().map_or(0, |position| position.version().0);
        let used_since = match (now.0 + CLOCK_ERROR_MS).checked_sub(end.point.0) {
            Some(since_ms) => 1_000 * since_ms,
            // One of the clocks was wrong, so the age of the backup is unknown.
            None => VERSION_MARGIN,
        };
        let point = end.point.min(now);
        let mut version = Version((highest + used_since).max(1_000 * now.0)).min(VERSION_MAX);
        planted_bug!(self.node, VersionNotRaised, version = Version(0));
        let finish = |shard| {
            requests::restore(
                shard,
                RestoreStep::Finish { expected: self.expected(shard), point, version },
            )
        };
        // The first shard decides between this end and a standby that loads another file.
        let is_open = |state: RestoreState| !state.is_closed();
        self.apply(self.shards().take(1).map(finish).collect(), is_open).await?;
        self.apply(self.shards().skip(1).map(finish).collect(), is_open).await
    }

    /// Continues an incomplete restore of the same backup.
    fn adopt(&mut self, states: &[ShardState]) {
        let earlier = states
            .iter()
            .filter_map(|state| state.restore)
            .find(|state| state.is_closed() && state.backup == self.start.backup);
        self.start.began = earlier.unwrap_or(self.start).began;
    }

    fn own(&self, state: Option<RestoreState>) -> Option<RestoreState> {
        state.filter(|state| (state.backup, state.began) == (self.start.backup, self.start.began))
    }

    fn shards(&self) -> impl Iterator<Item = ShardId> {
        self.map.iter().map(|(shard, _)| shard)
    }

    fn expected(&self, shard: ShardId) -> RestoreState {
        RestoreState { block: self.blocks[&shard].last, ..self.start }
    }

    /// Deletes keys before the block with this number, page by page.
    async fn delete(&self, shard: ShardId, slots: Slots, number: u64) -> Result<(), FeedError> {
        let filter = Filter { keys_only: true, ..BackupFormat::Spaces.filter() };
        let mut expected = self.expected(shard);
        let mut list = ListRequest {
            slots,
            filter,
            after: None,
            bytes_max: 4 * self.node.page_bytes(),
            is_for_restore: true,
        };
        loop {
            let page = self.send([requests::list(shard, list.clone())]).await?.remove(0);
            list.after = page.listed.cursor();
            let delete = |key| KeyChange { kind: ChangeKind::Delete, ..key };
            let changes = page.keys.into_iter().map(delete).collect();
            let load = RestoreStep::Load { expected, block: expected.block, changes };
            match self.own(self.send([requests::restore(shard, load)]).await?.remove(0)) {
                // Another attempt has loaded a file that this one skips, so the shard has ignored
                // the step.
                Some(state) if state.is_closed() && state != expected && state.block < number => {
                    expected = state;
                    list.after = None;
                }
                _ if list.after.is_none() => return Ok(()),
                _ => {}
            }
        }
    }

    async fn apply(
        &self,
        steps: Vec<StepRequest>,
        is_done: impl Fn(RestoreState) -> bool,
    ) -> Result<(), FeedError> {
        for state in self.send(steps).await? {
            if !self.own(state).is_some_and(&is_done) {
                return Err(FeedError::Invalid(WAS_CHANGED.to_owned()));
            }
        }
        Ok(())
    }

    async fn states(&self) -> Result<Vec<ShardState>, FeedError> {
        self.send(self.map.iter().map(|(shard, slots)| requests::shard_state(shard, slots))).await
    }

    /// Sends requests in parallel, and repeats those that fail.
    async fn send<T: Clone>(
        &self,
        requests: impl IntoIterator<Item = TypedRequest<T>>,
    ) -> Result<Vec<T>, FeedError> {
        let node = &*self.node;
        let retry = Retry { is_temporary, pause: RETRY_PAUSE, until: node.now() + RETRY_TIME_MAX };
        let send = |request: &TypedRequest<T>| request.clone().send(node, TIMEOUT);
        let sent: Vec<_> = requests.into_iter().map(|request| (send(&request), request)).collect();
        let mut results = Vec::new();
        for (first, request) in sent {
            let mut first = Some(first);
            let attempt = async || first.take().unwrap_or_else(|| send(&request)).await;
            results.push(retry.run(node, attempt).await?);
        }
        Ok(results)
    }
}

fn is_temporary(failure: &Failure) -> bool {
    use FailureReason::{DiskFull, Moved, ShuttingDown};
    !matches!(failure.reason, DiskFull | Moved(_) | ShuttingDown)
}

#[cfg(test)]
mod tests {
    use super::*;
    use flotilla_gateway::Pending;
    use flotilla_protocol::request::{Reply, Request};
    use flotilla_protocol::terms::PackedTerms;
    use flotilla_protocol::transaction::{ShardRead, ShardReply};
    use flotilla_protocol::watch::Position;
    use flotilla_types::{ClusterId, GroupId, Instant, NodeId, Timestamp};
    use std::cell::Cell;
    use std::task::{Context, Poll, Waker};

    /// One empty shard with a planned split. A recovery has released its slots if it is closed.
    struct Splitting {
        restore: Option<RestoreState>,
        now: Cell<Instant>,
    }

    impl Gateway for Splitting {
        fn send(&self, request: Request, _: PackedTerms, _: Duration) -> Pending<Reply> {
            let (position, restore, is_migrating) =
                (Position(0), self.restore, self.restore.is_some());
            let Request::ReadShard(_, read) = request else { panic!("the shard must not close") };
            let state = ShardState {
                position,
                oldest: position,
                clock: Timestamp(1),
                marks: Vec::new(),
                keys: KeyCount::default(),
                has_locks: false,
                is_migrating,
                is_uncounted: false,
                restore,
            };
            let has_moved = is_migrating && *read == ShardRead::State(Slots::ALL);
            Box::pin(async move {
                if has_moved {
                    Reply::Failed(Failure::moved(1))
                } else {
                    Reply::Shard(ShardReply::State(state.into()))
                }
            })
        }
        fn sleep_until(&self, instant: Instant) -> Pending<()> {
            self.now.set(instant);
            Box::pin(async {})
        }
        fn now(&self) -> Instant {
            self.now.get()
        }
        fn time(&self) -> Timestamp {
            Timestamp(1)
        }
        fn route_of(&self, _: GroupId) -> Option<NodeId> {
            None
        }
        fn cluster(&self) -> ClusterId {
            ClusterId(1)
        }
        fn slots(&self) -> Arc<SlotMap> {
            SlotMap::even(1).into()
        }
        fn is_dropped(&self, _: ShardId) -> bool {
            false
        }
        fn format_level(&self) -> u32 {
            flotilla_protocol::request::Formats::SUPPORTED.max
        }
        fn has_migrations(&self) -> bool {
            true
        }
    }

    #[test]
    fn restore_waits_for_a_planned_split_and_reports_one_that_blocks_it() {
        let closed = RestoreState { backup: 7, began: Timestamp(1), block: 1, point: None };
        for (restore, expected) in [
            (None, FeedError::Failed(Failure::migrating())),
            (Some(closed), FeedError::NotEmpty(IS_STUCK)),
        ] {
            let begin = std::pin::pin!(Restore::begin(
                Rc::new(Splitting { restore, now: Cell::default() }),
                7
            ));
            assert_eq!(
                begin.poll(&mut Context::from_waker(Waker::noop())).map(Result::err),
                Poll::Ready(Some(expected))
            );
        }
    }
}
