//! Commands that need only a part of a large value.

use super::{Client, start_with};
use crate::servers::on_one_thread;

#[test]
fn small_changes_of_large_values_add_little_to_the_log() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let items = Vec::from_iter((0..40_000).map(|id| format!(r#"{{"id":{id},"tags":["a"]}}"#)));
        let document = format!(r#"{{"first":1,"items":[{}],"last":1}}"#, items.join(","));
        server.ask_until(201, "PUT", "/v1/kv/d?type=json", &document).await;
        client.expect("SETRANGE s 1000000 abc -> :1000003").await;
        // The metrics of the log follow it within a second.
        let logged_after = async |least: u64| {
            for _ in 0..100_000 {
                let bytes = server.metric("flotilla_log_bytes_total").await;
                if bytes > least {
                    return bytes;
                }
            }
            panic!("the log does not grow");
        };
        let before = logged_after(document.len() as u64).await;
        client
            .expect(
                "JSON.MSET d first 100 d last 100 -> +OK
                JSON.GET d first last -> $24 {\"first\":100,\"last\":100}
                SETBIT s 4000001 1 -> :0
                BITFIELD s INCRBY u8 #1000000 1 GET u2 4000000 -> *2 :98 :1
                APPEND s d -> :1000004
                EXPIRE s 9000 -> :1
                GETRANGE s -4 -1 -> $4 bbcd
                BITCOUNT s 499999 500001 -> :1
                BITPOS s 1 -> :4000001",
            )
            .await;
        let added = logged_after(before).await - before;
        assert!(added < 100_000, "{added}");

        let head = server.send("HEAD", "/v1/kv/s", &[], b"").await;
        let whole = server.send("GET", "/v1/kv/s", &[], b"").await;
        assert_eq!(head.header("content-length"), Some("1000004"));
        for name in ["content-length", "content-type", "etag"] {
            assert_eq!(head.header(name), whole.header(name));
        }
        server.stop().await;
    });
}

#[test]
fn a_multi_sets_many_bits_of_a_large_bitmap() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        for (key, first, count) in [("small", 1_000_000, 1_000), ("large", 60_000_000, 40)] {
            let commands = (first..first + count).map(|bit| format!("SETBIT {key} {bit} 1;"));
            let commands = format!("MULTI; {} EXEC", String::from_iter(commands));
            let replies = client.pipeline(&commands).await;
            assert!(replies.ends_with(&format!("*{count}{}", " :0".repeat(count))), "{replies}");
            assert_eq!(client.ask(&format!("BITCOUNT {key}")).await, format!(":{count}"));
        }
        server.stop().await;
    });
}

#[test]
fn a_multi_counts_the_bits_of_more_bytes_than_a_reply_may_have() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        client.expect("SETBIT b 0 1 -> :0\nSETBIT b 900000 1 -> :0").await;
        let commands = format!("MULTI; {} EXEC", "BITCOUNT b 0 31999;".repeat(2_200));
        let replies = client.pipeline(&commands).await;
        let end = &replies[replies.len() - 200..];
        assert!(replies.ends_with(&format!("*2200{}", " :1".repeat(2_200))), "{end}");
        server.stop().await;
    });
}
