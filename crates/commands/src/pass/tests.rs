use super::*;
use crate::golden::show;
use crate::{Caller, MemoryStore, NoReplicas, Note};
use flotilla_types::{Edit, Lifetime, Mutation, Pages, Rights, Rng, Stored, Ttl};
use std::assert_matches;
use std::collections::BTreeSet;
use std::sync::Arc;

fn tiny_store() -> MemoryStore {
    MemoryStore::new(CallLimits { page_bytes: 64, small_items_max: 2, ..CallLimits::default() })
}

/// Semicolons separate the commands.
fn request(store: &MemoryStore, text: &str) -> CallRequest {
    store.request(text.split(';').map(MemoryStore::words).collect())
}

/// Runs the calls in one pass, and commits nothing.
fn run_pass(
    store: &MemoryStore,
    requests: &[CallRequest],
    seed: u64,
) -> (Vec<Option<CallReply>>, Commits) {
    let scripts = &Scripts::new(0);
    let mut pass = Pass::new(Environment {
        local_store: &NoReplicas,
        scripts,
        limits: &store.limits,
        format_level: u32::MAX,
    });
    let attempts = requests.iter().zip(seed..).map(|(request, seed)| Attempt {
        request,
        source: store,
        now_micros: store.now().0 * 1000,
        node_time: store.now(),
        seed,
        time_max: store.limits.time_max,
        is_repeated: false,
        locks_premises: false,
    });
    (attempts.map(|attempt| pass.run(&attempt).ok()).collect(), pass.finish())
}

fn commits_of(store: &MemoryStore, texts: &[&str]) -> Commits {
    run_pass(store, &Vec::from_iter(texts.iter().map(|text| request(store, text))), 0).1
}

fn edits_of(store: &MemoryStore, texts: &[&str]) -> Vec<Option<Edit>> {
    let commit = &commits_of(store, texts).commits[0];
    commit.transaction.mutations().map(|mutation| mutation.as_edit().cloned()).collect()
}

fn random_call(rng: &mut Rng) -> String {
    const COMMANDS: [&str; 22] = [
        "RPUSH K V V V",
        "RPUSH K V V V V V V",
        "LPUSH K V",
        "LPOP K 2",
        "LSET K 1 V",
        "LMOVE K L LEFT RIGHT",
        "RENAME K L",
        "RENAME K L",
        "RENAMENX K L",
        "COPY K L REPLACE",
        "DEL K",
        "SET K V",
        "SET K V PX 30",
        "APPEND K VVVVV",
        "SETRANGE K 300 V",
        "SETBIT K N 1",
        "SETBIT K N 1",
        "SETBIT k0 N 1",
        "PEXPIRE K 50",
        "PERSIST K",
        "PEXPIREAT K 1",
        // Its list is missing, so the call is undone.
        "keys *",
    ];
    let commands = (0..rng.between(1, 3)).map(|_| {
        let words = rng.pick(&COMMANDS).unwrap().split(' ').map(|word| match word {
            "K" | "L" => format!("k{}", rng.below(4)),
            "N" => rng.below(5_000).to_string(),
            "V" | "VVVVV" => rng.next_u64().to_string().repeat(word.len()),
            word => word.to_owned(),
        });
        words.collect::<Vec<_>>().join(" ")
    });
    commands.collect::<Vec<_>>().join(";")
}

#[test]
fn shared_commits_equal_one_commit_for_each_call() {
    let mut rng = Rng::new(1);
    let mut shared = tiny_store();
    let mut serial = tiny_store();
    let dump = (0..4).map(|n| format!("GET k{n}; LRANGE k{n} 0 -1; PTTL k{n}"));
    let dump = request(&serial, &dump.collect::<Vec<_>>().join(";"));
    for round in 0..1000 {
        let texts: Vec<String> = (0..rng.between(1, 6)).map(|_| random_call(&mut rng)).collect();
        let requests: Vec<_> = texts.iter().map(|text| request(&serial, text)).collect();
        let mut joined = requests.clone();
        for call in joined.iter_mut().filter(|_| rng.chance(1, 2)) {
            call.units = (0..call.commands.len() as u32).collect();
        }
        let (replies, result) = run_pass(&shared, &joined, 8 * round);
        for ((request, text), reply) in requests.iter().zip(&texts).zip(replies) {
            assert_eq!(reply, (!text.contains('*')).then(|| serial.call(request)), "{texts:?}");
        }
        for commit in result.commits.iter().rev() {
            shared.apply(commit.transaction.mutations());
        }
        shared.advance(Duration::from_millis(10));
        serial.advance(Duration::from_millis(10));
        assert_eq!(shared.call(&dump), serial.call(&dump), "{texts:?}");
        assert_eq!(shared.rows().len(), serial.rows().len(), "{texts:?}");
        let heads: BTreeSet<Pages> = shared.rows().values().filter_map(Stored::pages).collect();
        let mut pages = shared.rows().keys().filter_map(Pages::of_key);
        assert!(pages.all(|(pages, _)| heads.contains(&pages)), "{texts:?}");
    }
}

#[test]
fn calls_that_share_keys_form_a_group_that_checks_its_reads() {
    let result = commits_of(&tiny_store(), &["INCR a", "INCR b", "SET c 1", "MGET a b d"]);
    assert_eq!(result.positions, [0, 0, 1, 0]);
    let checks = result.commits.iter().map(|commit| commit.transaction.checks.len());
    assert_eq!(checks.collect::<Vec<_>>(), [3, 0]);
}

#[test]
fn call_that_overfills_its_group_waits() {
    let calls = ["SETRANGE a 600000 x", "APPEND a y", "SETRANGE b 2000000 x"];
    assert_eq!(commits_of(&tiny_store(), &calls).positions, [0, 1]);
}

#[test]
fn calls_share_a_write_only_while_they_edit_one_collection() {
    let store = MemoryStore::default();
    assert_eq!(edits_of(&store, &["INCR a; INCR a", "DEL a", "INCR a"]).len(), 3);
    assert_eq!(edits_of(&store, &["RPUSH a x", "LPOP a", "RPUSH a y", "RPUSH a z"]).len(), 3);
    assert_eq!(edits_of(&store, &["RPUSH a x", "EXPIRE a 5", "RPUSH a y"]).len(), 3);
}

#[test]
fn joined_call_that_would_flood_the_history_is_refused() {
    let mut store = MemoryStore::default();
    store.run("SETRANGE a 2000000 x");
    let whole = request(&store, &["BITOP NOT a a"; 40].join(";"));
    let joined = CallRequest { units: (0..40).collect(), ..whole.clone() };
    assert_eq!(CallRequest::decode(joined.encode()).as_ref(), Ok(&joined));
    assert!(joined.encode().starts_with(b"\x08\x28\0\0\0\0\0\0\0\x01\0\0\0"));
    assert_matches!(store.call(&joined), CallReply::Refused(_));
    assert_matches!(store.call(&whole), CallReply::Done(_));
}

/// Each command is a unit, as in a pipeline.
fn joined(store: &MemoryStore, commands: impl Iterator<Item = String>) -> CallRequest {
    let whole = request(store, &Vec::from_iter(commands).join(";"));
    CallRequest { units: (0..whole.commands.len() as u32).collect(), ..whole }
}

fn amendments_in(commit: &Commit) -> usize {
    commit.transaction.mutations().filter_map(Mutation::amendment).count()
}

#[test]
fn joined_edits_of_a_large_string_keep_only_its_first_and_last_state() {
    let mut store = MemoryStore::default();
    store.run("SETRANGE a 1048575 x");
    let call = joined(&store, (0..300).map(|number| format!("SETBIT a {} 1", number * 20_011)));
    let commit = &run_pass(&store, &[call], 0).1.commits[0];
    assert_eq!((commit.transaction.then.len(), amendments_in(commit)), (300, 299));
    assert!(commit.bytes < (2 << 20) + (64 << 10), "{}", commit.bytes);
    assert!(commit.transaction.data_bytes() < (1 << 20) + (64 << 10));
    store.apply(commit.transaction.mutations());
    assert_eq!(store.run("BITCOUNT a 0 -2"), Value::Integer(300));
}

#[test]
fn amendments_stay_below_the_size_of_their_string() {
    let mut store = MemoryStore::default();
    store.run("SETRANGE a 7999 x");
    let texts = Vec::from_iter((0..120).map(|number| format!("SETBIT a {number} 1")));
    // Each takes 80 bytes, so the 102nd state is whole again.
    let pipeline = run_pass(&store, &[joined(&store, texts.iter().cloned())], 0).1;
    let clients = commits_of(&store, &Vec::from_iter(texts.iter().map(String::as_str)));
    assert_eq!(amendments_in(&pipeline.commits[0]), 118);
    assert_eq!(amendments_in(&clients.commits[0]), 118);
}

#[test]
fn refused_call_leaves_the_amendments_of_earlier_ones() {
    let mut store = MemoryStore::default();
    store.run("SETRANGE a 7999 x");
    let bits = |bits: std::ops::Range<u32>| bits.map(|bit| format!("SETBIT a {bit} 1"));
    let undone = joined(&store, bits(8..16).chain(["KEYS *".to_owned()]));
    let calls = [joined(&store, bits(0..4)), undone, joined(&store, bits(4..8))];
    let commits = run_pass(&store, &calls, 0).1.commits;
    store.apply(commits[0].transaction.mutations());
    assert_eq!(store.run("BITCOUNT a 0 0"), Value::Integer(8));
    assert_eq!(store.run("BITCOUNT a 1 1"), Value::Integer(0));
}

#[test]
fn pages_are_patched() {
    let mut store = MemoryStore::default();
    for hundred in 0..100 {
        let members = (0..100).map(|one| format!(" {0} member{0}", 100 * hundred + one));
        store.run(&format!("ZADD z{}", String::from_iter(members)));
    }
    let texts = Vec::from_iter((0..30).map(|at| format!("ZINCRBY z 777 member{}", at * 311)));
    let texts = Vec::from_iter(texts.iter().map(String::as_str));
    let commit = commits_of(&store, &texts).commits.remove(0);
    let mut pages =
        commit.transaction.mutations().filter(|write| Pages::of_key(&write.key).is_some());
    assert!(pages.any(|write| matches!(write.as_edit(), Some(Edit::Patch { .. }))));
}

#[test]
fn distant_bits_are_patched() {
    let mut store = MemoryStore::default();
    store.run("SETRANGE a 1000000 x");
    let commits =
        commits_of(&store, &["SETBIT a 1 1; SETBIT a 9000000 1; SETBIT b 9000000 1"]).commits;
    assert!(commits[0].transaction.mutations().all(|write| write.encoded_bytes() < 100));
}

#[test]
fn commit_has_differences_and_relative_times() {
    let mut store = tiny_store();
    store.run("SETRANGE a 1000 x");
    let edits = edits_of(&store, &["SETRANGE a 10 y; EXPIRE a 5"]);
    let [Some(Edit::Store { middle, lifetime, .. })] = &edits[..] else { panic!("{edits:?}") };
    assert_eq!(middle, "y");
    assert_eq!(*lifetime, Lifetime::Set(Ttl::For(Duration::from_secs(5))));
    assert_matches!(edits_of(&store, &["EXPIRE a 5"])[..], [Some(Edit::SetDeadline { .. })]);
}

#[test]
fn rename_and_delete_write_no_pages() {
    let mut store = tiny_store();
    store.run(&format!("RPUSH a{}", " element".repeat(100)));
    let edits = edits_of(&store, &["RENAME a b"]);
    assert_matches!(edits[..], [Some(Edit::Detach), Some(Edit::Store { .. })]);
    assert_eq!(edits_of(&store, &["LSET a 50 x; RENAME a b; DEL b"]), [None, None]);
}

#[test]
fn watch_notices_an_earlier_call_of_the_pass() {
    let store = tiny_store();
    let watched = vec![(Key::new("a").unwrap(), None)];
    let call = CallRequest { watched, ..request(&store, "INCR a") };
    let (replies, _) = run_pass(&store, &[call.clone(), call], 0);
    assert_matches!(replies[..], [Some(CallReply::Done(_)), Some(CallReply::WatchFailed)]);
}

#[test]
fn call_beyond_a_limit_changes_nothing() {
    let all = CallLimits::default();
    for (limits, text) in [
        (CallLimits { memory_bytes_max: 3000, ..all }, "more than 3000 bytes of memory"),
        (CallLimits { new_bytes_max: 500, ..all }, "writes more than 500"),
        (CallLimits { reply_bytes_max: 500, ..all }, "returns more than 500"),
        (CallLimits { time_max: Duration::ZERO, ..all }, "time limit"),
    ] {
        let mut store = MemoryStore::default();
        store.run("SETRANGE a 1000 x");
        store.limits = limits;
        let reply = store.call(&request(&store, "INCR n; COPY a b; GET b"));
        assert_matches!(&reply, CallReply::Refused(e) if show(e).contains(text));
        assert_eq!(store.rows().len(), 1);
    }
}

#[test]
fn short_replies_do_not_keep_their_rows_in_memory() {
    let mut store = MemoryStore::default();
    store.call(&request(&store, "SETRANGE a 100000 x; HSET b f v"));
    let call = request(&store, "GETRANGE a 0 9999; HGET b f");
    let (replies, _) = run_pass(&store, &[call], 0);
    let [Some(CallReply::Done(answer))] = &replies[..] else { panic!("{replies:?}") };
    for value in &answer.values {
        let Value::Bulk(bytes) = value else { panic!("{value:?}") };
        let mut rows = store.rows().values().map(|row| row.value.as_ptr_range());
        assert!(rows.all(|row| !row.contains(&bytes.as_ptr())));
    }
}

#[test]
fn error_undoes_the_whole_call_only_on_request() {
    for (is_all_or_nothing, keys) in [(false, 1), (true, 0)] {
        let mut store = tiny_store();
        store.call(&CallRequest { is_all_or_nothing, ..request(&store, "SET a x; INCR a") });
        assert_eq!(store.rows().len(), keys);
    }
}

#[test]
fn command_without_a_right_is_noted_and_changes_nothing() {
    let mut store = tiny_store();
    store.call(&request(&store, "MSET own 1 read 1 write 1; RPUSH own-list x"));
    let before = store.rows().clone();
    let prefixes = |other: &'static str| vec!["own".into(), other.into()];
    let rights = Rights { read: prefixes("read"), write: prefixes("write"), ..Rights::default() };
    store.caller = Arc::new(Caller { user: "user".into(), rights, client: 1 });
    for text in [
        "get write",
        "incr write",
        "mset own 2 read 2",
        "rename own read",
        "rename read own",
        "copy write own2",
        "move read 1",
        "rpush write-list x",
        "rpoplpush own-list read-list",
        "keys *",
    ] {
        let CallReply::Done(answer) = store.call(&request(&store, text)) else { panic!("{text}") };
        assert!(show(&answer.values[0]).starts_with("-NOPERM"), "{text}");
        assert_matches!(&answer.notes[..], [Note::Denied(name)] if text.starts_with(name));
        assert_eq!(*store.rows(), before, "{text}");
    }
}

#[test]
fn scan_in_calls_returns_each_key_once() {
    let mut store = tiny_store();
    for number in 0..250 {
        store.run(&format!("SET k{number} 1"));
    }
    let mut cursor = "0".to_owned();
    let mut found = Vec::new();
    for _ in 0..3 {
        let Value::Array(reply) = store.run(&format!("SCAN {cursor}")) else { panic!() };
        let [next, Value::Array(keys)] = &reply[..] else { panic!() };
        cursor = show(next);
        found.extend(keys.iter().map(show));
    }
    assert_eq!(cursor, "\"0\"");
    assert_eq!((found.len(), BTreeSet::from_iter(found).len()), (250, 250));
}

#[test]
fn deadline_stays_absolute_while_the_time_of_the_node_is_unknown() {
    let store = tiny_store();
    let scripts = &Scripts::new(0);
    let mut pass = Pass::new(Environment {
        local_store: &NoReplicas,
        scripts,
        limits: &store.limits,
        format_level: u32::MAX,
    });
    let deadline = Timestamp(store.now().0 + 5_000);
    let attempt = Attempt {
        request: &request(&store, &format!("SET k v PXAT {}", deadline.0)),
        source: &store,
        now_micros: store.now().0 * 1000,
        node_time: Timestamp(0),
        seed: 0,
        time_max: store.limits.time_max,
        is_repeated: false,
        locks_premises: false,
    };
    assert!(pass.run(&attempt).is_ok());
    let commits = pass.finish().commits;
    let deadlines = commits[0].transaction.mutations().map(|mutation| mutation.deadline());
    assert_eq!(deadlines.collect::<Vec<_>>(), [Some(deadline)]);
}

#[test]
fn only_the_reply_of_the_same_unit_takes_what_a_call_removes() {
    let mut store = MemoryStore::default();
    store.run("MSET a 1 b 2");
    for (units, takes_data) in [(vec![0, 1], false), (vec![0, 0], true), (vec![], true)] {
        for text in ["DEL a; GET b", "GET b; DEL a"] {
            let call = CallRequest { units: units.clone(), ..request(&store, text) };
            let commits = run_pass(&store, &[call], 0).1.commits;
            assert_eq!(commits[0].takes_data, takes_data, "{text} as {units:?}");
        }
    }
}

#[test]
fn pop_in_a_pipeline_pays_for_no_long_keys_at_a_quota() {
    let mut store = MemoryStore::default();
    store.run(&format!("RPUSH jobs {} next", "x".repeat(50)));
    for (key_bytes, drains) in [(10, true), (100, false)] {
        let text = format!("LPOP jobs; SET {} 1", "k".repeat(key_bytes));
        let call = CallRequest { units: vec![0, 1], ..request(&store, &text) };
        assert_eq!(run_pass(&store, &[call], 0).1.commits[0].drains(), drains, "{key_bytes}");
    }
}
