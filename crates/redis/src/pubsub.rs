//! The subscriptions of a connection, and `PUBSUB`. [`crate::Subscribers`] receives the messages.

use crate::replies::{PIECE_BYTES, Replies};
use crate::{Census, Delivery, Session, Subscriber, User, gets_notifications};
use SubscriptionKind::{Channel, Pattern as ByPattern, ShardChannel};
use bytes::Bytes;
use flotilla_api::redis::{Pattern, Value};
use flotilla_commands::{Command, Flags, Parsed, PubSubCommand, SubscriptionKind};
use flotilla_gateway::requests;
use flotilla_types::{DatabaseSet, Feature, KeyAccess, Pool, Rights};
use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

/// How long `PUBSUB` waits for other nodes.
const CENSUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The reply to a subscription with a name of usual length.
const CONFIRMATION_BYTES: usize = 128;

#[derive(Default)]
pub(crate) struct Subscriptions {
    /// `None` until the first subscription, so that other connections never take the shared lock.
    subscriber: Option<Subscriber>,
    /// By kind.
    counts: [usize; 3],
    /// Whether the last command has subscribed, and had arrived together with the next one. Such
    /// commands share one round trip. Otherwise, publishers would overtake a long pipeline of them.
    is_in_series: bool,
}

/// Without prefixes of their own, channels have the rights of keys, and notifications are filtered
/// instead. Lists are always filtered.
pub(crate) fn is_allowed(call: &PubSubCommand, rights: &Rights) -> bool {
    let may_read = |channel: &Bytes| rights.allows_channel(KeyAccess::Read, channel);
    let may_match = |pattern: Pattern| rights.allows_names(KeyAccess::Read, &pattern.range());
    match call {
        PubSubCommand::Subscribe(kind, names) => names.iter().all(|name| match kind {
            // Redis compares a pattern with the user's patterns as text.
            ByPattern if let Some(prefixes) = &rights.channels => {
                let start = name.strip_suffix(b"*");
                prefixes.iter().any(|prefix| prefix.is_empty() || start == Some(prefix))
            }
            _ if rights.channels.is_none() && is_filtered(*kind, name) => true,
            ByPattern => Pattern::parse(name).is_ok_and(may_match),
            Channel | ShardChannel => may_read(name),
        }),
        PubSubCommand::CountSubscribers(_, channels) => channels.iter().all(may_read),
        PubSubCommand::Unsubscribe(..)
        | PubSubCommand::ListChannels(..)
        | PubSubCommand::CountPatterns => true,
    }
}

/// Any user may have such a subscription, and gets only the messages about keys that it may read.
fn is_filtered(kind: SubscriptionKind, name: &Bytes) -> bool {
    gets_notifications(kind, name) || (kind == Channel && name == crate::tracking::CHANNEL)
}

/// In RESP2, a subscriber could not tell most replies from messages.
pub(crate) fn restrict(command: &Command, words: &[Bytes], call: Parsed) -> Result<Parsed, Value> {
    if !command.has(Flags::WHILE_SUBSCRIBED) {
        return Err(Value::error(format_args!(
            "Can't execute '{}': only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
             allowed in this context",
            command.name
        )));
    }
    if command.has(Flags::PING) && words.len() <= 2 {
        let text = Value::Bulk(words.get(1).cloned().unwrap_or_default());
        return Ok(Parsed::Reply(Value::Array(vec![Value::bulk("pong"), text])));
    }
    Ok(call)
}

impl Subscriptions {
    pub(crate) fn count(&self, kind: SubscriptionKind) -> usize {
        self.counts[kind as usize]
    }

    pub(crate) fn end_series(&mut self) {
        self.is_in_series = false;
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.counts == [0; 3]
    }

    /// The next message for [`Replies::push_message`]. `None` ends the connection.
    pub(crate) fn poll_push(
        &self,
        cx: &mut Context<'_>,
        user: &mut dyn User,
        unread: &Pool,
    ) -> Poll<Option<Value>> {
        let Some(subscriber) = &self.subscriber else { return Poll::Pending };
        let reason = loop {
            let delivery = match ready!(subscriber.poll_next(cx)) {
                Ok(delivery) => delivery,
                Err(closed) => break closed.reason(),
            };
            let rights = user.rights();
            if let Some(rights) = rights {
                subscriber.confine(rights.databases);
            }
            match rights {
                Some(rights) if delivery.is_foreign_to(rights) => {}
                Some(rights) if delivery.is_visible_with(rights) => {
                    return Poll::Ready(Some(push_of(&delivery, unread)));
                }
                Some(_) if is_filtered(delivery.kind(), delivery.name()) => {}
                _ => break "its user may no longer read a channel",
            }
        };
        tracing::warn!(user = user.name(), "closing a Redis subscriber: {reason}");
        Poll::Ready(None)
    }

    /// Notes the new number of subscriptions of a kind, and returns the reply that reports it.
    fn confirm(&mut self, verb: &str, kind: SubscriptionKind, name: Value, count: usize) -> Value {
        self.counts[kind as usize] = count;
        let (prefix, total) = match kind {
            Channel => ("", count + self.count(ByPattern)),
            ByPattern => ("p", count + self.count(Channel)),
            ShardChannel => ("s", count),
        };
        let verb = Value::bulk(format_args!("{prefix}{verb}"));
        Value::Push(vec![verb, name, Value::Integer(total as i64)])
    }
}

impl Session<'_> {
    /// Appends the replies. A change of subscriptions has one for each name.
    pub(crate) async fn run_pubsub(
        &mut self,
        call: PubSubCommand,
        replies: &mut Replies,
    ) -> Result<(), Value> {
        let reply = match call {
            PubSubCommand::Subscribe(kind, names) => {
                return self.subscribe(kind, names, replies).await;
            }
            PubSubCommand::Unsubscribe(kind, names) => {
                self.unsubscribe(kind, names, replies);
                return Ok(());
            }
            PubSubCommand::ListChannels(kind, pattern) => {
                let found =
                    self.ask_all_nodes(Census::WithPrefix(kind, pattern.range().start)).await?;
                let rights = self.user.rights().cloned().unwrap_or_default();
                let is_listed = |name: &Bytes| {
                    rights.allows_channel(KeyAccess::Read, name) && pattern.matches(name)
                };
                Value::Array(found.into_keys().filter(is_listed).map(Value::Bulk).collect())
            }
            PubSubCommand::CountSubscribers(kind, names) => {
                let found = self.ask_all_nodes(Census::Named(kind, names.clone())).await?;
                let with_count = |name| {
                    let count = found.get(&name).copied().unwrap_or(0);
                    [Value::Bulk(name), Value::Integer(count as i64)]
                };
                Value::Array(names.into_iter().flat_map(with_count).collect())
            }
            PubSubCommand::CountPatterns => {
                let found = self.ask_all_nodes(Census::WithPrefix(ByPattern, Bytes::new())).await?;
                Value::Integer(found.len() as i64)
            }
        };
        replies.push(self.service.admit_reply(reply)?, self.protocol);
        Ok(())
    }

    /// Whether further commands run although these replies are unsent. Some clients subscribe
    /// thousands of times before they read, and would miss messages if these commands waited.
    pub(crate) fn may_subscribe_unread(&self, unsent_bytes: usize) -> bool {
        let subscriptions: usize = self.subscriptions.counts.iter().sum();
        unsent_bytes <= subscriptions * CONFIRMATION_BYTES && !self.service.unread().is_crowded()
    }

    /// Appends the messages that have arrived, as far as they fit into the connection's memory.
    pub(crate) fn push_arrived(&mut self, replies: &mut Replies) {
        let mut cx = Context::from_waker(Waker::noop());
        while !self.has_ended && replies.counted_bytes() < self.service.reply_share() {
            match self.subscriptions.poll_push(&mut cx, &mut *self.user, self.service.unread()) {
                Poll::Ready(Some(push)) => replies.push_message(push, self.protocol),
                Poll::Ready(None) => self.has_ended = true,
                Poll::Pending => return,
            }
        }
    }

    async fn subscribe(
        &mut self,
        kind: SubscriptionKind,
        names: Vec<Bytes>,
        replies: &mut Replies,
    ) -> Result<(), Value> {
        self.offer_as_redirect_target();
        let service = self.service;
        let databases = self.user_databases();
        let own = &mut self.subscriptions;
        let subscriber = own.subscriber.get_or_insert_with(|| service.shared.subscribers().add());
        subscriber.select(self.database);
        subscriber.confine(databases);
        self.tools.note_subscriber(subscriber.probe());
        let counts = if std::mem::take(&mut own.is_in_series)
            && let Some(counts) = subscriber.subscribe_with_last(kind, &names)
        {
            counts
        } else {
            let subscribed = subscriber.subscribe(service.node.clone(), kind, &names).await;
            subscribed.map_err(|failure| service.failure_reply(failure))?
        };
        own.is_in_series = true;
        for (name, count) in names.into_iter().zip(counts) {
            replies.push(own.confirm("subscribe", kind, Value::Bulk(name), count), self.protocol);
        }
        Ok(())
    }

    fn unsubscribe(&mut self, kind: SubscriptionKind, names: Vec<Bytes>, replies: &mut Replies) {
        let own = &mut self.subscriptions;
        let subscriber =
            own.subscriber.get_or_insert_with(|| self.service.shared.subscribers().add());
        let names = if names.is_empty() { subscriber.names(kind) } else { names };
        let counts = subscriber.unsubscribe(kind, &names);
        if names.is_empty() {
            replies.push(own.confirm("unsubscribe", kind, Value::Null, 0), self.protocol);
        }
        for (name, count) in names.into_iter().zip(counts) {
            replies.push(own.confirm("unsubscribe", kind, Value::Bulk(name), count), self.protocol);
        }
    }

    async fn ask_all_nodes(&mut self, census: Census) -> Result<BTreeMap<Bytes, u64>, Value> {
        let service = self.service;
        let has_databases = service.node.allows(Feature::MessageDatabases);
        let databases = if has_databases { self.user_databases() } else { DatabaseSet::ALL };
        let request = requests::ask_all_nodes(census.question(databases));
        let answers = request.send(&*service.node, CENSUS_TIMEOUT).await;
        let answers = answers.map_err(|failure| service.failure_reply(failure))?;
        Census::add_up(answers).map_err(Value::error)
    }

    fn user_databases(&mut self) -> DatabaseSet {
        self.user.rights().map_or(DatabaseSet::of(&[]), |rights| rights.databases)
    }
}

fn push_of(delivery: &Delivery, unread: &Pool) -> Value {
    let word = |text: &'static str| Value::Bulk(text.into());
    let channel = Value::Bulk(delivery.message().channel.clone());
    let payload = Value::Bulk(delivery.shared_payload(|payload| match payload.len() {
        ..PIECE_BYTES => payload,
        bytes => unread.charge(bytes).attach(payload),
    }));
    Value::Push(match delivery.kind() {
        Channel => vec![word("message"), channel, payload],
        ShardChannel => vec![word("smessage"), channel, payload],
        ByPattern => vec![word("pmessage"), Value::Bulk(delivery.name().clone()), channel, payload],
    })
}
