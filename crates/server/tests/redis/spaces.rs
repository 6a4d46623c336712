//! Databases and large collections through splits, merges, backups and restores.

use super::{Client, start_with};
use crate::servers::on_one_thread;

const DATABASES: [usize; 3] = [0, 1, 15];

/// Each database gets other numbers of keys and items. Together, they fill several pages of a list.
async fn fill(client: &mut Client) {
    for database in DATABASES {
        let value = format!("{database}:{}", "x".repeat(20_000));
        let pairs: String =
            (0..10 + database).map(|number| format!(" k{number} {value}")).collect();
        let items: String = (0..1_000 + database).map(|number| format!(" item{number}")).collect();
        client.expect(&format!("SELECT {database} -> +OK\nMSET {pairs} -> +OK")).await;
        // The head of `b` is in the lower half of the slots, and its pages are in the upper one.
        client.expect(&format!("RPUSH a {items} -> :\nRENAME a b -> +OK")).await;
        client.expect(&format!("RPUSH a {items} -> :\nEXPIRE a 9999 -> :1")).await;
    }
}

async fn verify_counts(client: &mut Client) {
    for database in DATABASES {
        client.expect(&format!("SELECT {database} -> +OK")).await;
        assert_eq!(client.ask("DBSIZE").await, format!(":{}", 12 + database));
    }
}

async fn verify(client: &mut Client) {
    verify_counts(client).await;
    for database in DATABASES {
        client.expect(&format!("SELECT {database} -> +OK\nTTL a -> :99\nTTL b -> :-1")).await;
        client.expect(&format!("KEYS * -> *{} ", 12 + database)).await;
        for number in 0..10 + database {
            assert!(
                client.ask(&format!("GET k{number}")).await.contains(&format!(" {database}:x"))
            );
        }
        for list in ["a", "b"] {
            client.expect(&format!("LRANGE {list} 0 -1 -> *{} $5 item0", 1_000 + database)).await;
        }
    }
}

#[test]
fn all_spaces_and_subscribers_survive_a_split_and_a_merge() {
    on_one_thread(async |directory| {
        let (server, address) =
            start_with(directory.path(), |config| config.shards = Some(1)).await;
        let mut client = Client::open(address).await;
        fill(&mut client).await;
        let mut subscriber = Client::open(address).await;
        subscriber.expect("PSUBSCRIBE __keyspace@* -> *3").await;
        for path in ["/v1/shards/0/split?slot=8192", "/v1/shards/0/merge?with=1"] {
            while server.ask("POST", path, "").await.0 != 200 {
                verify_counts(&mut client).await;
            }
            verify(&mut client).await;
            client.expect("EXPIRE a 9999 -> :1").await;
            assert!(subscriber.receive().await.ends_with("__keyspace@15__:a expire"), "{path}");
        }
        server.stop().await;
    });
}

#[test]
fn backup_has_all_spaces_and_replaces_internal_keys() {
    on_one_thread(async |directory| {
        let (source, address) =
            start_with(&directory.path().join("source"), |config| config.shards = Some(1)).await;
        let mut client = Client::open(address).await;
        fill(&mut client).await;
        let script = client.ask("SCRIPT LOAD return(7)").await.replace("$40 ", "");
        let backup = source.send("GET", "/v1/backup", &[], "").await.body;
        assert!(backup.starts_with(b"FLOTBAK2"));
        source.stop().await;

        let (target, address) = start_with(&directory.path().join("target"), |_| ()).await;
        let mut client = Client::open(address).await;
        client.expect("SCRIPT LOAD return(8) -> $40\nSELECT 9 -> +OK\nSET k v -> +OK").await;
        assert_eq!(target.send("POST", "/v1/restore", &[], &backup).await.status, 409);
        client.expect("DEL k -> :1").await;
        let restored = target.send("POST", "/v1/restore", &[], &backup).await.json();
        assert_eq!(restored["keys"], 52, "{restored}");
        verify(&mut client).await;
        client.expect(&format!("EVALSHA {script} 0 -> :7")).await;
        target.stop().await;
    });
}
