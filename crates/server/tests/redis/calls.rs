//! Scripts and collections in transactions and pipelines, and their rights.

use super::{Client, start_with};
use crate::servers::on_one_thread;
use flotilla_commands::{sha1, sha1_hex};
use flotilla_config::Scripts;

fn id_of(script: &str) -> String {
    sha1_hex(&sha1(script.as_bytes()))
}

#[test]
fn transaction_mixes_all_kinds_of_commands() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let id = id_of("return(7)");
        let commands = format!(
            "MULTI; SET a 1; MSETNX a 2; EVALSHA {id} 0; SCRIPT LOAD return(7); EVALSHA {id} 0; \
             PING; SELECT 1; BLPOP a 0; HSET a f v"
        );
        client.pipeline(&commands).await;
        let no_script = "-NOSCRIPT No matching script. Please use EVAL.";
        let replies = format!("*9 +OK :0 {no_script} $40 {id} :7 +PONG +OK *-1 :1");
        assert_eq!(client.ask("EXEC").await, replies);

        let replies = client.pipeline("MULTI; HELLO 3; HGETALL a; HELLO 2; HGETALL a; EXEC").await;
        assert!(replies.contains("*4 %7") && replies.contains("%1 $1 f $1 v *14"), "{replies}");
        assert!(replies.ends_with("*2 $1 f $1 v"), "{replies}");

        for command in ["HLEN a", "SADD b 1"] {
            client.pipeline(&format!("WATCH a; HINCRBY a n 1; MULTI; {command}")).await;
            client.expect("EXEC -> *-1\nEXISTS b -> :0").await;
        }
        client.pipeline("WATCH a b; MULTI; SADD b 1").await;
        client.expect("EXEC -> *1 :1").await;
        server.stop().await;
    });
}

#[test]
fn pipeline_keeps_the_order_of_each_key() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let pushes =
            Vec::from_iter((0..40).map(|number| format!("RPUSH k{} {number}", number % 8)));
        let lengths = Vec::from_iter((0..40).map(|number| format!(":{}", number / 8 + 1)));
        assert_eq!(client.pipeline(&pushes.join(";")).await, lengths.join("; "));
        let reads = "LINDEX k0 1; TYPE k1; LINDEX k2 -1";
        assert_eq!(client.pipeline(reads).await, "$1 8; +list; $2 34");
        let mixed = "SET a 1; RENAME a b; INCR b; LPOP k3; DEL k3; LLEN k3; SELECT 1; LLEN k4";
        assert_eq!(client.pipeline(mixed).await, "+OK; +OK; :2; $1 3; :1; :0; +OK; :0");
        server.stop().await;
    });
}

#[test]
fn repeated_script_keeps_the_order_of_messages_and_undeclared_keys() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.shards = Some(4)).await;
        let mut client = Client::open(address).await;
        let mut subscriber = Client::open(address).await;
        subscriber.expect("SUBSCRIBE c -> *3").await;
        let script = "redis.call('publish','c',KEYS[1])return(redis.call('incr','n'))";
        let commands = Vec::from_iter((1..=40).map(|number| format!("EVAL {script} 1 {number}")));
        client.send(&commands.join(";")).await;
        for number in 1..=40 {
            assert_eq!(client.reply().await, format!(":{number}"));
            assert_eq!(subscriber.receive().await, format!("message c {number}"));
        }
        server.stop().await;
    });
}

#[test]
fn limit_fails_one_command_of_a_pipeline_but_a_whole_transaction() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let commands = "INCR n; EVAL return#string.rep('x',2^28) 0; RPUSH l a";
        let replies = client.pipeline(commands).await;
        assert!(replies.starts_with(":1; -ERR") && replies.ends_with("; :1"), "{replies}");
        client.pipeline(&format!("MULTI; {commands}")).await;
        client.expect("EXEC -> -ERR\nGET n -> $1 1").await;
        server.stop().await;
    });
}

#[test]
fn loaded_scripts_last_until_they_are_flushed() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let [loaded, evaluated, invalid] = ["return(1)", "return(2)", "("].map(id_of);
        let script = format!(
            "SCRIPT LOAD return(1) -> $40 {loaded}
             EVAL return(2) 0 -> :2
             SCRIPT LOAD ( -> -ERR Error compiling
             EVAL ( 0 -> -ERR Error compiling
             SCRIPT EXISTS {loaded} {evaluated} {invalid} x -> *4 :1 :1 :0 :0
             FLUSHALL -> +OK"
        );
        Client::open(address).await.expect(&script).await;
        server.stop().await;
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let script = format!(
            "EVALSHA {loaded} 1 k -> :1
             EVALSHA {evaluated} 0 -> -NOSCRIPT
             DBSIZE -> :0
             SCRIPT FLUSH -> +OK
             EVALSHA {loaded} 1 k -> -NOSCRIPT"
        );
        Client::open(address).await.expect(&script).await;
        server.stop().await;
    });
}

#[test]
fn ninth_script_of_a_slot_replaces_the_oldest() {
    // Their SHA-1s have the same slot.
    let numbers = [920, 3003, 5015, 6452, 12103, 15274, 15570, 23415, 27498];
    let texts = numbers.map(|number| format!("return({number})"));
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        for text in &texts {
            client.expect(&format!("SCRIPT LOAD {text} -> $40")).await;
        }
        server.stop().await;
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let ids = Vec::from_iter(texts.iter().map(|text| id_of(text))).join(" ");
        let reply = Client::open(address).await.ask(&format!("SCRIPT EXISTS {ids}")).await;
        assert_eq!(reply, format!("*9 :0{}", " :1".repeat(8)));
        server.stop().await;
    });
}

#[test]
fn calls_have_the_rights_of_their_user() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let token = server.create_user("shop").await;
        let mut client = Client::open(address).await;
        let script = format!(
            "RPUSH r/l 1 -> :1
             AUTH {token} -> +OK
             SORT r/l -> *1 $1 1
             LPOP r/l -> -NOPERM
             RPUSH w/l 1 -> -NOPERM
             BLPOP rw/l r/empty 0 -> -NOPERM
             SCRIPT FLUSH -> -NOPERM
             MULTI -> +OK
             RPUSH rw/l 1 -> +QUEUED
             RPUSH r/l 1 -> -NOPERM
             EXEC -> -EXECABORT
             RPUSH rw/l 1 -> :1"
        );
        client.expect(&script).await;
        let reply = client.ask("EVAL return(redis.call('get','other')) 0").await;
        assert!(reply.contains("No permissions"), "{reply}");
        server.stop().await;
    });
}

#[test]
fn operator_restricts_scripts() {
    for (scripts, for_admin) in [(Scripts::Admin, ":1"), (Scripts::Off, "-NOPERM")] {
        on_one_thread(async |directory| {
            let (server, address) =
                start_with(directory.path(), |config| config.scripts = scripts).await;
            let token = server.create_user("shop").await;
            let script = format!(
                "EVAL return(1) 0 -> {for_admin}
                 AUTH {token} -> +OK
                 EVAL_RO return(1) 0 -> -NOPERM
                 SCRIPT LOAD return(1) -> -NOPERM
                 SADD rw/s 1 -> :1"
            );
            Client::open(address).await.expect(&script).await;
            server.stop().await;
        });
    }
}
