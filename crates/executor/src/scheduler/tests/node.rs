//! A node whose requests are answered step by step, from rows in memory.

use crate::{Executor, Host, Options, SlowResult, SlowRun, Stats};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_commands::{
    CallLimits, CallReply, CallRequest, Caller, LocalRow, LocalStore, MemoryStore, Scripts,
};
use flotilla_gateway::{Gateway, Pending};
use flotilla_protocol::call::CallJob;
use flotilla_protocol::databases::Limit;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::recipient::{Presence, Recipient};
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::scan::{ScanItem, ScanPage, ScanRequest};
use flotilla_protocol::terms::{PackedTerms, Relief, Terms};
use flotilla_protocol::transaction::{ShardRead, ShardReply, Vote};
use flotilla_types::index::IndexScope;
use flotilla_types::*;
use futures_util::FutureExt;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(10);
const TIME: Timestamp = Timestamp(1_000_000);

#[derive(Default)]
pub(super) enum Replica {
    #[default]
    Leader,
    /// A follower that is stuck with these rows.
    Stale(BTreeMap<Key, Stored>),
    None,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) rows: BTreeMap<Key, Stored>,
    pub(super) replica: Replica,
    /// Requests for the shard of this key get no reply.
    pub(super) leaderless: Option<Key>,
    /// The node does not know that this shard has no leader.
    pub(super) has_stale_route: bool,
    /// The reply to writes of this key. With an unknown outcome, they are applied.
    pub(super) failure: Option<(Key, Failure)>,
    /// Writes are refused, unless they are removals.
    pub(super) has_full_disk: bool,
    pub(super) cache: Option<Space>,
    pub(super) lagging_index: Option<IndexScope>,
    /// Another client increments it before each write without a reservation.
    pub(super) hot: Option<Key>,
    /// While this is set, slow runs do not end.
    pub(super) lacks_cpu: bool,
    pub(super) slow_run_time: Duration,
    /// A slow run ends only once the test has advanced the time by this much.
    pub(super) slow_run_wait: Duration,
    pub(super) has_garbage: bool,
    /// How far the clocks of the shards are ahead of the node's time.
    pub(super) ahead_ms: u64,
    pub(super) requests: BTreeMap<u64, Request>,
    pub(super) timers: usize,
    /// The time of each local read.
    pub(super) read_time: Duration,
    pub(super) local_reads: usize,
    /// How often a slow run has waited for rows.
    pub(super) waits: usize,
    pub(super) fetched_rows: usize,
    pub(super) scanned_keys: usize,
    pub(super) renewals: usize,
    pub(super) reserved: BTreeSet<Key>,
    pub(super) cursors: Vec<Key>,
    /// The time by its own clock, until other nodes correct it.
    pub(super) lone_time: Option<Timestamp>,
    /// Those of `requests`.
    terms: BTreeMap<u64, PackedTerms>,
    replies: BTreeMap<u64, Reply>,
    answers: BTreeMap<u64, Result<Bytes, Failure>>,
    last_id: u64,
    version: Version,
    now: Instant,
    wakers: Vec<Waker>,
}

#[derive(Clone, Default)]
pub(super) struct Node(pub(super) Rc<RefCell<State>>);

pub(super) struct Rig {
    pub(super) node: Node,
    pub(super) stats: Arc<Stats>,
    pub(super) limits: CallLimits,
    pub(super) link_time: Duration,
    executor: Executor,
    running: Pending<()>,
}

pub(super) fn key(name: &'static str) -> Key {
    Key::new(name).unwrap()
}

/// Semicolons separate the commands.
pub(super) fn request(text: &str) -> CallRequest {
    let commands = text.split(';').map(MemoryStore::words).collect();
    CallRequest::from_words(Caller::admin(), Space::DEFAULT, Protocol::Resp2, commands)
}

fn slots() -> SlotMap {
    SlotMap::even(4)
}

impl Rig {
    pub(super) fn new() -> Rig {
        Rig::with(|_| {})
    }

    pub(super) fn with(change: impl FnOnce(&mut Options)) -> Rig {
        let mut options = Options {
            limits: CallLimits { page_bytes: 64, small_items_max: 2, ..CallLimits::default() },
            quick_bytes_max: 64 << 20,
            fetch_bytes_max: 64 << 20,
            waiting_bytes_max: 64 << 20,
            cache_bytes_max: 1 << 20,
            scripts_bytes_max: 4 << 20,
            seed: 1,
        };
        change(&mut options);
        let node = Node::default();
        let stats = Arc::<Stats>::default();
        let executor = Executor::new(Rc::new(node.clone()), options, stats.clone());
        Rig {
            node,
            stats,
            limits: options.limits,
            link_time: Duration::ZERO,
            running: Box::pin(executor.run()),
            executor,
        }
    }

    pub(super) fn state(&self) -> std::cell::RefMut<'_, State> {
        self.node.0.borrow_mut()
    }

    pub(super) fn submit(&self, text: &str) -> u64 {
        self.submit_body(request(text).encode())
    }

    pub(super) fn submit_body(&self, body: Bytes) -> u64 {
        self.submit_with(body, None)
    }

    pub(super) fn submit_with(&self, body: Bytes, ticket: Option<WriteTicket>) -> u64 {
        let id = self.state().next_id();
        self.executor.submit(CallJob {
            id,
            key: None,
            recipient: None,
            body,
            ticket,
            expires: self.state().now + TIMEOUT,
            link_time: self.link_time,
        });
        id
    }

    pub(super) fn submit_for_client(&self, text: &str) -> (u64, Arc<Presence>) {
        let id = self.state().next_id();
        let client = Arc::default();
        let recipient = Some(Recipient::Client(Arc::clone(&client)));
        let (body, expires) = (request(text).encode(), self.state().now + TIMEOUT);
        self.executor.submit(CallJob {
            id,
            key: None,
            recipient,
            body,
            ticket: None,
            expires,
            link_time: self.link_time,
        });
        (id, client)
    }

    /// Runs the executor without answering its requests.
    pub(super) fn poll(&mut self) {
        for waker in self.state().wakers.drain(..) {
            waker.wake();
        }
        for _ in 0..8 {
            assert!((&mut self.running).now_or_never().is_none());
        }
    }

    /// Answers the open requests. Returns whether there were any.
    pub(super) fn step(&mut self) -> bool {
        self.poll();
        let mut state = self.state();
        let open = std::mem::take(&mut state.requests);
        let count = open.len();
        for (id, request) in open {
            if let Request::Call(call) = request {
                self.executor.submit(CallJob {
                    id,
                    recipient: None,
                    key: call.key,
                    body: call.body,
                    ticket: None,
                    expires: state.now + TIMEOUT,
                    link_time: self.link_time,
                });
            } else if state.is_stuck(&request) {
                state.requests.insert(id, request);
            } else {
                let terms = state.terms.remove(&id).unwrap();
                let reply = state.serve(&request, &terms);
                state.replies.insert(id, reply);
            }
        }
        state.requests.len() < count
    }

    pub(super) fn fail_open_requests(&mut self, failure: &Failure) {
        let mut state = self.state();
        for id in std::mem::take(&mut state.requests).into_keys() {
            state.replies.insert(id, Reply::Failed(failure.clone()));
        }
    }

    pub(super) fn settle(&mut self) {
        assert!((0..1000).any(|_| !self.step()), "the executor keeps sending requests");
    }

    pub(super) fn advance(&mut self, ms: u64) {
        self.poll();
        let now = self.state().now + Duration::from_millis(ms);
        self.state().now = now;
        self.poll();
    }

    pub(super) fn finish<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        let mut rounds = (0..100).map(|_| {
            self.settle();
            future.as_mut().now_or_never()
        });
        rounds.find_map(|result| result).expect("the future ends")
    }

    pub(super) fn reply(&self, id: u64) -> Option<Result<CallReply, Failure>> {
        Some(self.state().answers.get(&id)?.clone().map(|body| CallReply::decode(body).unwrap()))
    }

    /// The reply to the last command of a call.
    pub(super) fn value(&mut self, id: u64) -> Value {
        self.settle();
        last_value(self.reply(id).expect("the call has ended"))
    }

    pub(super) fn failure(&mut self, id: u64) -> Failure {
        self.settle();
        self.reply(id).expect("the call has ended").unwrap_err()
    }

    pub(super) fn run(&mut self, text: &str) -> Value {
        self.value(self.submit(text))
    }

    /// A write of another client.
    pub(super) fn put(&self, name: &'static str, value: &'static str) {
        self.state().write(&Mutation::put(key(name), value));
    }

    pub(super) fn freeze_replica(&self) {
        let mut state = self.state();
        state.replica = Replica::Stale(state.rows.clone());
    }
}

pub(super) fn last_value(reply: Result<CallReply, Failure>) -> Value {
    match reply.unwrap() {
        CallReply::Done(mut answer) => answer.values.pop().unwrap(),
        CallReply::Refused(error) => error,
        other => panic!("{other:?}"),
    }
}

fn keys_of(request: &Request) -> impl Iterator<Item = &Key> {
    request.key().into_iter().chain(request.transaction().into_iter().flat_map(Transaction::keys))
}

impl State {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn is_down(&self, group: GroupId) -> bool {
        self.leaderless.as_ref().is_some_and(|key| slots().shard_of(key).group() == group)
    }

    fn is_stuck(&self, request: &Request) -> bool {
        keys_of(request).any(|key| self.is_down(slots().shard_of(key).group()))
    }

    fn serve(&mut self, request: &Request, terms: &Terms) -> Reply {
        if terms.reservation.is_some() {
            if let Some(hot) = self.hot.clone().filter(|hot| !self.reserved.contains(hot)) {
                self.write(&Mutation::new(hot, Change::Increment { by: 1000 }));
            }
            return self.execute(request);
        }
        if self.has_full_disk && request.is_write() && terms.relief == Relief::None {
            return Reply::Failed(Failure::not_applied(FailureReason::DiskFull, ""));
        }
        if request.is_write()
            && let Some(hot) = self.hot.clone()
        {
            self.write(&Mutation::new(hot, Change::Increment { by: 1000 }));
        }
        match self.failure.clone() {
            Some((bad, failure))
                if request.is_write() && keys_of(request).any(|key| *key == bad) =>
            {
                if failure.outcome == Outcome::Unknown {
                    self.execute(request);
                }
                Reply::Failed(failure)
            }
            _ => self.execute(request),
        }
    }

    fn execute(&mut self, request: &Request) -> Reply {
        let value = |found: Option<&Stored>| match found.cloned() {
            Some(Stored { head: KeyHead { version, tag, deadline, .. }, value, .. }) => {
                Reply::Value { version, tag, value, expires_at: deadline }
            }
            None => Reply::Absent,
        };
        match request {
            Request::GetStale { key } if let Replica::Stale(rows) = &self.replica => {
                value(rows.get(key))
            }
            Request::Get { key } | Request::GetStale { key } => {
                self.fetched_rows += 1;
                value(self.rows.get(key))
            }
            Request::Transaction(transaction) => Reply::Transaction(self.transact(transaction)),
            Request::Scan(scan) => Reply::Page(self.scan(scan)),
            Request::ReadShard(_, read) if let Some((_, part)) = read.reservation() => {
                self.reserved.extend(part.transaction.keys().cloned());
                let vote =
                    Vote { then: self.transact(&part.transaction).results, ..Vote::default() };
                Reply::Shard(ShardReply::Read { stamp: 0, vote: Some(vote) })
            }
            Request::ReadShard(_, read) => self.read_shard(read),
            _ => Reply::Absent,
        }
    }

    fn read_shard(&mut self, read: &ShardRead) -> Reply {
        match read {
            ShardRead::OfferHome(offer) => {
                Reply::Shard(ShardReply::Home(Default::default(), offer.clone().into()))
            }
            ShardRead::Peek(part) => {
                let sizes = part.transaction.keys().filter_map(|key| self.rows.get(key));
                let bytes: usize = sizes.map(|row| row.value.len()).sum();
                if bytes > part.value_bytes_max as usize {
                    return Reply::Shard(ShardReply::NeedsSpace(bytes as u64));
                }
                let vote =
                    Vote { then: self.transact(&part.transaction).results, ..Vote::default() };
                Reply::Shard(ShardReply::Read { stamp: 0, vote: Some(vote) })
            }
            ShardRead::SaveCursor(_, key) => {
                self.cursors.push(key.clone());
                Reply::Shard(ShardReply::Cursor(self.cursors.len() as u64))
            }
            ShardRead::LoadCursor(number) => {
                let key = self.cursors.get(*number as usize - 1).cloned();
                Reply::Shard(ShardReply::Position(key.map(|key| (Slots::ALL, key))))
            }
            _ => {
                self.renewals += usize::from(matches!(read, ShardRead::Renew(_)));
                Reply::Absent
            }
        }
    }

    pub(super) fn write(&mut self, mutation: &Mutation) -> MutationResult {
        let key = &mutation.key;
        self.version.0 += 1;
        // The shard's clock differs from the node's time.
        let clock = Timestamp(TIME.0 + 7);
        let (result, update) = evaluate(mutation, self.rows.get(key), clock, self.version);
        match update {
            KeyUpdate::Keep => None,
            KeyUpdate::Set(Some(stored)) => self.rows.insert(key.clone(), stored),
            KeyUpdate::Set(None) => self.rows.remove(key),
        };
        result
    }

    fn transact(&mut self, transaction: &Transaction) -> TransactionResult {
        let succeeded = transaction.checks.iter().all(|check| {
            let version = self.rows.get(&check.key).map(|stored| stored.head.version);
            check.expected == version.map_or(Expected::Exists(false), Expected::Version)
        });
        let results = transaction.branch(succeeded).iter().map(|one| self.operate(one)).collect();
        TransactionResult { succeeded, results }
    }

    fn operate(&mut self, operation: &Operation) -> OperationResult {
        if let Some(mutation) = operation.mutation() {
            return OperationResult::Written(self.write(mutation));
        }
        self.fetched_rows += usize::from(operation.is_get());
        let Some(Stored { head, value, .. }) = self.rows.get(operation.key()).cloned() else {
            return OperationResult::Absent;
        };
        let KeyHead { version, tag, value_bytes, deadline: expires_at, .. } = head;
        if operation.is_get() {
            return OperationResult::Value { version, tag, value, expires_at };
        }
        OperationResult::Head(Head { version, tag, value_bytes, expires_at, read_at: TIME })
    }

    /// Pages have at most three items.
    fn scan(&mut self, scan: &ScanRequest) -> ScanPage {
        let rows = self.rows.iter().filter(|(key, _)| scan.range.has_key(key)).take(3);
        let item = |(key, Stored { head, value, .. }): (&Key, &Stored)| ScanItem {
            key: key.clone(),
            version: head.version,
            tag: head.tag,
            value: (!scan.keys_only).then(|| value.clone()),
            expires_at: head.deadline,
        };
        let items: Vec<_> = rows.map(item).collect();
        self.scanned_keys += items.len();
        ScanPage { rest: items.get(2).map(|last| scan.range.behind(last.key.as_bytes())), items }
    }
}

impl Node {
    fn until<T>(&self, find: impl Fn(&mut State) -> Option<T> + 'static) -> Pending<T> {
        let state = self.0.clone();
        Box::pin(poll_fn(move |cx| {
            let mut state = state.borrow_mut();
            state.wakers.push(cx.waker().clone());
            find(&mut state).map_or(Poll::Pending, Poll::Ready)
        }))
    }
}

impl Gateway for Node {
    fn send(&self, request: Request, terms: PackedTerms, _timeout: Duration) -> Pending<Reply> {
        let id = self.0.borrow_mut().next_id();
        self.0.borrow_mut().requests.insert(id, request);
        self.0.borrow_mut().terms.insert(id, terms);
        self.until(move |state| match state.answers.remove(&id) {
            Some(answer) => Some(answer.map_or_else(Reply::Failed, Reply::Called)),
            None => state.replies.remove(&id),
        })
    }

    fn leads(&self, shard: ShardId) -> bool {
        let state = self.0.borrow();
        matches!(state.replica, Replica::Leader) && !state.is_down(shard.group())
    }

    fn sleep_until(&self, instant: Instant) -> Pending<()> {
        self.0.borrow_mut().timers += 1;
        self.until(move |state| (state.now >= instant).then(|| state.timers -= 1))
    }

    fn now(&self) -> Instant {
        self.0.borrow().now
    }

    fn time(&self) -> Timestamp {
        self.0.borrow().lone_time.unwrap_or(Timestamp(TIME.0 - self.0.borrow().ahead_ms))
    }

    fn agreed_time(&self) -> Timestamp {
        if self.0.borrow().lone_time.is_some() { Timestamp(0) } else { self.time() }
    }

    fn route_of(&self, group: GroupId) -> Option<NodeId> {
        let state = self.0.borrow();
        (state.has_stale_route || !state.is_down(group)).then_some(NodeId(1))
    }

    fn limit_of(&self, database: Space) -> Option<Limit> {
        (self.0.borrow().cache == Some(database)).then_some(Limit { bytes_max: 0, is_cache: true })
    }

    fn has_lagging_index(&self, is_concerned: &dyn Fn(&IndexScope) -> bool) -> bool {
        self.0.borrow().lagging_index.as_ref().is_some_and(is_concerned)
    }

    fn cluster(&self) -> ClusterId {
        ClusterId(1)
    }

    fn slots(&self) -> Arc<SlotMap> {
        Arc::new(slots())
    }

    fn is_dropped(&self, _shard: ShardId) -> bool {
        false
    }
}

impl Host for Node {
    fn answer(&self, id: u64, reply: Result<Bytes, Failure>) {
        assert!(self.0.borrow_mut().answers.insert(id, reply).is_none(), "a second answer");
    }

    fn local_store(&self) -> Box<dyn LocalStore + '_> {
        Box::new(self.clone())
    }

    fn run_slowly(&self, run: SlowRun) -> Pending<SlowResult> {
        let result = RefCell::new(Some(run.run(self, &Scripts::new(1 << 20))));
        let end = self.0.borrow().now + self.0.borrow().slow_run_wait;
        self.until(move |state| {
            if state.lacks_cpu || state.now < end {
                return None;
            }
            state.now = state.now + state.slow_run_time;
            result.take()
        })
    }

    fn garbage(&self) -> Pending<Vec<(ShardId, Slots)>> {
        self.until(|state| {
            std::mem::take(&mut state.has_garbage).then(|| vec![(ShardId(0), Slots::ALL)])
        })
    }
}

impl LocalStore for Node {
    fn clock(&self, _key: &Key) -> Option<Timestamp> {
        (!matches!(self.0.borrow().replica, Replica::None)).then_some(TIME)
    }

    fn fetch(&self, keys: &[Key]) -> Option<Vec<Option<Stored>>> {
        let mut state = self.0.borrow_mut();
        state.waits += 1;
        state.fetched_rows += keys.len();
        Some(keys.iter().map(|key| state.rows.get(key).cloned()).collect())
    }

    fn row(&self, key: &Key) -> Option<LocalRow> {
        let mut state = self.0.borrow_mut();
        state.local_reads += 1;
        let now = state.now + state.read_time;
        state.now = now;
        let (rows, version) = match &state.replica {
            Replica::Leader => (&state.rows, state.version),
            Replica::Stale(rows) => (rows, Version(0)),
            Replica::None => return None,
        };
        Some(LocalRow { stored: rows.get(key).cloned(), clock: TIME, version })
    }

    fn now(&self) -> Instant {
        self.0.borrow().now
    }

    fn cpu_time(&self) -> Option<Duration> {
        None
    }
}
