//! Commands on pending entries: `XACK`, `XPENDING`, `XCLAIM` and `XAUTOCLAIM`.

use super::groups::{Consumer, Group, Pending};
use super::{Stream, StreamId, now_ms, number};
use crate::arguments::{Arguments, integer, is, shown, syntax_error};
use crate::tree::gather;
use crate::{Context, Stop, reply_bytes};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::parse_integer;

const AUTOCLAIM_COUNT_DEFAULT: u64 = 100;
const AUTOCLAIM_COUNT_MAX: i64 = i64::MAX / 16;
/// `XAUTOCLAIM` examines this many pending entries for each that it may claim.
const AUTOCLAIM_ATTEMPTS: u64 = 10;
/// `XPENDING` with `IDLE` examines this many at a time.
const IDLE_BATCH: u64 = 1000;

pub(super) fn xack(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let Some(mut stream) = Stream::open(cx, &arguments.key()?)? else { return Ok(number(0)) };
    let Some(group) = stream.group(cx, &arguments.words[1])? else { return Ok(number(0)) };
    let removed = gather(&arguments.words[2..], |word| {
        stream.remove_pending(cx, &group, StreamId::argument(word)?)
    })?;
    stream.save(cx)?;
    Ok(number(removed.into_iter().map(u64::from).sum()))
}

pub(super) fn xpending(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let open =
        |cx: &mut Context| Stream::open_with_group(cx, &arguments.key()?, &arguments.words[1], "");
    let (idle_ms_min, rest) = match &arguments.words[2..] {
        [] => return open(cx).and_then(|(stream, group)| summarize(cx, &stream, &group)),
        rest if !(3..=6).contains(&rest.len()) => return Err(syntax_error().into()),
        [option, idle, rest @ ..] if is(option, "idle") => (integer(idle)?.max(0) as u64, rest),
        rest => (0, rest),
    };
    let [start, end, count, owner @ ..] = rest else { return Err(syntax_error().into()) };
    let count = integer(count)?.max(0) as usize;
    let mut next = Some(StreamId::start(start)?);
    let end = StreamId::end(end)?;
    let (stream, group) = open(cx)?;
    let owner = match owner.first().map(|name| stream.consumer(cx, &group, name)).transpose()? {
        Some(None) => return Ok(Value::Array(Vec::new())),
        owner => owner.flatten(),
    };
    let now_ms = now_ms(cx);
    let batch_size = if idle_ms_min == 0 { count as u64 } else { IDLE_BATCH };
    let mut rows = Vec::new();
    while let Some(start) = next
        && rows.len() < count
    {
        let batch = cx.step_with_pages(|cx| {
            stream.list_pending(cx, &group, owner.as_ref(), start..=end, batch_size)
        })?;
        next = batch.last().and_then(|last| last.id.next()).filter(|next| *next > start);
        let idle = batch.iter().filter(|pending| pending.idle_ms(now_ms) >= idle_ms_min);
        for pending in idle.take(count - rows.len()) {
            let row = Value::Array(vec![
                Value::bulk(pending.id),
                Value::Bulk(pending.consumer.clone()),
                number(pending.idle_ms(now_ms)),
                number(pending.deliveries),
            ]);
            cx.hold(reply_bytes(&row))?;
            rows.push(row);
        }
    }
    Ok(Value::Array(rows))
}

fn summarize(cx: &mut Context, stream: &Stream, group: &Group) -> Result<Value, Stop> {
    let Some([lowest, highest]) = stream.pending_bounds(cx, group)? else {
        return Ok(Value::Array(vec![number(0), Value::Null, Value::Null, Value::NullArray]));
    };
    let owners = gather(stream.consumers(cx, group)?, |consumer| {
        let count = stream.pending_count(cx, group, Some(&consumer))?;
        Ok((count > 0).then(|| Value::Array(vec![Value::Bulk(consumer.name), Value::bulk(count)])))
    })?;
    Ok(Value::Array(vec![
        number(stream.pending_count(cx, group, None)?),
        Value::bulk(lowest),
        Value::bulk(highest),
        Value::Array(owners.into_iter().flatten().collect()),
    ]))
}

/// The options of both commands that claim.
#[derive(Default)]
struct Claim {
    now_ms: u64,
    idle_ms_min: u64,
    delivered_ms: Option<u64>,
    deliveries: Option<u64>,
    is_forced: bool,
    returns_only_ids: bool,
    last_id: StreamId,
}

impl Claim {
    fn new(cx: &mut Context, arguments: &Arguments) -> Result<Claim, Stop> {
        let idle = parse_integer(&arguments.words[3]).ok_or_else(|| {
            let name = arguments.name.to_uppercase();
            Stop::error(format_args!("Invalid min-idle-time argument for {name}"))
        })?;
        Ok(Claim { now_ms: now_ms(cx), idle_ms_min: idle.max(0) as u64, ..Claim::default() })
    }

    fn parse_options(&mut self, words: &[Bytes]) -> Result<(), Value> {
        let mut words = words.iter();
        while let Some(option) = words.next() {
            let name = shown(option).to_ascii_uppercase();
            let unknown =
                || Value::error(format_args!("Unrecognized XCLAIM option '{}'", shown(option)));
            let invalid =
                || Value::error(format_args!("Invalid {name} option argument for XCLAIM"));
            // A negative number selects the default.
            let mut unsigned = || {
                let value = parse_integer(words.next().ok_or_else(unknown)?);
                value.map(|value| u64::try_from(value).ok()).ok_or_else(invalid)
            };
            match name.as_str() {
                "FORCE" => self.is_forced = true,
                "JUSTID" => self.returns_only_ids = true,
                "IDLE" => {
                    self.delivered_ms = unsigned()?.and_then(|ms| self.now_ms.checked_sub(ms))
                }
                "TIME" => self.delivered_ms = unsigned()?.filter(|ms| *ms <= self.now_ms),
                "RETRYCOUNT" => self.deliveries = unsigned()?,
                "LASTID" => self.last_id = StreamId::argument(words.next().ok_or_else(unknown)?)?,
                _ => return Err(unknown()),
            }
        }
        Ok(())
    }

    fn is_due(&self, pending: &Pending) -> bool {
        pending.idle_ms(self.now_ms) >= self.idle_ms_min
    }

    /// The new state of an entry with `deliveries` earlier deliveries.
    fn transfer(&self, id: StreamId, deliveries: u64, to: &mut Consumer) -> Pending {
        to.active_ms = Some(self.now_ms);
        let counted = deliveries.saturating_add(u64::from(!self.returns_only_ids));
        to.pending(id, self.delivered_ms.unwrap_or(self.now_ms), self.deliveries.unwrap_or(counted))
    }

    fn reply(&self, cx: &mut Context, stream: &Stream, id: StreamId) -> Result<Value, Stop> {
        if self.returns_only_ids {
            return Ok(Value::bulk(id));
        }
        let entry = stream.intact(stream.entry(cx, id)?)?;
        Ok(entry.reply())
    }
}

pub(super) fn xclaim(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let words = arguments.words;
    let (mut stream, mut group) = Stream::open_with_group(cx, &arguments.key()?, &words[1], "")?;
    let mut claim = Claim::new(cx, arguments)?;
    let ids: Vec<StreamId> = words[4..].iter().map_while(|word| StreamId::parse(word)).collect();
    claim.parse_options(&words[4 + ids.len()..])?;
    if claim.last_id > group.last_id {
        group.last_id = claim.last_id;
        stream.put_group(cx, &group)?;
    }
    let mut consumer = stream.ensure_consumer(cx, &group, &words[2])?;
    let claimed = gather(ids, |id| {
        if !stream.contains(cx, id)? {
            stream.remove_pending(cx, &group, id)?;
            return Ok(None);
        }
        let deliveries = match stream.pending(cx, &group, id)? {
            Some(pending) if claim.is_due(&pending) => pending.deliveries,
            None if claim.is_forced => 1,
            _ => return Ok(None),
        };
        stream.put_pending(cx, &group, &claim.transfer(id, deliveries, &mut consumer))?;
        claim.reply(cx, &stream, id).map(Some)
    })?;
    consumer.seen_ms = claim.now_ms;
    stream.put_consumer(cx, &group, &consumer)?;
    stream.save(cx)?;
    Ok(Value::Array(claimed.into_iter().flatten().collect()))
}

pub(super) fn xautoclaim(cx: &mut Context, arguments: &Arguments) -> Result<Value, Stop> {
    let words = arguments.words;
    let mut claim = Claim::new(cx, arguments)?;
    let ids = StreamId::start(&words[4])?..=StreamId::MAX;
    let mut count = AUTOCLAIM_COUNT_DEFAULT;
    let mut options = words[5..].iter();
    while let Some(option) = options.next() {
        if is(option, "justid") {
            claim.returns_only_ids = true;
        } else if is(option, "count") {
            count = match parse_integer(options.next().ok_or_else(syntax_error)?) {
                Some(count @ 1..=AUTOCLAIM_COUNT_MAX) => count as u64,
                _ => return Err(Stop::error("COUNT must be > 0")),
            };
        } else {
            return Err(syntax_error().into());
        }
    }
    let (mut stream, group) = Stream::open_with_group(cx, &arguments.key()?, &words[1], "")?;
    let mut consumer = stream.ensure_consumer(cx, &group, &words[2])?;
    let attempts = count * AUTOCLAIM_ATTEMPTS;
    // One more is the cursor.
    let candidates = stream.list_pending(cx, &group, None, ids, attempts + 1)?;
    let mut examined = 0;
    let mut claimed = Vec::new();
    let mut deleted = Vec::new();
    gather(candidates.iter().take(attempts as usize), |pending| {
        if (claimed.len() + deleted.len()) as u64 == count {
            return Ok(());
        }
        examined += 1;
        if !stream.contains(cx, pending.id)? {
            deleted.push(Value::bulk(pending.id));
            stream.remove_pending(cx, &group, pending.id)?;
        } else if claim.is_due(pending) {
            claimed.push(pending.id);
            let pending = claim.transfer(pending.id, pending.deliveries, &mut consumer);
            stream.put_pending(cx, &group, &pending)?;
        }
        Ok(())
    })?;
    let claimed = gather(claimed, |id| claim.reply(cx, &stream, id))?;
    consumer.seen_ms = claim.now_ms;
    stream.put_consumer(cx, &group, &consumer)?;
    stream.save(cx)?;
    let cursor = candidates.get(examined).map_or(StreamId::ZERO, |next| next.id);
    Ok(Value::Array(vec![Value::bulk(cursor), Value::Array(claimed), Value::Array(deleted)]))
}
