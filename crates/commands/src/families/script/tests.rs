//! Rights, limits and states. The replies are in `testscripts/script/`.

use super::*;
use crate::golden::show;
use crate::{CallLimits, CallReply, Caller, MemoryStore, Note};
use flotilla_types::Rights;
use std::assert_matches;
use std::sync::Arc;
use std::time::Duration;

fn words(script: &str) -> Vec<Bytes> {
    vec!["EVAL".into(), script.to_owned().into(), "0".into()]
}

fn reply(store: &mut MemoryStore, script: &str) -> String {
    show(&store.run_words(&words(script)))
}

fn app() -> Arc<Caller> {
    let read = vec!["app:".into(), "shared:".into()];
    let rights = Rights { read, write: vec!["app:".into()], ..Rights::default() };
    Arc::new(Caller { user: "app".into(), rights, client: 1 })
}

#[test]
fn each_command_needs_the_rights_of_the_caller() {
    let mut store = MemoryStore::default();
    store.caller = app();
    for (command, is_allowed) in [
        ("'incr', 'app:n'", true),
        ("'get', 'shared:n'", true),
        ("'set', 'shared:n', 1", false),
        ("'get', 'secret'", false),
        ("'rename', 'app:n', 'secret'", false),
    ] {
        let called = reply(&mut store, &format!("return redis.call({command})"));
        assert_eq!(called.starts_with("-NOPERM"), !is_allowed, "{command}: {called}");
        let checked = reply(&mut store, &format!("return redis.acl_check_cmd({command})"));
        assert_eq!(checked, if is_allowed { "1" } else { "null" }, "{command}");
    }
}

#[test]
fn script_beyond_a_limit_changes_nothing() {
    let time_max = Duration::from_millis(2);
    let limits = CallLimits { time_max, memory_bytes_max: 256 << 10, ..<_>::default() };
    let mut store = MemoryStore::new(limits);
    for (excess, named) in [
        ("while true do end", "time"),
        ("string.rep('x', 2^20)", "262144 bytes of memory"),
        ("for i = 1, 500 do redis.pcall('set', i, i) end", "262144"),
    ] {
        let script = format!("redis.call('set', 'k', 1) pcall(function() {excess} end)");
        // The second run finds the state of the first.
        for _ in 0..2 {
            let error = reply(&mut store, &script);
            assert!(error.starts_with("-ERR") && error.contains(named), "{error}");
            assert!(store.rows().is_empty());
        }
    }
}

#[test]
fn users_do_not_share_states() {
    let mut store = MemoryStore::default();
    let sha = sha1(b"return 1");
    let by_name = vec![MemoryStore::words(&format!("EVALSHA {} 0", crate::sha1_hex(&sha)))];
    store.with(|cx| check(cx, &"return 1".into())).unwrap();
    assert_matches!(store.call(&store.request(by_name.clone())), CallReply::Done(_));
    store.caller = app();
    let mut request = store.request(by_name);
    assert_eq!(store.call(&request), CallReply::NeedsScript(sha));
    request.scripts.push((sha, "return 1".into()));
    assert_matches!(store.call(&request), CallReply::Done(_));
}

#[test]
fn least_recently_used_states_are_dropped() {
    let scripts = Scripts::new(200_000);
    let mut store = MemoryStore::default();
    let mut touch = |name: u8, text: Option<&Bytes>| {
        store.with(|cx| {
            scripts.with(&mut CallHost::new(cx), Code::Script([name; 20]), text, |_, _| Ok(()))
        })
    };
    for name in 0..30 {
        touch(name, Some(&"return 1".into())).unwrap();
        touch(0, None).unwrap();
        assert!(scripts.bytes() <= 200_000);
    }
    assert_eq!(touch(1, None), Err(Stop::NeedsScript([1; 20])));
}

#[test]
fn database_ends_with_the_script_and_log_lines_leave_with_the_reply() {
    let mut store = MemoryStore::default();
    let script = "redis.call('select', 1) redis.call('set', 'k', 1) redis.log(3, 'set', 1)";
    let request = store.request(vec![words(script), MemoryStore::words("EXISTS k")]);
    let CallReply::Done(answer) = store.call(&request) else { panic!("refused") };
    assert_eq!(answer.values, [Value::Null, Value::Integer(0)]);
    assert_eq!(answer.notes, [Note::Log { level: 3, text: "set 1".into() }]);
}
