//! Writes without an effect are answered without an entry.

use super::{Client, start_with};
use crate::servers::on_one_thread;

const WITHOUT_EFFECT: [(&str, &str); 10] = [
    ("SET lock other NX", "$-1"),
    ("SET timed other NX PX 9000", "$-1"),
    ("SET absent v XX", "$-1"),
    ("DEL absent", ":0"),
    ("UNLINK {a}1 {a}2", ":0"),
    ("GETDEL absent", "$-1"),
    ("EXPIRE absent 9", ":0"),
    ("PERSIST lock", ":0"),
    ("SETBIT lock 1 1", ":1"),
    ("SETBIT chunks 900000 1", ":1"),
];

#[test]
fn failing_writes_append_no_entry_also_with_data_on_disk() {
    on_one_thread(async |directory| {
        for is_on_disk in [false, true] {
            let (server, address) = start_with(directory.path(), |_| ()).await;
            let mut client = Client::open(address).await;
            if !is_on_disk {
                client.expect("SET lock me -> +OK\nSET timed me EX 9000 -> +OK").await;
                client.expect("SETBIT chunks 900000 1 -> :0").await;
            }
            client.ask_until("GET lock", "$2 me").await;
            for (command, reply) in WITHOUT_EFFECT {
                // A write takes the log while other entries are in flight, or the disk seems slow.
                let mut tries = 0..1_000;
                loop {
                    let answered = server.metric("flotilla_writes_without_effect_total").await;
                    let logged = server.metric("flotilla_mutations_total").await;
                    assert_eq!(client.ask(command).await, reply, "{command}");
                    if server.metric("flotilla_writes_without_effect_total").await > answered
                        && server.metric("flotilla_mutations_total").await == logged
                    {
                        break;
                    }
                    assert!(tries.next().is_some(), "{command} always takes the log");
                }
            }
            server.stop().await;
        }
    });
}

#[test]
fn a_lock_is_free_at_its_deadline_and_after_a_pipelined_delete() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        client.expect("SET lock a NX PX 50 -> +OK").await;
        client.ask_until("SET lock b NX", "+OK").await;
        for _ in 0..100 {
            let replies = client.pipeline("DEL lock; DEL lock; SET lock c NX; SET lock d NX").await;
            assert_eq!(replies, ":1; :0; +OK; $-1");
        }
        server.stop().await;
    });
}

#[test]
fn a_bit_that_changes_or_extends_its_string_is_written() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        for offset in [7, 900_007] {
            let length = offset / 8 + 2;
            let script = format!(
                "SETBIT b {offset} 1 -> :0
                 SETBIT b {offset} 1 -> :1
                 SETBIT b {offset} 0 -> :1
                 GETBIT b {offset} -> :0
                 SETBIT b {} 0 -> :0
                 STRLEN b -> :{length}",
                offset + 1
            );
            client.expect(&script).await;
        }
        server.stop().await;
    });
}
