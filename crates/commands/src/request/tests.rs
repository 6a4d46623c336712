use super::*;
use crate::MemoryStore;

fn done(values: Vec<Value>) -> CallReply {
    CallReply::Done(Answer { values, ..Answer::default() })
}

#[test]
fn request_keeps_its_encoding() {
    let request = CallRequest {
        space: Space::database(3).unwrap(),
        watched: vec![(Key::new("w").unwrap(), None)],
        waited_ms: Some(7),
        ..MemoryStore::default().request(vec![MemoryStore::words("LPOP k")])
    };
    let bytes = b"\x01\0\0\0\0\x01\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\0\x03\0\
        \x01\0\0\0\x02\0\0\0\x04\0\0\0LPOP\x01\0\0\0k\
        \x01\0\0\0\x01\0\0\0w\0\0\0\0\0\0\x01\x07\0\0\0\0";
    assert_eq!(request.encode(), bytes[..]);
    assert_eq!(CallRequest::decode(request.encode()), Ok(request));
    assert!((0..bytes.len()).all(|end| CallRequest::decode(bytes[..end].into()).is_err()));
}

#[test]
fn call_that_sets_the_reserved_byte_is_refused() {
    let call = CallRequest::new(Caller::admin(), Space::DEFAULT, Protocol::Resp2, Vec::new());
    let mut bytes = call.encode().to_vec();
    let reserved = bytes.len() - 3;
    bytes[reserved] = 1;
    let error = CallRequest::decode(bytes.into()).unwrap_err();
    assert!(error.to_string().contains("reserved byte"), "{error}");
}

#[test]
fn values_keep_their_encoding() {
    for (value, bytes) in [
        (Value::OK, &b"\0"[..]),
        (Value::Line("x".into()), b"\x01\x01\0\0\0x"),
        (Value::Error("x".into()), b"\x02\x01\0\0\0x"),
        (Value::Integer(-2), b"\x03\xfe\xff\xff\xff\xff\xff\xff\xff"),
        (Value::bulk("x"), b"\x04\x01\0\0\0x"),
        (Value::Array(vec![Value::Null, Value::NullArray]), b"\x07\x02\0\0\0\x05\x06"),
        (Value::Set(vec![Value::Push(Vec::new())]), b"\x08\x01\0\0\0\x09\0\0\0\0"),
        (Value::Pairs(vec![(Value::OK, Value::Boolean(true))]), b"\x0a\x01\0\0\0\0\x0c\x01"),
        (Value::Double(2.0), b"\x0b\0\0\0\0\0\0\0\x40"),
        (Value::BigNumber("1".into()), b"\x0d\x01\0\0\0\x31"),
        (Value::Verbatim(*b"txt", "x".into()), b"\x0etxt\x01\0\0\0x"),
    ] {
        let reply = done(vec![value]);
        assert_eq!(reply.encode(), [b"\x01\0\0\0\0\0\0\0\x01\0\0\0", bytes].concat());
        assert_eq!(CallReply::decode(reply.encode()), Ok(reply));
    }
}

#[test]
fn depth_of_replies_is_limited() {
    let deep = (0..300).fold(Value::Null, |inner, _| Value::Array(vec![inner]));
    assert!(CallReply::decode(done(vec![deep]).encode()).is_ok());
    let endless = [&b"\x01\x02"[..], &b"\x07\x01\0\0\0".repeat(100_000), b"\x05"].concat();
    assert!(CallReply::decode(endless.into()).is_err());
}

#[test]
fn declared_keys_follow_select_and_counts() {
    let lines = ["MSET a 1 b 2", "SELECT 2", "ZUNIONSTORE c 1 d WEIGHTS 2", "ZUNION 9 e", "GET"];
    let request = MemoryStore::default().request(lines.map(MemoryStore::words).into());
    let keys: Vec<_> =
        request.keys().map(|key| (key.space().number(), key.as_bytes()[0])).collect();
    assert_eq!(keys, [(0, b'a'), (0, b'b'), (2, b'c'), (2, b'd')]);
}

#[test]
fn woken_pop_runs_at_the_key_that_woke_it() {
    let commands = ["BLPOP a b c 0", "LLEN b"].map(MemoryStore::words);
    let mut request = MemoryStore::default().request(commands.into());
    assert_eq!(request.routing_key(), Key::new("a").ok());
    request.waited_ms = Some(7);
    assert_eq!(request.routing_key(), Key::new("b").ok());
}

#[test]
fn woken_pop_at_a_home_keeps_its_ticket_with_its_first_key() {
    let commands = ["BLPOP a b c 0", "LLEN b"].map(MemoryStore::words);
    let mut request = MemoryStore::default().request(commands.into());
    request.waited_ms = Some(7);
    request.hints.home_until = Some(Timestamp(9));
    for home in ["a", "b", "elsewhere"] {
        request.route = Key::new(home).ok();
        assert_eq!(request.routing_key(), request.route);
        assert_eq!(request.ticket_key(), Key::new("a").ok());
        assert_eq!(request.waking_key(), Key::new("b").ok());
    }
}

#[test]
fn unresolved_command_gets_its_own_error() {
    let mut store = MemoryStore::default();
    let mut commands = ["NEWPOP k", "XINFO NEW", "LPOP", "SELECT"].map(MemoryStore::words).to_vec();
    commands.push(Vec::new());
    let error = |words| Invocation::resolve(words).unwrap_err();
    let mut expected: Vec<_> = commands.iter().cloned().map(error).collect();
    commands.push(MemoryStore::words("LLEN k"));
    expected.push(Value::Integer(0));

    let bytes = store.request(commands).encode();
    let request = CallRequest::decode(bytes.clone()).unwrap();
    assert_eq!(request.encode(), bytes);
    assert!(request.is_read_only() && !request.takes_items());
    assert_eq!(request.keys().count(), 1);
    assert_eq!(store.call(&request), done(expected));
}

#[test]
fn route_replaces_the_first_key() {
    let plain = MemoryStore::default().request(vec![MemoryStore::words("LPOP k")]);
    let routed = CallRequest { route: Key::new("r").ok(), ..plain.clone() };
    assert_eq!(routed.routing_key(), routed.route);
    assert_eq!(routed.encode(), [&b"\x05\x01\0\0\0r"[..], &plain.encode()].concat());
    assert_eq!(CallRequest::decode(routed.encode()), Ok(routed));
}

#[test]
fn call_that_returns_a_job_has_its_own_format() {
    let plain = MemoryStore::default().request(vec![MemoryStore::words("ZADD retry 1 job")]);
    let returning = CallRequest { returns_job: true, ..plain.clone() };
    assert_eq!(returning.encode(), [&[6][..], &plain.encode()].concat());
    assert_eq!(CallRequest::decode(returning.encode()), Ok(returning));
}

#[test]
fn hints_keep_their_encoding() {
    let plain = CallRequest::new(Caller::admin(), Space::DEFAULT, Protocol::Resp2, Vec::new());
    let hints = Hints { home_until: Some(Timestamp(2)), has_lost: true, overdue_ms: 3 };
    let hinted = CallRequest { hints, ..plain.clone() };
    assert_eq!(
        hinted.encode(),
        [&b"\x07\x01\x02\0\0\0\0\0\0\0\x01\x03\0"[..], &plain.encode()].concat()
    );
    assert_eq!(CallRequest::decode(hinted.encode()), Ok(hinted));
    let note = Note::Home { key: Key::new("h").unwrap(), until: Timestamp(2), positions: vec![3] };
    assert_eq!(borsh::to_vec(&note).unwrap(), b"\x02\x01\0\0\0h\x02\0\0\0\0\0\0\0\x01\0\0\0\x03");
}

#[test]
fn script_reads_the_time_only_at_its_first_key() {
    let words = ["EVAL", "return redis.pcall('TIME')", "2", "a", "b"].map(Bytes::from).to_vec();
    let call =
        CallRequest::from_words(Caller::admin(), Space::DEFAULT, Protocol::Resp2, vec![words]);
    for (route, runs) in [("", true), ("a", true), ("b", false)] {
        let reply = crate::MemoryStore::default()
            .call(&CallRequest { route: Key::new(route).ok(), ..call.clone() });
        assert_eq!(matches!(reply, CallReply::Done(_)), runs, "{route}: {reply:?}");
    }
}
