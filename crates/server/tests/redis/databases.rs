//! Numbered databases, and the commands for all types.

use super::{Client, start_with};
use crate::servers::on_one_thread;

#[test]
fn databases_have_their_own_keys() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let script = "SET k zero -> +OK
                      SELECT 16 -> -ERR DB index is out of range
                      SELECT 15 -> +OK
                      RANDOMKEY -> $-1
                      RPUSH k a b -> :2
                      LPOP k -> $1 a
                      SET s 1 -> +OK
                      DBSIZE -> :2
                      KEYS s* -> *1 $1 s
                      SCAN 0 TYPE list -> *2 $1 0 *1 $1 k
                      MULTI -> +OK
                      SELECT 0 -> +QUEUED
                      DISCARD -> +OK
                      MULTI -> +OK
                      TYPE k -> +QUEUED
                      SELECT 2 -> +QUEUED
                      INCR k -> +QUEUED
                      EXEC -> *3 +list +OK :1
                      FLUSHDB -> +OK
                      DBSIZE -> :0
                      RESET -> +RESET
                      GET k -> $4 zero
                      FLUSHALL -> +OK
                      SELECT 15 -> +OK
                      DBSIZE -> :0";
        client.expect(script).await;
        assert!(client.ask("CLIENT INFO").await.contains(" db=15 "));
        server.stop().await;
    });
}

#[test]
fn commands_for_strings_leave_a_collection_unchanged() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        client.expect("RPUSH k a -> :1").await;
        let commands = "GET k; GETSET k 1; GETDEL k; GETEX k EX 100; GETEX k PERSIST; SET k 1 GET; \
                        SET k 1 NX GET; SET k 1 XX GET KEEPTTL; STRLEN k; GETRANGE k 0 1; INCR k; \
                        APPEND k 1; SETRANGE k 0 1; INCRBYFLOAT k 1; SUBSTR k 0 1";
        for command in commands.split(';') {
            client.expect(&format!("{command} -> -WRONGTYPE\nTTL k -> :-1")).await;
        }
        let script = "MGET k -> *1 $-1
                      EXPIRE k 100 -> :1
                      LRANGE k 0 -1 -> *1 $1 a
                      SET k 1 KEEPTTL -> +OK
                      TYPE k -> +string";
        client.expect(script).await;
        server.stop().await;
    });
}

#[test]
fn random_key_reaches_all_parts_of_large_shards() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        for thousand in 10..40 {
            let pairs = String::from_iter((0..1000).map(|n| format!(" key:{thousand}:{n} v")));
            client.expect(&format!("MSET{pairs} -> +OK")).await;
        }
        let mut counts = [0; 3];
        for _ in 0..150 {
            let reply = client.ask("RANDOMKEY").await;
            let thousand: usize =
                reply.split(':').nth(1).and_then(|n| n.parse().ok()).expect("a key");
            counts[thousand / 10 - 1] += 1;
        }
        assert!(counts.iter().all(|count| *count >= 10), "{counts:?}");
        server.stop().await;
    });
}
