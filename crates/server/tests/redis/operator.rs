//! The tools of operators.

use super::{Client, start_with};
use crate::servers::{config, on_one_thread, start};
use std::time::Duration;

async fn id_of(client: &mut Client) -> u64 {
    client.ask("CLIENT ID").await[1..].parse().expect("an id")
}

fn assert_has(reply: &str, parts: &[&str]) {
    for part in parts {
        assert!(reply.contains(part), "{part}: {reply}");
    }
}

#[test]
fn clients_are_listed_unblocked_and_killed_from_another_node() {
    on_one_thread(async |directory| {
        let (first, address) = start_with(&directory.path().join("n1"), |_| ()).await;
        let joining = config(&directory.path().join("n2"), |settings| {
            settings.name = Some("second".to_owned());
            settings.join = Some(first.url());
            settings.resp_addr = Some("127.0.0.1:0".to_owned());
        });
        let second = start(joining).await.expect("a join");
        let other = second.started.advertised_resp.as_ref().expect("a listener");
        let mut operator = Client::open(other.parse().expect("an address")).await;
        let mut worker = Client::open(address).await;
        let id = id_of(&mut worker).await;
        assert!(id < 1 << 53 && id != id_of(&mut operator).await);

        worker.expect("CLIENT SETNAME w -> +OK\nSELECT 3 -> +OK").await;
        worker.send("BLPOP jobs 0").await;
        let line = operator.ask_until(&format!("CLIENT LIST ID {id}"), "flags=b").await;
        assert_has(&line, &["name=w ", "db=3 ", "cmd=blpop ", &format!("laddr={address} ")]);
        operator.expect(&format!("CLIENT UNBLOCK {id} -> :1")).await;
        assert_eq!(worker.reply().await, "*-1");

        worker.expect("SUBSCRIBE news -> *3\nPING -> *2").await;
        assert_has(
            &operator.ask("CLIENT LIST TYPE pubsub").await,
            &["flags=P ", " sub=1 ", "cmd=ping "],
        );
        assert_has(&operator.ask("CLIENT LIST").await, &["name=w ", "cmd=client|list "]);
        operator.expect("CLIENT KILL TYPE normal -> :0\nCLIENT KILL TYPE pubsub -> :1").await;
        assert_eq!(worker.reply().await, "closed");
        first.stop().await;

        let mut local = Client::open(other.parse().expect("an address")).await;
        local.expect("CLIENT SETNAME local -> +OK").await;
        assert_has(&operator.ask("CLIENT LIST").await, &["name=local "]);
        let unknown = "-ERR outcome unknown: no answer from";
        assert_has(&operator.ask("CLIENT KILL USER default").await, &[unknown, "(1 affected"]);
        assert_eq!(local.reply().await, "closed");
        let own_id = id_of(&mut operator).await;
        let script = format!(
            "CLIENT KILL ID {id} -> {unknown}
             CLIENT UNBLOCK {id} -> {unknown}
             CLIENT KILL ID 1 -> :0
             CLIENT KILL TYPE replica -> :0
             CLIENT KILL LADDR {other} -> :0
             CLIENT KILL ID {own_id} SKIPME no -> :1
             PING -> closed"
        );
        operator.expect(&script).await;
        second.stop().await;
    });
}

#[test]
fn users_see_only_their_own_connections() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let log_in = format!("AUTH {} -> +OK", server.create_user("shop").await);
        let mut admin = Client::open(address).await;
        let mut user = Client::open(address).await;
        let mut twin = Client::open(address).await;
        let admin_id = id_of(&mut admin).await;
        twin.expect(&log_in).await;
        user.expect(&log_in).await;
        assert_eq!(user.ask("CLIENT LIST").await.matches("id=").count(), 2);
        user.expect(&format!(
            "ACL WHOAMI -> $4 shop
             CLIENT LIST USER default -> $0
             CLIENT KILL ID {admin_id} -> :0
             CLIENT KILL nowhere -> -ERR No such client
             CLIENT KILL TYPE normal -> :1
             CLIENT UNBLOCK 1 -> -NOPERM
             MONITOR -> -NOPERM
             SLOWLOG GET -> -NOPERM
             EVAL return(redis.call('slowlog','get')) 0 -> -ERR This Redis command is not allowed
             CONFIG RESETSTAT -> -NOPERM
             CONFIG SET notify-keyspace-events Ex slowlog-max-len 0 -> -NOPERM
             CONFIG SET notify-keyspace-events KEgx -> +OK"
        ))
        .await;
        assert_eq!(twin.reply().await, "closed");
        admin.expect("PING -> +PONG").await;
        server.stop().await;
    });
}

#[test]
fn monitor_and_slow_log_show_commands_without_credentials() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let token = server.create_user("shop").await;
        let mut monitor = Client::open(address).await;
        let mut client = Client::open(address).await;
        monitor.expect("CONFIG SET slowlog-log-slower-than 0 -> +OK\nMONITOR -> +OK").await;
        for (command, shown) in [
            ("SET k \"\x1b", r#"] "SET" "k" "\"\x1b""#),
            ("AUTH shop secret", r#""AUTH" "(redacted)" "(redacted)""#),
            ("HELLO 2 AUTH shop secret", r#""(redacted)""#),
            (&format!("SET k {}:{token}@", "x".repeat(110)), r#""k" "(redacted)""#),
            (&format!("SET k {}", "x".repeat(2000)), r#"x... (976 more bytes)""#),
            (&format!("DEL{}", " k".repeat(5000)), r#" more arguments)""#),
        ] {
            client.ask(command).await;
            let line = monitor.reply().await;
            assert!(line.contains(" [0 127.0.0.1:") && line.ends_with(shown), "{line}");
        }
        monitor.expect("SLOWLOG LEN -> :8\nRESET -> +RESET").await;
        client.pipeline("SET a 1; SET b 2").await;
        let log = monitor.ask("SLOWLOG GET -1").await;
        assert_has(&log, &["(1872 more bytes)", "(4970 more arguments)", "(1 more commands)"]);
        assert!(!log.contains("secret") && !log.contains(&token[..8]), "{log}");
        let script = "CONFIG SET slowlog-max-len 2 -> +OK
            SLOWLOG GET -> *2 *6
            CONFIG SET slowlog-log-slower-than -1 -> +OK
            SLOWLOG RESET -> +OK
            SLOWLOG LEN -> :0";
        monitor.expect(script).await;
        server.stop().await;
    });
}

#[test]
fn monitor_ends_with_the_rights_of_its_user() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let token = server.create_user("shop").await;
        let mut monitor = Client::open(address).await;
        monitor.expect(&format!("MONITOR -> +OK\nAUTH {token} -> +OK")).await;
        Client::open(address).await.expect("SET private 1 -> +OK").await;
        assert_eq!(monitor.reply().await, "closed");
        server.stop().await;
    });
}

#[test]
fn info_and_config_describe_the_node() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        client.pipeline("GET a; CONFIG RESETSTAT; SET a 1; GET a; NOTHING; GET a; GET b").await;
        let info = client.ask("INFO all").await;
        assert_has(&info, &["cmdstat_get:calls=3,", "cmdstat_set:calls=1,", "uptime_in_days:0 "]);
        assert_has(&info, &["keyspace_hits:2 ", "keyspace_misses:1 ", "used_memory_peak_human:"]);
        assert_has(&info, &["used_memory_human:", "instantaneous_ops_per_sec:"]);
        assert!(!client.ask("INFO").await.contains("cmdstat"));
        assert_has(&client.ask("CONFIG SET notify-keyspace-events KE?").await, &["-ERR", "Ag$"]);
        let script = "CONFIG GET notify* -> *2 $22 notify-keyspace-events $5 g$xKE
            CONFIG SET maxmemory-policy noeviction -> +OK
            CONFIG SET slowlog-max-len 5 databases 4 -> -ERR CONFIG SET failed
            CONFIG GET slowlog-max-len -> *2 $15 slowlog-max-len $3 128
            CONFIG SET colour red -> -ERR Unknown option
            ROLE -> *3 $6 master :0 *0
            MODULE LIST -> *2
            WAITAOF 1 0 0 -> *2 :1 :0
            COMMAND GETKEYS EVAL x 2 a b c -> *2 $1 a $1 b
            COMMAND GETKEYS EVAL x 0 -> *0
            COMMAND GETKEYS PING -> -ERR The command has no key arguments
            COMMAND GETKEYS GET -> -ERR Invalid number of arguments
            COMMAND LIST FILTERBY PATTERN EVAL_* -> *1 $7 eval_ro
            COMMAND LIST FILTERBY ACLCAT transaction -> *5";
        client.expect(script).await;
        server.stop().await;
    });
}

#[test]
fn requests_for_durability_succeed() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        let script = "SAVE -> +OK
            BGSAVE -> +Background saving started
            BGSAVE schedule -> +Background saving started
            BGSAVE now -> -ERR syntax error
            BGREWRITEAOF -> +Background append only file rewriting started
            CONFIG SET appendonly no appendfsync everysec -> +OK
            CONFIG GET appendfsync -> *2 $11 appendfsync $6 always";
        client.expect(script).await;
        assert_has(&client.ask("CONFIG SET maxmemory 1gb").await, &["-ERR", "flotilla db set"]);

        let now = || std::time::UNIX_EPOCH.elapsed().expect("a later time").as_secs();
        let before = now();
        let saved: u64 = client.ask("LASTSAVE").await[1..].parse().expect("a time");
        assert!((before..=now()).contains(&saved), "{saved}");
        server.stop().await;
    });
}

#[test]
fn client_list_shows_the_latest_plain_command() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut client = Client::open(address).await;
        client.expect("SET k v -> +OK\nGET k -> $1 v").await;
        assert_has(&Client::open(address).await.ask("CLIENT LIST").await, &["cmd=get "]);
        server.stop().await;
    });
}

#[test]
fn flushdb_is_audited_as_flushall() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        Client::open(address).await.expect("FLUSHDB -> +OK").await;
        let log =
            || std::fs::read_to_string(directory.path().join("audit.log")).unwrap_or_default();
        while !log().contains("flush") {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        assert_has(&log(), &["flushall"]);
        server.stop().await;
    });
}
