//! Clients that wait for lists, sorted sets and streams.

use super::{Client, start_with};
use crate::servers::on_one_thread;
use std::net::SocketAddr;
use std::time::Duration;

async fn wait_for_blocked(address: SocketAddr, count: usize) {
    let mut client = Client::open(address).await;
    let field = format!("blocked_clients:{count}");
    while !client.ask("INFO clients").await.split(' ').any(|own| own == field) {
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// Blocks one client after the other.
async fn block<const N: usize>(address: SocketAddr, commands: [&str; N]) -> Vec<Client> {
    let mut clients = Vec::new();
    for command in commands {
        let mut client = Client::open(address).await;
        client.send(command).await;
        clients.push(client);
        wait_for_blocked(address, clients.len()).await;
    }
    clients
}

#[test]
fn clients_are_served_in_order_and_a_closed_one_takes_nothing() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let commands = [
            "BLPOP jobs 0; SET late 1",
            "BLPOP other jobs 0",
            "BLMOVE jobs next LEFT LEFT 0",
            "BLMPOP 0 1 next LEFT",
        ];
        let mut workers = block(address, commands).await;
        workers.remove(0);
        wait_for_blocked(address, 3).await;
        workers[0].send("PING").await;
        let mut client = Client::open(address).await;
        client.expect("EVAL return(redis.call('rpush','jobs','a','b','c')) 0 -> :3").await;
        assert_eq!(workers[0].reply().await, "*2 $4 jobs $1 a");
        assert_eq!(workers[0].reply().await, "+PONG");
        assert_eq!(workers[1].reply().await, "$1 b");
        assert_eq!(workers[2].reply().await, "*2 $4 next *1 $1 b");
        client.expect("LRANGE jobs 0 -1 -> *1 $1 c\nEXISTS late -> :0").await;
        server.stop().await;
    });
}

#[test]
fn client_waits_for_its_own_type_and_database() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut workers =
            block(address, ["SELECT 1; BLPOP k 0", "BLPOP k 0", "BZPOPMIN k 0"]).await;
        let mut client = Client::open(address).await;
        client.expect("ZADD k 1 z -> :1").await;
        assert_eq!(workers[2].reply().await, "*3 $1 k $1 z $1 1");
        client.expect("RPUSH new a b -> :2\nRENAME new k -> +OK").await;
        assert_eq!(workers[1].reply().await, "*2 $1 k $1 a");
        assert_eq!(workers[0].reply().await, "+OK");
        client.expect("MOVE k 1 -> :1").await;
        assert_eq!(workers[0].reply().await, "*2 $1 k $1 b");
        server.stop().await;
    });
}

#[test]
fn all_readers_of_a_stream_wake_up() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        client.expect("XADD s 1-0 f old -> $3\nXGROUP CREATE s g $ -> +OK").await;
        let in_group = "XREADGROUP GROUP g c BLOCK 0 STREAMS s >";
        let commands =
            ["XREAD BLOCK 0 STREAMS absent s 5 $", "XREAD BLOCK 0 STREAMS s 1", in_group];
        let readers = block(address, commands).await;
        client.expect("XADD s 2-0 f new -> $3").await;
        for mut reader in readers {
            assert_eq!(reader.reply().await, "*1 *2 $1 s *1 *2 $3 2-0 *2 $1 f $3 new");
        }
        let mut readers = block(address, [in_group]).await;
        client.expect("DEL s -> :1").await;
        assert!(readers[0].reply().await.starts_with("-NOGROUP"));
        server.stop().await;
    });
}

#[test]
fn consumers_take_turns_within_their_own_group() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        client.expect("XGROUP CREATE s ahead 9 MKSTREAM -> +OK\nXGROUP CREATE s g 0 -> +OK").await;
        let ahead = "XREADGROUP GROUP ahead c BLOCK 0 STREAMS s >";
        let one = "XREADGROUP GROUP g c COUNT 1 BLOCK 0 STREAMS s >";
        let mut readers = block(address, [ahead, one, one, one, one]).await;
        client.expect("XADD s 1-0 f v -> $3\nXADD s 2-0 f v -> $3").await;
        assert!(readers[1].reply().await.contains("1-0"));
        assert!(readers[2].reply().await.contains("2-0"));
        client.expect("DEL s -> :1").await;
        for at in [0, 3, 4] {
            assert!(readers[at].reply().await.starts_with("-NOGROUP"));
        }
        server.stop().await;
    });
}

#[test]
fn wait_ends_with_its_timeout_an_operator_or_the_node() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut workers = block(address, ["CLIENT ID; BLPOP k 0", "BLPOP k 1e15"]).await;
        let id = workers[0].reply().await.split_off(1);
        let keys = "k ".repeat(1_001);
        let script = format!(
            "BLPOP k 0.01 -> *-1
             BRPOPLPUSH k l 0.01 -> *-1
             BLPOP k -1 -> -ERR timeout is negative
             BLMPOP 0 0 k LEFT -> -ERR numkeys
             BLPOP {keys} 0 -> -ERR a command may block on at most 1000 keys
             CLIENT UNBLOCK 0 -> :0
             CLIENT UNBLOCK {id} ERROR -> :1"
        );
        Client::open(address).await.expect(&script).await;
        assert!(workers[0].reply().await.starts_with("-UNBLOCKED"));
        server.stop().await;
        assert_eq!(workers[1].reply().await, "closed");
    });
}

#[test]
fn deleted_user_passes_the_element_on() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let token = server.create_user("shop").await;
        let mut workers =
            block(address, [&format!("AUTH {token}; BLPOP rw/k 0"), "BLPOP rw/k 0"]).await;
        assert_eq!(workers[0].reply().await, "+OK");
        server.ask_until(200, "DELETE", "/v1/users/shop", "").await;
        Client::open(address).await.expect("RPUSH rw/k a -> :1").await;
        assert!(workers[0].reply().await.starts_with("-NOAUTH"));
        assert_eq!(workers[1].reply().await, "*2 $4 rw/k $1 a");
        server.stop().await;
    });
}

#[test]
fn each_command_with_many_keys_is_served_from_the_key_that_woke_it() {
    const ENTRY: &str = "*1 *2 $1 e *1 *2 $3 1-1 *2 $1 f $1 v";
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        for (command, write, reply) in [
            ("BLPOP a b c d e f 0", "RPUSH e x", "*2 $1 e $1 x"),
            ("BRPOP a b c d e f 0", "RPUSH e x", "*2 $1 e $1 x"),
            ("BLMPOP 0 6 a b c d e f RIGHT COUNT 2", "RPUSH e x y", "*2 $1 e *2 $1 y $1 x"),
            ("BZPOPMIN a b c d e f 0", "ZADD e 1 x", "*3 $1 e $1 x $1 1"),
            ("BZPOPMAX a b c d e f 0", "ZADD e 1 x", "*3 $1 e $1 x $1 1"),
            ("BZMPOP 0 6 a b c d e f MIN", "ZADD e 1 x", "*2 $1 e *1 *2 $1 x $1 1"),
            ("XREAD BLOCK 0 STREAMS a b c d e f 9 9 9 9 $ 9", "XADD e 1-1 f v", ENTRY),
            ("XREADGROUP GROUP g c BLOCK 0 STREAMS a b c d e > > > > >", "XADD e 1-1 f v", ENTRY),
        ] {
            if command.starts_with("XREADGROUP") {
                for key in 'a'..='e' {
                    client.ask(&format!("XGROUP CREATE {key} g 0 MKSTREAM")).await;
                }
            }
            let mut workers = block(address, [command]).await;
            client.ask(write).await;
            assert_eq!(workers[0].reply().await, reply, "{command}");
            client.ask("DEL e").await;
        }
        server.stop().await;
    });
}

#[test]
fn transaction_that_fills_two_queues_serves_the_first_of_the_command() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut workers = block(address, ["BLPOP high default low 0"]).await;
        let mut client = Client::open(address).await;
        for command in ["MULTI", "RPUSH low x", "RPUSH high y", "EXEC"] {
            client.ask(command).await;
        }
        assert_eq!(workers[0].reply().await, "*2 $4 high $1 y");
        server.stop().await;
    });
}

#[test]
fn woken_pop_ignores_a_key_that_has_got_another_type() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut workers = block(address, ["BLPOP a b c d e f 0"]).await;
        Client::open(address).await.pipeline("SET a 1; RPUSH f job").await;
        workers[0].receives(&["f job"]).await;
        server.stop().await;
    });
}
