//! Commands for all keys of a database. They see each shard at its own moment.
//!
//! `SCAN` reads one shard after the other, each in key order. Its cursor has the first slot of the
//! shard, and a number for which the shard's leader knows the last slot and key. Without them,
//! these slots are read again. So keys may repeat, but none is missed.

use super::RedisServer;
use super::pipeline::request_of;
use super::requests::unexpected;
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_api::redis::{Pattern, Value};
use flotilla_commands::KeyspaceCall;
use flotilla_gateway::Gateway;
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::scan::{ITEM_BYTES, PageFill, ScanItem, ScanRequest};
use flotilla_protocol::transaction::{CURSOR_BITS, ShardRead, ShardReply};
use flotilla_types::{
    Change, Key, KeyRange, Mutation, Operation, SLOT_COUNT, ShardId, Slot, Slots, Space, ValueType,
};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

pub(super) const PAGE_KEYS_MAX: u64 = 1_000;
const PAGE_BYTES_MAX: u32 = 1 << 20;
/// A higher `COUNT` of `SCAN` has no effect.
const SCAN_KEYS_MAX: u64 = 10_000;
const SCAN_BYTES_MAX: usize = 1 << 20;
/// `INFO` must answer while a shard is down.
pub(super) const INFO_TIME_MAX: Duration = Duration::from_millis(200);
/// `INFO` counts the keys at most this often.
const INFO_INTERVAL: Duration = Duration::from_millis(500);
const KEYS_BYTES_MAX: usize = 64 << 20;
/// Other tasks run after a pattern was compared with this many bytes of keys.
const MATCHED_BYTES_MAX: usize = 8 << 10;
/// Shards that are counted in parallel.
const COUNTS_MAX: usize = 256;
const MOVED_PAUSE: Duration = Duration::from_millis(20);
const MOVED_TRIES: u32 = 100;

/// The number of keys in each database.
pub(super) type Counts = [u64; Space::DATABASES as usize];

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

/// The keys of a range, page by page.
pub(super) struct Pages<'a> {
    server: &'a RedisServer,
    fill: PageFill,
    rest: Option<KeyRange>,
}

impl Pages<'_> {
    pub(super) fn new(server: &RedisServer, slots: Option<Slots>, range: KeyRange) -> Pages<'_> {
        Pages { server, fill: slots.map_or(PageFill::Shares, PageFill::Slots), rest: Some(range) }
    }

    pub(super) async fn next(&mut self, count: u64) -> Result<Option<Vec<ScanItem>>, Value> {
        let Some(range) = self.rest.take() else { return Ok(None) };
        let items_max = count.min(PAGE_KEYS_MAX) as u32;
        let request = ScanRequest {
            range,
            reverse: false,
            keys_only: true,
            items_max,
            bytes_max: PAGE_BYTES_MAX,
            fill: self.fill,
        };
        let Reply::Page(page) = self.server.request(Request::Scan(request)).await? else {
            return Err(unexpected());
        };
        self.rest = page.rest;
        Ok(Some(page.items))
    }
}

pub(super) async fn run(
    call: KeyspaceCall,
    database: Space,
    server: &RedisServer,
) -> Result<Value, Value> {
    match call {
        KeyspaceCall::Keys(pattern) => {
            keys(&Selection { database, pattern, value_type: None }, server).await
        }
        KeyspaceCall::Scan { cursor, pattern, count, value_type } => {
            let selection = Selection { database, pattern, value_type };
            let mut found = Vec::new();
            let cursor =
                scan(cursor, &selection, count.min(SCAN_KEYS_MAX), &mut found, server).await?;
            Ok(Value::Array(vec![Value::bulk(cursor), Value::Array(found)]))
        }
        KeyspaceCall::RandomKey => random_key(database, server).await,
        KeyspaceCall::Count => {
            let counts = counts_of(database, &known_counts(server).await?, server).await?;
            Ok(Value::Integer(counts.iter().sum::<u64>() as i64))
        }
        KeyspaceCall::CountInSlot(slot) => {
            Ok(Value::Integer(count_by_scan(database, Slots::only(slot), server).await? as i64))
        }
        KeyspaceCall::FlushDatabase => flush([KeyRange::all(database)], server).await,
        KeyspaceCall::FlushAll => flush(server.databases().map(KeyRange::all), server).await,
    }
}

pub(super) fn read_shard(
    shard: ShardId,
    read: ShardRead,
    server: &RedisServer,
) -> impl Future<Output = Result<Reply, Value>> {
    server.request(Request::ReadShard(shard.group(), Arc::new(read)))
}

/// Returns the memory of the added keys.
async fn add_matches(items: &[ScanItem], selection: &Selection, found: &mut Vec<Value>) -> usize {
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
            tokio::task::yield_now().await;
        }
    }
    added
}

async fn keys(selection: &Selection, server: &RedisServer) -> Result<Value, Value> {
    let mut pages = Pages::new(server, None, selection.range());
    let mut found = Vec::new();
    let mut bytes = 0;
    let mut permit =
        server.node.admission().admit().map_err(|failure| server.failure_reply(failure))?;
    while let Some(keys) = pages.next(PAGE_KEYS_MAX).await? {
        let added = add_matches(&keys, selection, &mut found).await;
        permit.grow(added).map_err(|failure| server.failure_reply(failure))?;
        bytes += added;
        if bytes > KEYS_BYTES_MAX {
            return Err(Value::error("the matching keys exceed 64 MiB: use SCAN"));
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
    server: &RedisServer,
) -> Result<u64, Value> {
    let range = selection.range();
    let slot = cursor >> CURSOR_BITS;
    let mut number = cursor & ((1 << CURSOR_BITS) - 1);
    let rest = Slots { start: slot.min(SLOT_COUNT.into()) as u16, ..Slots::ALL };
    let mut open =
        rest.intersection(range.slot().map_or(Slots::ALL, Slots::only)).unwrap_or_default();
    let mut permit =
        server.node.admission().admit().map_err(|failure| server.failure_reply(failure))?;
    let mut bytes = 0;
    while !open.is_empty() {
        let start = u64::from(open.start) << CURSOR_BITS;
        if count == 0 {
            return Ok(start);
        }
        let (shard, owned) = server.node.slots().find(Slot(open.start));
        let mut slots = Slots { end: owned.end.min(open.end), ..open };
        let mut unread = range.clone();
        if let Some((saved, last)) = load_cursor(shard, std::mem::take(&mut number), server).await?
            && saved.start == open.start
        {
            // The cursor may be from another pattern, even from another user.
            slots = saved;
            unread = range.intersection(&range.behind(last.as_bytes()));
        }
        let mut pages = Pages::new(server, Some(slots), unread);
        while let Some(keys) = pages.next(count).await? {
            let page_bytes = keys.iter().map(|item| ITEM_BYTES + item.key.as_bytes().len()).sum();
            permit.grow(page_bytes).map_err(|failure| server.failure_reply(failure))?;
            bytes += page_bytes;
            count = if bytes < SCAN_BYTES_MAX { count - keys.len() as u64 } else { 0 };
            add_matches(&keys, selection, found).await;
            if count == 0 && pages.rest.is_some() {
                let last = keys.last().ok_or_else(unexpected)?;
                return Ok(start | save_cursor(shard, slots, &last.key, server).await?);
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
    server: &RedisServer,
) -> Result<Option<(Slots, Key)>, Value> {
    if number == 0 {
        return Ok(None);
    }
    match read_shard(shard, ShardRead::LoadCursor(number), server).await? {
        Reply::Shard(ShardReply::Position(position)) => Ok(position),
        _ => Ok(None),
    }
}

async fn save_cursor(
    shard: ShardId,
    slots: Slots,
    last: &Key,
    server: &RedisServer,
) -> Result<u64, Value> {
    // A copy, because the key may be a slice of its whole page.
    let last = last.unshared();
    match read_shard(shard, ShardRead::SaveCursor(slots, last), server).await? {
        Reply::Shard(ShardReply::Cursor(number)) => Ok(number),
        _ => Err(unexpected()),
    }
}

/// The slots of each shard, and its counts if it knows them.
async fn known_counts(server: &RedisServer) -> Result<Vec<(Slots, Option<Counts>)>, Value> {
    let mut tries = 0;
    loop {
        match count_once(server).await {
            Err(Reply::Failed(Failure { reason: FailureReason::Moved(_), .. }))
                if tries < MOVED_TRIES =>
            {
                tokio::time::sleep(MOVED_PAUSE).await
            }
            Err(Reply::Failed(failure)) => return Err(server.failure_reply(failure)),
            result => return result.map_err(|_| unexpected()),
        }
        tries += 1;
    }
}

/// The number of keys that a database has in each shard.
async fn counts_of(
    database: Space,
    known: &[(Slots, Option<Counts>)],
    server: &RedisServer,
) -> Result<Vec<u64>, Value> {
    let mut counts = Vec::new();
    for (slots, of_shard) in known {
        counts.push(match of_shard {
            Some(of_shard) => of_shard[usize::from(database.number())],
            None => count_by_scan(database, *slots, server).await?,
        });
    }
    Ok(counts)
}

async fn total_counts(server: &RedisServer) -> Result<Counts, Value> {
    let known = known_counts(server).await?;
    let mut totals = Counts::default();
    for (total, database) in totals.iter_mut().zip(server.databases()) {
        *total = counts_of(database, &known, server).await?.iter().sum();
    }
    Ok(totals)
}

async fn count_by_scan(database: Space, slots: Slots, server: &RedisServer) -> Result<u64, Value> {
    let mut pages = Pages::new(server, Some(slots), KeyRange::all(database));
    let mut count = 0;
    while let Some(keys) = pages.next(PAGE_KEYS_MAX).await? {
        count += keys.len() as u64;
    }
    Ok(count)
}

async fn count_once(server: &RedisServer) -> Result<Vec<(Slots, Option<Counts>)>, Reply> {
    let _permit = server.node.admission().admit().map_err(Reply::Failed)?;
    let shards: Vec<_> = server.node.slots().iter().collect();
    let mut counts = Vec::new();
    let read = if server.has_calls() { ShardRead::Counts } else { ShardRead::Count };
    let ask = |(shard, slots): &(ShardId, Slots)| {
        server.node.send(Request::ReadShard(shard.group(), Arc::new(read(*slots))), TIMEOUT_DEFAULT)
    };
    for shards in shards.chunks(COUNTS_MAX) {
        let replies: Vec<_> = shards.iter().map(ask).collect();
        for ((_, slots), reply) in shards.iter().zip(replies) {
            match reply.await {
                Reply::Shard(ShardReply::Counts(all)) => counts.push((*slots, Some(*all))),
                Reply::Shard(ShardReply::Count(count)) => {
                    let mut all = Counts::default();
                    all[0] = count;
                    counts.push((*slots, Some(all)));
                }
                Reply::Shard(ShardReply::Uncounted) => counts.push((*slots, None)),
                other => return Err(other),
            }
        }
    }
    Ok(counts)
}

/// The number of keys that `INFO` shows.
#[derive(Default)]
pub(super) struct KeyCount(Mutex<LastCount>);

#[derive(Default)]
struct LastCount {
    /// `None` if the count failed.
    keys: Option<Counts>,
    began: Option<Instant>,
}

impl KeyCount {
    pub(super) fn get(&self) -> Option<Counts> {
        self.lock().keys
    }

    /// Counts again, unless another count began recently.
    pub(super) async fn refresh(&self, server: &RedisServer) {
        if self.lock().began.is_some_and(|began| began.elapsed() < INFO_INTERVAL) {
            return;
        }
        self.lock().began = Some(Instant::now());
        let keys = match tokio::time::timeout(INFO_TIME_MAX, total_counts(server)).await {
            Ok(Ok(counts)) => Some(counts),
            _ => None,
        };
        self.lock().keys = keys;
    }

    fn lock(&self) -> MutexGuard<'_, LastCount> {
        self.0.lock().expect("no thread panics with this lock")
    }
}

/// One of the first keys of a shard. Shards with more keys are chosen more often.
async fn random_key(database: Space, server: &RedisServer) -> Result<Value, Value> {
    let counts = counts_of(database, &known_counts(server).await?, server).await?;
    let mut rest = server.rng.borrow_mut().below(counts.iter().sum::<u64>().max(1));
    let mut chosen = None;
    for (count, (_, slots)) in counts.into_iter().zip(server.node.slots().iter()) {
        if rest < count {
            chosen = Some(slots);
            break;
        }
        rest -= count;
    }
    // The keys of that shard may have expired. Then any shard will do.
    for slots in [chosen, None] {
        let mut pages = Pages::new(server, slots, KeyRange::all(database));
        let keys = pages.next(rest % PAGE_KEYS_MAX + 1).await?.unwrap_or_default();
        if let Some(ScanItem { key, .. }) = keys.last() {
            return Ok(Value::Bulk(key.to_bytes()));
        }
    }
    Ok(Value::Null)
}

/// Deletes all keys of the ranges.
pub(super) async fn flush(
    ranges: impl IntoIterator<Item = KeyRange>,
    server: &RedisServer,
) -> Result<Value, Value> {
    for range in ranges {
        delete_range(range, server).await.map_err(|error| match error {
            Value::Error(cause) => {
                Value::error(format_args!("outcome unknown: some keys may be deleted ({cause})"))
            }
            other => other,
        })?;
    }
    Ok(Value::OK)
}

async fn delete_range(range: KeyRange, server: &RedisServer) -> Result<(), Value> {
    let mut pages = Pages::new(server, None, range);
    while let Some(keys) = pages.next(PAGE_KEYS_MAX).await? {
        let mut deletes = BTreeMap::<ShardId, Vec<Operation>>::new();
        for ScanItem { key, .. } in keys {
            let shard = server.node.slots().shard_of(&key);
            let delete = Operation::Write(Mutation::new(key, Change::Delete));
            deletes.entry(shard).or_default().push(delete);
        }
        let send = |operations| server.request(request_of(operations));
        let replies: Vec<_> = deletes.into_values().map(send).collect();
        for reply in replies {
            reply.await?;
        }
    }
    Ok(())
}
