//! Pipelined gets, which share their requests.

use super::{Client, start_with};
use crate::servers::on_one_thread;

#[test]
fn pipelined_gets_have_the_replies_of_single_ones_and_few_reads() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.shards = Some(2)).await;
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
