//! `XRESTORE`: rebuilds a stream from the items of an export.
//!
//! The commands of Redis cannot do this: none sets the times of a consumer, or makes an entry
//! pending that the stream no longer contains.

use super::id::NewId;
use super::{Stream, StreamId, number};
use crate::arguments::{Arguments, is, syntax_error};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::Key;

/// A part of a stream. Entries come before the state, and a group before its other items.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum StreamItem {
    Entry {
        id: StreamId,
        fields: Vec<(Bytes, Bytes)>,
    },
    State {
        last_id: StreamId,
        max_deleted_id: StreamId,
        entries_added: u64,
    },
    /// Replaces a group of that name, with its consumers and pending entries.
    Group {
        name: Bytes,
        last_id: StreamId,
        entries_read: Option<u64>,
    },
    Consumer {
        group: Bytes,
        name: Bytes,
        seen_ms: u64,
        active_ms: Option<u64>,
    },
    Pending {
        group: Bytes,
        id: StreamId,
        consumer: Bytes,
        delivered_ms: u64,
        deliveries: u64,
    },
}

/// The command that adds `items` to a stream, and creates it if necessary.
pub fn restore_command(key: &Bytes, items: &[StreamItem]) -> Vec<Bytes> {
    fn word(value: impl ToString) -> Bytes {
        value.to_string().into()
    }
    let optional = |number: Option<u64>| number.map_or(word(-1), word);
    let mut words = vec![word("XRESTORE"), key.clone()];
    for item in items.iter().cloned() {
        match item {
            StreamItem::Entry { id, fields } => {
                words.extend([word("ENTRY"), word(id), word(fields.len())]);
                words.extend(fields.into_iter().flat_map(<[Bytes; 2]>::from));
            }
            StreamItem::State { last_id, max_deleted_id, entries_added } => {
                words.extend([word("STATE"), word(last_id), word(max_deleted_id)]);
                words.push(word(entries_added));
            }
            StreamItem::Group { name, last_id, entries_read } => {
                words.extend([word("GROUP"), name, word(last_id), optional(entries_read)]);
            }
            StreamItem::Consumer { group, name, seen_ms, active_ms } => {
                words.extend([word("CONSUMER"), group, name, word(seen_ms), optional(active_ms)]);
            }
            StreamItem::Pending { group, id, consumer, delivered_ms, deliveries } => {
                words.extend([word("PENDING"), group, consumer, word(id)]);
                words.extend([delivered_ms, deliveries].map(word));
            }
        }
    }
    words
}

pub(super) fn xrestore(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let key = arguments.key()?;
    let mut stream = Stream::open(cx, &key)?.unwrap_or_else(|| Stream::new(&key));
    let mut words = &arguments.words[1..];
    while !words.is_empty() {
        words = restore_item(cx, &key, &mut stream, words)?;
    }
    let length = stream.len();
    stream.save(cx)?;
    Ok(number(length))
}

/// Returns the words after the first item.
fn restore_item<'a>(
    cx: &mut Context,
    key: &Key,
    stream: &mut Stream,
    words: &'a [Bytes],
) -> Result<&'a [Bytes], Stop> {
    let unsigned = |word: &Bytes| super::unsigned(word, "value is out of range, must be positive");
    let optional = |word: &Bytes| if is(word, "-1") { Ok(None) } else { unsigned(word).map(Some) };
    match words {
        [kind, id, count, rest @ ..] if is(kind, "entry") => {
            let id = StreamId::argument(id)?;
            let count = unsigned(count)? as usize;
            let (fields, rest) = rest.split_at_checked(2 * count).ok_or_else(syntax_error)?;
            let last = stream.state.last_id;
            if fields.is_empty() {
                return Err(Stop::error(format_args!("entry {id} has no fields")));
            }
            if id <= last {
                return Err(Stop::error(format_args!(
                    "entry {id} is not above the last id, {last}"
                )));
            }
            stream.append(cx, NewId::Exact(id), fields)?;
            Ok(rest)
        }
        [kind, last, max_deleted, added, rest @ ..] if is(kind, "state") => {
            let last = StreamId::argument(last)?;
            let max_deleted = StreamId::argument(max_deleted)?;
            let used = max_deleted.max(stream.state.last_id);
            if last < used {
                return Err(Stop::error(format_args!(
                    "the last id {last} is below the used id {used}"
                )));
            }
            stream.state.last_id = last;
            stream.state.max_deleted_id = max_deleted;
            stream.state.entries_added = unsigned(added)?.max(stream.len());
            Ok(rest)
        }
        [kind, name, last, read, rest @ ..] if is(kind, "group") => {
            stream.remove_group(cx, name)?;
            stream.create_group(cx, name, StreamId::argument(last)?, optional(read)?)?;
            Ok(rest)
        }
        [kind, group, name, seen, active, rest @ ..] if is(kind, "consumer") => {
            let group = stream.existing_group(cx, key, group)?;
            let mut consumer = stream.ensure_consumer(cx, &group, name)?;
            consumer.seen_ms = unsigned(seen)?;
            consumer.active_ms = optional(active)?;
            stream.put_consumer(cx, &group, &consumer)?;
            Ok(rest)
        }
        [kind, group, name, id, time, count, rest @ ..] if is(kind, "pending") => {
            let group = stream.existing_group(cx, key, group)?;
            let owner = stream.ensure_consumer(cx, &group, name)?;
            let pending = owner.pending(StreamId::argument(id)?, unsigned(time)?, unsigned(count)?);
            stream.put_pending(cx, &group, &pending)?;
            Ok(rest)
        }
        _ => Err(syntax_error().into()),
    }
}
