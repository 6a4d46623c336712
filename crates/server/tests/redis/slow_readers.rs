//! Clients that send commands and read the replies late.

use super::{Client, start_with};
use crate::servers::{Server, on_one_thread};
use flotilla_client::encode_command;
use flotilla_types::ByteSize;
use std::net::SocketAddr;
use std::path::Path;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

async fn start_with_limit(directory: &Path, bytes: usize) -> (Server, SocketAddr) {
    start_with(directory, |config| {
        config.limits.memory.request_bytes = bytes;
        config.limits.memory.reply_bytes = bytes;
    })
    .await
}

/// Sends all commands, and only then reads until the end.
async fn send_then_read(address: SocketAddr, commands: &[u8]) -> Vec<u8> {
    let mut socket = TcpStream::connect(address).await.expect("a connection");
    socket.write_all(commands).await.expect("the node takes all commands");
    socket.shutdown().await.expect("no reset");
    let mut replies = Vec::new();
    socket.read_to_end(&mut replies).await.expect("no reset");
    replies
}

/// Distinct commands of 100 KB, and their replies.
fn echoes(count: usize) -> (Vec<u8>, Vec<u8>) {
    let mut commands = Vec::new();
    let mut replies = Vec::new();
    for number in 0..count {
        let text = format!("{number:05}").repeat(20_000);
        commands.extend_from_slice(&encode_command(&["ECHO", &text]));
        replies.extend_from_slice(format!("$100000\r\n{text}\r\n").as_bytes());
    }
    (commands, replies)
}

#[test]
fn long_pipeline_completes_before_its_client_reads() {
    on_one_thread(async |directory| {
        let (server, address) = start_with_limit(directory.path(), 64 << 20).await;
        let (commands, replies) = echoes(900);
        assert!(send_then_read(address, &commands).await == replies);
        server.stop().await;
    });
}

#[test]
fn pipeline_beyond_the_limit_ends_with_the_reason() {
    on_one_thread(async |directory| {
        let (server, address) = start_with_limit(directory.path(), 1 << 20).await;
        let (mut commands, expected) = echoes(600);
        commands.extend_from_slice(b"SET last 1\r\n");
        let replies = String::from_utf8(send_then_read(address, &commands).await).expect("text");
        let (answered, error) = replies.split_once("-ERR ").expect("an error");
        assert!(answered.ends_with("\r\n") && expected.starts_with(answered.as_bytes()));
        assert!(error.starts_with("the pipeline is too long"), "{error:.100}");
        Client::open(address).await.expect("EXISTS last -> :0").await;
        server.stop().await;
    });
}

#[test]
fn slow_reader_delays_only_large_replies() {
    on_one_thread(async |directory| {
        let (server, address) = start_with_limit(directory.path(), 16 << 20).await;
        server.put("large", &"x".repeat(1 << 20)).await;
        server.put("medium", &"x".repeat(50_000)).await;
        let mut slow = TcpStream::connect(address).await.expect("a connection");
        let command = format!("MGET{}\r\n", " large".repeat(16));
        slow.write_all(command.as_bytes()).await.expect("a write");
        assert_eq!(slow.read_u8().await.expect("a reply"), b'*');
        // A client without any progress would be disconnected.
        let sending = tokio::task::spawn_local(async move {
            while slow.write_all(b"PING\r\n").await.is_ok() {
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        });
        let script = "GETSET small 1 -> $-1
                      GETDEL small -> $1 1
                      GET medium -> $50000
                      GETDEL medium -> $50000
                      GETDEL large -> -TRYAGAIN
                      EXISTS large -> :1";
        Client::open(address).await.expect(script).await;
        sending.abort();
        server.stop().await;
    });
}

#[test]
fn pipelined_gets_succeed_although_their_values_do_not_fit_together() {
    on_one_thread(async |directory| {
        let (server, address) = start_with_limit(directory.path(), 1 << 20).await;
        let mut commands = String::new();
        let mut replies = String::new();
        for number in 0..6 {
            let value = number.to_string().repeat(600_000);
            server.put(&format!("k{number}"), &value).await;
            commands += &format!("GET k{number}\r\nINCR count\r\n");
            replies += &format!("$600000\r\n{value}\r\n:{}\r\n", number + 1);
        }
        assert!(send_then_read(address, commands.as_bytes()).await == replies.as_bytes());
        server.stop().await;
    });
}

#[test]
fn small_transactions_succeed_while_large_ones_are_open() {
    on_one_thread(async |directory| {
        let (server, address) = start_with_limit(directory.path(), 1 << 20).await;
        let mut clients = Vec::new();
        for bytes in [1 << 20, 20_000, 20_000, 20_000] {
            let mut client = Client::open(address).await;
            let value = "x".repeat(bytes);
            client.expect(&format!("MULTI -> +OK\nSET k {value} -> +QUEUED")).await;
            clients.push(client);
        }
        assert_eq!(server.ask("PUT", "/v1/kv/large", &"x".repeat(300_000)).await.0, 201);
        for client in &mut clients {
            client.expect("EXEC -> *1 +OK").await;
        }
        server.stop().await;
    });
}

#[test]
fn get_does_not_wait_for_the_values_of_a_later_transaction() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |config| {
            config.limits.value_bytes_max = ByteSize(500_000);
            config.limits.memory.reply_bytes = 1 << 20;
        })
        .await;
        let value = "x".repeat(500_000);
        for key in ["a", "b", "c", "d"] {
            server.put(key, &value).await;
        }
        for keys in ["abb", "acdbb"] {
            // After small results, the listener runs more reads together.
            let mut commands = "GET absent\r\n".repeat(4);
            let mut replies = "$-1\r\n".repeat(4);
            for key in keys.chars() {
                commands += &format!("GET {key}\r\n");
                replies += &format!("$500000\r\n{value}\r\n");
            }
            let received = send_then_read(address, commands.as_bytes()).await;
            assert!(received == replies.as_bytes(), "{keys}");
        }
        server.stop().await;
    });
}

#[test]
fn scripts_that_wait_for_large_replies_run_once_and_in_order() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |config| {
            config.shards = Some(16);
            config.limits.memory.reply_bytes = 1 << 20;
        })
        .await;
        let mut client = Client::open(address).await;
        let script = "return{redis.call('incr',KEYS[1]),('x'):rep(7e4)}";
        let commands = (0..32).map(|number| format!("EVAL {script} 1 {}", number / 2));
        client.send(&Vec::from_iter(commands).join(";")).await;
        for number in 0..32 {
            let reply = client.reply().await;
            assert!(reply.starts_with(&format!("*2 :{} $70000", number % 2 + 1)), "{reply:.200}");
        }
        server.stop().await;
    });
}

#[test]
fn read_of_a_collection_waits_for_memory() {
    on_one_thread(async |directory| {
        let (server, address) = start_with_limit(directory.path(), 8 << 20).await;
        let mut client = Client::open(address).await;
        client.expect(&format!("RPUSH list {} -> :1", "x".repeat(20_000))).await;
        // This reply fills the memory until the node closes its client.
        let mut idle = TcpStream::connect(address).await.expect("a connection");
        let echo = encode_command(&["ECHO", &"x".repeat(7 << 20)]);
        idle.write_all(&echo).await.expect("an open connection");
        assert_eq!(idle.read_u8().await.expect("a reply"), b'$');
        client.expect("LRANGE list 0 -1 -> *1 $20000").await;
        server.stop().await;
    });
}

#[test]
fn slow_senders_leave_room_for_other_writes() {
    on_one_thread(async |directory| {
        let (server, address) = start_with_limit(directory.path(), 4 << 20).await;
        let value = "x".repeat(7 << 20);
        let command = encode_command(&["MSET", "a", &value, "b", &value]);
        let mut senders = Vec::new();
        for _ in 0..2 {
            // The sockets cannot hold that much, so the node has counted most of it.
            let mut slow = TcpStream::connect(address).await.expect("a connection");
            slow.write_all(&command[..command.len() - 2]).await.expect("a write");
            senders.push(slow);
        }
        Client::open(address).await.expect(&format!("SET c {} -> +OK", &value[..500_000])).await;
        for mut slow in senders {
            slow.write_all(b"\r\n").await.expect("a write");
            assert_eq!(slow.read_u8().await.expect("a reply"), b'+');
        }
        server.stop().await;
    });
}
