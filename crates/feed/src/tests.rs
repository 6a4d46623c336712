//! Readers that resume after the nodes were rolled back, readers of many nodes, and copies of busy
//! collections. The simulation tests all other faults of readers.

use crate::reader::Reader;
use crate::{Backup, BackupFormat, CollectionCopy, Sequel, ShardCursor, Watch, WatchEvent};
use flotilla_gateway::{Gateway, Pending};
use flotilla_protocol::counts::KeyCount;
use flotilla_protocol::keyspace::{SlotMap, even_range};
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::restore::ShardState;
use flotilla_protocol::terms::PackedTerms;
use flotilla_protocol::transaction::{ShardRead, ShardReply};
use flotilla_protocol::watch::{
    ChangeKind, Filter, KeyChange, ListPage, Listed, Mark, Position, Watched,
};
use flotilla_types::{
    ClusterId, GroupId, Instant, Key, NodeId, Pages, ShardId, Slot, Slots, Tag, Timestamp,
    ValueType, Version,
};
use futures_util::FutureExt;
use std::assert_matches;
use std::cell::Cell;
use std::future::{pending, ready};
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

const POSITION: Position = Position(10);

/// A shard at `POSITION` with one mark.
fn state(since: u64, clock: u64, position: Position) -> ShardState {
    ShardState {
        position: POSITION,
        oldest: Position(0),
        clock: Timestamp(clock),
        marks: vec![Mark { since: Timestamp(since), clock: Timestamp(clock), position }],
        keys: Default::default(),
        has_locks: false,
        is_migrating: false,
        is_uncounted: false,
        restore: None,
    }
}

fn cursor(clock: u64) -> ShardCursor {
    ShardCursor {
        slots: Slots::ALL,
        shard: ShardId(0),
        position: POSITION,
        clock: Timestamp(clock),
        listed: Listed::All,
    }
}

/// One shard that was rolled back, and has reached the position again. It only tells its state.
struct RolledBack {
    slots: Slots,
    now: Rc<Cell<Instant>>,
    knows_time: bool,
    /// It has locks, unless writes pause for this long.
    drain_ms: u32,
    pause_ms: Cell<u32>,
    /// If set, there are two shards, and of each two reads one finds that slots have moved.
    reads: Option<Cell<u32>>,
}

impl RolledBack {
    fn new(slots: Slots) -> RolledBack {
        RolledBack {
            slots,
            now: Rc::default(),
            knows_time: true,
            drain_ms: 0,
            pause_ms: Cell::new(0),
            reads: None,
        }
    }
}

impl Gateway for RolledBack {
    fn send(&self, request: Request, _: PackedTerms, _timeout: Duration) -> Pending<Reply> {
        if let Request::Pause(ms) = request {
            self.pause_ms.set(ms);
        }
        let refusal = |reason| Reply::Failed(Failure::not_applied(reason, ""));
        let read = if let Request::ReadShard(_, read) = &request { Some(&**read) } else { None };
        let has_moved = self.reads.as_ref().is_some_and(|n| n.replace(n.get() + 1) % 2 == 1);
        Box::pin(ready(match read {
            Some(ShardRead::State(slots)) if self.slots.covers(*slots) && !has_moved => {
                let has_locks = self.pause_ms.get() < self.drain_ms;
                let state = ShardState { has_locks, ..state(1, 2, Position(0)) };
                Reply::Shard(ShardReply::State(Box::new(state)))
            }
            Some(ShardRead::State(_)) => refusal(FailureReason::Moved(0)),
            _ => refusal(FailureReason::Timeout),
        }))
    }

    fn sleep_until(&self, instant: Instant) -> Pending<()> {
        let now = Rc::clone(&self.now);
        Box::pin(async move { now.set(instant) })
    }

    fn now(&self) -> Instant {
        self.now.get()
    }

    fn time(&self) -> Timestamp {
        Timestamp(if self.knows_time { 2 } else { 1 })
    }

    fn agreed_time(&self) -> Timestamp {
        if self.knows_time { self.time() } else { Timestamp(0) }
    }

    fn route_of(&self, _group: GroupId) -> Option<NodeId> {
        Some(NodeId(1))
    }

    fn cluster(&self) -> ClusterId {
        ClusterId(1)
    }

    fn slots(&self) -> Arc<SlotMap> {
        Arc::new(SlotMap::even(if self.reads.is_some() { 2 } else { 1 }))
    }

    fn is_dropped(&self, _shard: ShardId) -> bool {
        false
    }
}

/// The node, and an id from before the rollback.
fn roll_back(slots: Slots) -> (Rc<dyn Gateway>, Vec<u8>) {
    let node: Rc<dyn Gateway> = Rc::new(RolledBack::new(slots));
    let mut reader = Reader::new(Rc::clone(&node), Filter::default(), 1);
    reader.cursors = vec![cursor(1)];
    (node, reader.id())
}

fn run<T, E: std::fmt::Debug>(future: impl Future<Output = Result<T, E>>) -> T {
    let Poll::Ready(result) = std::pin::pin!(future).poll(&mut Context::from_waker(Waker::noop()))
    else {
        panic!("nothing waits")
    };
    result.expect("no error")
}

#[test]
fn writes_of_a_leader_without_the_time_do_not_hide_a_rollback() {
    // The copy is from time 3. Writes reached the position before the leader learned that it is 7,
    // or while it still does not know.
    let undone_at =
        |state| Vec::from_iter((1..=8).filter(|clock| cursor(*clock).is_undone(&state)));
    assert_eq!(undone_at(state(3, 7, POSITION)), [4, 5, 6, 8]);
    assert_eq!(undone_at(state(3, 3, POSITION)), [4, 5, 6, 7, 8]);
}

#[test]
fn backup_lists_again_instead_of_ending() {
    let (node, _) = roll_back(Slots::ALL);
    let id = backup_id(&node, vec![cursor(1)]);
    let block = run(run(Backup::open(node, 1, Some(&id))).next_block());
    assert_matches!(block.sequel, Sequel::More { .. });
    assert_eq!(block.discarded, [0]);
}

#[test]
fn backup_of_few_shards_has_six_ranges() {
    let (node, _) = roll_back(Slots::ALL);
    assert!(node.slots().shard_count() < 6);
    let block = run(run(Backup::open(node, 1, None)).next_block());
    assert_eq!(block.ranges_total, 6);
}

/// The id of a backup after its first block.
fn backup_id(node: &Rc<dyn Gateway>, cursors: Vec<ShardCursor>) -> Vec<u8> {
    let mut reader = Reader::new(Rc::clone(node), BackupFormat::Spaces.filter(), 1);
    reader.cursors = cursors;
    let range = (KeyCount::default(), 0u8);
    borsh::to_vec(&((1u64, 1u64, vec![range]), reader.id())).expect("a short id")
}

#[test]
fn backup_continues_after_most_shards_were_merged() {
    let (node, _) = roll_back(Slots::ALL);
    let cursors = (0..128).map(|shard| ShardCursor {
        slots: even_range(shard, 128),
        shard: ShardId(shard),
        ..cursor(1)
    });
    let id = backup_id(&node, cursors.collect());
    run(Backup::open_continuous(node, 1, Duration::from_secs(1), Some(&id)));
}

#[test]
fn continuous_backup_pauses_longer_after_30_s_without_a_point() {
    let node: Rc<dyn Gateway> =
        Rc::new(RolledBack { drain_ms: 900, ..RolledBack::new(Slots::ALL) });
    let id = backup_id(&node, vec![cursor(0)]);
    let interval = Duration::from_secs(1);
    let mut backup = run(Backup::open_continuous(Rc::clone(&node), 1, interval, Some(&id)));
    for _ in 0..2 {
        let began = node.now();
        assert!((0..100).any(|_| !matches!(run(backup.next_block()).sequel, Sequel::More { .. })));
        assert!((30..45).contains(&(node.now() - began).as_secs()));
    }
}

#[test]
fn long_interval_does_not_delay_the_next_try_for_a_point() {
    let node: Rc<dyn Gateway> =
        Rc::new(RolledBack { drain_ms: 1_900, ..RolledBack::new(Slots::ALL) });
    let id = backup_id(&node, vec![cursor(0)]);
    let interval = Duration::from_secs(3_600);
    let mut backup = run(Backup::open_continuous(Rc::clone(&node), 1, interval, Some(&id)));
    let began = node.now();
    assert!((0..200).any(|_| !matches!(run(backup.next_block()).sequel, Sequel::More { .. })));
    assert!((30..90).contains(&(node.now() - began).as_secs()));
}

fn node_without_the_time() -> Rc<dyn Gateway> {
    Rc::new(RolledBack { knows_time: false, ..RolledBack::new(Slots::ALL) })
}

#[test]
fn continuous_backup_refuses_a_node_without_the_time() {
    let opened = Backup::open_continuous(node_without_the_time(), 1, Duration::from_secs(1), None);
    let error = opened.now_or_never().expect("nothing waits").err().expect("a refusal");
    assert!(error.to_string().contains("has not learned the time"), "{error}");
}

#[test]
fn single_backup_is_not_dated_before_its_shards_by_a_lone_clock() {
    let node = node_without_the_time();
    let id = backup_id(&node, vec![cursor(0)]);
    let mut backup = run(Backup::open(node, 1, Some(&id)));
    run(backup.next_block());
    let block = run(backup.next_block());
    assert_matches!(block.sequel, Sequel::End(end) if end.point == Timestamp(2));
}

#[test]
fn id_with_limits_keeps_its_bytes_and_continues_the_backup() {
    let (node, _) = roll_back(Slots::ALL);
    let plain = backup_id(&node, vec![cursor(0)]);
    let cache_of_1_mib_in_database_3 = [1, 1, 0, 0, 0, 3, 0, 0, 16, 0, 0, 0, 0, 0, 1];
    let id = [&plain[..], &cache_of_1_mib_in_database_3].concat();
    let mut backup = run(Backup::open(Rc::clone(&node), 1, Some(&id)));
    let mut block = run(backup.next_block());
    assert!(block.is_from(node.cluster()) && !block.is_from(ClusterId(77)));

    block.sequel = Sequel::More { id, keys: 0 };
    let limits = Vec::from_iter(block.limits().expect("limits"));
    let limit = flotilla_protocol::databases::Limit { bytes_max: 1 << 20, is_cache: true };
    assert_matches!(limits[..], [(database, own)] if database.number() == 3 && own == limit);
    block.sequel = Sequel::More { id: plain, keys: 0 };
    assert_eq!(block.limits(), None);
}

#[test]
fn watch_begins_although_some_shard_moves_in_each_round_trip() {
    let node = Rc::new(RolledBack { reads: Some(Cell::new(0)), ..RolledBack::new(Slots::ALL) });
    let watch = run(Watch::of_changes(node, Filter::default(), None, Duration::from_secs(10)));
    assert_eq!(Vec::from_iter(watch.cursors().iter().map(|one| one.position)), [POSITION; 2]);
}

#[test]
fn list_begins_again_although_the_shard_has_split() {
    let (node, id) = roll_back(Slots { start: 0, end: 8192 });
    let mut watch = Watch::with_list(node, Filter::default(), Some(&id));
    assert!((0..3).any(|_| run(watch.next()) == WatchEvent::Reset));
}

/// Each shard has its own leader, which never answers.
struct Silent {
    shards: u32,
    requested_bytes: Cell<u32>,
}

impl Gateway for Silent {
    fn send(&self, request: Request, _: PackedTerms, _timeout: Duration) -> Pending<Reply> {
        if let Request::ReadShard(_, read) = request
            && let ShardRead::Watch(watch) = &*read
        {
            self.requested_bytes.update(|bytes| bytes + watch.bytes_max);
        }
        Box::pin(pending())
    }

    fn sleep_until(&self, _instant: Instant) -> Pending<()> {
        Box::pin(ready(()))
    }

    fn now(&self) -> Instant {
        Instant::ZERO
    }

    fn time(&self) -> Timestamp {
        Timestamp(1)
    }

    fn route_of(&self, group: GroupId) -> Option<NodeId> {
        Some(NodeId(group.0.into()))
    }

    fn cluster(&self) -> ClusterId {
        ClusterId(1)
    }

    fn slots(&self) -> Arc<SlotMap> {
        Arc::new(SlotMap::even(self.shards))
    }

    fn is_dropped(&self, _shard: ShardId) -> bool {
        false
    }
}

#[test]
fn requests_to_many_leaders_share_a_few_pages() {
    let requested_bytes = |shards| {
        let node = Rc::new(Silent { shards, requested_bytes: Cell::new(0) });
        let mut reader = Reader::new(Rc::<Silent>::clone(&node), Filter::default(), 1000);
        for cursor in &mut reader.cursors {
            cursor.listed = Listed::All;
        }
        let fetch = std::pin::pin!(reader.fetch(false, Instant::ZERO));
        assert!(fetch.poll(&mut Context::from_waker(Waker::noop())).is_ready());
        node.requested_bytes.get()
    };
    assert_eq!([3, 10, 1000].map(requested_bytes), [3000, 4000, 4000]);
}

const PAGES: Pages = Pages { id: 7, slot: Slot(0) };

/// Has a collection with one page, which is written before each request. The head and the page have
/// the number of that write as their version.
struct BusyKey {
    writes: Cell<u64>,
    renamed_at: u64,
    has_history: bool,
}

impl BusyKey {
    fn copy(self) -> CollectionCopy {
        CollectionCopy::new(Rc::new(self), Key::new("k").expect("a key"), PAGES)
    }

    fn read(&self, read: &ShardRead) -> ShardReply {
        let page = |position: Position| KeyChange {
            kind: ChangeKind::Update,
            key: PAGES.key(0),
            version: position.version(),
            tag: Tag::STRING,
            deadline: None,
            value: vec![0; CollectionCopy::BLOCK_BYTES].into(),
        };
        let clock = self.time();
        let ShardRead::Watch(request) = read else {
            let position = Position::of(Version(self.writes.get()));
            let keys = vec![page(position)];
            return ShardReply::Listed(ListPage { keys, position, clock, listed: Listed::All });
        };
        let end = Position(request.positions[0].2.0 + 2);
        let changes = vec![(end, page(end))];
        let next =
            Watched::Changes { changes, end, clock, has_more: true, leads: true, departure: None };
        ShardReply::Watched(vec![if self.has_history { next } else { Watched::Expired }])
    }
}

impl Gateway for BusyKey {
    fn send(&self, request: Request, _: PackedTerms, _timeout: Duration) -> Pending<Reply> {
        self.writes.set(self.writes.get() + 1);
        Box::pin(ready(match request {
            Request::ReadShard(_, read) => Reply::Shard(self.read(&read)),
            _ if self.writes.get() >= self.renamed_at => Reply::Absent,
            _ => Reply::Value {
                version: Version(self.writes.get()),
                value: PAGES.encode().to_vec().into(),
                expires_at: None,
                tag: Tag { value_type: ValueType::List, has_pages: true },
            },
        }))
    }

    fn sleep_until(&self, _instant: Instant) -> Pending<()> {
        Box::pin(pending())
    }

    fn now(&self) -> Instant {
        Instant::ZERO
    }

    fn time(&self) -> Timestamp {
        Timestamp(1)
    }

    fn route_of(&self, _group: GroupId) -> Option<NodeId> {
        Some(NodeId(1))
    }

    fn cluster(&self) -> ClusterId {
        ClusterId(1)
    }

    fn slots(&self) -> Arc<SlotMap> {
        Arc::new(SlotMap::even(1))
    }

    fn is_dropped(&self, _shard: ShardId) -> bool {
        false
    }
}

/// The rows that a copy sends, and whether it completes.
async fn rows_of(mut copy: CollectionCopy) -> Result<(Vec<KeyChange>, bool), &'static str> {
    let mut rows = Vec::new();
    for _ in 0..20 {
        let Ok(block) = copy.next_block().await else { return Ok((rows, false)) };
        rows.extend(block.changes);
        if copy.is_done() {
            return Ok((rows, true));
        }
    }
    Err("the copy does not end")
}

#[test]
fn copy_has_the_page_of_its_head_although_it_never_catches_up() {
    let key = BusyKey { writes: Cell::new(0), renamed_at: u64::MAX, has_history: true };
    let (mut rows, is_complete) = run(rows_of(key.copy()));
    let head = rows.pop().expect("a head");
    assert!(is_complete && head.tag.has_pages);
    assert!(rows[0].version < head.version);
    assert!(rows.iter().any(|page| page.version == head.version));
}

#[test]
fn copy_sends_no_page_from_after_a_rename() {
    for renamed_at in 1..8 {
        let key = BusyKey { writes: Cell::new(0), renamed_at, has_history: true };
        let (rows, is_complete) = run(rows_of(key.copy()));
        assert!(!is_complete && rows.iter().all(|page| page.version.0 < renamed_at));
    }
}

#[test]
fn copy_fails_if_it_misses_changes() {
    let key = BusyKey { writes: Cell::new(0), renamed_at: u64::MAX, has_history: false };
    let (_, is_complete) = run(rows_of(key.copy()));
    assert!(!is_complete);
}
