//! Subscribers of the ledger's channel. A message exists exactly if its transfer took effect. Each
//! subscriber gets them in the order of their rows and without gaps, until it is closed.

use super::Client;
use crate::calls::{Calls, MESSAGES};
use crate::checkers::Violation;
use crate::clients::history::Moment;
use crate::coverage::Capability;
use crate::feeds::Truth;
use flotilla_commands::{Message, SubscriptionKind};
use flotilla_protocol::watch::Position;
use flotilla_redis::{Subscriber, Subscribers};
use flotilla_types::{Purpose, Slots};
use std::future::poll_fn;
use std::rc::{Rc, Weak};

pub(super) const CHANNEL: &str = "ledger";

pub(in crate::calls) struct Subscription {
    confirmed: Moment,
    received: Vec<String>,
    /// Dropped when it is closed, or its process dies.
    subscriber: Weak<Subscriber>,
}

pub(super) fn payload(number: usize) -> String {
    format!("<{number}>")
}

pub(super) fn start(client: &Client) {
    let all = client.listener.service.shared().subscribers().clone();
    client.port.spawn(all.clone().run(client.port.clone()));
    for kind in [SubscriptionKind::Channel, SubscriptionKind::Pattern] {
        client.port.spawn(listen(client.listener.connect(), all.clone(), kind));
    }
}

async fn listen(client: Client, all: Subscribers, kind: SubscriptionKind) {
    let Client { port, calls, .. } = client;
    while !calls.is_ending.get() {
        port.sleep_up_to(3_000).await;
        let subscriber = Rc::new(all.add());
        if subscriber.subscribe(port.clone(), kind, &[CHANNEL.into()]).await.is_err() {
            continue;
        }
        let number = calls.subscriptions.borrow().len();
        calls.subscriptions.borrow_mut().push(Subscription {
            confirmed: calls.now.get(),
            received: Vec::new(),
            subscriber: Rc::downgrade(&subscriber),
        });
        while let Ok(delivery) = poll_fn(|cx| subscriber.poll_next(cx)).await {
            let message = delivery.message().payload.escape_ascii().to_string();
            calls.subscriptions.borrow_mut()[number].received.push(message);
            calls.note_use(Capability::Message);
            if port.below(30) == 0 {
                break;
            }
        }
    }
}

/// The messages that any replica has applied, in order, each with the time of that.
fn stored(truth: &Truth) -> Vec<(String, Moment)> {
    let mut messages = Vec::new();
    for (_, change, time) in truth.after(Slots::ALL, Position(0)) {
        if change.key.internal_name(Purpose::Message).is_some()
            && let Ok(message) = Message::decode(change.value.clone())
        {
            messages.push((message.payload.escape_ascii().to_string(), time));
        }
    }
    messages
}

/// Finds a subscriber that is still open, and lacks the last message.
pub(in crate::calls) fn find_late(calls: &Calls, truth: &Truth) -> Option<String> {
    let (last, time) = stored(truth).pop()?;
    let subscriptions = calls.subscriptions.borrow();
    let mut open = subscriptions.iter().filter(|one| one.subscriber.strong_count() > 0);
    let late = open.find(|one| one.confirmed < time && one.received.last() != Some(&last))?;
    Some(format!("a subscriber got {:?}, but not {last}", late.received))
}

pub(in crate::calls) fn check(calls: &Calls, truth: &Truth) -> Result<(), Violation> {
    let wrong = |detail| Err(Violation::new(MESSAGES, detail));
    let (messages, times): (Vec<String>, Vec<Moment>) = stored(truth).into_iter().unzip();
    let mut published = calls.ledger.borrow().published();
    if let Some(excess) = messages.iter().find(|message| !published.remove(*message)) {
        return wrong(format!("{excess} was sent twice, or without its commit"));
    }
    if !published.is_empty() {
        return wrong(format!("{published:?} were committed, but not sent"));
    }
    for Subscription { confirmed, received, .. } in calls.subscriptions.borrow().iter() {
        let latest_start = times.partition_point(|time| time <= confirmed);
        if !(0..=latest_start).any(|start| messages[start..].starts_with(received)) {
            let expected = &messages[latest_start..];
            return wrong(format!("a subscriber got {received:?} instead of {expected:?}"));
        }
    }
    Ok(())
}
