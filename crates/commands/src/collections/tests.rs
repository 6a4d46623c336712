//! Properties of collections that golden scripts cannot show: formats, costs, limits and scans.

use super::{Field, Items, score, summarize};
use crate::MemoryStore;
use crate::golden::show;
use crate::testing::{check_rows, fill, run_remotely};
use crate::tree::tests::tiny_store;
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{Edit, Key, Lifetime, Pages, Rng, Stored, Tag, ValueType};
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn row<'a>(store: &'a MemoryStore, name: &'static str) -> &'a Stored {
    &store.rows()[&Key::new(Bytes::from(name)).unwrap()]
}

pub(super) fn texts(reply: &Value) -> Vec<String> {
    match reply {
        Value::Array(items) | Value::Set(items) => items.iter().flat_map(texts).collect(),
        Value::Bulk(bytes) => vec![String::from_utf8(bytes.to_vec()).unwrap()],
        other => panic!("{other:?}"),
    }
}

/// Scans `k`, and calls `between` after each step.
pub(super) fn scan(
    store: &mut MemoryStore,
    command: &str,
    mut between: impl FnMut(&mut MemoryStore),
) -> Vec<String> {
    let mut found = Vec::new();
    let mut cursor = 0u64;
    for _ in 0..1000 {
        let mut reply = texts(&store.run(&format!("{command} k {cursor}")));
        cursor = reply.remove(0).parse().unwrap();
        assert!(cursor < 10u64.pow(14));
        found.extend(reply);
        if cursor == 0 {
            return found;
        }
        between(store);
    }
    panic!("the scan does not end");
}

#[test]
fn small_collections_keep_their_bytes() {
    let cases: [(_, &[u8], _); 4] = [
        (
            "HSET k f v",
            b"\x01\x01\x04f\x01v\x03\0",
            Items::Hash(vec![Field { name: "f".into(), value: "v".into(), deadline: None }]),
        ),
        ("RPUSH k e", b"\x01\x01\0\x01e\x03\0", Items::List(vec!["e".into()])),
        ("SADD k m", b"\x01\x01\x04m\0\x03\0", Items::Set(vec!["m".into()])),
        (
            "ZADD k 1 m",
            b"\x01\x01\x24\xbf\xf0\0\0\0\0\0\0m\0\x03\0",
            Items::SortedSet(vec![("m".into(), 1.0)]),
        ),
    ];
    for (command, bytes, items) in cases {
        let mut store = MemoryStore::default();
        store.run(command);
        let stored = row(&store, "k");
        assert_eq!(stored.value, bytes);
        let summary = summarize(stored.head.tag, &stored.value).unwrap();
        assert_eq!((summary.length, summary.items), (1, Some(items)));
    }
}

/// The fixture has the head, then the pages from number 0. Never regenerate it.
#[test]
fn pages_of_format_1_stay_readable() {
    let mut rows = include_str!("../../fixtures/sorted-set-1.hex").lines().map(|line| {
        let byte = |index: usize| u8::from_str_radix(&line[2 * index..][..2], 16).unwrap();
        Bytes::from_iter((0..line.len() / 2).map(byte))
    });
    let head = rows.next().unwrap();
    let mut store = MemoryStore::default();
    let stored = store.with(|cx| {
        for (number, page) in (0..).zip(rows) {
            cx.store_page(&Pages::decode(&head).unwrap(), number, page)?;
        }
        let tag = Tag { value_type: ValueType::SortedSet, has_pages: true };
        cx.store(&Key::new(Bytes::from("k")).unwrap(), tag, head, crate::Lifetime::Clear)
    });
    stored.unwrap();
    let members = "a b an-item-with-its-own-page c e";
    assert_eq!(texts(&store.run("ZRANGE k 0 -1")).join(" "), members);
    assert_eq!(show(&store.run(&format!("ZMSCORE k {members}"))), "[-1.5, 0.0, 2.0, 2.0, inf]");
    assert_eq!(store.run("ZREM k a c"), Value::Integer(2));
    check_rows(&store);
}

#[test]
fn an_unreadable_head_is_an_error_and_can_be_deleted() {
    let key = Key::new(Bytes::from("k")).unwrap();
    for head in ["", "\x02\x01\x03\0", "\x01\x01\0\x09e\x03\0"] {
        let mut store = MemoryStore::default();
        let tag = Tag::of(ValueType::List);
        store.with(|cx| cx.store(&key, tag, head.into(), crate::Lifetime::Clear)).unwrap();
        assert_eq!(store.run("LPUSH k a"), Value::error(crate::damage_text(&key)));
        assert_eq!(store.run("DEL k"), Value::Integer(1));
    }
}

#[test]
fn encoded_scores_sort_like_numbers() {
    let scores = [f64::NEG_INFINITY, f64::MIN, -1.0, -5e-324, 0.0, 5e-324, 1.5, f64::INFINITY];
    assert!(scores.map(score::encode).is_sorted_by(|a, b| a < b));
    assert_eq!(scores.map(|score| score::decode(&score::encode(score)).unwrap()), scores);
    assert_eq!(score::encode(-0.0), score::encode(0.0));
}

#[test]
fn commands_on_many_members_equal_those_on_one_at_a_time() {
    let templates = [
        ("HSET h", "$ $"),
        ("HDEL h", "$"),
        ("SADD s", "$"),
        ("SREM s", "$"),
        ("ZADD z", "# $"),
        ("ZADD z GT CH", "# $"),
        ("ZADD z XX CH", "# $"),
        ("ZREM z", "$"),
    ];
    let mut rng = Rng::new(2);
    let mut merged = tiny_store();
    let mut single = MemoryStore::default();
    for step in 0..400 {
        let (command, template) = *rng.pick(&templates).unwrap();
        let count = *rng.pick(&[3, 9, 9, 40, 150]).unwrap();
        let mut word = |symbol| match symbol {
            '#' => rng.below(40).to_string(),
            '$' => format!("{:01$}", rng.below(100), [1, 1, 1, 1, 30][step % 5]),
            _ => symbol.to_string(),
        };
        let items =
            Vec::from_iter((0..count).map(|_| String::from_iter(template.chars().map(&mut word))));
        let replies = items.iter().map(|item| single.run(&format!("{command} {item}")));
        let sum = replies.map(|reply| show(&reply).parse::<i64>().unwrap()).sum();
        let line = format!("{command} {}", items.join(" "));
        assert_eq!(run_remotely(&mut merged, &line).0, Value::Integer(sum), "{step}: {line}");
        check_rows(&merged);
        if step % 9 == 0 {
            let removal = format!("ZREMRANGEBYRANK z 5 {}", rng.below(60));
            assert_eq!(merged.run(&removal), single.run(&removal));
        }
        for read in ["HKEYS h", "HVALS h", "SMEMBERS s", "ZINTER 2 z s", "ZDIFF 2 s z"] {
            let [ours, theirs] = [&mut merged, &mut single].map(|store| {
                let mut found = texts(&store.run(read));
                found.sort();
                found
            });
            assert_eq!(ours, theirs, "{step}: {read} after {line}");
        }
        assert_eq!(merged.run("ZRANGE z 0 -1 WITHSCORES"), single.run("ZRANGE z 0 -1 WITHSCORES"));
    }
}

/// In the templates, `@` is the number of a key, `#` a number, and `$` a member.
#[test]
fn remote_pages_give_the_same_replies_as_one_row() {
    let templates = "HSET h@ $ $ $ $ $ #, HDEL h@ $ $ $, HMGET h@ $ $, HINCRBY h@ $ #, \
        RPUSH l@ $ $ $ $ $, LPUSH l@ $ $ $, LPOP l@ 3, LMOVE l@ l@ RIGHT LEFT, LREM l@ # $, \
        LSET l@ # $, LINSERT l@ AFTER $ $, LRANGE l@ # #, LTRIM l@ 1 -2, LPOS l@ $ RANK -1, \
        SADD s@ $ $ $ $ $, SREM s@ $ $, SMOVE s@ s@ $, SUNIONSTORE s@ s@ s@, SINTERCARD 2 s@ s@, \
        ZADD z@ # $ # $ # $ # $ # $, ZADD z@ 0 $ 0 $ 0 $, ZREM z@ $ $, ZRANK z@ $, ZPOPMAX z@ 2, \
        ZRANGE z@ # # BYSCORE WITHSCORES, ZREMRANGEBYRANK z@ # #, ZUNIONSTORE z@ 2 z@ s@, \
        ZDIFF 2 z@ s@, COPY z@ z@ REPLACE, COPY h@ h@ REPLACE";
    let templates: Vec<_> = templates.split(", ").collect();
    let mut rng = Rng::new(1);
    let mut paged = tiny_store();
    let mut small = MemoryStore::default();
    small.limits.small_items_max = 1 << 20;
    small.limits.page_bytes = 1 << 20;
    for step in 0..1000 {
        let template = rng.pick(&templates).unwrap();
        let parts = template.chars().map(|symbol| match symbol {
            '@' => rng.below(2).to_string(),
            '#' => (rng.below(40) as i64 - 10).to_string(),
            '$' => format!("{:01$}", rng.below(25), *rng.pick(&[1, 1, 30]).unwrap()),
            _ => symbol.to_string(),
        });
        let line: String = parts.collect();
        assert_eq!(run_remotely(&mut paged, &line).0, small.run(&line), "{step}: {line}");
        if step % 20 == 0 {
            check_rows(&paged);
        }
    }
    assert!(check_rows(&paged) > 3);
    assert_eq!(check_rows(&small), 0);
}

#[test]
fn one_round_fetches_the_missing_pages_of_a_level() {
    let mut store = MemoryStore::default();
    fill(&mut store, "HSET h", &format!("# {:0300}", 0), 600);
    assert_eq!(check_rows(&store), 3);
    let fields: String = (0..200).map(|field| format!(" {field}")).collect();
    for line in [
        "HGETALL h",
        "HRANDFIELD h 99",
        "COPY h g",
        &format!("HMGET h{fields}"),
        &format!("HSET h{fields}"),
    ] {
        let (_, rounds, pages) = run_remotely(&mut store, line);
        // A search may read a neighbor to compare its first key, and a write to merge with it.
        let rounds_max = if line.ends_with(&fields) { 4 } else { 2 };
        assert!(rounds <= rounds_max && pages > 30, "{line}: {rounds} rounds, {pages} pages");
    }
    assert_eq!(run_remotely(&mut store, "HGET h 7").2, 2);
    for line in ["HLEN h", "MEMORY USAGE h", "OBJECT ENCODING h", "RENAME h i", "DEL i"] {
        assert_eq!(run_remotely(&mut store, line).1, 0, "{line}");
    }
}

#[test]
fn a_small_change_has_a_small_difference() {
    let mut store = MemoryStore::default();
    fill(&mut store, "HSET h", "field# value#", 100);
    fill(&mut store, "RPUSH l", "element#", 20_000);
    for (template, bytes_max) in [
        ("HSET h field50 #", 10),
        ("RPUSH l element#", 60),
        ("LPUSH l element#", 60),
        ("LPOP l", 40),
    ] {
        let mut bytes = 0;
        for number in 0..250 {
            let before = store.rows().clone();
            store.run(&template.replace('#', &number.to_string()));
            for (key, new) in store.rows() {
                let old = before.get(key).map_or(&[][..], |old| &old.value);
                if new.value != old
                    && let Edit::Store { middle, .. } =
                        Edit::store(new.head.tag, old, &new.value, Lifetime::Keep)
                {
                    bytes += middle.len();
                }
            }
        }
        assert!((1..=bytes_max).contains(&(bytes / 250)), "{template}: {}", bytes / 250);
    }
}

#[test]
fn a_scan_returns_each_lasting_member_once_while_others_change() {
    for (command, add, item, remove) in
        [("SSCAN", "SADD k", "", "SREM k"), ("ZSCAN", "ZADD k", "1 ", "ZREM k")]
    {
        let mut store = tiny_store();
        fill(&mut store, add, &format!("{item}m#"), 100);
        let mut step = 0;
        let mut found = scan(&mut store, command, |store| {
            fill(store, remove, &format!("{step}-#"), 20);
            step += 1;
            fill(store, add, &format!("{item}{step}-#"), 20);
            store.run("COPY k copy");
            store.run("RENAME copy k");
        });
        found.retain(|member| member.starts_with('m'));
        assert!(step >= 9);
        assert_eq!((found.len(), BTreeSet::from_iter(&found).len()), (100, 100));
    }
}

#[test]
fn random_members_are_distinct_and_equally_likely() {
    let mut store = tiny_store();
    fill(&mut store, "SADD k", "#", 20);
    let mut counts = BTreeMap::new();
    for _ in 0..400 {
        let members = BTreeSet::from_iter(texts(&store.run("SRANDMEMBER k 10")));
        assert_eq!(members.len(), 10);
        for member in members {
            *counts.entry(member).or_insert(0) += 1;
        }
    }
    assert!(counts.len() == 20 && counts.values().all(|count| (155..245).contains(count)));
    let mut popped: Vec<_> = (0..3).flat_map(|_| texts(&store.run("SPOP k 7"))).collect();
    popped.sort();
    assert!(popped.iter().eq(counts.keys()));
    assert!(store.rows().is_empty());
}

#[test]
fn a_collection_beyond_the_memory_of_a_call_is_refused_whole_but_works_in_parts() {
    let mut store = MemoryStore::default();
    let large = "x".repeat(30_000);
    fill(&mut store, "HSET k", "small# #", 300);
    fill(&mut store, "HSET k", &format!("# {large}"), 10);
    fill(&mut store, "RPUSH l", "#", 5000);
    fill(&mut store, "RPUSH l", &format!("#{large}"), 10);
    store.run("RPUSH l last");
    store.limits.memory_bytes_max = 100_000;
    store.limits.value_bytes_max = 4;
    let before = store.rows().clone();
    for line in ["HGETALL k", "HMGET k 1 2 3 4", "HRANDFIELD k -9223372036854775807", "LPOP l 4000"]
    {
        assert!(show(&store.run(line)).contains("more than 100000 bytes"), "{line}");
    }
    for line in ["HSET k a b large c", "LPUSH l a large", "SADD s large", "ZADD z 1 large"] {
        assert_eq!(
            store.run(line),
            Value::error("the value has 5 bytes: the limit is 4 (--value-bytes-max)")
        );
    }
    assert_eq!(*store.rows(), before);
    assert_eq!(scan(&mut store, "HSCAN", |_| {}).len(), 2 * 310);
    assert_eq!(texts(&store.run("HKEYS k")).len(), 310);
    assert_eq!(store.run("LPOS l last"), Value::Integer(5010));
}

#[test]
fn memory_usage_is_the_size_of_the_key_and_all_values() {
    let mut store = tiny_store();
    fill(&mut store, "ZADD k", "# member-#", 50);
    let bytes: usize = store.rows().values().map(|stored| stored.value.len()).sum();
    assert_eq!(store.run("MEMORY USAGE k"), Value::Integer(1 + bytes as i64));
}

#[test]
fn a_trim_works_if_its_rest_is_too_large_to_copy() {
    for (add, score, trim, length) in [
        ("RPUSH k", "", "LTRIM k -10 -1", "LLEN k"),
        ("ZADD k", "0 ", "ZREMRANGEBYRANK k 0 -11", "ZCARD k"),
    ] {
        for memory_bytes_max in [90_000, 1 << 20] {
            let mut store = MemoryStore::default();
            fill(&mut store, add, &format!("{score}#"), 200);
            fill(&mut store, add, &format!("{score}x#{:010000}", 0), 10);
            store.limits.new_bytes_max = 50_000;
            store.limits.memory_bytes_max = memory_bytes_max;
            let reply = store.run(trim);
            assert_eq!(store.run(length), Value::Integer(10), "{trim}: {reply:?}");
            check_rows(&store);
        }
    }
}

#[test]
fn deleted_pages_do_not_count_as_rewritten() {
    let mut store = MemoryStore::default();
    fill(&mut store, "RPUSH k", &"x".repeat(600), 200);
    store.limits.memory_bytes_max = 50_000;
    assert_eq!(store.run("LTRIM k 100 -1"), Value::OK);
    assert_eq!(store.run("LLEN k"), Value::Integer(100));
    check_rows(&store);
}

#[test]
fn a_script_can_keep_a_cursor_as_a_number() {
    let script = "local cursor, count = 0, 0 repeat \
        local step = redis.call(ARGV[1], 'k', tostring(cursor)) \
        cursor, count = tonumber(step[1]), count + #step[2] until cursor == 0 return count";
    for (add, item, command, count) in [
        ("HSET k", "# #", "HSCAN", 1000),
        ("SADD k", "#", "SSCAN", 500),
        ("ZADD k", "# #", "ZSCAN", 1000),
    ] {
        let mut store = MemoryStore::default();
        fill(&mut store, add, item, 500);
        assert_eq!(store.run(&format!("EVAL \"{script}\" 0 {command}")), Value::Integer(count));
    }
}

#[test]
fn scan_with_a_cursor_that_no_step_returns_starts_again() {
    let mut store = MemoryStore::default();
    fill(&mut store, "SADD k", "#", 300);
    for cursor in [1 << 32, 1 << 53, u64::MAX] {
        assert_eq!(store.run(&format!("SSCAN k {cursor}")), store.run("SSCAN k 0"));
    }
}
