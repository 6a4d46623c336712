//! Heads and pages of collections.
//!
//! An input has a byte for the tag, then the head and the pages from number 0, with
//! separators between them. A placeholder stands for the checksum of each page.

use bytes::Bytes;
use flotilla_commands::collections::summarize;
use flotilla_commands::{CallLimits, DetachedPages, Lifetime, MemoryStore};
use flotilla_types::{Key, Pages, Tag, ValueType};
use std::time::Duration;
use xxhash_rust::xxh3::xxh3_64;

const SEPARATOR: &[u8; 4] = b"\nROW";
const ROWS_MAX: usize = 32;
/// Each round corrects the checksums of one more level.
const LEVELS_MAX: usize = 5;

/// The first command of each type also creates its seeds.
const COMMANDS: [(ValueType, &str); 6] = [
    (
        ValueType::Hash,
        "HSET k a 1 b 2 c 3 d 4 e 5 f 6 g an-item-with-its-own-page;HGETALL k;HKEYS k;HGET k g;\
         HSCAN k 0 COUNT 2;HDEL k a c g",
    ),
    (
        ValueType::List,
        "RPUSH k a an-item-with-its-own-page 123456789 123456789 123456789 123456789 123456789;\
         LRANGE k 0 -1;LPUSH k b;LREM k 0 a;LTRIM k 2 -3;RPOP k 2",
    ),
    (ValueType::Set, "SADD k 1 2 3 4 5 6 7 8 9;SPOP k 3;SUNIONSTORE u k k;OBJECT ENCODING k"),
    (
        ValueType::SortedSet,
        "ZADD k 1 a 2 b 2 c 3 d 4 e 5 f 6 an-item-with-its-own-page;ZREVRANK k c;ZSCAN k 0;\
         ZLEXCOUNT k [b [e;ZINCRBY k 9 a;ZREMRANGEBYSCORE k 2 4;ZPOPMAX k 2",
    ),
    (
        ValueType::Stream,
        "XRESTORE k ENTRY 1 1 a b ENTRY 2 1 c d GROUP g 1 1 PENDING g c 1 5 1;XINFO STREAM k FULL;\
         XREADGROUP GROUP g d STREAMS k k > 0;XPENDING k g;XPENDING k g IDLE 1 - + 9;XDEL k 2;\
         XAUTOCLAIM k g d 0 0;XADD k MINID ~ 2 * e f;XGROUP DELCONSUMER k g d;XGROUP DESTROY k g",
    ),
    (
        ValueType::Hash,
        "HSETEX k EX 9 FIELDS 5 a 1 b 2 c 3 d 4 g an-item-with-its-own-page;HPERSIST k FIELDS 1 b;\
         HSCAN k 0 COUNT 2;HTTL k FIELDS 1 a;HRANDFIELD k -3;HEXPIRE k 5 FIELDS 2 b g;HPURGE k",
    ),
];

pub(super) fn rows(input: &[u8]) {
    let Some((first, mut rest)) = input.split_first() else { return };
    let (value_type, commands) = COMMANDS[usize::from(first / 2) % COMMANDS.len()];
    let tag = Tag { value_type, has_pages: first & 1 != 0 };
    let mut parts = Vec::new();
    while parts.len() < ROWS_MAX
        && let Some(end) = rest.array_windows().position(|window| window == SEPARATOR)
    {
        parts.push(&rest[..end]);
        rest = &rest[end + SEPARATOR.len()..];
    }
    parts.push(rest);
    let mut rows: Vec<Bytes> = parts.iter().map(|part| Bytes::copy_from_slice(part)).collect();
    for _ in 0..LEVELS_MAX {
        let pairs: Vec<_> = placeholders().zip(checksums(&rows)).collect();
        rows = parts.iter().map(|part| replace(part, &pairs)).collect();
    }

    _ = summarize(tag, &rows[0]);
    _ = DetachedPages::decode(&key(), &rows[0]);
    let pages = Pages::of(tag, &rows[0]);
    if tag.has_pages && pages.is_none() {
        return;
    }
    let mut store = store(4);
    let stored = store.with(|cx| {
        if let Some(pages) = pages {
            for (number, page) in (0..).zip(&rows[1..]) {
                cx.store_page(&pages, number, page.clone())?;
            }
        }
        cx.store(&key(), tag, rows[0].clone(), Lifetime::Clear)
    });
    stored.expect("the rows are within the limits");
    for command in commands.split(';').chain(["MEMORY USAGE k", "COPY k copy"]) {
        store.run(command);
    }
}

pub(super) fn rows_seeds() -> Vec<Vec<u8>> {
    let seed = |first: u8| {
        let mut store = store(if first & 1 == 0 { 128 } else { 4 });
        let (_, commands) = COMMANDS[usize::from(first / 2) % COMMANDS.len()];
        store.run(commands.split(';').next().unwrap_or_default());
        let mut rows = vec![store.rows()[&key()].value.clone()];
        for (key, stored) in store.rows() {
            if let Some((_, number)) = Pages::of_key(key) {
                rows.resize(1 + number as usize, Bytes::new());
                rows.push(stored.value.clone());
            }
        }
        let pairs: Vec<_> = checksums(&rows).zip(placeholders()).collect();
        [&[first][..], &replace(&rows.join(&SEPARATOR[..]), &pairs)].concat()
    };
    (0..2 * COMMANDS.len() as u8).map(seed).collect()
}

fn key() -> Key {
    Key::new(Bytes::from("k")).expect("the key is short")
}

fn store(small_items_max: usize) -> MemoryStore {
    MemoryStore::new(CallLimits {
        page_bytes: 64,
        small_items_max,
        freed_items_max: 1,
        reply_bytes_max: 1 << 20,
        time_max: Duration::from_millis(10),
        ..CallLimits::default()
    })
}

fn placeholders() -> impl Iterator<Item = [u8; 8]> {
    (b'A'..).map(|letter| [letter; 8])
}

fn checksums(rows: &[Bytes]) -> impl Iterator<Item = [u8; 8]> {
    rows[1..].iter().map(|page| xxh3_64(page).to_le_bytes())
}

fn replace(bytes: &[u8], pairs: &[([u8; 8], [u8; 8])]) -> Bytes {
    let mut result = bytes.to_vec();
    for (offset, window) in bytes.array_windows().enumerate() {
        if let Some((_, new)) = pairs.iter().find(|(old, _)| old == window) {
            result[offset..][..8].copy_from_slice(new);
        }
    }
    result.into()
}
