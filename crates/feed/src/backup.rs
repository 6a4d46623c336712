//! A backup is a watch of all keys that ends at one moment of all shards: the restore point.
//!
//! Positions never fall. So if two readings of all shards are equal, each shard had that state at
//! the moment between them. If the second one finds no locks, no transaction was half done. A pause
//! of writes makes this likely, but correctness does not depend on it.
//!
//! The last block of a single backup is empty. So even the smallest one has a block with an id,
//! which shows its cluster and has the limits of the databases and the users.
//!
//! A continuous backup does not end there, and finds another point after each interval.

use crate::block::{BackupFormat, Block, End, Sequel};
use crate::reader::{Item, Reader, seed_of};
use crate::{FeedError, Limits, ShardCursor, bookmark, states};
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_gateway::{Gateway, requests};
use flotilla_protocol::counts::KeyCount;
use flotilla_protocol::databases::Limit;
use flotilla_protocol::keyspace::{SlotMap, even_range, shard_of};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::restore::ShardState;
use flotilla_protocol::watch::ChangeKind;
use flotilla_types::{
    ClusterId, Feature, Instant, SLOT_COUNT, ShardId, Slots, Space, Timestamp, planted_bug,
};
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

/// Even an empty block ends after this time, which shows the client that the node is alive.
const BLOCK_TIME: Duration = Duration::from_secs(1);
/// A backup keeps its ranges while the cluster grows, and lists a whole range again after a gap.
const RANGES_MIN: u32 = 6;
const FIRST_PAUSE: Duration = Duration::from_millis(250);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// A continuous backup skips points for this long, which outlasts a slow leader. Across regions,
/// the first pause is always too short.
const SKIP_TIME_MAX: Duration = Duration::from_secs(30);
/// Even with a long interval, the pause must reach its maximum within [`PATIENCE`].
const RETRY_TIME_MAX: Duration = Duration::from_secs(10);
/// For a shard without a leader, and for the restore point.
const PATIENCE: Duration = Duration::from_secs(600);
/// How often a range may be listed again.
const REPEATS_MAX: u8 = 5;
/// Precedes the limits in an id.
const LIMITS_FORMAT: u8 = 1;

pub struct Backup {
    reader: Reader,
    progress: Progress,
    point: Option<(Timestamp, Vec<ShardState>)>,
    pause: Duration,
    first_try: Option<Instant>,
    next_try: Instant,
    /// Between the points of a continuous backup.
    interval: Option<Duration>,
    /// Set when only the last block of a single backup is left.
    end: Option<End>,
    read_users: Option<Box<dyn Fn() -> Vec<u8>>>,
}

/// The content of [`Sequel::id`].
struct Id {
    progress: Progress,
    reader: Vec<u8>,
    /// Only in the last id of a single backup. Readers of files do not look into ids, so the
    /// releases that do not know this part can still restore such a backup.
    limits: Option<Limits>,
    /// The rest of the same id, as in an archive. Empty if the backup has none.
    users: Vec<u8>,
}

/// With this and the reader's id, another node can continue the backup.
#[derive(BorshSerialize, BorshDeserialize)]
struct Progress {
    backup: u64,
    blocks: u64,
    /// The slots are divided into equal ranges, one for each shard at the start, or more.
    ranges: Vec<RangeProgress>,
}

#[derive(Clone, Default, BorshSerialize, BorshDeserialize)]
struct RangeProgress {
    keys: KeyCount,
    /// How often the range was listed again.
    repeats: u8,
}

impl Id {
    fn decode(mut bytes: &[u8]) -> Option<Id> {
        let (progress, reader) = BorshDeserialize::deserialize(&mut bytes).ok()?;
        let limits = match bytes {
            [] => None,
            [LIMITS_FORMAT, rest @ ..] => {
                bytes = rest;
                Some(Limits::deserialize(&mut bytes).ok()?)
            }
            _ => return None,
        };
        let is_valid = |(database, limit): (&Space, &Limit)| {
            !database.is_internal()
                && (Limit::BYTES_MIN..=Limit::BYTES_MAX).contains(&limit.bytes_max)
        };
        let users = bytes.to_vec();
        limits.iter().flatten().all(is_valid).then_some(Id { progress, reader, limits, users })
    }
}

impl Block {
    /// Whether this cluster is known to have written the block. The last one of a backup does not
    /// show that.
    pub fn is_from(&self, cluster: ClusterId) -> bool {
        let seed = seed_of(cluster, &self.format.filter());
        let id = self.sequel.id().and_then(Id::decode);
        id.is_some_and(|id| bookmark::verified_body(&id.reader, seed).is_some())
    }

    /// The limits of the databases, if this block has them. The last ones in a backup count.
    pub fn limits(&self) -> Option<Limits> {
        Id::decode(self.sequel.id()?)?.limits
    }

    /// The users as JSON, if this block has them.
    pub fn users(&self) -> Option<Vec<u8>> {
        Some(Id::decode(self.sequel.id()?)?.users).filter(|users| !users.is_empty())
    }

    /// The id with which a node continues after this block. It omits the users, which may not fit
    /// into a header.
    pub fn resume_id(&self) -> Option<&[u8]> {
        let id = self.sequel.id()?;
        Some(&id[..id.len() - self.users().map_or(0, |users| users.len())])
    }
}

fn failed(reason: FailureReason, detail: String) -> FeedError {
    FeedError::Failed(Failure::not_applied(reason, detail))
}

/// A single backup must be possible before the node has learned the time. Its clock may then be
/// behind, and a restored cluster would accept idempotency keys too early.
fn point_time(node: &dyn Gateway, time: Timestamp, states: &[ShardState]) -> Timestamp {
    if node.agreed_time() != Timestamp(0) {
        return time;
    }
    states.iter().map(|state| state.clock).fold(time, Timestamp::max)
}

impl Backup {
    /// The allowed times between the points of a continuous backup.
    pub const INTERVALS: RangeInclusive<Duration> =
        Duration::from_millis(100)..=Duration::from_hours(1);

    /// Continues after the block with this id, or begins a backup with the number `random`.
    ///
    /// # Errors
    /// If the id is invalid, or the cluster is being restored.
    pub async fn open(
        node: Rc<dyn Gateway>,
        random: u64,
        id: Option<&[u8]>,
    ) -> Result<Backup, FeedError> {
        if states(&*node, node.slots().iter(), BLOCK_TIME)
            .await
            .contains(&Err(Failure::restoring()))
        {
            return Err(Failure::restoring().into());
        }
        let page_bytes = 4 * node.page_bytes();
        let ranges =
            vec![RangeProgress::default(); node.slots().shard_count().max(RANGES_MIN) as usize];
        let mut reader = Reader::new(node, BackupFormat::Spaces.filter(), page_bytes);
        let progress = match id.map(Id::decode) {
            None => Progress { backup: random, blocks: 0, ranges },
            // Only administrators take backups, and merges may have removed most shards since.
            Some(Some(Id { progress, reader: id, .. }))
                if (1..=SLOT_COUNT as usize).contains(&progress.ranges.len())
                    && reader.resume(&id, SLOT_COUNT) =>
            {
                progress
            }
            Some(_) => return Err(FeedError::Expired),
        };
        Ok(Backup {
            reader,
            progress,
            point: None,
            pause: FIRST_PAUSE,
            first_try: None,
            next_try: Instant::ZERO,
            interval: None,
            end: None,
            read_users: None,
        })
    }

    /// Like [`Backup::open`], for a backup with a restore point after each `interval`.
    ///
    /// # Errors
    /// If the id is invalid, the cluster is being restored, or the node does not know the time.
    pub async fn open_continuous(
        node: Rc<dyn Gateway>,
        random: u64,
        interval: Duration,
        id: Option<&[u8]>,
    ) -> Result<Backup, FeedError> {
        // With a time from the past, `restore --at` would choose a point for an earlier moment.
        if node.agreed_time() == Timestamp(0) {
            let detail = "this node has not learned the time since its start: start the nodes \
                          that are down, or correct the clocks";
            return Err(failed(FailureReason::NoQuorum, detail.to_owned()));
        }
        let mut backup = Backup::open(node, random, id).await?;
        backup.interval = Some(interval);
        backup.seek_next_point();
        Ok(backup)
    }

    /// A single backup ends with the result of `read`.
    #[must_use]
    pub fn with_users(self, read: impl Fn() -> Vec<u8> + 'static) -> Backup {
        Backup { read_users: Some(Box::new(read)), ..self }
    }

    fn seek_next_point(&mut self) {
        self.pause = FIRST_PAUSE;
        self.point = None;
        self.first_try = None;
        self.reader.ends = None;
        for range in &mut self.progress.ranges {
            range.repeats = 0;
        }
    }

    /// # Errors
    /// If the backup cannot be completed.
    pub async fn next_block(&mut self) -> Result<Block, FeedError> {
        if let Some(end) = self.end.take() {
            self.progress.blocks = self.progress.blocks.wrapping_add(1);
            return Ok(self.empty_block(Sequel::End(end)));
        }
        let node = Rc::clone(&self.reader.node);
        self.reader.list_bytes_max = node.copy_bytes();
        let deadline = node.now() + BLOCK_TIME;
        let ranges_total = self.progress.ranges.len() as u32;
        let mut changes = Vec::new();
        let mut discarded = Vec::new();
        let mut bytes = 0;
        let end = loop {
            if bytes >= 4 * node.page_bytes() as usize {
                break None;
            }
            match self.reader.take() {
                Some(Item::Change(mut change)) => {
                    if change.kind == ChangeKind::Evict {
                        change.kind = ChangeKind::Delete;
                    }
                    let range = shard_of(&change.key, ranges_total).0 as usize;
                    let keys = &mut self.progress.ranges[range].keys;
                    keys.add(change.key.space(), change.kind.growth());
                    bytes += change.bytes();
                    changes.push(change);
                }
                Some(Item::Expired(expired)) => {
                    for range in 0..ranges_total {
                        let slots = even_range(range, ranges_total);
                        if slots.intersection(expired).is_none() {
                            continue;
                        }
                        self.discard(range as usize, slots)?;
                        changes.retain(|change| !slots.has_key(&change.key));
                        planted_bug!(node, ExpiredKeysKept, continue);
                        discarded.push(range);
                    }
                }
                Some(Item::Synced) => {}
                None if let Some(end) = self.end()? => break Some(end),
                None if deadline <= node.now() => break None,
                None if self.needs_point() && self.next_try <= node.now() => {
                    self.try_point().await?
                }
                None if self.interval.is_some() && self.needs_point() => {
                    self.reader.fetch(false, deadline.min(self.next_try)).await
                }
                None => self.reader.fetch(false, deadline).await,
            }
        };
        if let Some(ShardId(shard)) = self.reader.failing_for(PATIENCE).first() {
            let detail = format!(
                "shard {shard} has not answered for 10 minutes: see `flotilla cluster status`"
            );
            return Err(failed(FailureReason::NoQuorum, detail));
        }
        self.progress.blocks = self.progress.blocks.wrapping_add(1);
        let mut id =
            borsh::to_vec(&(&self.progress, self.reader.id())).expect("lengths are below 4 GiB");
        let sequel = match end {
            None => Sequel::More { id, keys: self.keys().databases },
            Some(end) if self.interval.is_none() => {
                self.end = Some(end);
                self.add_settings(&mut id);
                Sequel::More { id, keys: self.keys().databases }
            }
            Some(end) => {
                self.seek_next_point();
                Sequel::Point { id, end }
            }
        };
        Ok(Block { discarded, changes, ..self.empty_block(sequel) })
    }

    fn empty_block(&self, sequel: Sequel) -> Block {
        let format =
            if self.interval.is_some() { BackupFormat::Continuous } else { BackupFormat::Spaces };
        Block {
            format,
            backup: self.progress.backup,
            number: self.progress.blocks,
            ranges_total: self.progress.ranges.len() as u32,
            discarded: Vec::new(),
            changes: Vec::new(),
            sequel,
        }
    }

    fn add_settings(&self, id: &mut Vec<u8>) {
        let node = &self.reader.node;
        // A node of an earlier release could not continue from such an id.
        if node.allows(Feature::BackupLimits) {
            let limit = |database| Some((database, node.limit_of(database)?));
            let limits: Limits = Space::databases().filter_map(limit).collect();
            (LIMITS_FORMAT, limits).serialize(id).expect("a buffer in memory accepts all bytes");
            id.extend(self.read_users.iter().flat_map(|read| read()));
        }
    }

    fn needs_point(&self) -> bool {
        self.point.is_none() && self.reader.is_synced() && !self.reader.is_in_doubt()
    }

    fn keys(&self) -> KeyCount {
        self.progress.ranges.iter().map(|range| range.keys).sum()
    }

    fn discard(&mut self, range: usize, slots: Slots) -> Result<(), FeedError> {
        let range = &mut self.progress.ranges[range];
        if range.repeats >= REPEATS_MAX {
            let detail = format!(
                "the slots {slots} change faster than the backup is read: raise \
                 --bytes-per-second or --watch-history-bytes, or use a faster target"
            );
            return Err(failed(FailureReason::Overloaded, detail));
        }
        range.keys = KeyCount::default();
        range.repeats += 1;
        self.point = None;
        self.first_try = None;
        self.reader.list_again(slots);
        Ok(())
    }

    /// The end, if all shards have reached the restore point.
    fn end(&self) -> Result<Option<End>, FeedError> {
        let Some((point, states)) = &self.point else { return Ok(None) };
        let keys = self.keys();
        let end = || End {
            point: *point,
            keys,
            positions: states.iter().map(|state| state.position).collect(),
        };
        planted_bug!(
            self.reader.node,
            PointBeforeChanges,
            if self.interval.is_some() {
                return Ok(Some(end()));
            }
        );
        let ends = self.reader.ends.iter().flatten();
        if self.cursors().iter().zip(ends).any(|(cursor, end)| cursor.position < *end) {
            return Ok(None);
        }
        let counted: KeyCount = states.iter().map(|state| state.keys).sum();
        if counted != keys && states.iter().all(|state| !state.is_uncounted) {
            return Err(FeedError::Invalid(format!(
                "the shards count {counted}, but {keys} were read: run `flotilla doctor`"
            )));
        }
        Ok(Some(end()))
    }

    pub fn cursors(&self) -> &[ShardCursor] {
        &self.reader.cursors
    }

    async fn try_point(&mut self) -> Result<(), FeedError> {
        let node = Rc::clone(&self.reader.node);
        let first_try = *self.first_try.get_or_insert(node.now());
        let map = node.slots();
        let owner =
            |cursor: &ShardCursor| map.iter().position(|(_, slots)| slots.covers(cursor.slots));
        let Some(owners) = self.reader.cursors.iter().map(owner).collect::<Option<Vec<_>>>() else {
            // The reader has not reached a split yet.
            self.next_try = node.now() + FIRST_PAUSE;
            return Ok(());
        };
        // While a shard is down, a pause would be in vain.
        let found = match self.read_states(&map).await {
            Ok(states) => self.find_point(&map, states).await,
            Err(error) => Err(error),
        };
        let mut wait = self.interval.unwrap_or(5 * self.pause);
        if found.is_err() {
            // Even with a short interval, writes must run most of the time.
            wait = wait.min(RETRY_TIME_MAX).max(5 * self.pause);
        }
        self.next_try = node.now() + wait;
        match found {
            Ok((time, states)) => {
                self.reader.ends = Some(owners.iter().map(|at| states[*at].position).collect());
                self.point = Some((time, states));
            }
            Err(error) if node.now() >= first_try + PATIENCE => return Err(error),
            Err(_) => self.reader.ends = None,
        }
        Ok(())
    }

    /// A continuous backup pauses writes only if it must.
    async fn find_point(
        &mut self,
        map: &SlotMap,
        states: Vec<ShardState>,
    ) -> Result<(Timestamp, Vec<ShardState>), FeedError> {
        let node = Rc::clone(&self.reader.node);
        if self.interval.is_some()
            && let Ok(found) = self.read_until_equal(map, states.clone(), Duration::ZERO).await
        {
            return Ok(found);
        }
        let _ = requests::pause(self.pause).send(&*node, PAUSE_MAX).await;
        let found = self.read_until_equal(map, states, self.pause).await;
        let _ = requests::pause(Duration::ZERO).send(&*node, PAUSE_MAX).await;
        let is_overdue = self.first_try.is_some_and(|first| node.now() >= first + SKIP_TIME_MAX);
        if found.is_err() && (self.interval.is_none() || is_overdue) {
            self.pause = PAUSE_MAX.min(2 * self.pause);
        }
        found
    }

    async fn read_states(&self, map: &SlotMap) -> Result<Vec<ShardState>, FeedError> {
        let states = states(&*self.reader.node, map.iter(), PAUSE_MAX).await;
        Ok(states.into_iter().collect::<Result<_, _>>()?)
    }

    async fn read_until_equal(
        &self,
        map: &SlotMap,
        mut before: Vec<ShardState>,
        time_max: Duration,
    ) -> Result<(Timestamp, Vec<ShardState>), FeedError> {
        let node = &self.reader.node;
        let deadline = node.now() + time_max;
        let is_busy = |(before, after): (&ShardState, &ShardState)| {
            planted_bug!(node, OneReading, return after.has_locks);
            planted_bug!(node, PreparedIgnored, return before.position != after.position);
            before.position != after.position || after.has_locks
        };
        loop {
            let now = node.now();
            let time = node.time();
            let after = self.read_states(map).await?;
            let busy = before.iter().zip(&after).position(is_busy);
            let Some((ShardId(shard), _)) = busy.and_then(|at| map.iter().nth(at)) else {
                return Ok((point_time(&**node, time, &after), after));
            };
            if now >= deadline {
                let detail = format!(
                    "shard {shard} had no quiet moment for 10 minutes: run `flotilla doctor`"
                );
                return Err(failed(FailureReason::Timeout, detail));
            }
            before = after;
            node.sleep_until(now + Duration::from_millis(1)).await;
        }
    }
}
