//! Deadlines of fields: a model, and their format.

use crate::collections::tests::{row, scan, texts};
use crate::golden::show;
use crate::testing::{check_rows, is_due, purge_all, run_remotely};
use crate::tree::tests::tiny_store;
use crate::{
    Attempt, CallReply, CallRequest, Caller, Environment, Event, EventRecord, LocalRow, LocalStore,
    MemoryStore, NoReplicas, Pass, Scripts, Stop,
};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{
    Change, Edit, EventClasses, FieldTimes, Instant, Key, Lifetime, Mutation, Pages, Purpose,
    Rights, Rng, Space, Tag, Timestamp, Ttl, ValueType,
};
use std::assert_matches;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// The value and the deadline of each field.
type Model = BTreeMap<String, (i64, Option<u64>)>;

fn advance(store: &mut MemoryStore, ms: u64) {
    store.advance(Duration::from_millis(ms));
}

/// Changes the model. Returns a command with the same effect, and its reply.
fn random_write(rng: &mut Rng, model: &mut Model, now: u64) -> (String, Value) {
    let count_max = *rng.pick(&[1, 3, 30]).unwrap();
    let names: Vec<_> =
        (0..rng.between(1, count_max)).map(|_| format!("f{}", rng.below(60))).collect();
    let fields = format!("FIELDS {} {}", names.len(), names.join(" "));
    let value = rng.below(1000) as i64;
    let pairs: String = names.iter().map(|name| format!(" {name} {value}")).collect();
    let ttl = rng.between(1, 30);
    let deadline = Some(now + ttl);
    let each =
        |reply: &mut dyn FnMut(&String) -> Value| Value::Array(names.iter().map(reply).collect());
    match rng.below(8) {
        0 => {
            let added =
                names.iter().filter(|name| model.insert((*name).clone(), (value, None)).is_none());
            (format!("HSET k{pairs}"), Value::Integer(added.count() as i64))
        }
        1 | 2 => {
            model.extend(names.iter().map(|name| (name.clone(), (value, deadline))));
            (format!("HSETEX k PX {ttl} FIELDS {}{pairs}", names.len()), Value::Integer(1))
        }
        3 => {
            let replies = each(&mut |name| match model.get_mut(name) {
                Some((_, old)) if old.is_none() || *old > deadline => {
                    *old = deadline;
                    Value::Integer(1)
                }
                Some(_) => Value::Integer(0),
                None => Value::Integer(-2),
            });
            (format!("HPEXPIRE k {ttl} LT {fields}"), replies)
        }
        4 => {
            let replies = each(&mut |name| {
                Value::Integer(
                    model.get_mut(name).map_or(-2, |(_, old)| old.take().map_or(-1, |_| 1)),
                )
            });
            (format!("HPERSIST k {fields}"), replies)
        }
        5 => {
            let replies = each(&mut |name| {
                model.remove(name).map_or(Value::Null, |(old, _)| Value::bulk(old))
            });
            (format!("HGETDEL k {fields}"), replies)
        }
        6 => {
            let replies = each(&mut |name| {
                let Some((old, own)) = model.get_mut(name) else { return Value::Null };
                *own = deadline;
                Value::bulk(old)
            });
            (format!("HGETEX k PX {ttl} {fields}"), replies)
        }
        _ => {
            let (sum, _) = model.entry(names[0].clone()).or_default();
            *sum += value;
            (format!("HINCRBY k {} {value}", names[0]), Value::Integer(*sum))
        }
    }
}

/// One read at a time, because the first one removes the expired fields for all others.
fn random_read(rng: &mut Rng, store: &mut MemoryStore, model: &Model) {
    let check_pairs = |words: Vec<String>| {
        let mut found: Vec<_> =
            words.chunks(2).map(|pair| (&pair[0], pair[1].parse::<i64>().unwrap())).collect();
        found.sort();
        assert_eq!(found, Vec::from_iter(model.iter().map(|(name, (value, _))| (name, *value))));
    };
    match rng.below(7) {
        0 => check_pairs(scan(store, "HSCAN", |_| {})),
        1 => check_pairs(texts(&store.run("HRANDFIELD k 99 WITHVALUES"))),
        2 => assert_eq!(store.run("HLEN k"), Value::Integer(model.len() as i64)),
        3 => assert!(
            texts(&store.run("HRANDFIELD k -9")).iter().all(|name| model.contains_key(name))
        ),
        4 => {
            let name = format!("f{}", rng.below(60));
            let time = model.get(&name).map_or(-2, |(_, at)| at.map_or(-1, |ms| ms as i64));
            assert_eq!(
                show(&store.run(&format!("HPEXPIRETIME k FIELDS 1 {name}"))),
                format!("[{time}]")
            );
        }
        5 if !model.is_empty() => {
            assert_eq!(store.run("COPY k j"), Value::Integer(1));
            assert_eq!(store.run("RENAME j k"), Value::OK);
        }
        _ => assert_eq!(store.run("TTL k"), Value::Integer(if model.is_empty() { -2 } else { -1 })),
    }
}

#[test]
fn hashes_match_model() {
    let mut stale_steps = 0;
    for seed in 0..24 {
        let rng = &mut Rng::new(seed);
        let mut store = if seed % 4 == 0 { MemoryStore::default() } else { tiny_store() };
        let mut model = Model::new();
        for step in 0..80 {
            let (line, expected) = random_write(rng, &mut model, store.now().0);
            let reply =
                if line.len() < 50 { run_remotely(&mut store, &line).0 } else { store.run(&line) };
            assert_eq!(reply, expected, "{seed}/{step}: {line}");
            advance(&mut store, *rng.pick(&[0, 1, 2, 5, 15]).unwrap());
            model.retain(|_, (_, deadline)| deadline.is_none_or(|ms| ms > store.now().0));
            random_read(rng, &mut store, &model);
            let heads = store.rows().values().filter(|row| row.head.tag.has_pages);
            stale_steps += heads
                .filter(|row| row.value[Pages::BYTES] == FieldTimes::STALE_HEAD_FORMAT)
                .count();
            if rng.chance(1, 10) {
                purge_all(&mut store);
            }
            check_rows(&store);
        }
    }
    assert!(stale_steps > 20, "{stale_steps}");
}

#[test]
fn reader_commits_the_expiry_that_it_shows_without_a_right_to_write() {
    let mut store = MemoryStore::default();
    store.run("HSET k a 1");
    let plain = row(&store, "k").value.clone();
    store.run("HSETEX k PX 5 FIELDS 1 b 2");
    advance(&mut store, 5);
    let rights = Rights { read: vec![Bytes::new()], ..Rights::default() };
    store.caller = Arc::new(Caller { user: "reader".into(), rights, client: 1 });
    assert!(show(&store.run("HPURGE k")).starts_with("-NOPERM"));
    assert_eq!(store.run("HGET k a"), Value::bulk(1));
    assert!(is_due(&store));
    let reply = store.call(&store.request(vec![MemoryStore::words("HGET k b")]));
    let CallReply::Done(answer) = reply else { panic!("{reply:?}") };
    assert_eq!((answer.values, answer.has_written), (vec![Value::Null], false));
    assert_eq!(row(&store, "k").value, plain);
}

/// Runs a pass on a node with these replicas, and commits nothing.
fn in_own_pass<T>(
    store: &MemoryStore,
    local_store: &dyn LocalStore,
    request: &CallRequest,
    run: impl FnOnce(Pass, Attempt) -> T,
) -> T {
    let scripts = &Scripts::new(0);
    let limits = &store.limits;
    let attempt = Attempt {
        request,
        source: store,
        now_micros: store.now().0 * 1000,
        node_time: store.now(),
        seed: 0,
        time_max: limits.time_max,
        is_repeated: false,
        locks_premises: false,
    };
    run(Pass::new(Environment { local_store, scripts, limits, format_level: u32::MAX }), attempt)
}

#[test]
fn expiry_in_a_signed_call_has_its_own_event_and_no_signer() {
    let mut store = MemoryStore::default();
    store.run("HSET k a 1");
    store.run("HSETEX k PX 5 FIELDS 1 b 2");
    advance(&mut store, 5);
    let request =
        CallRequest { is_signed: true, ..store.request(vec![MemoryStore::words("HSET k a 2")]) };
    let commits = in_own_pass(&store, &NoReplicas, &request, |mut pass, attempt| {
        pass.record_events(Some(EventClasses::HASH | EventClasses::KEYSPACE));
        pass.run(&attempt).unwrap();
        pass.finish().commits
    });
    let mut writes = commits[0].transaction.mutations();
    let record = writes.find(|write| write.key.internal_name(Purpose::Events).is_some()).unwrap();
    let Change::Put { value, .. } = &record.change else { panic!("{record:?}") };
    let EventRecord { events, signer, .. } = EventRecord::decode(value.clone()).unwrap();
    assert_eq!(events, [Event::FIELDS_EXPIRED, Event::of_type(ValueType::Hash, "hset")]);
    assert_eq!(signer, None);
}

/// Only the shard of the key `ahead` has this clock.
struct AheadShard(Timestamp);

impl LocalStore for AheadShard {
    fn row(&self, _: &Key) -> Option<LocalRow> {
        None
    }

    fn clock(&self, key: &Key) -> Option<Timestamp> {
        (key.as_bytes() == b"ahead").then_some(self.0)
    }

    fn now(&self) -> Instant {
        Instant::ZERO
    }

    fn cpu_time(&self) -> Option<Duration> {
        None
    }
}

#[test]
fn deadline_is_in_the_time_of_its_own_shard() {
    let store = MemoryStore::default();
    let now = store.now();
    let shard = AheadShard(Timestamp(now.0 + 60_000));
    let deadline = |name: &'static str, ttl, node_time| {
        in_own_pass(&store, &shard, &store.request(Vec::new()), |mut pass, attempt| {
            let attempt = Attempt { now_micros: shard.0.0 * 1000, node_time, ..attempt };
            pass.run_with(&attempt, |cx| Ok(cx.field_deadline(&Key::new(name).unwrap(), ttl)))
                .unwrap()
                .unwrap()
        })
    };
    let relative = Ttl::For(Duration::from_millis(5));
    for ttl in [relative, Ttl::Until(Timestamp(now.0 + 5))] {
        assert_eq!(deadline("ahead", ttl, now), Ok(Timestamp(now.0 + 60_005)));
        assert_eq!(deadline("other", ttl, now), Ok(Timestamp(now.0 + 5)));
    }
    assert_matches!(deadline("other", relative, Timestamp(0)), Err(Stop::Limit(_)));
}

/// Each line of the fixture has the key and the value of a row. Never regenerate it.
#[test]
fn heads_of_formats_3_and_4_stay_readable() {
    let unhex = |text: &str| {
        let byte = |index: usize| u8::from_str_radix(&text[2 * index..][..2], 16).unwrap();
        Bytes::from_iter((0..text.len() / 2).map(byte))
    };
    let mut store = tiny_store();
    advance(&mut store, 5);
    for line in include_str!("../../../fixtures/field-deadlines.hex").lines() {
        let (key, value) = line.split_once(' ').unwrap();
        let (space, tag) = match unhex(key)[..] {
            [name] => {
                (Space::DEFAULT, Tag { value_type: ValueType::Hash, has_pages: name == b'k' })
            }
            _ => (Space::INTERNAL, Tag::STRING),
        };
        let edit = Edit::store(tag, &[], &unhex(value), Lifetime::Clear);
        store.apply([&Mutation::edit(Key::in_space(space, unhex(key)).unwrap(), edit)]);
    }
    assert_eq!(show(&store.run("HPTTL k FIELDS 3 7 late lasting")), "[-2, 95, -1]");
    assert_eq!(show(&store.run("HGETALL s")), r#"{"a": "1"}"#);
    assert_eq!(purge_all(&mut store), 1);
    check_rows(&store);
    advance(&mut store, 95);
    assert_eq!(show(&store.run("HGETALL k")), r#"{"lasting": "2"}"#);
    assert_eq!(store.run("EXISTS s"), Value::Integer(0));
}
