use crate::ranges::{self, PartialDelete, TimeLimit};
use crate::{Gateway, Pending, requests};
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::request::{Cause, Failure, FailureReason, Reply, Request};
use flotilla_protocol::scan::{ScanItem, ScanPage};
use flotilla_protocol::transaction::ShardReply;
use flotilla_types::{
    ClusterId, GroupId, Instant, Key, KeyRange, Mutation, MutationResult, NodeId, Outcome, ShardId,
    Space, Tag, Timestamp, Version,
};
use futures_util::FutureExt;
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

const SECOND: Duration = Duration::from_secs(1);
const LIMIT: TimeLimit = TimeLimit::PerRequest(SECOND);

/// Gives these replies in order. It has three shards, and four once time has passed.
struct ScriptedNode {
    replies: RefCell<VecDeque<Reply>>,
    now: Cell<Instant>,
}

impl Gateway for ScriptedNode {
    fn send(&self, _: Request, _: Duration) -> Pending<Reply> {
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
        SlotMap::even(if self.now() == Instant::ZERO { 3 } else { 4 }).into()
    }
    fn is_dropped(&self, _: ShardId) -> bool {
        false
    }
}

fn node(replies: impl IntoIterator<Item = Reply>) -> ScriptedNode {
    ScriptedNode { replies: RefCell::new(replies.into_iter().collect()), now: Cell::default() }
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

#[test]
fn wrong_reply_leaves_only_a_write_in_doubt() {
    let node = node([page(), page()]);
    let get = finish(requests::get(key("a")).send(&node, SECOND)).unwrap_err();
    let put = finish(requests::write(Mutation::put(key("a"), "")).send(&node, SECOND)).unwrap_err();
    assert_eq!((get.cause(), get.outcome), (Some(Cause::WrongReply), Outcome::NotApplied));
    assert_eq!((put.cause(), put.outcome), (Some(Cause::WrongReply), Outcome::Unknown));
}

#[test]
fn count_starts_again_after_a_split_and_lists_an_uncounted_shard() {
    let count = |keys| Reply::Shard(ShardReply::Count(keys));
    let before = [count(9), Reply::Failed(Failure::moved(1)), count(9)];
    let after = [count(5), count(6), count(7), Reply::Shard(ShardReply::Uncounted), page()];
    let node = node(before.into_iter().chain(after));
    let shards = finish(ranges::count(&node, SECOND)).unwrap();
    let counts = shards.iter().map(|shard| finish(shard.of(Space::DEFAULT, &node, LIMIT)).unwrap());
    assert_eq!(Vec::from_iter(counts), [5, 6, 7, 3]);
}

#[test]
fn moved_slots_are_followed_until_the_deadline_and_other_failures_are_final() {
    for (failure, waited_ms) in [(Failure::moved(1), 950), (Failure::restoring(), 0)] {
        let node = node(vec![Reply::Failed(failure.clone()); 100]);
        assert_eq!(finish(ranges::count(&node, SECOND)).err(), Some(failure));
        assert_eq!((node.now() - Instant::ZERO).as_millis(), waited_ms);
    }
}

#[test]
fn range_delete_is_not_applied_only_if_no_shard_may_have_deleted() {
    let refused = || Reply::Failed(Failure::restoring());
    let unknown = Reply::Failed(Failure::unknown(FailureReason::Timeout, "no reply"));
    let done = |deleted| Reply::Written(MutationResult::Deleted { deleted });
    for (second, expected) in [
        (done(false), (0, Outcome::NotApplied)),
        (done(true), (1, Outcome::Unknown)),
        (unknown, (0, Outcome::Unknown)),
    ] {
        let node = node([page(), refused(), second, refused()]);
        let result = finish(ranges::delete_range(&node, KeyRange::default(), LIMIT));
        let PartialDelete { deleted, failure } = result.unwrap_err();
        assert_eq!((deleted, failure.outcome), expected);
    }
}
