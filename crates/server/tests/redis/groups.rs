//! Pipelines with `MULTI`, and with commands on several shards.

use super::{Client, start_with};
use crate::servers::on_one_thread;

#[test]
fn groups_have_the_replies_of_single_commands_and_few_transactions() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.shards = Some(3)).await;
        let mut client = Client::open(address).await;
        let multi = "MULTI; INCR a; SET b x; INCR b; EXEC";
        for (between, transactions_max) in [
            ("MSET a 1 b 2 c 3", 1),
            ("GET a; MGET a b c; MGET a b; MGET b c", 13),
            ("MULTI; RPUSH c 1; GET a; EXEC; LLEN c", 20),
            ("MULTI; INCR a; DISCARD; MULTI; EXEC; EXEC", 20),
            ("MULTI; INCR a; NONSENSE; EXEC; MULTI; MULTI; PING; EXEC", 20),
            ("WATCH a; INCR a; MULTI; INCR a; EXEC; SELECT 1; MGET a b; SELECT 0", 30),
        ] {
            let commands = [multi; 5].join(&format!("; {between}; "));
            client.pipeline("FLUSHALL").await;
            let mut single = Vec::new();
            for command in commands.split(';') {
                single.push(client.pipeline(command).await);
            }
            client.pipeline("FLUSHALL").await;
            let before = server.metric("flotilla_transactions_total").await;
            assert_eq!(client.pipeline(&commands).await, single.join("; "));
            let count = server.metric("flotilla_transactions_total").await - before;
            assert!(count <= transactions_max, "{between}: {count}");
        }
        server.stop().await;
    });
}

#[test]
fn multi_of_a_refused_group_stays_whole() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| {}).await;
        let mut client = Client::open(address).await;
        client.pipeline("SETRANGE {a}large 8000000 x").await;
        let small = "MULTI; INCR a; INCR {a}b; EXEC";
        let too_large = format!("MULTI; INCR a; {}EXEC", "APPEND {a}large x; ".repeat(60));
        let replies = client.pipeline(&format!("{small}; {too_large}; {small}")).await;
        assert_eq!(replies.matches("ERR").count(), 1, "{replies}");
        assert!(client.pipeline("GET a").await.contains('2'));
        server.stop().await;
    });
}

#[test]
fn transactions_on_a_hot_key_share_commits() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.shards = Some(6)).await;
        let mut clients = Vec::new();
        for _ in 0..30 {
            clients.push(Client::open(address).await);
        }
        for _ in 0..10 {
            for (own, client) in clients.iter_mut().enumerate() {
                client.send(&format!("MULTI; SET {own} x; INCR hot; EXEC")).await;
            }
            for client in &mut clients {
                for _ in 0..4 {
                    client.reply().await;
                }
            }
        }
        assert!(clients[0].pipeline("GET hot").await.contains("300"));
        let calls = server.metric("flotilla_calls_total").await;
        assert!(calls > 2 * server.metric("flotilla_call_commits_total").await, "{calls}");
        server.stop().await;
    });
}
