use super::*;
use crate::transfer::StreamCursor;
use crate::{CallLimits, MemoryStore};
use flotilla_api::redis::Protocol;
use flotilla_types::Rng;
use std::assert_matches;
use std::time::Duration;

const DESCRIBE: &str = "XINFO STREAM s FULL COUNT 0";

fn with_tiny_pages() -> MemoryStore {
    MemoryStore::new(CallLimits { page_bytes: 64, small_items_max: 2, ..CallLimits::default() })
}

/// Entries have the ids of their steps.
fn random_command(step: u64, rng: &mut Rng) -> String {
    let id = step.saturating_sub(rng.below(30));
    let group = format!("g{}", rng.below(3));
    let consumer = format!("{group} c{}", rng.below(3));
    let policy = ["KEEPREF", "DELREF", "ACKED"][step as usize % 3];
    match rng.below(43) {
        0..3 => format!("XGROUP CREATE s {group} 0 MKSTREAM"),
        3 => format!("XGROUP DELCONSUMER s {consumer}"),
        4 => format!("XGROUP SETID s {group} {id}"),
        5 => format!("XGROUP DESTROY s g{}", rng.below(9)),
        6 => format!("XTRIM s MAXLEN {}", rng.below(50)),
        7..9 => format!("XDEL s {id} {}", id + 1),
        9..12 => format!("XACK s {group} {id} {}", id + 1),
        12..14 => format!("XCLAIM s {consumer} 5 {id} FORCE"),
        14..16 => format!("XAUTOCLAIM s {consumer} 20 {id} COUNT 3"),
        16..18 => format!("XREADGROUP GROUP {consumer} STREAMS s {id}"),
        18..26 => format!("XREADGROUP GROUP {consumer} COUNT 4 STREAMS s >"),
        26 => format!("XTRIM s MAXLEN {} {policy}", rng.below(50)),
        27 => format!("XDELEX s {policy} IDS 2 {id} {}", id + 1),
        28 => format!("XACKDEL s {group} {policy} IDS 2 {id} {}", id + 1),
        _ => format!("XADD s {step} f v{}", "v".repeat(rng.below(300) as usize)),
    }
}

#[test]
fn pages_change_no_reply() {
    let one_row =
        CallLimits { page_bytes: 1 << 20, small_items_max: 1 << 20, ..CallLimits::default() };
    let mut stores = [with_tiny_pages(), MemoryStore::new(one_row)];
    let mut rng = Rng::new(1);
    for command in (1..800).map(|step| random_command(step, &mut rng)).chain([DESCRIBE.into()]) {
        let [paged, whole] = stores.each_mut().map(|store| {
            store.advance(Duration::from_millis(1));
            store.run(&command)
        });
        assert_eq!(paged, whole, "{command}");
    }
    let [mut paged, whole] = stores;
    assert!(paged.rows().len() > 20 && whole.rows().len() == 1);
    for group in 0..3 {
        paged.run(&format!("XGROUP DESTROY s g{group}"));
    }
    paged.run("XTRIM s MAXLEN 0");
    assert_eq!(paged.rows().len(), 1, "an empty stream needs no pages");
}

#[test]
fn export_and_restore_keep_everything() {
    let key = Bytes::from("s");
    for (seed, protocol) in [(2, Protocol::Resp2), (3, Protocol::Resp3)] {
        let mut rng = Rng::new(seed);
        let mut source = MemoryStore::default();
        for step in 1..300 {
            source.advance(Duration::from_millis(1));
            source.run(&random_command(step, &mut rng));
        }
        // Some pending entries are no longer in the stream.
        source.run("XTRIM s MAXLEN 5");
        let mut target = with_tiny_pages();
        for start in [StreamCursor::START, StreamCursor::GROUPS] {
            let mut next = Some(start);
            let mut pending = 0;
            while let Some(cursor) = next {
                let mut reply = Vec::new();
                source.run_words(&cursor.command(&key, 3)).write(protocol, &mut reply);
                let items;
                (items, next) =
                    cursor.advance(&Value::parse(&reply).unwrap(), source.now().0).unwrap();
                pending +=
                    items.iter().filter(|item| matches!(item, StreamItem::Pending { .. })).count();
                let restored = target.run_words(&restore_command(&key, &items));
                assert_matches!(restored, Value::Integer(_));
            }
            assert!(pending > 15, "{pending}");
            assert_eq!(target.run(DESCRIBE), source.run(DESCRIBE));
            source.run("XGROUP DELCONSUMER s g0 c0");
        }
    }
}

#[test]
fn empty_read_writes_at_most_once_a_second() {
    let mut store = MemoryStore::default();
    store.run("XGROUP CREATE s g $ MKSTREAM");
    for (pause_ms, writes) in [(0, true), (999, false), (1, true), (1, false)] {
        store.advance(Duration::from_millis(pause_ms));
        let before = store.rows().clone();
        assert_eq!(store.run("XREADGROUP GROUP g c STREAMS s >"), Value::NullArray);
        assert_eq!(*store.rows() != before, writes);
    }
}

#[test]
fn approximate_trimming_takes_whole_steps() {
    let mut store = MemoryStore::default();
    for _ in 0..350 {
        store.run("XADD s * f v");
    }
    for (options, removed) in [("251", 0), ("0 LIMIT 149", 100), ("15", 230), ("0", 20)] {
        assert_eq!(store.run(&format!("XTRIM s MAXLEN ~ {options}")), number(removed));
    }
    for _ in 0..5 {
        store.run(&format!("XADD s MAXLEN ~ 2 * f {}", "v".repeat(5000)));
    }
    assert_eq!(store.run("XLEN s"), number(2));
}

#[test]
fn command_beyond_a_limit_changes_nothing() {
    let limits =
        CallLimits { value_bytes_max: 9000, reply_bytes_max: 50_000, ..CallLimits::default() };
    let mut store = MemoryStore::new(limits);
    store.run(&format!("XADD s 1 {}", "f v ".repeat(100)));
    store.run("XGROUP CREATE s g 0");
    let before = store.rows().clone();
    for command in [
        format!("XADD s * f {}", "v".repeat(9000)),
        format!("XREADGROUP GROUP g {} STREAMS s >", "c".repeat(4097)),
        format!("XCLAIM s g c 0 {}FORCE", "1 ".repeat(20)),
        format!("XREAD STREAMS {}{}", "s ".repeat(20), "0 ".repeat(20)),
    ] {
        let reply = store.run(&command);
        assert_matches!(&reply, Value::Error(text) if text.contains("limit"));
        assert_eq!(*store.rows(), before);
    }
}

#[test]
fn stored_bytes_are_those_of_the_documented_format() {
    let mut store = MemoryStore::default();
    store.run("XRESTORE s ENTRY 1-2 1 f vv STATE 3-4 2-0 5 GROUP g 1-2 6");
    store.run("XRESTORE s CONSUMER g c 7 -1 PENDING g c 1-2 8 9");
    let big = |numbers: &[u64]| Vec::from_iter(numbers.iter().flat_map(|n| n.to_be_bytes()));
    let little = |numbers: &[u64]| Vec::from_iter(numbers.iter().flat_map(|n| n.to_le_bytes()));
    let expected = [
        (big(&[1, 2]), b"\x01f\x02vv".to_vec()),
        (b"g".to_vec(), [little(&[0, 1, 2]), vec![1], little(&[6])].concat()),
        ([big(&[0]), b"c".to_vec()].concat(), [little(&[1, 7]), vec![0]].concat()),
        (big(&[0, 1, 2]), [little(&[8, 9, 1]), b"\x01\0\0\0c".to_vec()].concat()),
        (big(&[0, 1, 1, 2]), Vec::new()),
    ];
    let key = Key::new(Bytes::from("s")).unwrap();
    let check = |cx: &mut Context| {
        let trees = Stream::open_existing(cx, &key)?.trees;
        assert_eq!(*trees.metadata(), little(&[1, 2, 3, 4, 2, 0, 5, 2]));
        for (tree, (key, value)) in expected.into_iter().enumerate() {
            let item = Item { key: key.into(), value: value.into() };
            assert_eq!(trees.items(cx, Tree(tree), 0..9)?, [item]);
        }
        Ok(())
    };
    store.with(check).unwrap();
    let row = &store.rows()[&key];
    assert_eq!(last_id(row.head.tag, &row.value), StreamId::parse(b"3-4"));
    assert!(Entry::encode(&[vec![7; 255].into()]).starts_with(&[255, 255, 0, 0, 0, 7]));
}

#[test]
fn short_stream_stays_near_its_approximate_cap() {
    let mut store = MemoryStore::default();
    for added in 1..150 {
        store.run("XADD s MAXLEN ~ 20 * f v");
        assert_eq!(store.run("XLEN s"), number(added.min(20 + added % 10)));
    }
}

/// A stream with the ids 1 to `length`.
fn add_entries(store: &mut MemoryStore, length: u64) {
    let ids = Vec::from_iter(1..=length);
    for ids in ids.chunks(500) {
        let items: String = ids.iter().map(|id| format!(" ENTRY {id} 1 f v")).collect();
        store.run(&format!("XRESTORE s{items}"));
    }
    assert_eq!(store.run("XLEN s"), number(length));
}

#[test]
fn policies_work_with_more_groups_than_fit_into_memory() {
    let mut store = MemoryStore::default();
    add_entries(&mut store, 5);
    let name = |group: u64| format!("{group:0>1000}");
    for first in (0..1000).step_by(50) {
        let items: String =
            (first..first + 50).map(|at| format!(" GROUP {} 5 5", name(at))).collect();
        store.run(&format!("XRESTORE s{items}"));
    }
    store.run(&format!("XCLAIM s {} c 0 1 2 FORCE", name(999)));
    store.run(&format!("XGROUP SETID s {} 4", name(500)));
    store.limits.memory_bytes_max = 512 << 10;
    assert_matches!(store.run("XINFO GROUPS s"), Value::Error(_));
    let replies = |numbers: &[u64]| Value::Array(numbers.iter().copied().map(number).collect());
    assert_eq!(store.run("XDELEX s ACKED IDS 3 1 3 5"), replies(&[2, 1, 2]));
    assert_eq!(store.run("XTRIM s MAXLEN 0 ACKED"), number(1));
    assert_eq!(store.run("XDELEX s DELREF IDS 1 2"), replies(&[1]));
    assert_eq!(store.run("XTRIM s MAXLEN 1 DELREF"), number(1));
    assert_eq!(store.run(&format!("XACK s {} 1 2", name(999))), number(0));
}

#[test]
fn approximate_trim_ends_after_many_pending_entries() {
    let mut store = MemoryStore::default();
    add_entries(&mut store, 11_600);
    store.run("XGROUP CREATE s g 0");
    store.run("XREADGROUP GROUP g c COUNT 11500 STREAMS s >");
    store.run("XGROUP SETID s g $");
    store.run("XACK s g 20 9000");
    store.limits.memory_bytes_max = 2 << 20;
    assert_eq!(store.run("XTRIM s MAXLEN ~ 0 LIMIT 1 ACKED"), number(1));
    assert_eq!(store.run("XTRIM s MAXLEN ~ 0 ACKED"), number(1));
    assert_eq!(store.run("XTRIM s MAXLEN 0 ACKED"), number(100));
    let refusal = store.run("XTRIM s MAXLEN 0 DELREF");
    assert_matches!(&refusal, Value::Error(text) if text.contains("limit"));
    assert_eq!(store.run("XTRIM s MAXLEN ~ 0 LIMIT 100 DELREF"), number(100));
}
