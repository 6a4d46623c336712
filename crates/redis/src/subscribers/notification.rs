//! Turns the changes of keys into keyspace events and invalidations.
//!
//! A call surrounds its writes with a record of their events (decision 76). The events of other
//! writes follow from the kind of the change.

use flotilla_commands::{Event, EventRecord, Message, SubscriptionKind};
use flotilla_protocol::watch::{ChangeKind, KeyChange};
use flotilla_types::wire::DecodeError;
use flotilla_types::{EventClasses, Key, Purpose};
use std::collections::BTreeMap;

/// The records of the commits that the watch has read in part: at most one commit for each shard.
#[derive(Default)]
pub(super) struct OpenRecords {
    by_subject: BTreeMap<Key, EventRecord>,
    /// By the key of the record's row.
    subjects: BTreeMap<Key, Key>,
}

/// What one change means for clients.
pub(super) struct Notice {
    pub(super) key: Key,
    pub(super) events: Vec<Event>,
    /// False if it only has the events of earlier changes.
    pub(super) is_write: bool,
    /// See [`EventRecord::signer`].
    pub(super) signer: Option<u64>,
}

/// Whether a subscription gets notifications. Others, such as the pattern `*`, must not cost the
/// node a watch of all keys.
pub fn gets_notifications(kind: SubscriptionKind, name: &[u8]) -> bool {
    kind != SubscriptionKind::ShardChannel && name.starts_with(b"__key")
}

impl OpenRecords {
    /// `is_configured`: the cluster has the setting `notify-keyspace-events`.
    pub(super) fn read(
        &mut self,
        change: KeyChange,
        is_configured: bool,
    ) -> Result<Option<Notice>, DecodeError> {
        if !change.key.space().is_internal() {
            return Ok(Some(self.read_write(&change, is_configured)));
        }
        if change.key.internal_name(Purpose::Events).is_none() {
            return Ok(None);
        }
        if !change.kind.removes() {
            let record = EventRecord::decode(change.value)?;
            self.subjects.insert(change.key.unshared(), record.key.clone());
            self.by_subject.insert(record.key.clone(), record);
            return Ok(None);
        }
        let record = self.subjects.remove(&change.key).and_then(|key| self.by_subject.remove(&key));
        Ok(record.filter(|_| is_configured).map(|EventRecord { key, events, signer }| Notice {
            key,
            events,
            is_write: false,
            signer,
        }))
    }

    fn read_write(&self, change: &KeyChange, is_configured: bool) -> Notice {
        // A commit may replace an expired row, of which its calls know nothing.
        let record = self.by_subject.get(&change.key).filter(|_| change.kind != ChangeKind::Expire);
        let mut events = Vec::new();
        if change.kind == ChangeKind::Create {
            events.push(Event::NEW_KEY);
        }
        match change.kind {
            _ if is_configured && record.is_some() => {}
            ChangeKind::Create | ChangeKind::Update if !change.tag.is_string() => {}
            ChangeKind::Create | ChangeKind::Update => {
                events.push(Event::SET);
                events
                    .extend((is_configured && change.deadline.is_some()).then_some(Event::EXPIRE));
            }
            ChangeKind::Deadline if change.deadline.is_some() => events.push(Event::EXPIRE),
            ChangeKind::Deadline => events.push(Event::PERSIST),
            ChangeKind::Delete => events.push(Event::DEL),
            ChangeKind::Expire => events.push(Event::EXPIRED),
        }
        let signer = record.and_then(|record| record.signer);
        Notice { key: change.key.unshared(), events, is_write: true, signer }
    }
}

impl Notice {
    /// For each event, the message on the channel of the key, and that on the event's channel.
    pub(super) fn messages(&self, wanted: EventClasses) -> impl Iterator<Item = Message> {
        let database = self.key.space().number();
        let events = self.events.iter().filter(move |event| wanted.intersects(event.classes));
        events.flat_map(move |Event { name, .. }| {
            let of_key = wanted.contains(EventClasses::KEYSPACE).then(|| {
                let prefix = format!("__keyspace@{database}__:");
                let channel = [prefix.as_bytes(), self.key.as_bytes()].concat().into();
                Message { is_sharded: false, channel, payload: name.to_string().into() }
            });
            let of_event = wanted.contains(EventClasses::KEYEVENT).then(|| {
                let channel = format!("__keyevent@{database}__:{name}").into();
                Message { is_sharded: false, channel, payload: self.key.to_bytes() }
            });
            of_key.into_iter().chain(of_event)
        })
    }
}
