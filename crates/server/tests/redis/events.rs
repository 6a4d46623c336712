//! `notify-keyspace-events`, and the events of each kind of command.

use super::{Client, start_with};
use crate::servers::on_one_thread;

/// Commands, and the events of the key `k`, as in Valkey 9.1 or Redis 8.8.
const EVENTS: &str = "HMSET k a 1 b 2; HSETNX k a 2; HINCRBY k a 1; HDEL k c -> hset hincrby
    HSET k b 2; HDEL k a b -> hset hdel del
    HSETEX k EX 99 FIELDS 2 a 1 b 2; HGETEX k PERSIST FIELDS 1 a -> hset hexpire hpersist
    HPEXPIRE k 20 FIELDS 1 b -> hexpire hexpired
    HGETEX k PX 20 FIELDS 1 a -> hexpire hexpired del
    HSETEX k FIELDS 3 a 1 b 2 c 3; HEXPIRE k 0 FIELDS 1 a; HPURGE k -> hset hexpired
    HGETDEL k FIELDS 1 b; HSETEX k EX 0 FIELDS 1 c 1 -> hdel hset hexpire hexpired del
    MULTI; SADD k a; SADD k a; SPOP k; EXEC -> sadd spop del
    RPUSH k a b c; LPUSHX k d; LMOVE k k LEFT RIGHT; LTRIM k 0 2 -> rpush lpush rpush lpop ltrim
    RPOPLPUSH k o; BLPOP k 0; LMPOP 1 k RIGHT COUNT 9 -> rpop lpop rpop del
    RENAME o k; RENAME k o; COPY o k; MOVE k 3 -> rename_to rename_from copy_to move_from
    SORT o ALPHA STORE k; SINTERSTORE k none; SINTERSTORE k none -> sortstore del
    ZADD k 1 a; ZADD k 1 a; ZINCRBY k 1 a; BZPOPMAX k 0 -> zadd zincr zpopmax del
    XADD k 1 f v; XADD k MAXLEN 1 2 f v; XGROUP CREATE k g 0 -> xadd xadd xtrim xgroup-create
    XREADGROUP GROUP g c STREAMS k >; XACK k g 2; DEL k -> xgroup-createconsumer del
    XADD k 1 f v; XADD k 2 f v; XGROUP CREATE k g 0 -> xadd xadd xgroup-create
    XDELEX k IDS 1 1 -> xdel
    XCLAIM k g c 0 2 FORCE; XACKDEL k g ACKED IDS 1 2; DELEX k -> xgroup-createconsumer del
    INCREX k EX 99; INCREX k UBOUND 0 -> incrby expire
    INCREX k BYFLOAT 1 PERSIST -> incrbyfloat persist
    INCREX k PXAT 1; INCREX k PXAT 1; MSETEX 1 k 1 EX 99; DELEX k IFNE 2 -> del set expire del
    SET k 1 EX 999 -> set expire
    DECR k; SET k 2 KEEPTTL; APPEND k 0; LPUSH k a; PERSIST k -> incrby set append persist
    EVAL redis.call('del','k')redis.call('setex','k',99,1) 0 -> del set expire
    PEXPIRE k 20 -> expire expired";

#[test]
fn each_command_has_the_events_of_redis() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let mut reader = Client::open(address).await;
        client.expect("CONFIG SET notify-keyspace-events KEA -> +OK").await;
        reader.expect("SUBSCRIBE __keyspace@0__:k -> *3").await;
        for line in EVENTS.lines() {
            let (commands, events) = line.split_once(" -> ").expect("an arrow");
            client.pipeline(commands).await;
            for event in events.split(' ') {
                let expected = format!("message __keyspace@0__:k {event}");
                assert_eq!(reader.receive().await, expected, "{line}");
            }
        }
        server.stop().await;
    });
}

#[test]
fn setting_is_obeyed_after_a_restart_and_confined_users_only_add_to_it() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        Client::open(address).await.expect("CONFIG SET notify-keyspace-events Kx -> +OK").await;
        server.stop().await;
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let mut reader = Client::open(address).await;
        reader.expect("PSUBSCRIBE __key* -> *3").await;
        client.expect("RPUSH k a -> :1\nSET k v PX 20 -> +OK").await;
        reader.receives(&["pmessage __key* __keyspace@0__:k expired"]).await;
        let token = server.create_user("shop").await;
        let script = format!(
            "AUTH {token} -> +OK
             CONFIG SET notify-keyspace-events ln -> +OK
             CONFIG GET notify* -> *2 $22 notify-keyspace-events $4 lxnK
             RPUSH rw/k a -> :1"
        );
        client.expect(&script).await;
        for event in ["new", "rpush"] {
            reader.receives(&[&format!("pmessage __key* __keyspace@0__:rw/k {event}")]).await;
        }
        server.stop().await;
    });
}

#[test]
fn confined_user_does_not_end_the_events_of_an_unset_cluster() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let mut reader = Client::open(address).await;
        reader.expect("SUBSCRIBE __keyevent@0__:set -> *3").await;
        client.ask(&format!("AUTH {}", server.create_user("shop").await)).await;
        client.expect("CONFIG SET notify-keyspace-events Kh -> +OK\nINCR rw/n -> :1").await;
        reader.receives(&["message __keyevent@0__:set rw/n"]).await;
        server.stop().await;
    });
}

#[test]
fn other_commands_run_between_the_events_of_one_commit() {
    const EVENTS: usize = 3_000;
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let mut idle = Client::open(address).await;
        let mut reader = Client::open(address).await;
        client.expect("CONFIG SET notify-keyspace-events KA -> +OK").await;
        // They match nothing, but make each event expensive.
        let patterns: String = (0..500).map(|n| format!(" __keyspace@0__:{n}:*")).collect();
        idle.send(&format!("PSUBSCRIBE{patterns}")).await;
        for _ in 0..500 {
            idle.receive().await;
        }
        reader.expect("SUBSCRIBE __keyspace@0__:k -> *3").await;
        client.send(&format!("MULTI;{}EXEC", "HINCRBY k n 1;".repeat(EVENTS))).await;
        assert_eq!(reader.receive().await, "message __keyspace@0__:k hincrby");
        reader.send("UNSUBSCRIBE").await;
        let mut received = 1;
        while reader.receive().await.starts_with("message") {
            received += 1;
        }
        assert!(received < EVENTS, "all events were queued at once");
        server.stop().await;
    });
}

#[test]
fn user_without_keys_cannot_turn_events_on() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let created = server.ask_until(200, "POST", "/v1/users", r#"{"name":"metrics"}"#).await;
        let user: serde_json::Value = serde_json::from_str(&created).unwrap();
        let mut client = Client::open(address).await;
        client.expect(&format!("AUTH {} -> +OK", user["token"].as_str().unwrap())).await;
        client.expect("CONFIG SET notify-keyspace-events KEA -> -NOPERM").await;
        server.stop().await;
    });
}
