//! The events of one watch. After each of them, [`Watch::id`] lets any node continue.

use crate::bookmark::ShardCursor;
use crate::reader::{Item, Reader};
use crate::{FeedError, states};
use flotilla_gateway::{Gateway, follow_slots};
use flotilla_protocol::restore::ShardState;
use flotilla_protocol::watch::{Filter, KeyChange, Listed};
use flotilla_types::{Instant, ShardId, Slots};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

/// A watch that resumes does not wait longer for its shards before it responds.
const RESUME_TIME_MAX: Duration = Duration::from_millis(800);
const UNAVAILABLE_AFTER: Duration = Duration::from_secs(2);
/// The time between an event and `Progress`, if the id has changed, and if not.
const PROGRESS_AFTER: Duration = Duration::from_millis(500);
const SILENCE_MAX: Duration = Duration::from_secs(5);

pub struct Watch {
    reader: Reader,
    has_list: bool,
    has_expired: bool,
    first: Option<WatchEvent>,
    /// The time of the last event.
    sent_at: Instant,
    /// The sum of the positions at that time. It shows whether the id has changed since.
    sent_sum: u64,
    unavailable: Vec<ShardId>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// The client must drop its keys. A list follows.
    Reset,
    Change(KeyChange),
    /// The list is complete.
    Synced,
    Progress {
        unavailable: Vec<ShardId>,
    },
}

impl Watch {
    /// Begins with the present keys, unless it can continue after `id`.
    pub fn with_list(node: Rc<dyn Gateway>, filter: Filter, id: Option<&[u8]>) -> Watch {
        let page_bytes = node.page_bytes();
        let mut reader = Reader::new(node, filter, page_bytes);
        let shards = reader.node.slots().shard_count();
        let first = if id.is_some_and(|id| reader.resume(id, shards)) {
            WatchEvent::Progress { unavailable: Vec::new() }
        } else {
            WatchEvent::Reset
        };
        Watch {
            reader,
            has_list: true,
            has_expired: false,
            first: Some(first),
            sent_at: Instant::ZERO,
            sent_sum: 0,
            unavailable: Vec::new(),
        }
    }

    /// Delivers the changes after `id`, or after this call.
    ///
    /// # Errors
    /// If the id has expired. Without an id: if a shard does not answer.
    pub async fn of_changes(
        node: Rc<dyn Gateway>,
        filter: Filter,
        id: Option<&[u8]>,
        timeout: Duration,
    ) -> Result<Watch, FeedError> {
        let mut watch = Watch { has_list: false, ..Watch::with_list(node, filter, id) };
        let first = watch.first.replace(WatchEvent::Progress { unavailable: Vec::new() });
        if id.is_some() && first == Some(WatchEvent::Reset) {
            return Err(FeedError::Expired);
        }
        if id.is_some() {
            watch.check_cursors().await?;
        } else {
            watch.start_now(timeout).await?;
        }
        Ok(watch)
    }

    async fn start_now(&mut self, timeout: Duration) -> Result<(), FeedError> {
        let node = Rc::clone(&self.reader.node);
        // Only shards with new slots are asked again: a split can end in each round trip.
        let mut known = BTreeMap::new();
        let read = async |time_left| {
            self.reader.list_again(Slots::ALL);
            let asked = Vec::from_iter(self.reader.shards().filter(|one| !known.contains_key(one)));
            let states = states(&*node, asked.iter().copied(), time_left).await;
            let mut result = Ok(());
            for (shard, state) in asked.into_iter().zip(states) {
                match state {
                    Ok(state) => _ = known.insert(shard, state),
                    Err(failure) => result = result.and(Err(failure)),
                }
            }
            result
        };
        follow_slots(&*node, timeout, read).await?;
        for cursor in &mut self.reader.cursors {
            let state = &known[&(cursor.shard, cursor.slots)];
            cursor.position = state.position;
            cursor.clock = state.clock;
            cursor.listed = Listed::All;
        }
        Ok(())
    }

    /// A client must learn at the start that its id has expired. Otherwise, it would reconnect
    /// forever.
    async fn check_cursors(&mut self) -> Result<(), FeedError> {
        let node = Rc::clone(&self.reader.node);
        let shards = self.reader.shards().map(|(shard, _)| (shard, Slots::NONE));
        let states = states(&*node, shards, RESUME_TIME_MAX).await;
        for (at, state) in states.into_iter().enumerate() {
            let cursor = &self.cursors()[at];
            // The target of a migration reaches the position when it opens.
            let is_outside = |state: &ShardState| {
                cursor.position < state.oldest
                    || cursor.is_undone(state)
                    || (cursor.position > state.position && !state.is_migrating)
            };
            if cursor.listed != Listed::None
                && (state.as_ref().is_ok_and(is_outside) || node.is_dropped(cursor.shard))
            {
                return Err(FeedError::Expired);
            }
            if state.is_ok() {
                self.reader.trust(at);
            }
        }
        Ok(())
    }

    pub fn id(&self) -> Vec<u8> {
        self.reader.id()
    }

    pub fn cursors(&self) -> &[ShardCursor] {
        &self.reader.cursors
    }

    /// Waits for the next event. It is safe to drop the future.
    ///
    /// # Errors
    /// If a watch without a list has missed changes. It must not be used again.
    pub async fn next(&mut self) -> Result<WatchEvent, FeedError> {
        loop {
            if let Some(event) = self.try_next()? {
                return Ok(event);
            }
            let has_new_id = self.sent_sum != self.position_sum();
            let due = self.sent_at + if has_new_id { PROGRESS_AFTER } else { SILENCE_MAX };
            let unavailable = self.reader.failing_for(UNAVAILABLE_AFTER);
            if due <= self.reader.node.now() || unavailable != self.unavailable {
                self.unavailable.clone_from(&unavailable);
                self.first = Some(WatchEvent::Progress { unavailable });
            } else {
                self.reader.fetch(true, due).await;
            }
        }
    }

    /// The next event, if it has arrived.
    ///
    /// # Errors
    /// As for [`Watch::next`].
    pub fn try_next(&mut self) -> Result<Option<WatchEvent>, FeedError> {
        let event = match self.first.take() {
            Some(event) => event,
            None if self.has_expired => return Err(FeedError::Expired),
            None => match self.reader.take() {
                None => return Ok(None),
                Some(Item::Change(change)) => WatchEvent::Change(change),
                Some(Item::Synced) => WatchEvent::Synced,
                // The client's last id may be valid in a shard that the slots have left. It needs
                // the one that has expired.
                Some(Item::Expired(_)) if !self.has_list => {
                    self.has_expired = true;
                    WatchEvent::Progress { unavailable: Vec::new() }
                }
                Some(Item::Expired(_)) => {
                    self.reader.list_again(Slots::ALL);
                    WatchEvent::Reset
                }
            },
        };
        self.sent_at = self.reader.node.now();
        self.sent_sum = self.position_sum();
        Ok(Some(event))
    }

    fn position_sum(&self) -> u64 {
        self.cursors().iter().fold(0, |sum, cursor| sum.wrapping_add(cursor.position.0))
    }
}
