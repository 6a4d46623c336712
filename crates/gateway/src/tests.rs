use crate::ranges::{self, PartialDelete, TimeLimit};
use crate::{Admission, AdmissionLimits, Gateway, Pending, requests};
use flotilla_protocol::counts::DatabaseCounts;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::request::{Cause, Failure, FailureReason, Reply, Request};
use flotilla_protocol::scan::{PageFill, ScanItem, ScanPage};
use flotilla_protocol::terms::PackedTerms;
use flotilla_protocol::transaction::ShardReply;
use flotilla_types::{
    ClusterId, GroupId, Instant, Key, KeyRange, Mutation, MutationResult, NodeId, Outcome, Pools,
    ShardId, Space, Tag, Timestamp, Version,
};
use futures_util::FutureExt;
use std::assert_matches;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
const LIMIT: TimeLimit = TimeLimit::PerRequest(SECOND);

/// Gives these replies in order. It has one more shard once time has passed.
struct ScriptedNode {
    replies: RefCell<VecDeque<Reply>>,
    now: Cell<Instant>,
    shards: u32,
    seen: RefCell<Vec<(Request, Duration)>>,
}

impl Gateway for ScriptedNode {
    fn send(&self, request: Request, _: PackedTerms, timeout: Duration) -> Pending<Reply> {
        self.seen.borrow_mut().push((request, timeout));
        Box::pin(ready(self.replies.borrow_mut().pop_front().expect("no further request")))
    }
    fn sleep_until(&self, instant: Instant) -> Pending<()> {
        self.now.set(instant);
        Box::pin(ready(()))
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
        SlotMap::even(self.shards + u32::from(self.now() > Instant::ZERO)).into()
    }
    fn is_dropped(&self, _: ShardId) -> bool {
        false
    }
}

fn node(replies: impl IntoIterator<Item = Reply>) -> ScriptedNode {
    ScriptedNode {
        replies: RefCell::new(replies.into_iter().collect()),
        now: Cell::default(),
        shards: 3,
        seen: RefCell::default(),
    }
}

fn finish<T>(work: impl Future<Output = T>) -> T {
    work.now_or_never().expect("the node never waits")
}

fn key(name: &'static str) -> Key {
    Key::new(name).unwrap()
}

/// One key of each of the three shards.
fn page() -> Reply {
    let item = |name| ScanItem {
        key: key(name),
        version: Version(1),
        tag: Tag::STRING,
        value: None,
        expires_at: None,
    };
    Reply::Page(ScanPage { items: ["a", "b", "c"].map(item).into(), rest: None })
}

fn done(deleted: bool) -> Reply {
    Reply::Written(MutationResult::Deleted { deleted })
}

fn delete_all(
    node: &ScriptedNode,
    requests_max: usize,
    limit: TimeLimit,
) -> Result<u64, PartialDelete> {
    let admission =
        Admission::new(AdmissionLimits { requests_max, pools: Pools::uniform(512 << 10) });
    finish(ranges::delete_range(node, &admission, KeyRange::default(), limit))
}

#[test]
fn wrong_reply_leaves_only_a_write_in_doubt() {
    let node = node([page(), page()]);
    let get = finish(requests::get(key("a")).send(&node, SECOND)).unwrap_err();
    let put = finish(requests::write(Mutation::put(key("a"), "")).send(&node, SECOND)).unwrap_err();
    assert_eq!((get.cause(), get.outcome), (Some(Cause::WrongReply), Outcome::NotApplied));
    assert_eq!((put.cause(), put.outcome), (Some(Cause::WrongReply), Outcome::Unknown));
}

fn count(keys: u64) -> Reply {
    let mut counts = DatabaseCounts::default();
    counts[0] = keys;
    Reply::Shard(ShardReply::Counts(Box::new(counts)))
}

#[test]
fn count_starts_again_after_a_split_and_lists_an_uncounted_shard() {
    let before = [count(9), Reply::Failed(Failure::moved(1)), count(9)];
    let after = [count(5), count(6), count(7), Reply::Shard(ShardReply::Uncounted), page()];
    let node = node(before.into_iter().chain(after));
    let shards = finish(ranges::count(&node, SECOND)).unwrap();
    let counts =
        shards.iter().map(|shard| finish(shard.keys_in(Space::DEFAULT, &node, LIMIT)).unwrap());
    assert_eq!(Vec::from_iter(counts), [5, 6, 7, 3]);
    let Some((Request::Scan(scan), _)) = node.seen.take().pop() else { panic!("no scan") };
    assert_eq!(scan.fill, PageFill::Slots(shards[3].slots));
}

#[test]
fn moved_slots_are_followed_until_the_deadline_and_other_failures_are_final() {
    for (failure, waited_ms) in [(Failure::moved(1), 950), (Failure::restoring(), 0)] {
        let node = node(vec![Reply::Failed(failure.clone()); 100]);
        assert_eq!(finish(ranges::count(&node, SECOND)).err(), Some(failure));
        assert_eq!((node.now() - Instant::ZERO).as_millis(), waited_ms);
        let (_, last_timeout) = node.seen.take().pop().unwrap();
        assert_eq!(last_timeout.as_millis(), 1_000 - waited_ms);
    }
}

#[test]
fn range_delete_is_not_applied_only_if_no_shard_may_have_deleted() {
    let refused = || Reply::Failed(Failure::restoring());
    let unknown = Reply::Failed(Failure::unknown(FailureReason::Timeout, "no reply"));
    for (second, expected) in [
        (done(false), (0, Outcome::NotApplied)),
        (done(true), (1, Outcome::Unknown)),
        (unknown, (0, Outcome::Unknown)),
    ] {
        let node = node([page(), refused(), second, refused()]);
        let partial = delete_all(&node, 3, LIMIT).unwrap_err();
        assert_eq!((partial.deleted, partial.outcome()), expected);
    }
}

#[test]
fn range_delete_continues_behind_each_page() {
    let rest = KeyRange::default().behind(b"0");
    let first = Reply::Page(ScanPage { items: Vec::new(), rest: Some(rest.clone()) });
    let node = node([first, page(), done(true), done(false), done(true)]);
    assert_eq!(delete_all(&node, 3, LIMIT), Ok(2));
    assert_matches!(&node.seen.borrow()[1].0, Request::Scan(scan) if scan.range == rest);
}

#[test]
fn range_delete_obeys_its_deadline_and_the_limit_of_requests() {
    let late = delete_all(&node([]), 3, TimeLimit::Until(Instant::ZERO)).unwrap_err();
    assert_eq!((late.deleted, late.failure.reason), (0, FailureReason::Timeout));
    let one_by_one = node([page(), done(true), done(true), done(true)]);
    assert_eq!(delete_all(&one_by_one, 1, LIMIT), Ok(3));
    let full = delete_all(&node([]), 0, LIMIT).unwrap_err();
    assert_eq!((full.deleted, full.failure.reason), (0, FailureReason::Overloaded));
}

#[test]
fn count_covers_more_shards_than_it_asks_at_once() {
    let node = ScriptedNode { shards: 600, ..node(vec![count(1); 600]) };
    assert_eq!(finish(ranges::count(&node, SECOND)).unwrap().len(), 600);
}
