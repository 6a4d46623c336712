//! A node without a cluster, whose rows are in a map.

use bytes::Bytes;
use flotilla_api::Token;
use flotilla_control::User;
use flotilla_gateway::{Gateway, Pending};
use flotilla_host::clock::Clock;
use flotilla_http::Backend;
use flotilla_listener::Users;
use flotilla_protocol::access::{Authority, Rights, TokenHash};
use flotilla_protocol::databases::DatabaseStatus;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::request::{Failure, FailureReason, JoinRequest, Reply, Request};
use flotilla_protocol::scan::{PageFill, ScanItem, ScanPage, ScanRequest};
use flotilla_protocol::status::{Figures, Location};
use flotilla_protocol::terms::PackedTerms;
use flotilla_protocol::transaction::{Part, ShardRead, ShardReply, Vote};
use flotilla_types::{
    Change, ClusterId, DatabaseSet, GroupId, Head, Instant, Key, Mutation, MutationResult, NodeId,
    Operation, OperationResult, RequestId, ShardId, Tag, Timestamp, TransactionResult, Version,
    WriteRefusal,
};
use futures_util::future::LocalBoxFuture;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// Requests for keys such as `fail-timeout` fail with this reason. Pages that begin with such a key
/// fail, too.
#[derive(Default)]
pub(crate) struct FakeNode {
    pub(crate) rows: RefCell<BTreeMap<Vec<u8>, (Version, Bytes)>>,
    pub(crate) seen: RefCell<Vec<Request>>,
    pub(crate) join_tokens: RefCell<Vec<TokenHash>>,
    pub(crate) users: RefCell<Vec<(TokenHash, Rights)>>,
    /// After this many lookups, no users remain.
    pub(crate) lookups_left: Cell<Option<usize>>,
    /// While set, no request gets a reply.
    pub(crate) paused: Cell<bool>,
    pub(crate) is_starting: Cell<bool>,
    pub(crate) resumed: Notify,
    /// No request gets a reply before this number of requests has arrived.
    pub(crate) awaited: Cell<usize>,
    pub(crate) in_flight_max: Cell<usize>,
    /// Limit for pages of streams and of deletes.
    pub(crate) page_items_max: Cell<Option<u32>>,
    pub(crate) shards: Cell<u32>,
    in_flight: Cell<usize>,
    writes: Cell<u64>,
    me: Weak<FakeNode>,
    clock: Clock,
}

impl Users for FakeNode {
    fn epoch(&self) -> u64 {
        self.users.borrow().len() as u64
    }

    fn users(&self) -> std::sync::Arc<BTreeMap<String, User>> {
        std::sync::Arc::default()
    }

    fn user_of(&self, token: TokenHash) -> Option<(String, Rights)> {
        match self.lookups_left.get() {
            Some(0) => return None,
            left => self.lookups_left.set(left.map(|left| left - 1)),
        }
        let users = self.users.borrow();
        let found = users.iter().position(|(known, _)| *known == token)?;
        Some((format!("user{found}"), users[found].1.clone()))
    }

    fn may_lack_users(&self) -> bool {
        false
    }
}

impl Backend for FakeNode {
    fn starting(&self) -> Option<String> {
        self.is_starting.get().then(|| "the node is starting".to_owned())
    }

    fn gateway(&self) -> Rc<dyn Gateway> {
        self.me.upgrade().unwrap()
    }

    fn member_of(&self, _key: TokenHash) -> Option<NodeId> {
        None
    }

    fn new_join_token(&self) -> LocalBoxFuture<'_, std::io::Result<Token>> {
        Box::pin(async move { std::future::pending().await })
    }

    fn join_tokens(&self) -> Bytes {
        Bytes::from_static(b"[]")
    }

    fn authorities(&self) -> Option<String> {
        None
    }

    fn new_authority(&self) -> Result<Authority, String> {
        Err("this node has no TLS".to_owned())
    }

    fn databases(&self, _: DatabaseSet) -> Vec<DatabaseStatus> {
        Vec::new()
    }

    fn indexes(&self, _: DatabaseSet) -> flotilla_protocol::status::IndexReport {
        Default::default()
    }

    fn set_figures(&self, _figures: Figures) {}

    fn is_join_token(&self, token: TokenHash) -> Result<bool, flotilla_api::Problem> {
        Ok(self.join_tokens.borrow().contains(&token))
    }

    fn refusal_of_put(&self, key: &Key) -> Option<Failure> {
        let is_full = failure(key.as_bytes()) == Some(FailureReason::DiskFull);
        is_full.then(|| Failure::not_applied(FailureReason::DiskFull, "full"))
    }

    fn reach(&self, join: JoinRequest) -> LocalBoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            if join.profile.name == "silent" { std::future::pending().await } else { Ok(()) }
        })
    }

    fn name(&self) -> String {
        "n1".to_owned()
    }

    fn cluster_view(&self) -> Bytes {
        Bytes::from_static(b"{\"nodes\":[],\"authoritative\":false}")
    }

    fn locate(&self, key: &Key) -> Location {
        Location {
            slot: key.slot().0,
            shard: ShardId(3),
            leader: None,
            replicas: vec!["n1".into()],
        }
    }

    fn ready(&self) -> Result<(), String> {
        if self.paused.get() { Err("no leader of s3 is known".into()) } else { Ok(()) }
    }

    fn metrics(&self) -> LocalBoxFuture<'_, String> {
        Box::pin(async move { String::new() })
    }
}

impl Gateway for FakeNode {
    fn send(&self, request: Request, _: PackedTerms, _: Duration) -> Pending<Reply> {
        let node = self.me.upgrade().unwrap();
        let task = tokio::task::spawn_local(async move { node.serve(request).await });
        Box::pin(async { task.await.unwrap() })
    }

    fn sleep_until(&self, instant: Instant) -> Pending<()> {
        Box::pin(tokio::time::sleep(instant.saturating_since(self.now())))
    }

    fn now(&self) -> Instant {
        self.clock.instant()
    }

    fn time(&self) -> Timestamp {
        self.clock.now().wall
    }

    fn route_of(&self, _: GroupId) -> Option<NodeId> {
        None
    }

    fn cluster(&self) -> ClusterId {
        ClusterId(1)
    }

    fn slots(&self) -> Arc<SlotMap> {
        SlotMap::even(self.shards.get()).into()
    }

    fn is_dropped(&self, _: ShardId) -> bool {
        false
    }
}

impl FakeNode {
    pub(crate) fn new() -> Rc<FakeNode> {
        Rc::new_cyclic(|me| FakeNode {
            me: me.clone(),
            shards: Cell::new(1),
            ..FakeNode::default()
        })
    }

    async fn serve(&self, request: Request) -> Reply {
        self.seen.borrow_mut().push(request.clone());
        self.in_flight.set(self.in_flight.get() + 1);
        self.in_flight_max.set(self.in_flight_max.get().max(self.in_flight.get()));
        while self.paused.get() {
            self.resumed.notified().await;
        }
        tokio::task::yield_now().await;
        while self.seen.borrow().len() < self.awaited.get() {
            tokio::task::yield_now().await;
        }
        self.in_flight.set(self.in_flight.get() - 1);
        self.reply(request)
    }

    /// Waits until this number of requests has arrived.
    pub(crate) async fn has_seen(&self, count: usize) {
        while self.seen.borrow().len() < count {
            tokio::task::yield_now().await;
        }
    }

    pub(crate) fn resume(&self) {
        self.paused.set(false);
        self.resumed.notify_waiters();
    }

    fn reply(&self, request: Request) -> Reply {
        if let Some(reason) = request.key().and_then(|key| failure(key.as_bytes())) {
            let is_unknown = request.is_write() && reason == FailureReason::Timeout;
            return Reply::Failed(if is_unknown {
                Failure::unknown(reason, "no reply")
            } else {
                Failure::not_applied(reason, "refused")
            });
        }
        match request {
            Request::Get { key } => match self.rows.borrow().get(key.as_bytes()) {
                Some((version, value)) => Reply::Value {
                    version: *version,
                    tag: Tag::STRING,
                    value: value.clone(),
                    expires_at: None,
                },
                None => Reply::Absent,
            },
            Request::ReadShard(_, ref read) if let ShardRead::Part { part, .. } = &**read => {
                self.read(part)
            }
            Request::GetStale { .. } => Reply::Stale { lag_ms: 17, reply: Box::new(Reply::Absent) },
            Request::Write(mutation) => Reply::Written(self.write(mutation)),
            Request::Transaction(ref read) if let [Operation::Head(key)] = &read.then[..] => {
                self.head(key)
            }
            Request::Transaction(transaction) => {
                let write = |mutation| OperationResult::Written(self.write(mutation));
                let results = transaction.mutations().cloned().map(write).collect();
                Reply::Transaction(TransactionResult { succeeded: true, results })
            }
            Request::Scan(scan) => self.page(&scan),
            Request::Join(join) if join.profile.name == "taken" => {
                Reply::NameTaken { holder: NodeId(7), alive: false }
            }
            Request::Join(_) => Reply::Joined { state: Bytes::from_static(b"state\xff") },
            Request::ClusterStatus => Reply::Status(Bytes::from_static(b"{\"nodes\":[]}")),
            other => panic!("tests with real nodes cover {other:?}"),
        }
    }

    fn head(&self, key: &Key) -> Reply {
        let result = match self.reply(Request::Get { key: key.clone() }) {
            Reply::Value { version, tag, value, expires_at } => {
                let value_bytes = value.len() as u32;
                let read_at = Timestamp(0);
                OperationResult::Head(Head { version, tag, value_bytes, expires_at, read_at })
            }
            Reply::Absent => OperationResult::Absent,
            failed => return failed,
        };
        Reply::Transaction(TransactionResult { succeeded: true, results: vec![result] })
    }

    /// Reads a part that has only gets.
    fn read(&self, part: &Part) -> Reply {
        let mut vote = Vote { holds: true, ..Vote::default() };
        let mut bytes = 0;
        for key in part.transaction.keys() {
            let reply = self.reply(Request::Get { key: key.clone() });
            bytes += reply.value_bytes() as u64;
            vote.then.push(match reply {
                Reply::Value { version, tag, value, expires_at } => {
                    OperationResult::Value { version, tag, value, expires_at }
                }
                Reply::Absent => OperationResult::Absent,
                failed => return failed,
            });
        }
        if bytes > part.value_bytes_max.into() {
            return Reply::Shard(ShardReply::NeedsSpace(bytes));
        }
        Reply::Shard(ShardReply::Read { stamp: 0, vote: Some(vote) })
    }

    fn write(&self, Mutation { key, change, condition, request_id }: Mutation) -> MutationResult {
        // The node detects repeated ids, not the server.
        for (id, refusal) in [("reused", WriteRefusal::IdReused), ("full", WriteRefusal::TableFull)]
        {
            if request_id == Some(RequestId::of(id.as_bytes())) {
                return MutationResult::Refused(refusal);
            }
        }
        let mut rows = self.rows.borrow_mut();
        let present = rows.get(key.as_bytes()).map(|(version, _)| *version);
        if !condition.holds(present) {
            return MutationResult::ConditionFailed { present };
        }
        let insert = |rows: &mut BTreeMap<_, _>, value: Bytes| {
            self.writes.set(self.writes.get() + 1);
            let version = Version(self.writes.get());
            rows.insert(key.as_bytes().to_vec(), (version, value));
            version
        };
        match change {
            Change::Put { value, .. } => MutationResult::Put {
                version: insert(&mut rows, value),
                created: present.is_none(),
            },
            Change::Delete | Change::Expire => {
                MutationResult::Deleted { deleted: rows.remove(key.as_bytes()).is_some() }
            }
            Change::Edit(_) => panic!("only Redis commands edit"),
            Change::Increment { by } => {
                let before = rows
                    .get(key.as_bytes())
                    .map_or("0".into(), |(_, value)| String::from_utf8_lossy(value).into_owned());
                match before.parse::<i64>().map(|before| before.checked_add(by)) {
                    Err(_) => MutationResult::Refused(WriteRefusal::NotAnInteger),
                    Ok(None) => MutationResult::Refused(WriteRefusal::Overflow),
                    Ok(Some(value)) => MutationResult::Incremented {
                        value,
                        version: insert(&mut rows, value.to_string().into()),
                    },
                }
            }
        }
    }

    fn page(&self, scan: &ScanRequest) -> Reply {
        let rows = self.rows.borrow();
        let mut rows: Vec<_> = rows.iter().filter(|(key, _)| scan.range.contains(key)).collect();
        if scan.reverse {
            rows.reverse();
        }
        if let Some(reason) =
            rows.first().filter(|_| !scan.keys_only).and_then(|(key, _)| failure(key))
        {
            return Reply::Failed(Failure::not_applied(reason, "refused"));
        }
        let items_max = self.page_items_max.get().filter(|_| scan.fill == PageFill::Shares);
        let count = items_max.map_or(scan.items_max, |max| max.min(scan.items_max)) as usize;
        let is_last = rows.len() <= count;
        let item = |(key, (version, value)): (&Vec<u8>, &(Version, Bytes))| ScanItem {
            key: Key::new(key.clone()).unwrap(),
            version: *version,
            tag: Tag::STRING,
            value: (!scan.keys_only).then(|| value.clone()),
            expires_at: None,
        };
        let items: Vec<ScanItem> = rows.into_iter().take(count).map(item).collect();
        let last = items.last().filter(|_| !is_last).map(|item| item.key.as_bytes());
        let rest =
            last.map(
                |last| if scan.reverse { scan.range.before(last) } else { scan.range.behind(last) },
            );
        Reply::Page(ScanPage { items, rest })
    }
}

fn failure(key: &[u8]) -> Option<FailureReason> {
    Some(match key {
        b"fail-no-quorum" => FailureReason::NoQuorum,
        b"fail-timeout" => FailureReason::Timeout,
        b"fail-overloaded" => FailureReason::Overloaded,
        b"fail-disk-full" => FailureReason::DiskFull,
        b"fail-damaged" => FailureReason::Damaged,
        b"fail-shutting-down" => FailureReason::ShuttingDown,
        b"fail-forbidden" => FailureReason::Forbidden,
        b"fail-too-large" => FailureReason::TooLarge,
        _ => return None,
    })
}
