//! Keyspace notifications. A watch knows changes, not commands, so there are only five events.

use flotilla_commands::{Message, SubscriptionKind};
use flotilla_protocol::watch::{ChangeKind, KeyChange};

/// Whether a subscription gets notifications. Others, such as the pattern `*`, must not cost the
/// node a watch of all keys.
pub fn gets_notifications(kind: SubscriptionKind, name: &[u8]) -> bool {
    kind != SubscriptionKind::ShardChannel && name.starts_with(b"__key")
}

/// The message on the channel of the key, and the one on the channel of the event.
pub(super) fn messages_for(change: &KeyChange) -> Option<[Message; 2]> {
    let event = match change.kind {
        ChangeKind::Create | ChangeKind::Update if change.tag.is_string() => "set",
        ChangeKind::Create | ChangeKind::Update => return None,
        ChangeKind::Deadline if change.deadline.is_some() => "expire",
        ChangeKind::Deadline => "persist",
        ChangeKind::Delete => "del",
        ChangeKind::Expire => "expired",
    };
    let database = change.key.space().number();
    let of_key = [format!("__keyspace@{database}__:").as_bytes(), change.key.as_bytes()].concat();
    let of_event = format!("__keyevent@{database}__:{event}");
    Some([
        Message { is_sharded: false, channel: of_key.into(), payload: event.into() },
        Message { is_sharded: false, channel: of_event.into(), payload: change.key.to_bytes() },
    ])
}
