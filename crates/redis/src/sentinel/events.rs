//! The subscriptions of one connection. Its messages are the difference between the directory and
//! what the connection has seen, so a slow subscriber needs no queue.

use super::queries::View;
use crate::info_text::{host_and_port, long_id};
use bytes::Bytes;
use flotilla_api::redis::{Pattern, Value};
use flotilla_commands::SubscriptionKind;
use flotilla_types::IdMap;
use flotilla_types::{IdSet, NodeId};
use std::collections::BTreeSet;

const SUBSCRIPTIONS_MAX: usize = 64;
const NAME_BYTES_MAX: usize = 64;

#[derive(Default)]
pub(super) struct Subscriber {
    subscriptions: BTreeSet<(SubscriptionKind, Bytes)>,
    /// The host and port of the client's node, as messages show them.
    master: Option<String>,
    live_sentinels: IdSet<NodeId>,
    /// Whether each replica serves.
    replicas: IdMap<NodeId, bool>,
}

impl Subscriber {
    pub(super) fn is_subscribed(&self) -> bool {
        !self.subscriptions.is_empty()
    }

    pub(super) fn subscribe(
        &mut self,
        kind: SubscriptionKind,
        names: &[Bytes],
    ) -> Result<Vec<Value>, Value> {
        let has_long_name = names.iter().any(|name| name.len() > NAME_BYTES_MAX);
        if has_long_name || self.subscriptions.len() + names.len() > SUBSCRIPTIONS_MAX {
            return Err(Value::error(format_args!(
                "a Sentinel allows {SUBSCRIPTIONS_MAX} subscriptions per connection, with names \
                 of up to {NAME_BYTES_MAX} bytes"
            )));
        }
        let mut replies = Vec::new();
        for name in names {
            // The name shares its memory with the whole command.
            self.subscriptions.insert((kind, Bytes::copy_from_slice(name)));
            replies.push(self.confirm("subscribe", kind, Value::Bulk(name.clone())));
        }
        Ok(replies)
    }

    pub(super) fn unsubscribe(
        &mut self,
        kind: SubscriptionKind,
        mut names: Vec<Bytes>,
    ) -> Vec<Value> {
        if names.is_empty() {
            let of_kind = self.subscriptions.iter().filter(|(own, _)| *own == kind);
            names.extend(of_kind.map(|(_, name)| name.clone()));
        }
        if names.is_empty() {
            return vec![self.confirm("unsubscribe", kind, Value::Null)];
        }
        let mut replies = Vec::new();
        for name in names {
            self.subscriptions.remove(&(kind, name.clone()));
            replies.push(self.confirm("unsubscribe", kind, Value::Bulk(name)));
        }
        replies
    }

    /// The messages about all changes since the last call.
    pub(super) fn catch_up(&mut self, view: &View<'_>) -> Vec<Value> {
        let mut messages = Vec::new();
        let Some(master) = view.master else { return messages };
        let name = view.master_name();
        let new = spaced(&master.address);
        if let Some(old) = self.master.replace(new.clone())
            && old != new
        {
            // node-redis reacts only to the first of these.
            messages.extend(self.deliver("+sdown", &format!("master {name} {old}")));
            messages.extend(self.deliver("+switch-master", &format!("{name} {old} {new}")));
        }
        let known = std::mem::take(&mut self.replicas);
        for (replica, serves) in view.replicas() {
            self.replicas.insert(replica.node, serves);
            let channel = match (known.get(&replica.node), serves) {
                (None, true) => "+slave",
                (Some(true), false) => "+sdown",
                (Some(false), true) => "-sdown",
                _ => continue,
            };
            let address = &replica.redis_address;
            let text = format!("slave {address} {} @ {name} {new}", spaced(address));
            messages.extend(self.deliver(channel, &text));
        }
        let known = std::mem::take(&mut self.live_sentinels);
        for peer in view.directory.live_peers() {
            self.live_sentinels.insert(peer.node);
            if !known.contains(&peer.node) {
                let id = long_id(peer.node);
                let address = spaced(&peer.sentinel_address);
                let text = format!("sentinel {id} {address} @ {name} {new}");
                messages.extend(self.deliver("+sentinel", &text));
            }
        }
        messages
    }

    fn confirm(&self, verb: &str, kind: SubscriptionKind, name: Value) -> Value {
        let prefix = if kind == SubscriptionKind::Pattern { "p" } else { "" };
        let count = Value::Integer(self.subscriptions.len() as i64);
        Value::Push(vec![Value::bulk(format_args!("{prefix}{verb}")), name, count])
    }

    /// One message for each subscription that matches the channel.
    fn deliver(&self, channel: &str, text: &str) -> impl Iterator<Item = Value> {
        let matches = |pattern: Pattern| pattern.matches(channel.as_bytes());
        self.subscriptions.iter().filter_map(move |(kind, name)| {
            let mut items = match kind {
                SubscriptionKind::Channel if name == channel => vec![Value::bulk("message")],
                SubscriptionKind::Pattern if Pattern::parse(name).is_ok_and(matches) => {
                    vec![Value::bulk("pmessage"), Value::Bulk(name.clone())]
                }
                _ => return None,
            };
            items.extend([Value::bulk(channel), Value::bulk(text)]);
            Some(Value::Push(items))
        })
    }
}

fn spaced(address: &str) -> String {
    let (host, port) = host_and_port(address);
    format!("{host} {port}")
}
