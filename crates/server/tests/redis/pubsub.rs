//! Pub/sub and keyspace notifications on real nodes.

use super::{Client, start_with};
use crate::server::until;
use crate::servers::{Server, config, on_one_thread, start};
use flotilla_client::encode_command;
use flotilla_protocol::status::ShardStatus;
use std::collections::BTreeSet;

impl Client {
    /// The next reply or message, without the lengths of its parts.
    pub(super) async fn receive(&mut self) -> String {
        let reply = String::from_utf8_lossy(self.0.read_redis_reply().await.unwrap_or(b"closed"));
        let is_length = |line: &str| {
            line.strip_prefix(['*', '$']).is_some_and(|rest| rest.parse::<u32>().is_ok())
        };
        reply.lines().filter(|line| !is_length(line)).collect::<Vec<_>>().join(" ")
    }

    pub(super) async fn receives(&mut self, messages: &[&str]) {
        for message in messages {
            assert_eq!(self.receive().await, *message);
        }
    }

    pub(super) async fn gets(&mut self, command: &str, replies: &[&str]) {
        self.0
            .send(&encode_command(&Vec::from_iter(command.split(' '))))
            .await
            .expect("it is open");
        self.receives(replies).await;
    }
}

#[test]
fn subscriptions_have_the_replies_of_redis() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let mut reader = Client::open(address).await;
        client.expect("PUBLISH a early -> :0").await;
        reader.gets("UNSUBSCRIBE", &["unsubscribe $-1 :0"]).await;
        reader
            .gets("SUBSCRIBE a b a", &["subscribe a :1", "subscribe b :2", "subscribe a :2"])
            .await;
        reader.gets("PSUBSCRIBE *", &["psubscribe * :3"]).await;
        reader.gets("SSUBSCRIBE a", &["ssubscribe a :1"]).await;
        reader.expect("GET k -> -ERR Can't execute 'get'\nPING x -> *2 $4 pong $1 x").await;
        client
            .expect(
                "SET k v -> +OK
                 PUBLISH a 1 -> :2
                 SPUBLISH a 2 -> :1
                 PUBSUB CHANNELS [bc] -> *1 $1 b
                 PUBSUB NUMSUB a c -> *4 $1 a :1 $1 c :0
                 PUBSUB NUMPAT -> :1
                 PUBSUB SHARDCHANNELS -> *1 $1 a",
            )
            .await;
        reader.receives(&["message a 1", "pmessage * a 1", "smessage a 2"]).await;
        reader.gets("UNSUBSCRIBE", &["unsubscribe a :2", "unsubscribe b :1"]).await;
        reader.expect("RESET -> +RESET\nPUBLISH a 3 -> :0\nHELLO 3 -> %").await;
        reader.gets("SUBSCRIBE a", &[">3 subscribe a :1"]).await;
        reader.gets("PUBLISH a 4", &[":1", ">3 message a 4"]).await;
        client
            .expect(&format!("SUBSCRIBE {} -> -ERR the channel has 5000", "c".repeat(5_000)))
            .await;
        server.stop().await;
    });
}

#[test]
fn message_is_sent_exactly_if_its_call_commits() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let mut reader = Client::open(address).await;
        reader.gets("SUBSCRIBE c", &["subscribe c :1"]).await;
        client
            .expect(
                "WATCH a -> +OK
                 SET a 1 -> +OK
                 MULTI -> +OK
                 PUBLISH c aborted -> +QUEUED
                 EXEC -> *-1
                 MULTI -> +OK
                 SET a 2 -> +QUEUED
                 PUBLISH c 1 -> +QUEUED
                 PUBLISH c 2 -> +QUEUED
                 EXEC -> *3 +OK :1 :1
                 EVAL return(redis.call('publish','c',3)) 0 -> :1
                 EVAL_RO return(redis.call('publish','c','refused')) 0 -> -ERR
                 PUBLISH c 4 -> :1
                 DBSIZE -> :1",
            )
            .await;
        reader.receives(&["message c 1", "message c 2", "message c 3", "message c 4"]).await;
        server.stop().await;
    });
}

#[test]
fn notifications_name_the_database_and_the_event() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let mut reader = Client::open(address).await;
        reader
            .expect("SUBSCRIBE __keyspace@2__:k -> *3\nSUBSCRIBE __keyevent@2__:expired -> *3")
            .await;
        client
            .expect(
                "SET k other -> +OK
                 SELECT 2 -> +OK
                 HSET k f v -> :1
                 EXPIRE k 999 -> :1
                 PERSIST k -> :1
                 DEL k -> :1
                 SET k v PX 20 -> +OK",
            )
            .await;
        for event in ["expire", "persist", "del", "set", "expired"] {
            assert_eq!(reader.receive().await, format!("message __keyspace@2__:k {event}"));
        }
        reader.receives(&["message __keyevent@2__:expired k"]).await;
        server.stop().await;
    });
}

#[test]
fn channels_and_notifications_have_the_rights_of_keys() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.shards = Some(1)).await;
        let mut admin = Client::open(address).await;
        admin.expect("HELLO 3 -> %\nSUBSCRIBE secret -> >3").await;
        let mut user = Client::open(address).await;
        user.expect(&format!("AUTH {} -> +OK", server.create_user("shop").await)).await;
        user.expect(
            "PUBLISH r/1 x -> -NOPERM No permissions to access a channel
             PUBLISH w/1 x -> :0
             MULTI -> +OK
             PUBLISH r/1 x -> -NOPERM
             SPUBLISH r/1 x -> -NOPERM
             EXEC -> -EXECABORT
             SUBSCRIBE r/1 w/1 -> -NOPERM No permissions to access a channel
             PSUBSCRIBE r* -> -NOPERM
             PUBSUB NUMSUB secret -> -NOPERM
             PUBSUB CHANNELS -> *0
             PSUBSCRIBE r/* -> *3
             SUBSCRIBE __keyevent@0__:set -> *3",
        )
        .await;
        admin.expect("PUBLISH __keyevent@0__:set secret -> :1\nPUBLISH r/1 x -> :1").await;
        user.receives(&["pmessage r/* r/1 x"]).await;
        admin.expect("SET secret 1 -> +OK\nSET r/1 1 -> +OK").await;
        user.receives(&["message __keyevent@0__:set r/1"]).await;
        server.ask_until(200, "DELETE", "/v1/users/shop", "").await;
        admin.expect("PUBLISH r/1 y -> :").await;
        user.receives(&["closed"]).await;
        server.stop().await;
    });
}

#[test]
#[ignore = "three nodes take over 5 s"]
fn subscribers_of_other_nodes_outlast_the_leader() {
    on_one_thread(async |directory| {
        let mut servers = Vec::<Server>::new();
        let names = ["n1", "n2", "n3"];
        for name in names {
            let config = config(&directory.path().join(name), |settings| {
                settings.name = Some(name.to_owned());
                settings.resp_addr = Some("127.0.0.1:0".to_owned());
                settings.join = servers.first().map(Server::url);
            });
            let server = start(config).await.expect("a start");
            server.ask_until(200, "GET", "/readyz", "").await;
            servers.push(server);
        }
        let has_three = |shard: &ShardStatus| {
            shard.replicas.iter().filter(|replica| replica.role == "voter").count() == 3
        };
        until(&[&servers[0]], |status| {
            status.control.voters.len() == 3 && status.shards.iter().all(has_three)
        })
        .await;
        let location = servers[0].send("GET", "/v1/locate/06S", &[], "").await.json();
        assert_eq!(location["slot"], 0, "the slot of all messages");
        let leader = names.iter().position(|name| location["leader"] == *name);
        let leader = servers.remove(leader.unwrap_or_default());
        let open = async |server: &Server| {
            let address = server.started.advertised_resp.as_ref().expect("a listener");
            Client::open(address.parse().expect("an address")).await
        };
        let mut client = open(&servers[0]).await;
        let mut reader = open(&servers[1]).await;
        let mut timer = open(&servers[1]).await;
        reader.expect("SUBSCRIBE c -> *3").await;
        timer.expect("SUBSCRIBE __keyevent@0__:expired -> *3").await;
        client.expect("PUBSUB NUMSUB c -> *2 $1 c :1\nPUBLISH c 1 -> :0").await;
        let mut expected = BTreeSet::new();
        for number in 1..=100 {
            client.expect(&format!("SET k{number} v PX {} -> +OK", 20 * number)).await;
            expected.insert(format!("message __keyevent@0__:expired k{number}"));
        }
        leader.stop().await;
        client.expect("PUBLISH c 2 -> :0\nPUBSUB NUMSUB c -> *2 $1 c :1").await;
        reader.receives(&["message c 1", "message c 2"]).await;
        while !expected.is_empty() {
            let event = timer.receive().await;
            assert!(expected.remove(&event), "{event}");
        }
        for server in servers {
            server.stop().await;
        }
    });
}

#[test]
fn transaction_lists_channels_a_limited_number_of_times() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let commands = format!("MULTI; {} EXEC", "PUBSUB CHANNELS;".repeat(600));
        assert!(Client::open(address).await.pipeline(&commands).await.contains("-EXECABORT"));
        server.stop().await;
    });
}

#[test]
fn pipelined_subscriptions_share_a_start_unless_another_command_is_between_them() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut reader = Client::open(address).await;
        reader.expect("HELLO 3 -> %").await;
        let before = server.metric("flotilla_reads_total").await;
        let mut pipeline: String = (1..=200).map(|at| format!("SUBSCRIBE c{at}\r\n")).collect();
        pipeline += "PUBLISH a early\r\nSUBSCRIBE a\r\n";
        reader.0.send(pipeline.as_bytes()).await.expect("it is open");
        for at in 1..=200 {
            assert_eq!(reader.receive().await, format!(">3 subscribe c{at} :{at}"));
        }
        reader.receives(&[":0", ">3 subscribe a :201"]).await;
        let reads = server.metric("flotilla_reads_total").await - before;
        assert!((1..100).contains(&reads), "{reads}");
        reader.gets("PUBLISH a late", &[":1", ">3 message a late"]).await;
        reader.gets("PUBLISH c200 last", &[":1", ">3 message c200 last"]).await;
        server.stop().await;
    });
}
