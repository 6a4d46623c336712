//! The figures of `INFO keyspace` and `CLIENT LIST`.

use super::{Client, start_with};
use crate::servers::on_one_thread;
use bytes::Bytes;
use flotilla_protocol::deadlines::{DeadlinePage, DeadlineRequest};
use flotilla_protocol::transaction::{ShardRead, ShardReply};
use flotilla_types::wire::Write;
use flotilla_types::{Slots, Space, Timestamp};

/// The first field with this name.
fn field(reply: &str, name: &str) -> u64 {
    let value = reply.split([' ', ',']).find_map(|word| word.strip_prefix(name)?.strip_prefix('='));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("{name}: {reply}"))
}

#[test]
fn deadlines_are_counted_and_follow_changes() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |config| {
            config.shards = Some(2);
        })
        .await;
        let mut client = Client::open(address).await;
        client.pipeline("SET a 1 EX 10000; SET b 1 EX 30000; SET c 1; SET d 1 PX 1").await;
        client.ask_until("DBSIZE", ":3").await;
        let info = client.ask_until("INFO keyspace", "db0:keys=3,expires=2,").await;
        assert!(field(&info, "avg_ttl").abs_diff(20_000_000) < 200_000, "{info}");
        // This deadline is before the position of the search for expired keys.
        client.pipeline("PERSIST a; DEL b; EXPIRE c 5000").await;
        client.ask_until("INFO", "db0:keys=2,expires=1,avg_ttl=4").await;
        assert!(!client.ask("INFO stats").await.contains("expires_age_seconds:-1"));
        server.stop().await;
    });
}

#[test]
fn deadlines_are_counted_by_database_over_pages_and_splits() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.shards = Some(1)).await;
        let mut client = Client::open(address).await;
        let sets = Vec::from_iter((0..1_100).map(|number| format!("SET {number:01000} v EX 9999")));
        for database in [0, 15] {
            client.pipeline(&format!("SELECT {database}; SET plain 1; {}", sets.join(";"))).await;
        }
        client.pipeline("SELECT 1; SET plain 1").await;
        let steps = [None, Some("split?slot=8192"), Some("merge?with=1")];
        for (lists, step) in (1..).zip(steps) {
            if let Some(step) = step {
                server.ask_until(200, "POST", &format!("/v1/shards/0/{step}"), "").await;
            }
            client.pipeline(&format!("RPUSH l{lists} a; EXPIRE l{lists} 9999")).await;
            let line = format!("db1:keys={},expires={lists},", lists + 1);
            client.ask_until("INFO keyspace", &line).await;
            client.ask_until("INFO keyspace", "db0:keys=1101,expires=1100,").await;
            client.ask_until("INFO keyspace", "db15:keys=1101,expires=1100,").await;
        }
        server.stop().await;
    });
}

#[test]
fn count_of_deadlines_keeps_its_bytes() {
    let slots = Slots { start: 1, end: 2 };
    let request = DeadlineRequest { slots, now: Timestamp(3), from: Bytes::from("k") };
    let mut page = DeadlinePage::default();
    page.counts.add_key(Space::DEFAULT, Timestamp(10), request.now);
    let mut out = bytes::BytesMut::new();
    out.write_value(&ShardRead::Deadlines(request));
    assert_eq!(&out.split()[..], b"\x0c\x01\0\x02\0\x03\0\0\0\0\0\0\0\x01\0\0\0k");
    out.write_value(&ShardReply::Deadlines(Box::new(page)));
    assert_eq!(out, [&b"\x11\x01\0\0\0\0\0\0\0\x07"[..], &[0; 15 + 15 * 24 + 1]].concat());
}

#[test]
fn client_list_shows_waiting_commands() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let list = format!("CLIENT LIST ID {}", &client.ask("CLIENT ID").await[1..]);
        let mut operator = Client::open(address).await;
        client.send("BLPOP jobs 0; PING").await;
        operator.ask_until(&list, " qbuf=14 ").await;
        client.send("PING").await;
        operator.ask_until(&list, " qbuf=28 ").await;
        operator.expect("RPUSH jobs 1 -> :1").await;
        client.0.send(b"*1\r\n$9\r\nabc").await.expect("an open connection");
        let line = operator.ask_until(&list, " qbuf=0 qbuf-free=2048 argv-mem=3 ").await;
        assert_eq!(field(&line, "tot-mem"), 2048 + 3 + field(&line, "rbs"), "{line}");
        assert!(field(&line, "fd") > 2 && field(&line, "rbp") > 0, "{line}");
        server.stop().await;
    });
}

#[test]
fn client_list_shows_unread_replies_and_messages() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut operator = Client::open(address).await;
        let mut client = Client::open(address).await;
        let list = "CLIENT LIST TYPE pubsub";
        client.pipeline("HELLO 3; SETRANGE k 999999 x; SUBSCRIBE news").await;
        client.send(&["GET k"; 40].join(";")).await;
        let line = operator.ask_while(list, |line| field(line, "omem") == 0).await;
        assert!(line.contains(" events=rw ") && field(&line, "tot-mem") > field(&line, "omem"));
        operator.pipeline(&["PUBLISH news x"; 900].join(";")).await;
        operator.ask_while(list, |line| field(line, "oll") < 900).await;
        for _ in 0..940 {
            client.reply().await;
        }
        operator.ask_until(list, " obl=0 oll=0 omem=0 ").await;
        server.stop().await;
    });
}
