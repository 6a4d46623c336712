//! Commands for all keys of a database. They see each shard at its own moment.
//!
//! `SCAN` reads one shard after the other, each in key order. Its cursor has the first slot of the
//! shard, and a number for which the shard's leader knows the last slot and key. Without them,
//! these slots are read again. So keys may repeat, but none is missed.

mod random_key;

use crate::Service;
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_api::redis::{OUTCOME_UNKNOWN, Pattern, Value};
use flotilla_commands::KeyspaceCommand;
use flotilla_gateway::ranges::{self, KeyPages, PAGE_KEYS_MAX, TimeLimit};
use flotilla_gateway::{Gateway, requests};
use flotilla_protocol::request::Failure;
use flotilla_protocol::scan::{ITEM_BYTES, ScanItem};
use flotilla_protocol::transaction::CURSOR_BITS;
use flotilla_search::Definition;
use flotilla_types::{
    Key, KeyRange, Purpose, Rng, SLOT_COUNT, ShardId, Slot, Slots, Space, ValueType,
};
use random_key::Sampler;

const TIME_LIMIT: TimeLimit = TimeLimit::PerRequest(TIMEOUT_DEFAULT);
/// A higher `COUNT` of `SCAN` has no effect.
const SCAN_KEYS_MAX: u64 = 10_000;
const SCAN_BYTES_MAX: usize = 1 << 20;

/// Other tasks run after a pattern was compared with this many bytes of keys.
const MATCHED_BYTES_MAX: usize = 8 << 10;

/// The keys that `KEYS` or `SCAN` returns.
struct Selection {
    database: Space,
    pattern: Pattern,
    value_type: Option<ValueType>,
}

impl Selection {
    fn range(&self) -> KeyRange {
        self.pattern.range().in_space(self.database)
    }

    fn contains(&self, item: &ScanItem) -> bool {
        self.value_type.is_none_or(|own| own == item.tag.value_type)
            && self.pattern.matches(item.key.as_bytes())
    }
}

pub(crate) async fn run(
    call: KeyspaceCommand,
    database: Space,
    service: &Service,
) -> Result<Value, Value> {
    let reply = match call {
        KeyspaceCommand::Keys(pattern) => {
            keys(&Selection { database, pattern, value_type: None }, service).await
        }
        KeyspaceCommand::Scan { cursor, pattern, count, value_type } => {
            let selection = Selection { database, pattern, value_type };
            let mut found = Vec::new();
            let next =
                scan(cursor, &selection, count.min(SCAN_KEYS_MAX), &mut found, service).await;
            next.map(|next| Value::Array(vec![Value::bulk(next), Value::Array(found)]))
        }
        KeyspaceCommand::RandomKey => random_key(database, service).await,
        KeyspaceCommand::Count => count(database, service).await,
        KeyspaceCommand::CountInSlot(slot) => count_in_slot(database, slot, service).await,
        KeyspaceCommand::FlushDatabase => {
            return flush_with_indexes(Definition::range_of(database), [database], service).await;
        }
        KeyspaceCommand::FlushAll => {
            let indexes = KeyRange::of_purpose(Purpose::Index);
            return flush_with_indexes(indexes, Space::databases(), service).await;
        }
    };
    reply.map_err(|failure| service.failure_reply(failure))
}

fn pages_of(range: KeyRange, service: &Service) -> KeyPages<'_> {
    KeyPages::new(&*service.node, range, TIME_LIMIT)
}

/// Returns the memory of the added keys.
async fn add_matches(
    items: &[ScanItem],
    selection: &Selection,
    found: &mut Vec<Value>,
    service: &Service,
) -> usize {
    let mut compared = 0;
    let mut added = 0;
    for item in items {
        let key = item.key.as_bytes();
        if selection.contains(item) {
            // A copy, because the key may be a slice of its whole page.
            found.push(Value::Bulk(key.to_vec().into()));
            added += ITEM_BYTES + key.len();
        }
        compared += key.len();
        if compared > MATCHED_BYTES_MAX {
            compared = 0;
            service.node.yield_now().await;
        }
    }
    added
}

async fn keys(selection: &Selection, service: &Service) -> Result<Value, Failure> {
    let mut pages = pages_of(selection.range(), service);
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut permit = service.admit(0)?;
    while let Some(keys) = pages.next(PAGE_KEYS_MAX).await? {
        let added = add_matches(&keys, selection, &mut found, service).await;
        permit.grow(added)?;
        bytes += added;
        let limit = service.settings().call_limits.reply_bytes_max;
        if bytes > limit {
            return Ok(Value::error(format_args!(
                "the matching keys exceed the limit of {limit} bytes: use SCAN, or raise \
                 --memory-bytes"
            )));
        }
    }
    Ok(Value::Array(found))
}

/// Returns the next cursor.
async fn scan(
    cursor: u64,
    selection: &Selection,
    mut count: u64,
    found: &mut Vec<Value>,
    service: &Service,
) -> Result<u64, Failure> {
    let node = &*service.node;
    let range = selection.range();
    let slot = cursor >> CURSOR_BITS;
    let mut number = cursor & ((1 << CURSOR_BITS) - 1);
    let rest = Slots { start: slot.min(SLOT_COUNT.into()) as u16, ..Slots::ALL };
    let mut open =
        rest.intersection(range.slot().map_or(Slots::ALL, Slots::only)).unwrap_or_default();
    let mut permit = service.admit(0)?;
    let mut bytes = 0;
    while !open.is_empty() {
        let start = u64::from(open.start) << CURSOR_BITS;
        if count == 0 {
            return Ok(start);
        }
        let (shard, owned) = service.node.slots().find(Slot(open.start));
        let mut slots = Slots { end: owned.end.min(open.end), ..open };
        let mut unread = range.clone();
        if let Some((saved, last)) = load_cursor(shard, std::mem::take(&mut number), node).await?
            && saved.start == open.start
        {
            // The cursor may be from another pattern, even from another user.
            slots = saved;
            unread = range.intersection(&range.behind(last.as_bytes()));
        }
        let mut pages = pages_of(unread, service).in_slots(slots);
        while let Some(keys) = pages.next(count).await? {
            let page_bytes = keys.iter().map(|item| ITEM_BYTES + item.key.as_bytes().len()).sum();
            permit.grow(page_bytes)?;
            bytes += page_bytes;
            count = if bytes < SCAN_BYTES_MAX { count - keys.len() as u64 } else { 0 };
            add_matches(&keys, selection, found, service).await;
            if count == 0
                && pages.has_more()
                && let Some(last) = keys.last()
            {
                // A copy, because the key may be a slice of its whole page.
                let save = requests::save_cursor(shard, slots, last.key.unshared());
                return Ok(start | save.send(node, TIMEOUT_DEFAULT).await?);
            }
        }
        open.start = slots.end;
    }
    Ok(0)
}

/// The slots and the last key of a cursor, if the shard's leader still knows them.
async fn load_cursor(
    shard: ShardId,
    number: u64,
    node: &dyn Gateway,
) -> Result<Option<(Slots, Key)>, Failure> {
    if number == 0 {
        return Ok(None);
    }
    requests::load_cursor(shard, number).send(node, TIMEOUT_DEFAULT).await
}

/// Shards with more keys are chosen more often.
async fn random_key(database: Space, service: &Service) -> Result<Value, Failure> {
    let _permit = service.admit(0)?;
    let counts = counts_of(database, service).await?;
    let total: u64 = counts.iter().map(|(_, count)| count).sum();
    let rng = &mut Rng::new(service.rng.borrow_mut().next_u64());
    let mut rest = rng.below(total.max(1));
    let mut parts = Vec::new();
    for (slots, count) in counts {
        if rest < count {
            parts.push((slots, count));
            break;
        }
        rest -= count;
    }
    // The keys of that shard may have expired. Then any shard will do.
    parts.push((Slots::ALL, total));
    for (slots, count) in parts {
        let scan =
            async |request| requests::scan(request).send(&*service.node, TIMEOUT_DEFAULT).await;
        if let Some(key) = Sampler::new(scan, slots, count).choose(database, rng).await? {
            return Ok(Value::Bulk(key.as_bytes().to_vec().into()));
        }
    }
    Ok(Value::Null)
}

async fn count(database: Space, service: &Service) -> Result<Value, Failure> {
    let _permit = service.admit(0)?;
    let counts = counts_of(database, service).await?;
    Ok(Value::Integer(counts.iter().map(|(_, count)| *count as i64).sum()))
}

/// The number of keys that a database has in each shard.
async fn counts_of(database: Space, service: &Service) -> Result<Vec<(Slots, u64)>, Failure> {
    let mut counts = Vec::new();
    for shard in ranges::count(&*service.node, TIMEOUT_DEFAULT).await? {
        counts.push((shard.slots, shard.keys_in(database, &*service.node, TIME_LIMIT).await?));
    }
    Ok(counts)
}

async fn count_in_slot(database: Space, slot: Slot, service: &Service) -> Result<Value, Failure> {
    let _permit = service.admit(0)?;
    let pages = pages_of(KeyRange::all(database), service).in_slots(Slots::only(slot));
    Ok(Value::Integer(pages.count().await? as i64))
}

/// A flush is not atomic. So the indexes go first, or a search could find half of their keys.
async fn flush_with_indexes(
    indexes: KeyRange,
    databases: impl IntoIterator<Item = Space>,
    service: &Service,
) -> Result<Value, Value> {
    flush([indexes], service).await?;
    flush(databases.into_iter().map(KeyRange::all), service).await
}

/// Deletes all keys of the ranges.
pub(crate) async fn flush(
    ranges: impl IntoIterator<Item = KeyRange>,
    service: &Service,
) -> Result<Value, Value> {
    for range in ranges::occupied(&*service.node, Vec::from_iter(ranges), TIME_LIMIT).await {
        let admission = &service.settings().admission;
        let deleted = ranges::delete_by_shard(&*service.node, admission, range, TIME_LIMIT).await;
        deleted.map_err(|failure| match service.failure_reply(failure) {
            // Earlier ranges may be deleted, whatever the outcome of this one.
            Value::Error(cause) => {
                Value::Error(format!("{OUTCOME_UNKNOWN} some keys may be deleted ({cause})"))
            }
            other => other,
        })?;
    }
    Ok(Value::OK)
}
