//! The watches behind the subscriptions of a node.
//!
//! A watch may lag, so each subscription reads the positions of the shards and skips the changes up
//! to them. Versions would not do: a transaction reserves them long before it commits.

use super::notification::{Notice, OpenRecords};
use super::registry::Origin;
use super::{Closed, Subscribers};
use flotilla_commands::Message;
use flotilla_feed::{FeedError, Watch, WatchEvent};
use flotilla_gateway::{Gateway, yield_once};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::watch::{Filter, KeyChange, Position, Spaces};
use flotilla_types::{EventClasses, Instant, Slot, Slots, planted_bug};
use futures_util::future::{Either, select};
use std::collections::BTreeMap;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;

use std::time::Duration;

const START_TIMEOUT: Duration = Duration::from_secs(10);
/// A watch reports a shard as unavailable after 2 s, so subscribers are closed after 10 s.
const UNAVAILABLE_TIME_MAX: Duration = Duration::from_secs(8);
/// After this many deliveries and pattern matches, the connections of the thread get their turn.
const TURN_WORK_MAX: usize = 16_384;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Feed {
    Messages,
    /// For keyspace notifications and caching clients.
    Keys,
}

/// The moment of a subscription in one feed.
pub(super) struct Start {
    pub(super) feed: Feed,
    /// In the order of the slots.
    pub(super) positions: Vec<(Slots, Position)>,
    /// The feed begins here unless it is running.
    pub(super) watch_id: Vec<u8>,
}

impl Feed {
    fn filter(self) -> Filter {
        match self {
            Feed::Messages => Filter {
                is_exact: false,
                keys_only: false,
                ..Filter::of_key(&Message::key_prefix())
            },
            Feed::Keys => Filter { keys_only: true, ..Filter::all(Spaces::All) },
        }
    }
}

impl Start {
    pub(super) async fn read(feed: Feed, node: &Rc<dyn Gateway>) -> Result<Start, Failure> {
        let watch =
            match Watch::of_changes(Rc::clone(node), feed.filter(), None, START_TIMEOUT).await {
                Ok(watch) => watch,
                Err(FeedError::Failed(failure)) => return Err(failure),
                Err(other) => {
                    return Err(Failure::not_applied(FailureReason::NoQuorum, other.to_string()));
                }
            };
        let positions =
            watch.cursors().iter().map(|cursor| (cursor.slots, cursor.position)).collect();
        Ok(Start { feed, positions, watch_id: watch.id() })
    }

    pub(super) fn precedes(&self, slot: Slot, position: Position) -> bool {
        let at = self.positions.partition_point(|(slots, _)| slots.end <= slot.0);
        self.positions.get(at).is_none_or(|(_, start)| *start < position)
    }
}

pub(super) async fn run(feed: Feed, subscribers: &Subscribers, node: &Rc<dyn Gateway>) {
    loop {
        let id = poll_fn(|cx| subscribers.lock().poll_start(feed, cx)).await;
        if let Err(reason) = follow(feed, &id, subscribers, node).await {
            planted_bug!(node, TrackersNotClosed, subscribers.lock().trackers.plant_forget_all());
            subscribers.lock().fail(feed, reason);
        }
    }
}

/// Delivers changes until no subscription needs them.
async fn follow(
    feed: Feed,
    id: &[u8],
    subscribers: &Subscribers,
    node: &Rc<dyn Gateway>,
) -> Result<(), Closed> {
    let resumed = Watch::of_changes(Rc::clone(node), feed.filter(), Some(id), START_TIMEOUT).await;
    let mut watch = resumed.map_err(|_| Closed::Expired)?;
    // When each unavailable shard must be back.
    let mut deadlines = BTreeMap::new();
    let mut records = OpenRecords::default();
    let mut work = 0;
    loop {
        let event = next_event(&mut watch, deadlines.values().min().copied(), node).await?;
        if subscribers.lock().stop_if_unused(feed) {
            return Ok(());
        }
        match event {
            WatchEvent::Change(change) => {
                let origin = origin_of(&change, feed, &watch)?;
                let setting = node.keyspace_events();
                work += 1;
                if feed == Feed::Messages {
                    work += deliver_message(change, origin, subscribers)?;
                } else if let Some(notice) =
                    records.read(change, setting).map_err(|_| Closed::Expired)?
                {
                    deliver_notice(&notice, setting, origin, subscribers, &mut work).await;
                }
            }
            WatchEvent::Progress { unavailable } => {
                deadlines.retain(|shard, _| unavailable.contains(shard));
                for shard in unavailable {
                    deadlines.entry(shard).or_insert(node.now() + UNAVAILABLE_TIME_MAX);
                }
            }
            WatchEvent::Reset | WatchEvent::Synced => {}
        }
        yield_if_due(&mut work).await;
    }
}

async fn yield_if_due(work: &mut usize) {
    if *work >= TURN_WORK_MAX {
        *work = 0;
        yield_once().await;
    }
}

async fn next_event(
    watch: &mut Watch,
    deadline: Option<Instant>,
    node: &Rc<dyn Gateway>,
) -> Result<WatchEvent, Closed> {
    let event = match deadline {
        None => watch.next().await,
        Some(deadline) => match select(node.sleep_until(deadline), pin!(watch.next())).await {
            Either::Left(_) => return Err(Closed::Unavailable),
            Either::Right((event, _)) => event,
        },
    };
    event.map_err(|_| Closed::Expired)
}

fn origin_of(change: &KeyChange, feed: Feed, watch: &Watch) -> Result<Origin, Closed> {
    let slot = change.key.slot();
    let cursor = watch.cursors().iter().find(|cursor| cursor.slots.contains(slot));
    Ok(Origin { feed, slot, position: cursor.ok_or(Closed::Expired)?.position })
}

/// Returns the work that it took. It queues a copy, which does not keep a whole reply in memory.
fn deliver_message(
    change: KeyChange,
    origin: Origin,
    subscribers: &Subscribers,
) -> Result<usize, Closed> {
    if change.kind.removes() {
        return Ok(0);
    }
    let message = Message::decode(change.value.to_vec().into()).map_err(|_| Closed::Expired)?;
    Ok(subscribers.deliver(message, None, origin))
}

/// One commit can have thousands of events for a key, so other tasks run between them.
async fn deliver_notice(
    notice: &Notice,
    setting: Option<EventClasses>,
    origin: Origin,
    subscribers: &Subscribers,
    work: &mut usize,
) {
    {
        let mut registry = subscribers.lock();
        if notice.is_write {
            *work += registry.trackers.invalidate(&notice.key, notice.signer, origin);
        }
        if !registry.has_subscriptions(Feed::Keys) {
            return;
        }
    }
    for message in notice.messages(setting.unwrap_or(EventClasses::UNSET)) {
        *work += subscribers.deliver(message, Some(notice.key.clone()), origin);
        yield_if_due(work).await;
    }
}
