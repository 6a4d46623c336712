//! Commands that return entries: `XRANGE`, `XREVRANGE`, `XREAD` and `XREADGROUP`; also `XLEN`.
//!
//! A call never blocks. For `BLOCK`, the client's node repeats the command while its reply is null.

use super::groups::{Consumer, Group};
use super::{Entry, Stream, StreamId, now_ms, number};
use crate::arguments::{Arguments, integer, is, shown, syntax_error};
use crate::tree::{Direction, gather};
use crate::{Context, Stop};
use bytes::Bytes;
use flotilla_api::redis::Protocol;
use flotilla_api::redis::Value;
use flotilla_types::{Key, parse_integer};
use std::ops::Range;

/// A read without result updates its consumer at most this often. Each write wakes the other
/// blocked readers, so they would keep each other busy.
const SEEN_INTERVAL_MS: u64 = 1000;

/// The arguments of `XREAD` or `XREADGROUP`.
#[derive(Debug)]
pub struct StreamRead {
    /// 0 means no limit.
    pub block_ms: Option<u64>,
    /// The positions of the keys among the arguments. An id for each follows them.
    pub keys: Range<usize>,
    count: u64,
    reader: Option<Reader>,
    needs_ack: bool,
}

#[derive(Debug)]
struct Reader {
    group: Bytes,
    consumer: Bytes,
}

impl StreamRead {
    /// # Errors
    /// The reply to invalid options. Ids are checked when the command runs.
    pub fn parse(name: &str, words: &[Bytes]) -> Result<StreamRead, Value> {
        let is_for_group = name == "xreadgroup";
        let require_group = |option: &str| {
            if is_for_group {
                return Ok(());
            }
            Err(Value::error(format_args!(
                "The {option} option is only supported by XREADGROUP. You called XREAD instead."
            )))
        };
        let mut read = StreamRead {
            block_ms: None,
            keys: 0..0,
            count: u64::MAX,
            reader: None,
            needs_ack: true,
        };
        let mut rest = words;
        let streams = loop {
            rest = match rest {
                [option, _, ..] if is(option, "streams") => break &rest[1..],
                [option, timeout, rest @ ..] if is(option, "block") => {
                    read.block_ms = Some(parse_timeout(timeout)?);
                    rest
                }
                [option, count, rest @ ..] if is(option, "count") => {
                    let count = integer(count)?;
                    read.count = if count > 0 { count as u64 } else { u64::MAX };
                    rest
                }
                [option, group, consumer, rest @ ..] if is(option, "group") => {
                    require_group("GROUP")?;
                    read.reader = Some(Reader { group: group.clone(), consumer: consumer.clone() });
                    rest
                }
                [option, rest @ ..] if is(option, "noack") => {
                    require_group("NOACK")?;
                    read.needs_ack = false;
                    rest
                }
                _ => return Err(syntax_error()),
            };
        };
        if streams.len() % 2 == 1 {
            return Err(Value::error(format_args!(
                "Unbalanced '{name}' list of streams: for each stream key an ID or '{}' must be \
                 specified.",
                if is_for_group { '>' } else { '$' }
            )));
        }
        if is_for_group && read.reader.is_none() {
            return Err(Value::error("Missing GROUP option for XREADGROUP"));
        }
        read.keys = words.len() - streams.len()..words.len() - streams.len() / 2;
        Ok(read)
    }

    /// The consumer group of `XREADGROUP`.
    pub fn group(&self) -> Option<&[u8]> {
        self.reader.as_ref().map(|reader| &reader.group[..])
    }

    /// `None` leaves the stream out of the reply.
    fn read_alone(
        &self,
        cx: &mut Context,
        key: &Key,
        id: &[u8],
    ) -> Result<Option<Vec<Value>>, Stop> {
        let stream = Stream::open(cx, key)?.unwrap_or_else(|| Stream::new(key));
        let entries = match id {
            b"$" => Vec::new(),
            b"+" => Vec::from_iter(stream.last_entry(cx)?),
            b">" => {
                return Err(Stop::error(
                    "The > ID can be specified only when calling XREADGROUP using the GROUP \
                     <group> <consumer> option.",
                ));
            }
            _ => stream.entries_after(cx, StreamId::argument(id)?, self.count)?,
        };
        Ok((!entries.is_empty()).then(|| entries.into_iter().map(Entry::reply).collect()))
    }

    fn read_in_group(
        &self,
        cx: &mut Context,
        key: &Key,
        id: &[u8],
        reader: &Reader,
    ) -> Result<Option<Vec<Value>>, Stop> {
        let (mut stream, mut group) =
            Stream::open_with_group(cx, key, &reader.group, " in XREADGROUP with GROUP option")?;
        let mut consumer = stream.ensure_consumer(cx, &group, &reader.consumer)?;
        let entries = match id {
            b">" => self.deliver(cx, &mut stream, &mut group, &mut consumer)?,
            b"$" | b"+" => {
                return Err(Stop::error(format_args!(
                    "The {0} ID is meaningless in the context of XREADGROUP: you want to read the \
                     history of this consumer by specifying a proper ID, or use the > ID to get \
                     new messages. The {0} ID would just return an empty result set.",
                    shown(id)
                )));
            }
            _ => {
                Some(self.redeliver(cx, &mut stream, &group, &consumer, StreamId::argument(id)?)?)
            }
        };
        if entries.is_some() || now_ms(cx).saturating_sub(consumer.seen_ms) >= SEEN_INTERVAL_MS {
            consumer.seen_ms = now_ms(cx);
            stream.put_consumer(cx, &group, &consumer)?;
        }
        stream.save(cx)?;
        Ok(entries)
    }

    fn deliver(
        &self,
        cx: &mut Context,
        stream: &mut Stream,
        group: &mut Group,
        consumer: &mut Consumer,
    ) -> Result<Option<Vec<Value>>, Stop> {
        let entries = stream.entries_after(cx, group.last_id, self.count)?;
        if entries.is_empty() {
            return Ok(None);
        }
        let now_ms = now_ms(cx);
        let replies = gather(entries, |entry| {
            stream.advance(group, entry.id);
            if self.needs_ack {
                stream.put_pending(cx, group, &consumer.pending(entry.id, now_ms, 1))?;
                consumer.active_ms = Some(now_ms);
            }
            Ok(entry.reply())
        })?;
        stream.put_group(cx, group)?;
        Ok(Some(replies))
    }

    fn redeliver(
        &self,
        cx: &mut Context,
        stream: &mut Stream,
        group: &Group,
        consumer: &Consumer,
        after: StreamId,
    ) -> Result<Vec<Value>, Stop> {
        let Some(start) = after.next() else { return Ok(Vec::new()) };
        let ids = start..=StreamId::MAX;

        gather(stream.list_pending(cx, group, Some(consumer), ids, self.count)?, |mut pending| {
            let Some(entry) = stream.entry(cx, pending.id)? else {
                return Ok(Value::Array(vec![Value::bulk(pending.id), Value::NullArray]));
            };
            pending.delivered_ms = now_ms(cx);
            pending.deliveries = pending.deliveries.saturating_add(1);
            stream.put_pending(cx, group, &pending)?;
            Ok(entry.reply())
        })
    }
}

fn parse_timeout(word: &[u8]) -> Result<u64, Value> {
    let timeout = parse_integer(word)
        .ok_or_else(|| Value::error("timeout is not an integer or out of range"))?;
    u64::try_from(timeout).map_err(|_| Value::error("timeout is negative"))
}

/// Also `XREADGROUP`.
pub(super) fn xread(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let read = StreamRead::parse(arguments.name, arguments.words)?;
    let names = &arguments.words[read.keys.clone()];

    let results = gather(names.iter().zip(&arguments.words[read.keys.end..]), |(name, id)| {
        let key = arguments.key_of(name)?;
        let entries = match &read.reader {
            Some(reader) => read.read_in_group(cx, &key, id, reader)?,
            None => read.read_alone(cx, &key, id)?,
        };
        let Some(entries) = entries else { return Ok(None) };
        Ok(Some((Value::Bulk(name.clone()), Value::Array(entries))))
    })?;
    let streams: Vec<_> = results.into_iter().flatten().collect();
    Ok(match cx.protocol() {
        _ if streams.is_empty() => Value::NullArray,
        Protocol::Resp3 => Value::Pairs(streams),
        Protocol::Resp2 => {
            let pair = |(name, entries)| Value::Array(vec![name, entries]);
            Value::Array(streams.into_iter().map(pair).collect())
        }
    })
}

pub(super) fn xrange(
    cx: &mut Context,
    arguments: &Arguments,
    direction: Direction,
) -> Result<Value, Stop> {
    let words = arguments.words;
    let ids = match direction {
        Direction::Forward => StreamId::start(&words[1])?..=StreamId::end(&words[2])?,
        Direction::Backward => StreamId::start(&words[2])?..=StreamId::end(&words[1])?,
    };
    let mut count = u64::MAX;
    for option in words[3..].chunks(2) {
        match option {
            [name, value] if is(name, "count") => count = integer(value)?.max(0) as u64,
            _ => return Err(syntax_error().into()),
        }
    }
    let Some(stream) = Stream::open(cx, &arguments.key()?)? else {
        return Ok(Value::Array(Vec::new()));
    };
    if count == 0 {
        return Ok(Value::NullArray);
    }
    let ranks = direction.take(&mut stream.ranks(cx, ids)?, count);
    let entries = direction.order(stream.entries(cx, ranks)?);
    Ok(Value::Array(entries.into_iter().map(Entry::reply).collect()))
}

pub(super) fn xlen(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    Ok(number(Stream::open(cx, &arguments.key()?)?.map_or(0, |stream| stream.len())))
}
