//! Large range removals: their replies, their cost, and the space that they free later.

use super::tests::{row, scan, texts};
use crate::golden::show;
use crate::testing::{check_rows, fill, run_remotely};
use crate::tree::tests::tiny_store;
use crate::{CallLimits, CallReply, MemoryStore};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{
    Edit, Key, Lifetime, Mutation, Pages, Purpose, Rng, Space, Stored, Tag, ValueType,
};
use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

fn is_stale(stored: &Stored) -> bool {
    stored.head.tag.has_pages && stored.value[Pages::BYTES] == Pages::STALE_HEAD_FORMAT
}

fn has_marker(store: &MemoryStore) -> bool {
    store.rows().keys().any(|key| key.internal_name(Purpose::Detached).is_some())
}

fn sweep_and_check(store: &mut MemoryStore) {
    store.sweep(usize::MAX);
    assert!(!has_marker(store));
    check_rows(store);
}

fn run_multi(store: &mut MemoryStore, lines: &[String]) -> Vec<Value> {
    match store.call(&store.request(lines.iter().map(|line| MemoryStore::words(line)).collect())) {
        CallReply::Done(answer) => answer.values,
        other => panic!("{other:?}"),
    }
}

/// `@` is a key, `#` a number, `$` a member and `%` a digit. The part after `|` is repeated.
fn expand(rng: &mut Rng, template: &str) -> String {
    let (start, item) = template.split_once('|').unwrap_or((template, ""));
    let template = start.to_owned() + &item.repeat(rng.between(1, 60) as usize);
    let parts = template.chars().map(|symbol| match symbol {
        '@' => (*rng.pick(&["k", "k", "k", "j"]).unwrap()).to_owned(),
        '#' => rng.between(1, 120).to_string(),
        '%' => rng.below(4).to_string(),
        '$' => format!("{:01$}", rng.below(80), *rng.pick(&[1, 1, 30]).unwrap()),
        _ => symbol.to_string(),
    });
    parts.collect()
}

/// Compares tiny pages with collections of one row, while sweeps are late and interrupted. Returns
/// the number of steps with stale entries.
fn compare_with_one_row(templates: &str, observe: impl Fn(&mut MemoryStore) -> String) -> usize {
    let templates: Vec<_> = templates.split(", ").collect();
    let on_keys = ["RENAME @ @", "COPY @ @ REPLACE", "DEL @", "PEXPIRE @ 5"];
    let mut stale_steps = 0;
    let mut marked_steps = 0;
    for seed in 0..4 {
        let rng = &mut Rng::new(seed);
        let mut paged = tiny_store();
        paged.delays_sweeps = true;
        let mut model = MemoryStore::default();
        model.limits.small_items_max = 1 << 20;
        model.limits.page_bytes = 1 << 20;
        for step in 0..200 {
            let mut lines = Vec::new();
            for _ in 0..rng.between(1, 3) {
                let choice = if rng.chance(1, 25) { &on_keys[..] } else { &templates };
                let template = rng.pick(choice).unwrap();
                lines.push(expand(rng, template));
            }
            let replies = match &lines[..] {
                [line] if line.len() < 60 => vec![run_remotely(&mut paged, line).0],
                _ => run_multi(&mut paged, &lines),
            };
            assert_eq!(replies, run_multi(&mut model, &lines), "{seed}/{step}: {lines:?}");
            stale_steps += usize::from(paged.rows().values().any(is_stale));
            marked_steps += usize::from(has_marker(&paged));
            paged.sweep(rng.below(4) as usize);
            paged.advance(Duration::from_millis(1));
            model.advance(Duration::from_millis(1));
            assert_eq!(observe(&mut paged), observe(&mut model), "{seed}/{step}: {lines:?}");
            if step % 10 == 9 {
                sweep_and_check(&mut paged);
            }
        }
    }
    assert!(marked_steps > 30, "{marked_steps}");
    stale_steps
}

#[test]
fn trimmed_lists_match_one_row() {
    let templates = "RPUSH @| $ $, LPUSH @| $, RPUSH @| a, LTRIM @ # -1, LTRIM @ % -#, RPOP @ #, \
        LREM @ # a, LSET @ # $";
    assert_eq!(compare_with_one_row(templates, |store| show(&store.run("LRANGE k 0 -1"))), 0);
}

#[test]
fn sorted_sets_with_stale_entries_match_one_row() {
    let templates = "ZADD @| # $, ZADD @ CH| % $, ZADD @ NX| # $, ZADD @ XX CH # $ # $, \
        ZINCRBY @ % $, ZREM @ $ $ $, ZMSCORE @| $, ZRANK @ $, ZREMRANGEBYRANK @ % -#, \
        ZREMRANGEBYSCORE @ # #, ZREMRANGEBYSCORE @ % %, ZPOPMAX @ 1%, ZPOPMIN @, ZINTER 2 k j";
    let stale_steps = compare_with_one_row(templates, |store| {
        let scanned = scan(store, "ZSCAN", |_| {});
        format!("{:?} {:?}", BTreeSet::from_iter(scanned.chunks(2)), store.run("ZRANGE k 0 -1"))
    });
    assert!(stale_steps > 50, "{stale_steps}");
}

#[test]
fn streams_with_stale_entries_match_one_row() {
    let templates = "XGROUP CREATE @ g 0 MKSTREAM, XGROUP CREATE @ g% 0 MKSTREAM, \
        XRESTORE @| PENDING g c% # 5 1, XRESTORE @| PENDING g0 c% # 5 1, \
        EVAL \"for i=1,# do redis.call('XADD',KEYS[1],'*','f',i) end\" 1 @, XTRIM @ MAXLEN #, \
        XADD @ MAXLEN # * f $, XREADGROUP GROUP g c% COUNT 1% STREAMS @ >, XACK @ g # # # #, \
        XGROUP DELCONSUMER @ g c%, XGROUP DELCONSUMER @ g0 c%, XGROUP DESTROY @ g%, \
        XPENDING @ g # + 1%, XPENDING @ g IDLE 9 - # #, XAUTOCLAIM @ g c% 0 # COUNT 3";
    let stale_steps = compare_with_one_row(templates, |store| {
        show(&store.run("XINFO STREAM k FULL COUNT 5")) + &show(&store.run("XPENDING k g"))
    });
    assert!(stale_steps > 30, "{stale_steps}");
}

/// A store with 8,000 items in `k`, whose calls have room for only a few of them.
fn crowded_store(value_type: ValueType) -> MemoryStore {
    let limits = CallLimits { page_bytes: 256, freed_items_max: 8, ..CallLimits::default() };
    let mut store = MemoryStore::new(limits);
    let large = "x".repeat(70);
    match value_type {
        ValueType::List => fill(&mut store, "RPUSH k", &large, 8000),
        ValueType::SortedSet => fill(&mut store, "ZADD k", &format!("0 #{large}"), 8000),
        _ => {
            fill(&mut store, "XRESTORE k", &format!("ENTRY #-1 1 f {large}"), 8000);
            let pending = "PENDING g a #-1 5 1 PENDING g b #-2 5 1";
            fill(&mut store, "XRESTORE k GROUP g 0 0", pending, 4000);
        }
    }
    store.limits.memory_bytes_max = 150_000;
    store.limits.new_bytes_max = 50_000;
    store.delays_sweeps = true;
    store
}

#[test]
fn removals_far_above_the_limits_of_a_call_read_few_pages() {
    let cases: [(_, &[_]); 3] = [
        (ValueType::List, &[("LTRIM k 2000 -2001", "+OK"), ("LTRIM k 0 1999", "+OK")]),
        (
            ValueType::SortedSet,
            &[("ZREMRANGEBYLEX k [2 (4", "2222"), ("ZREMRANGEBYRANK k 0 1999", "2000")],
        ),
        (
            ValueType::Stream,
            &[
                ("XTRIM k MINID 3000", "3000"),
                ("XADD k MAXLEN 2500 9000 f v", "\"9000-0\""),
                ("XGROUP DELCONSUMER k g a", "4000"),
                ("XGROUP DESTROY k g", "1"),
            ],
        ),
    ];
    for (value_type, removals) in cases {
        let mut store = crowded_store(value_type);
        for (line, expected) in removals {
            let (reply, _, pages) = run_remotely(&mut store, line);
            assert_eq!(show(&reply), *expected, "{line}");
            assert!(pages < 120, "{line}: {pages} pages");
        }
        sweep_and_check(&mut store);
    }
}

#[test]
fn many_removals_share_the_work_of_one_call() {
    let mut store = crowded_store(ValueType::SortedSet);
    run_multi(&mut store, &vec!["ZREMRANGEBYRANK k 0 4".to_owned(); 30]);
    assert_eq!(store.run("ZCARD k"), Value::Integer(7850));
    assert!(is_stale(row(&store, "k")));
    sweep_and_check(&mut store);
}

#[test]
fn interrupted_sweeps_continue_from_the_marker() {
    let mut store = crowded_store(ValueType::List);
    store.run("LTRIM k 7000 -1");
    let mut row_counts = BTreeSet::new();
    for steps in 0..20 {
        store.sweep(steps);
        row_counts.insert(store.rows().len());
    }
    assert!(row_counts.len() > 4, "{row_counts:?}");
    sweep_and_check(&mut store);
}

#[test]
fn small_removals_leave_nothing_behind() {
    let mut store = MemoryStore::default();
    store.delays_sweeps = true;
    fill(&mut store, "RPUSH l", &"x".repeat(600), 1000);
    fill(&mut store, "ZADD k", "# #", 6000);
    for line in ["LTRIM l 500 -1", "ZREMRANGEBYSCORE k 0 400", "ZPOPMAX k 400"] {
        store.run(line);
        assert!(!has_marker(&store) && !is_stale(row(&store, "k")), "{line}");
    }
    check_rows(&store);
}

#[test]
fn only_writes_purge_stale_entries_until_none_is_left() {
    let mut store = MemoryStore::default();
    fill(&mut store, "ZADD k", "# #", 8000);
    store.run("ZREMRANGEBYSCORE k 0 3999");
    assert!(is_stale(row(&store, "k")));
    let before = store.rows().clone();
    for line in ["ZREM k 1 2 3", "ZREMRANGEBYSCORE k 0 9", "ZADD k XX 1 1 1 2", "ZPOPMIN k 0"] {
        store.run(line);
    }
    assert!(*store.rows() == before);
    for _ in 0..8000 / 32 {
        store.run("ZINCRBY k 1 7999");
    }
    assert!(!is_stale(row(&store, "k")));
    check_rows(&store);
}

#[test]
fn stale_entries_do_not_pile_up_in_a_sliding_window() {
    let mut store = MemoryStore::default();
    store.limits.freed_items_max = 1;
    let mut sizes = Vec::new();
    for round in 10..50 {
        fill(&mut store, "ZADD k", &format!("{round} {round}-#"), 200);
        store.run("ZREMRANGEBYRANK k 0 -1001");
        sizes.push(show(&store.run("MEMORY USAGE k")).parse::<u64>().unwrap());
    }
    assert!(sizes[39] < 2 * sizes[4], "{sizes:?}");
}

#[test]
fn few_huge_members_are_removed_without_reading_them_all() {
    let mut store = MemoryStore::default();
    fill(&mut store, "ZADD k", "1 #", 2000);
    fill(&mut store, "ZADD k", &format!("0 #{}", "x".repeat(200_000)), 30);
    store.limits.memory_bytes_max = 1 << 20;
    assert_eq!(store.run("ZREMRANGEBYSCORE k 0 0"), Value::Integer(30));
    // Now not even one of the stale entries fits.
    store.limits.memory_bytes_max = 150_000;
    for _ in 0..100 {
        assert_matches!(store.run("ZINCRBY k 1 7"), Value::Double(_));
    }
    check_rows(&store);
}

/// Laravel's script, with a tenth of 30 MB of jobs, and of the budget of a container of 1 GiB.
#[test]
fn moving_due_jobs_writes_little_besides_the_list() {
    let script = "local jobs = redis.call('ZRANGEBYSCORE', 'k', '-inf', ARGV[1]) \
        redis.call('ZREMRANGEBYRANK', 'k', 0, #jobs - 1) \
        for i = 1, #jobs, 100 do redis.call('RPUSH', 'l', unpack(jobs, i, i + 99)) end";
    let mut store = MemoryStore::default();

    store.delays_sweeps = true;
    fill(&mut store, "ZADD k", &format!("# #{}", "x".repeat(1000)), 6000);
    store.limits = CallLimits::within(61 << 20, 1 << 20);
    for (due, left) in [(2999, 3000), (5999, 0)] {
        let newest = |store: &MemoryStore| {
            store.rows().values().map(|row| row.head.version.0).max().unwrap()
        };
        let before = newest(&store);
        assert_eq!(store.run(&format!("EVAL \"{script}\" 0 {due}")), Value::Null);
        assert_eq!(store.run("ZCARD k"), Value::Integer(left));
        let writes = newest(&store) - before;
        assert!(writes < 3500, "{writes}");
    }
    assert_eq!(store.run("LLEN l"), Value::Integer(6000));
}

/// Each line of the fixture has the key and the value of a row. Never regenerate it.
#[test]
fn stale_heads_and_markers_of_level_3_stay_readable() {
    let unhex = |text: &str| {
        let byte = |index: usize| u8::from_str_radix(&text[2 * index..][..2], 16).unwrap();
        Bytes::from_iter((0..text.len() / 2).map(byte))
    };
    let mut store = MemoryStore::default();
    store.delays_sweeps = true;
    for line in include_str!("../../fixtures/deferred-removals.hex").lines() {
        let (key, value) = line.split_once(' ').unwrap();
        let head = |value_type| (Space::DEFAULT, Tag { value_type, has_pages: true });
        let (space, tag) = match &unhex(key)[..] {
            b"k" => head(ValueType::SortedSet),
            b"s" => head(ValueType::Stream),
            _ => (Space::INTERNAL, Tag::STRING),
        };
        let edit = Edit::store(tag, &[], &unhex(value), Lifetime::Clear);
        store.apply([&Mutation::edit(Key::in_space(space, unhex(key)).unwrap(), edit)]);
    }
    assert!(has_marker(&store) && is_stale(row(&store, "k")) && is_stale(row(&store, "s")));
    sweep_and_check(&mut store);
    assert_eq!(texts(&store.run("ZRANGE k 0 -1")).join(" "), "m0 m1 m21 m22 m23");
    assert_eq!(show(&store.run("ZMSCORE k m1 m2 m20 m21")), "[1.0, null, null, 21.0]");
    assert_eq!(show(&store.run("XPENDING s g")), r#"[1, "2-2", "2-2", [["b", "1"]]]"#);
    assert_eq!(store.run("XACK s g 0-1 3-1 2-2"), Value::Integer(1));
    assert_eq!(store.run("ZADD k 5 m5"), Value::Integer(1));
    assert!(!store.rows().values().any(is_stale));
    sweep_and_check(&mut store);
}
