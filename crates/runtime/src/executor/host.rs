//! The node as its executor sees it.

use super::local_store::{NodeLocalStore, RowFetch};
use crate::handle::NodeHandle;
use bytes::Bytes;
use flotilla_commands::{LocalStore, Scripts};
use flotilla_executor::{Host, SlowResult, SlowRun, first_rows};
use flotilla_gateway::{Gateway, Pending};
use flotilla_node::{Event, RowSource};
use flotilla_protocol::databases::Limit;
use flotilla_protocol::keyspace::SlotMap;
use flotilla_protocol::recipient::Recipient;
use flotilla_protocol::request::{Failure, Reply, Request};
use flotilla_protocol::terms::PackedTerms;
use flotilla_types::index::IndexScope;
use flotilla_types::{
    ClusterId, EventClasses, GroupId, IdMap, IdSet, Instant, Key, NodeId, ShardId, Slots, Space,
    Timestamp,
};
use std::cell::RefCell;
use std::future::pending;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{Notify, mpsc, oneshot};

/// Asking for a route waits for the node's turn, and a pass needs one for each key.
const ROUTE_TIME_MAX: Duration = Duration::from_millis(5);

pub(super) struct ExecutorHost {
    id: NodeId,
    routes: RefCell<Routes>,
    node: NodeHandle,
    store: Arc<dyn RowSource>,
    slow_jobs: mpsc::UnboundedSender<SlowJob>,
    garbage: Rc<Garbage>,
}

pub(super) struct SlowJob {
    run: SlowRun,
    local_store: NodeLocalStore,
    result: oneshot::Sender<SlowResult>,
}

#[derive(Default)]
struct Routes {
    known: IdMap<GroupId, Option<NodeId>>,
    until: Instant,
}

/// The shards that the sweeper has yet to look at.
#[derive(Default)]
struct Garbage {
    shards: RefCell<IdSet<ShardId>>,
    added: Notify,
}

/// The only task of the second thread.
pub(super) async fn run_slow_calls(mut jobs: mpsc::UnboundedReceiver<SlowJob>, state_bytes: usize) {
    let scripts = Scripts::new(state_bytes);
    while let Some(SlowJob { run, local_store, result }) = jobs.recv().await {
        if !result.is_closed() {
            let _ = result.send(run.run(&local_store, &scripts));
        }
    }
}

impl ExecutorHost {
    pub(super) fn new(
        node: NodeHandle,
        store: Arc<dyn RowSource>,
        slow_jobs: mpsc::UnboundedSender<SlowJob>,
    ) -> ExecutorHost {
        ExecutorHost {
            id: node.id(),
            routes: RefCell::default(),
            node,
            store,
            slow_jobs,
            garbage: Rc::default(),
        }
    }

    pub(super) fn note_garbage(&self, shards: Vec<ShardId>) {
        if !shards.is_empty() {
            self.garbage.shards.borrow_mut().extend(shards);
            // The sweeper must know that this node leads them.
            self.routes.take();
            self.garbage.added.notify_one();
        }
    }
}

impl Host for ExecutorHost {
    fn answer(&self, id: u64, reply: Result<Bytes, Failure>) {
        self.node.push(Event::CallEnded { id, reply });
    }

    fn note_sample(&self, key: Key) {
        self.node.push(Event::CommandSampled(key));
    }

    fn local_store(&self) -> Box<dyn LocalStore + '_> {
        Box::new(NodeLocalStore::new(&self.node, &self.store))
    }

    fn run_slowly(&self, run: SlowRun) -> Pending<SlowResult> {
        let (result, finished) = oneshot::channel();
        let (fetches, mut asked) = mpsc::unbounded_channel();
        let local_store = NodeLocalStore::new(&self.node, &self.store).with_fetches(fetches);
        let _ = self.slow_jobs.send(SlowJob { run, local_store, result });
        let node = self.node.clone();
        Box::pin(async move {
            while let Some(RowFetch { keys, rows }) = asked.recv().await {
                if let Some(fetched) = first_rows(&node, &keys).await {
                    let _ = rows.send(fetched);
                }
            }
            match finished.await {
                Ok(result) => result,
                // The thread has ended, so the node is stopping.
                Err(_) => pending().await,
            }
        })
    }

    fn garbage(&self) -> Pending<Vec<(ShardId, Slots)>> {
        let node = self.node.clone();
        let garbage = Rc::clone(&self.garbage);
        Box::pin(async move {
            garbage.added.notified().await;
            let shards = garbage.shards.take();
            let mut led = node.with_node(|node| node.led_shards());
            led.retain(|(shard, _)| shards.contains(shard));
            led
        })
    }
}

impl Gateway for ExecutorHost {
    fn send(&self, request: Request, terms: PackedTerms, timeout: Duration) -> Pending<Reply> {
        self.node.send(request, terms, timeout)
    }

    fn leads(&self, shard: ShardId) -> bool {
        self.route_of(shard.group()) == Some(self.id)
    }

    fn replace_recipient(&self, recipient: Option<Recipient>) -> Option<Recipient> {
        self.node.replace_recipient(recipient)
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

    fn agreed_time(&self) -> Timestamp {
        self.node.agreed_time()
    }

    fn route_of(&self, group: GroupId) -> Option<NodeId> {
        let mut routes = self.routes.borrow_mut();
        let now = self.now();
        if now >= routes.until {
            *routes = Routes { known: IdMap::new(), until: now + ROUTE_TIME_MAX };
        }
        *routes.known.entry(group).or_insert_with(|| self.node.route_of(group))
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

    fn limit_of(&self, database: Space) -> Option<Limit> {
        self.node.limit_of(database)
    }

    fn has_lagging_index(&self, is_concerned: &dyn Fn(&IndexScope) -> bool) -> bool {
        self.node.has_lagging_index(is_concerned)
    }

    fn format_level(&self) -> u32 {
        self.node.format_level()
    }

    fn keyspace_events(&self) -> Option<EventClasses> {
        self.node.keyspace_events()
    }
}
