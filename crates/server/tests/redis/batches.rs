//! Plain gets and sets, which are packed, and share their requests.

use super::{Client, start_with};
use crate::servers::on_one_thread;
use flotilla_client::encode_command;
use futures_util::future::join_all;

#[test]
fn pipelined_gets_have_the_replies_of_single_ones_and_few_transactions() {
    for shards in [1, 6] {
        on_one_thread(async |directory| {
            let (server, address) =
                start_with(directory.path(), |config| config.shards = Some(shards)).await;
            let mut client = Client::open(address).await;
            client.pipeline("SET a 1; SET b 22 EX 999; SETRANGE long 9000 x; RPUSH list 1").await;
            let small = "GET a; GET none; GET list; MGET b; GET a; GET b";
            let many = ["GET a; GET b; GET none"; 300].join("; ");
            for commands in [small, "GET a; GET long; GET b; GET a; GET b", &many] {
                let mut single = Vec::new();
                for command in commands.split(';') {
                    single.push(client.pipeline(command).await);
                }
                // The connection learns that its values are small, and ends any pause.
                for _ in 0..70 {
                    client.pipeline("GET a; GET a").await;
                }
                let before = server.metric("flotilla_transactions_total").await;
                assert_eq!(client.pipeline(commands).await, single.join("; "));
                assert!(server.metric("flotilla_transactions_total").await - before <= 2);
            }
            server.stop().await;
        });
    }
}

#[test]
fn parallel_gets_have_the_replies_of_single_ones_and_few_reads() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |config| {
            config.shards = Some(2);
            config.has_parallel_pipelines = true;
        })
        .await;
        let mut client = Client::open(address).await;
        client.pipeline("SET a 1; SET b 22 EX 999; SETRANGE long 9000 x; RPUSH list 1").await;
        let small = "GET a; GET none; GETRANGE b 1 1; GET list; MGET b; GET a; GET b";
        for (commands, reads_max) in [(small, 2), ("GET a; GET long; GET b; GET a", 5)] {
            let mut single = Vec::new();
            for command in commands.split(';') {
                single.push(client.pipeline(command).await);
            }
            // The connection learns that its values are small.
            for _ in 0..8 {
                client.pipeline(small).await;
            }
            let before = server.metric("flotilla_reads_inline_total").await;
            assert_eq!(client.pipeline(commands).await, single.join("; "));
            let reads = server.metric("flotilla_reads_inline_total").await - before;
            assert!((1..=reads_max).contains(&reads), "{reads}");
        }
        let many = ["GET a; GET b; GET none"; 300].join("; ");
        let expected = vec![client.pipeline("GET a; GET b; GET none").await; 300].join("; ");
        client.pipeline(&many).await;
        let before = server.metric("flotilla_reads_inline_total").await;
        assert_eq!(client.pipeline(&many).await, expected);
        assert!(server.metric("flotilla_reads_inline_total").await - before <= 10);
        server.stop().await;
    });
}

#[test]
fn packed_commands_reach_monitors_subscribers_and_statistics() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.shards = Some(1)).await;
        let mut client = Client::open(address).await;
        client.expect("CONFIG SET notify-keyspace-events KA -> +OK\nSELECT 2 -> +OK").await;
        let mut subscriber = Client::open(address).await;
        subscriber.expect("SUBSCRIBE __keyspace@2__:b -> *3").await;
        let mut monitor = Client::open(address).await;
        monitor.expect("MONITOR -> +OK").await;

        let sets = "SET a 1; set b 2; SETEX b 100 3";
        assert_eq!(client.pipeline(sets).await, "+OK; +OK; +OK");
        // The connection learns that its values are small.
        let gets = "GET b; GET none; GET a";
        for _ in 0..2 {
            assert_eq!(client.pipeline(gets).await, "$1 3; $-1; $1 1");
        }
        for command in [sets, gets, gets].join("; ").split("; ") {
            let quoted = format!("\"{}\"", command.replace(' ', "\" \""));
            let line = monitor.reply().await;
            assert!(line.ends_with(&quoted) && line.contains("[2 "), "{line}");
        }
        for event in ["set", "set", "expire"] {
            assert!(subscriber.reply().await.ends_with(event));
        }
        let info = client.ask("INFO everything").await;
        for part in [
            "cmdstat_set:calls=2,",
            "cmdstat_setex:calls=1,",
            "cmdstat_get:calls=6,",
            "keyspace_hits:4 ",
            "keyspace_misses:2 ",
        ] {
            assert!(info.contains(part), "{part}: {info}");
        }
        server.stop().await;
    });
}

#[test]
fn pipeline_that_arrives_in_pieces_has_the_same_replies() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.shards = Some(2)).await;
        let mut client = Client::open(address).await;
        let commands = "SET a 1; SET b 22 PX 999999; SET a 3; GET a; GET b; SET a 4 NX; GET a";
        let encode = |command: &str| encode_command(&Vec::from_iter(command.split_whitespace()));
        let bytes: Vec<u8> = commands.split(';').flat_map(encode).collect();
        for cut in 1..bytes.len() {
            client.0.send(&bytes[..cut]).await.expect("an open connection");
            // The node runs on this thread.
            tokio::task::yield_now().await;
            client.0.send(&bytes[cut..]).await.expect("an open connection");
            for expected in ["+OK", "+OK", "+OK", "$1 3", "$2 22", "$-1", "$1 3"] {
                assert_eq!(client.reply().await, expected, "cut at {cut}");
            }
        }
        server.stop().await;
    });
}

#[test]
fn connections_that_share_batches_get_their_own_values_of_any_size_and_type() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.shards = Some(2)).await;
        let work = async |number: usize| {
            let mut client = Client::open(address).await;
            client.pipeline(&format!("RPUSH list{number} 1")).await;
            for round in 0..40 {
                let length = [1, 300, 4_096, 4_097, 9_000][(number + round) / 8 % 5];
                let value = format!("{number}/{round}/{}", "x".repeat(length))[..length].to_owned();
                let count = [1, 3][number % 2];
                let sets =
                    Vec::from_iter((0..count).map(|key| format!("SET {number}/{key} {value}")));
                assert_eq!(client.pipeline(&sets.join("; ")).await, vec!["+OK"; count].join("; "));
                let gets = Vec::from_iter((0..count).map(|key| format!("GET {number}/{key}")));
                let expected = vec![format!("${length} {value}"); count].join("; ");
                assert!(client.pipeline(&gets.join("; ")).await == expected, "{number}/{round}");
                client.expect(&format!("GET list{number} -> -WRONGTYPE")).await;
            }
        };
        join_all((0..40).map(work)).await;
        server.stop().await;
    });
}
