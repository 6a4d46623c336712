//! No search or index takes what other clients need, and the status names one that has halted.

use super::driver::{finish, key_in, quiet, run_for, send, send_with_terms, start_with_executors};
use super::{GROUP, leader, seconds};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_gateway::{Admission, AdmissionLimits, Gateway, Pending, poll_on_behalf_of};
use flotilla_node::IndexTuning;
use flotilla_node::store_worker::audit_indexes;
use flotilla_node::turn::effect::{RangeJob, SearchJob};
use flotilla_node::{Node, ReplyId, ReplyTo, run_range};
use flotilla_protocol::admin::AdminAction;
use flotilla_protocol::databases::Limit;
use flotilla_protocol::keyspace::{SlotMap, even_range};
use flotilla_protocol::recipient::{ClientState, Presence, Recipient};
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::search::{Scope, SearchRead, SearchReply};
use flotilla_protocol::status::{IndexHalt, IndexUsage};
use flotilla_protocol::terms::{PackedTerms, Relief};
use flotilla_protocol::transaction::{ShardRead, ShardReply, ShardWrite};
use flotilla_search::{Changes, Edition, Scan, Step, Task};
use flotilla_searcher::{Error, Searcher, Versions};
use flotilla_sim::calls::clients::words;
use flotilla_sim::machine::threads::read_state;
use flotilla_sim::verdict::views;
use flotilla_sim::world::World;
use flotilla_state_machine::ShardView;
use flotilla_storage::store::StateStore;
use flotilla_types::index::{IndexId, IndexPart, IndexStep, IndexUpdate, LAG_COST_MAX};
use flotilla_types::{
    Change, ClusterId, Edit, GroupId, Instant, Key, Lifetime, Mutation, MutationResult, NodeId,
    Pages, Pools, ReplicaKey, Rng, ShardId, Slots, Space, Tag, Timestamp, ValueType,
};
use futures_util::FutureExt;
use futures_util::future::join_all;
use std::assert_matches;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

const CREATE: &str = "FT.CREATE i PREFIX 1 p: SCHEMA t TAG";
const SEARCH: &str = "FT.SEARCH i @t:{a} NOCONTENT";

/// One node. The index `i` has the key `p:1`.
fn with_index(shards: u32) -> World {
    let mut world = start_with_executors(1, quiet(1, shards));
    run(&mut world, [CREATE, "HSET p:1 t a"]);
    wait_for(&mut world, |world| usage(world, 0, "i").documents == 1);
    run_for(&mut world, seconds(1));
    world
}

/// Returns the last reply. All others must be free of errors.
fn run(world: &mut World, lines: impl IntoIterator<Item: AsRef<str>>) -> Value {
    let mut commands = Vec::from_iter(lines.into_iter().map(|line| words(line.as_ref())));
    finish(world, 0, async move |client| {
        let mut connection = client.open();
        let last = commands.pop().expect("a command");
        for command in commands {
            let reply = connection.pipeline(vec![command]).await.remove(0);
            assert!(!matches!(reply, Err(_) | Ok(Value::Error(_))), "{reply:?}");
        }
        let reply = connection.pipeline(vec![last]).await.remove(0);
        reply.unwrap_or_else(|outcome| Value::Error(format!("{outcome:?}")))
    })
}

fn request(world: &mut World, request: Request) -> Reply {
    let reply = send(world, 0, request, seconds(9));
    wait_for(world, |_| reply.borrow().is_some());
    reply.take().expect("it has arrived")
}

#[track_caller]
fn wait_for(world: &mut World, mut is_done: impl FnMut(&mut World) -> bool) {
    let has_ended = (0..10_000).any(|_| {
        run_for(world, Duration::from_millis(10));
        is_done(world)
    });
    assert!(has_ended, "{:?}", node(world).view().indexes());
}

fn node(world: &mut World) -> &Node {
    &world.hosts[0].running().expect("it runs").node
}

fn usage(world: &mut World, database: u8, name: &'static str) -> IndexUsage {
    let name = (Space::database(database).expect("a database"), Bytes::from(name));
    node(world).view().indexes().get(&name).copied().unwrap_or_default()
}

fn ok() -> Value {
    Value::Line("OK".into())
}

fn only_match() -> Value {
    Value::Array(vec![Value::Integer(1), Value::bulk("p:1")])
}

fn store(key: &str, text: String) -> Request {
    let edit = Edit::store(Tag::of(ValueType::Json), &[], &text.into(), Lifetime::Clear);
    Request::Write(Mutation::edit(Key::new(key.to_owned()).expect("a key"), edit))
}

fn admission() -> Arc<Admission> {
    Admission::new(AdmissionLimits { requests_max: 10_000, pools: Pools::uniform(1 << 20) })
}

/// The number of matches in the index `i`, or the message of the failure.
async fn search(
    node: Rc<dyn Gateway>,
    admission: &Arc<Admission>,
    line: &str,
) -> Result<u64, String> {
    let rng = RefCell::new(Rng::new(1));
    let timeout = seconds(10);
    let searcher = Searcher { node, admission, result_bytes_max: 1 << 20, timeout, rng: &rng };
    let found = async {
        let index = searcher.load(Space::DEFAULT, "i".into()).await?;
        searcher.search(&index, &searcher.parse(&index, words(line))?, Versions::Needless).await
    };
    found.await.map(|results| results.total).map_err(|error| match error {
        Error::Failed(failure) => failure.detail,
        other => panic!("{other:?}"),
    })
}

/// Its pages stay in the other one of two shards.
fn add_renamed_hash(world: &mut World) -> Key {
    let key = Key::new("p:big").expect("a key");
    let other = even_range(u32::from(even_range(0, 2).has_key(&key)), 2);
    let staging = String::from_utf8_lossy(key_in(other).as_bytes()).into_owned();
    let fill = (0..20).map(|field| format!("HSET {staging} f{field} {}", "x".repeat(20_000)));
    assert_eq!(run(world, fill.chain([format!("RENAME {staging} p:big")])), ok());
    key
}

#[test]
fn searches_take_turns_with_the_memory_for_a_renamed_hash() {
    let mut world = with_index(2);
    add_renamed_hash(&mut world);
    finish(&mut world, 0, async |client| {
        let admission = admission();
        let all_memory = admission.fetched_hashes.reserve(usize::MAX / 2).await;
        let refusal =
            search(client.port.clone(), &admission, "@t:{a}").await.expect_err("it has no memory");
        assert!(refusal.contains("renamed from another shard"), "{refusal}");
        drop(all_memory);
        let results =
            join_all((0..12).map(|_| search(client.port.clone(), &admission, "@t:{a}"))).await;
        assert_eq!((results, admission.refused()), (vec![Ok(1); 12], 0));
    });
}

/// `p:big` must count as rejected, and disturb nothing else.
fn assert_rejected(world: &mut World, cause: &str) {
    assert_eq!(run(world, [SEARCH]), only_match());
    let info = format!("{:?}", run(world, ["FT.INFO i"]));
    assert!(info.contains("p:big") && info.contains(cause), "{info}");
    assert_eq!(run(world, ["FT.DROPINDEX i DD", "EXISTS p:1"]), Value::Integer(0));
}

#[test]
fn hash_beyond_the_limit_is_rejected_alone() {
    let mut world = with_index(1);
    let fill = (0..9).map(|field| format!("HSET p:big t a f{field} {}", "x".repeat(1_000_000)));
    assert_eq!(run(&mut world, fill), Value::Integer(1));
    wait_for(&mut world, |world| usage(world, 0, "i").rejected == 1);
    assert_rejected(&mut world, "8388608");
}

#[test]
fn hash_with_a_lost_page_is_rejected_alone() {
    let mut world = with_index(2);
    let key = add_renamed_hash(&mut world);
    let Reply::Value { tag, value, .. } = request(&mut world, Request::Get { key }) else {
        panic!("the hash exists")
    };
    let pages = Pages::of(tag, &value).expect("it is large");
    for number in 0..5 {
        request(&mut world, Request::Write(Mutation::new(pages.key(number), Change::Delete)));
    }
    assert_rejected(&mut world, "lost a page");
}

#[test]
fn job_that_takes_long_is_not_repeated_and_shows_in_the_status() {
    let mut world = with_index(1);
    world.hosts[0].slow_scans = (world.now + seconds(1), seconds(25));
    run(&mut world, ["HSET p:2 t b"]);
    run_for(&mut world, seconds(24));
    let IndexUsage { documents, halt, .. } = usage(&mut world, 0, "i");
    assert_eq!((documents, halt), (1, Some(IndexHalt::NoProgress)), "a second job has run");
    // No later job ends in time, so only the result of the first one can count.
    world.hosts[0].slow_scans = (world.now + seconds(60), seconds(60));
    run_for(&mut world, seconds(3));
    let IndexUsage { documents, halt, .. } = usage(&mut world, 0, "i");
    assert_eq!((documents, halt), (2, None));
}

#[test]
fn node_names_an_index_before_its_writers_wait_and_until_it_has_caught_up() {
    let mut world = with_index(1);
    run(&mut world, ["FT.CREATE docs ON JSON PREFIX 1 d: SCHEMA $.n AS n NUMERIC"]);
    wait_for(&mut world, |world| usage(world, 0, "docs").backfill_percent == 100);
    world.hosts[0].slow_scans = (world.now + seconds(5), seconds(5));
    for _ in 0..3 {
        request(&mut world, store("d:1", format!("\"{}\"", "x".repeat(LAG_COST_MAX as usize / 5))));
    }
    wait_for(&mut world, |world| node(world).lagging_indexes().len() == 1);
    assert_eq!(node(&mut world).lagging_indexes()[0].name, "docs");
    wait_for(&mut world, |world| node(world).lagging_indexes().is_empty());
}

/// Database 0 gets all views of the shard, for a minute.
fn take_all_views(world: &mut World) {
    let scope = Scope { slots: Slots::ALL, database: Space::DEFAULT, prefixes: Vec::new() };
    let open = SearchRead::Open { index: IndexId(0), scope, hold: None, lifetime_ms: 60_000 };
    let open = Request::ReadShard(GROUP, ShardRead::Search(open).into());
    assert!((0..300).any(|_| matches!(request(world, open.clone()), Reply::Failed(_))));
}

#[test]
fn searches_of_one_database_leave_views_to_another() {
    let mut world = with_index(1);
    take_all_views(&mut world);
    assert_eq!(run(&mut world, ["SELECT 1", CREATE, "HSET p:1 t a", SEARCH]), only_match());
}

#[test]
fn long_search_ends_with_a_client_that_has_given_up() {
    let mut world = with_index(1);
    take_all_views(&mut world);
    finish(&mut world, 0, async |client| {
        for (state, seconds) in [(ClientState::GaveUp, 0), (ClientState::Closed, 2)] {
            let (presence, began) = (Arc::new(Presence::default()), client.port.now());
            presence.note_input(began);
            presence.advance_to(state);
            let admission = admission();
            let search = pin!(search(client.port.clone(), &admission, "* TIMEOUT 2500"));
            let recipient = Some(Recipient::Client(presence));
            assert_matches!(poll_on_behalf_of(&*client.port, recipient, search).await, Err(_));
            assert_eq!((client.port.now() - began).as_secs(), seconds, "{state:?}");
        }
    });
}

/// A node whose shards answer each first round as an overloaded one does.
struct Overloaded {
    node: Rc<dyn Gateway>,
    reply: Reply,
}

impl Gateway for Overloaded {
    fn send(&self, request: Request, terms: PackedTerms, timeout: Duration) -> Pending<Reply> {
        if !matches!(request.shard_read(), Some(ShardRead::Search(SearchRead::Open { .. }))) {
            return self.node.send(request, terms, timeout);
        }
        // A request with less time expires in its leadership check.
        let usual_time = Duration::from_millis(100);
        let expired = Reply::Failed(Failure::not_applied(FailureReason::NoQuorum, "no majority"));
        let reply = if timeout < usual_time { expired } else { self.reply.clone() };
        Box::pin(self.sleep(timeout.min(usual_time)).map(|()| reply))
    }

    fn sleep_until(&self, instant: Instant) -> Pending<()> {
        self.node.sleep_until(instant)
    }

    fn now(&self) -> Instant {
        self.node.now()
    }

    fn time(&self) -> Timestamp {
        self.node.time()
    }

    fn route_of(&self, group: GroupId) -> Option<NodeId> {
        self.node.route_of(group)
    }

    fn cluster(&self) -> ClusterId {
        self.node.cluster()
    }

    fn slots(&self) -> Arc<SlotMap> {
        self.node.slots()
    }

    fn is_dropped(&self, shard: ShardId) -> bool {
        self.node.is_dropped(shard)
    }
}

#[test]
fn overload_is_blamed_neither_on_writers_nor_on_a_quorum() {
    let full = Reply::Failed(Failure::not_applied(FailureReason::Overloaded, "many searches"));
    let lost = Reply::Shard(ShardReply::Search(SearchReply::InDoubt));
    finish(&mut with_index(1), 0, async |client| {
        for (reply, cause) in [(full, "many searches"), (lost, "losing its views")] {
            let node = Rc::new(Overloaded { node: client.port.clone(), reply });
            for timeout in (1_000..1_120).step_by(30) {
                let line = format!("* TIMEOUT {timeout}");
                let error = search(node.clone(), &admission(), &line).await.expect_err("no view");
                assert!(error.contains(cause), "{error}");
            }
        }
    });
}

fn set_quota(world: &mut World, bytes_max: u64) {
    let limit = Some(Limit { bytes_max, is_cache: false });
    let database = Space::DEFAULT;
    world.request_as_operator(AdminAction::SetLimit { database, limit, is_cache_allowed: false });
    run_for(world, seconds(3));
}

#[test]
fn indexes_halt_at_twice_the_quota_and_stay_exact() {
    const QUOTA: u64 = Limit::BYTES_MIN;
    let mut world = with_index(1);
    set_quota(&mut world, QUOTA);
    // Each index has each key twice.
    let long_key = |number| format!("p:{}{number}", "k".repeat(1_000));
    let keys = QUOTA / 4_000;
    run(&mut world, (0..keys).map(|number| format!("HSET {} t b", long_key(number))));
    run(&mut world, ["SELECT 1", CREATE]);
    let create = |name| format!("FT.CREATE {name} PREFIX 1 p: SCHEMA t TAG");
    let names = (0..39).map(|number| format!("i{number}")).chain(["last".to_owned()]);
    // All exist before their rows fill the quota.
    world.hosts[0].slow_scans = (world.now + seconds(2), seconds(2));
    assert_eq!(run(&mut world, names.map(create)), ok());
    wait_for(&mut world, |world| usage(world, 0, "last").halt == Some(IndexHalt::Quota));
    run_for(&mut world, seconds(5));
    let bytes = node(&mut world).view().databases()[0].bytes;
    assert!((2 * QUOTA..2 * QUOTA + (3 << 20)).contains(&bytes), "{bytes}");

    assert_eq!(run(&mut world, ["FT.SEARCH last @t:{a} NOCONTENT"]), only_match());
    assert_matches!(run(&mut world, [create("more".to_owned())]), Value::Error(_));
    assert_eq!(run(&mut world, [CREATE]), Value::Error("Index already exists".to_owned()));
    run(&mut world, ["SELECT 1", "HSET p:1 t a"]);
    wait_for(&mut world, |world| usage(world, 1, "i").documents == 1);

    run(&mut world, (0..39).map(|number| format!("FT.DROPINDEX i{number}")));
    wait_for(&mut world, |world| usage(world, 0, "last").documents == keys + 1);
    assert_eq!(usage(&mut world, 0, "last").halt, None);
}

#[test]
fn rewrites_in_a_full_database_neither_wait_nor_pile_up_marks() {
    let mut world = with_index(1);
    let write = store("d:1", format!("\"{}\"", "x".repeat(3 * Limit::BYTES_MIN as usize)));
    run(&mut world, ["FT.CREATE docs ON JSON PREFIX 1 d: SCHEMA $.n AS n NUMERIC"]);
    request(&mut world, write.clone());
    wait_for(&mut world, |world| usage(world, 0, "docs").documents == 1);
    set_quota(&mut world, Limit::BYTES_MIN);
    let mut terms = PackedTerms::NONE;
    terms.change(|terms| terms.relief = Relief::Drain);
    for _ in 0..6 {
        let reply = send_with_terms(&mut world, 0, write.clone(), terms.clone(), seconds(9));
        run_for(&mut world, seconds(1));
        assert_matches!(reply.take(), Some(Reply::Written(_)));
        assert!(usage(&mut world, 0, "docs").lag < 4);
    }
}

#[test]
fn status_names_an_index_without_room_until_it_has_its_rows() {
    let mut world = with_index(1);
    let prefixes = Vec::from_iter((0..60).map(|number| format!("{number}{}", "x".repeat(1_000))));
    let create = |name| format!("FT.CREATE a{name} PREFIX 60 {} SCHEMA t TAG", prefixes.join(" "));
    run(&mut world, (0..17).map(create));
    run_for(&mut world, seconds(1));
    assert_eq!(run(&mut world, ["SELECT 1", CREATE, "HSET p:1 t a", SEARCH]), only_match());
    wait_for(&mut world, |world| {
        let status = node(world).view().cluster_status();
        status
            .indexes
            .iter()
            .any(|one| (one.db, one.halted) == (1, Some(IndexHalt::TooManyIndexes)))
    });
    run(&mut world, ["FT.DROPINDEX a0"]);
    wait_for(&mut world, |world| {
        matches!(usage(world, 1, "i"), IndexUsage { documents: 1, halt: None, .. })
    });
}

#[test]
fn keys_with_many_indexes_reach_the_log_in_small_parts() {
    const INDEXES: usize = 40;
    let mut world = with_index(1);
    let create = |name| format!("FT.CREATE d{name} ON JSON PREFIX 1 d: SCHEMA $.n AS n NUMERIC");
    run(&mut world, (0..INDEXES).map(create));
    run_for(&mut world, seconds(1));
    let write = store("d:1", "{}".to_owned());
    let writes = Vec::from_iter((0..1_000).map(|_| send(&mut world, 0, write.clone(), seconds(9))));
    let put = Request::Write(Mutation::put(Key::new("plain").expect("a key"), "x"));
    let version_of = |reply| match reply {
        Some(Reply::Written(MutationResult::Put { version, .. })) => version,
        other => panic!("{other:?}"),
    };
    let put = version_of(Some(request(&mut world, put)));
    wait_for(&mut world, |_| writes.iter().all(|reply| reply.borrow().is_some()));
    let earlier = writes.iter().filter(|reply| version_of(reply.take()) < put);
    let marks_before_put = INDEXES * earlier.count();
    assert!((1..17_000).contains(&marks_before_put), "{marks_before_put}");
}

fn stored_view(world: &World) -> ShardView {
    let host = leader(world, GROUP).expect("a leader");
    let (_, group) = views(world).into_iter().find(|(_, view)| view.group == GROUP).expect("one");
    let replica = ReplicaKey { group: GROUP, replica: group.replica };
    let store = &world.hosts[host].store;
    let state = read_state(store, replica).expect("the store works").expect("a state");
    let rows = Arc::new(store.view().expect("the store works"));
    ShardView::of_stored(rows, replica, &state).expect("the store works")
}

#[test]
fn invalid_row_is_found_by_a_check_and_a_search_has_its_index_built_again() {
    let mut world = with_index(1);
    let view = stored_view(&world);
    assert_matches!(audit_indexes(view.clone()), Ok(None));
    let (number, index) = view.indexes().live().next().expect("an index");
    let updates = vec![IndexUpdate {
        number,
        serial: index.state.serial,
        progress: Some(index.state.progress.clone()),
        rows: vec![(vec![IndexPart::Manifest as u8, 0], Some(vec![1]))],
    }];
    let damage = ShardWrite::Index(IndexStep::Update { reader: view.replica().replica, updates });
    request(&mut world, Request::WriteShard(GROUP, damage.into()));
    assert_matches!(audit_indexes(stored_view(&world)), Ok(Some(_)));

    // The checker would stop the world at a search of its own.
    let task = Task {
        edition: Edition::Current,
        index: index.scope.id,
        database: Space::DEFAULT,
        definition: words(CREATE)[2..].to_vec(),
        search: words("*"),
        step: Step::Scan(Scan::default()),
        pages: BTreeMap::new(),
    };
    let job = SearchJob {
        client: None,
        to: ReplyTo::Local(ReplyId(0)),
        expires: Instant::ZERO,
        database: Space::DEFAULT,
        view: stored_view(&world),
        task: task.encode(),
        changes: Changes::default(),
        tuning: IndexTuning::default(),
    };
    let mut events = run_range(RangeJob::Search(Box::new(job)));
    let reply = events.pop().expect("the reply");
    assert!(format!("{reply:?}").contains("built again"), "{reply:?}");
    for event in events {
        world.deliver(0, event);
    }
    wait_for(&mut world, |world| {
        let view = stored_view(world);
        view.indexes().live().any(|(own, index)| own != number && index.is_complete())
    });
    assert_eq!(run(&mut world, [SEARCH]), only_match());
}
