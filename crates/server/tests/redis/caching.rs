//! Client-side caching. Keys with one hash tag are invalidated in order, which shows that an
//! earlier one was not.

use super::{Client, start_with};
use crate::servers::on_one_thread;
use std::net::SocketAddr;

async fn tracking(address: SocketAddr, options: &str) -> Client {
    let mut client = Client::open(address).await;
    client.expect(&format!("HELLO 3 -> %\nCLIENT TRACKING ON {options} -> +OK")).await;
    client
}

#[test]
fn read_key_is_invalidated_once_by_any_change() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut writer = Client::open(address).await;
        let mut cache = tracking(address, "").await;
        for write in ["HSET k a 1", "HSET k b 2", "RENAME k other", "SET k v", "DEL k"] {
            cache.expect("TYPE k -> +").await;
            writer.ask(write).await;
            cache.receives(&[">2 invalidate k"]).await;
        }
        cache.expect("MGET {t}a {t}b {t}own -> *3").await;
        writer.pipeline("SET {t}a 1; SET {t}a 2; SET {t}unread 1; SET {t}b 1").await;
        cache.receives(&[">2 invalidate {t}a", ">2 invalidate {t}b"]).await;
        cache.gets("SET {t}own 1", &["+OK"]).await;
        cache.gets("PING", &[">2 invalidate {t}own", "+PONG"]).await;
        writer.expect("FLUSHALL -> +OK").await;
        cache.receives(&[">2 invalidate _"]).await;
        server.stop().await;
    });
}

#[test]
fn opting_in_covers_the_next_command_or_transaction() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut cache = tracking(address, "OPTIN").await;
        cache.expect("CLIENT CACHING NO -> -ERR CLIENT CACHING NO is only valid").await;
        cache.pipeline("GET {t}a; CLIENT CACHING YES; GET {t}b; GET {t}c").await;
        cache.pipeline("CLIENT CACHING YES; MULTI; PTTL {t}d; HLEN {t}f; EXEC; GET {t}e").await;
        let writes = "MSET {t}a 1 {t}b 1 {t}c 1 {t}d 1 {t}e 1 {t}f 1";
        Client::open(address).await.ask(writes).await;
        cache.receives(&[">2 invalidate {t}b", ">2 invalidate {t}d", ">2 invalidate {t}f"]).await;
        cache.pipeline("CLIENT TRACKING OFF; MULTI; CLIENT TRACKING ON; GET k; EXEC").await;
        cache.receives(&[">2 invalidate _"]).await;
        server.stop().await;
    });
}

#[test]
fn broadcast_skips_own_writes_and_unreadable_keys_but_not_expiry() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut cache = tracking(address, "BCAST PREFIX rw/ PREFIX w/ NOLOOP").await;
        let token = server.create_user("shop").await;
        let script = format!(
            "AUTH {token} -> +OK
             CLIENT TRACKING ON BCAST PREFIX r -> -ERR Prefix 'r' overlaps with an existing"
        );
        cache.expect(&script).await;
        cache.expect("SET rw/{t}own 1 -> +OK\nSADD rw/{t}set 1 -> :1").await;
        Client::open(address).await.ask("MSET w/{t} 1 r/{t} 1 rw/{t} 1").await;
        cache.receives(&[">2 invalidate rw/{t}"]).await;
        cache.gets("SET rw/short 1 PX 20", &["+OK", ">2 invalidate rw/short"]).await;
        server.stop().await;
    });
}

#[test]
fn invalidations_go_to_a_subscriber_until_it_leaves() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut target = Client::open(address).await;
        let id = target.ask("CLIENT ID").await.split_off(1);
        target.expect("SUBSCRIBE __redis__:invalidate -> *3").await;
        let mut other = Client::open(address).await;
        other.expect(&format!("AUTH {} -> +OK", server.create_user("shop").await)).await;
        other.expect(&format!("CLIENT TRACKING ON REDIRECT {id} -> -ERR The client ID")).await;
        let mut cache = tracking(address, &format!("REDIRECT {id}")).await;
        cache.expect(&format!("CLIENT GETREDIR -> :{id}\nMGET rw/a rw/b -> *2")).await;
        other.ask("SET rw/a 1").await;
        target.receives(&["message __redis__:invalidate rw/a"]).await;
        target.gets("QUIT", &["+OK", "closed"]).await;
        other.ask("SET rw/b 1").await;
        cache.receives(&[&format!(">2 tracking-redir-broken :{id}")]).await;
        server.stop().await;
    });
}

#[test]
fn unsent_replies_do_not_hold_back_invalidations() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut writer = Client::open(address).await;
        writer.expect("SETRANGE large 1000000 x -> :").await;
        let mut busy = tracking(address, "").await;
        let id = busy.ask("CLIENT ID").await.split_off(1);
        let mut stalled = tracking(address, &format!("REDIRECT {id}")).await;
        let window = ["GET large"; 20].join(";");
        for (client, key) in [(&mut busy, "own"), (&mut stalled, "redirected")] {
            client.ask(&format!("GET {key}")).await;
            client.send(&window).await;
        }
        writer.expect("MSET own 1 redirected 1 -> +OK").await;
        let mut pushes = 0;
        for _ in 0..200 {
            pushes += usize::from(busy.reply().await.starts_with('>'));
            if pushes == 2 {
                break;
            }
            busy.send("GET large").await;
        }
        assert_eq!(pushes, 2);
        drop((busy, stalled));
        server.stop().await;
    });
}

#[test]
fn broadcast_that_may_overtake_a_reply_is_repeated() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut target = Client::open(address).await;
        let id = target.ask("CLIENT ID").await.split_off(1);
        target.expect("SETRANGE large 4000000 x -> :\nHELLO 3 -> %").await;
        let mut cache = tracking(address, &format!("BCAST PREFIX k REDIRECT {id}")).await;
        cache.send(&["MGET k large"; 10].join(";")).await;
        cache.reply().await;
        Client::open(address).await.ask("SET k new").await;
        target.receives(&[">2 invalidate k"]).await;
        for _ in 1..10 {
            cache.reply().await;
        }
        target.receives(&[">2 invalidate k"]).await;
        server.stop().await;
    });
}

#[test]
fn no_invalidation_names_a_key_that_the_user_may_not_read() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let login = format!("AUTH {} -> +OK", server.create_user("shop").await);
        let mut cache = tracking(address, "").await;
        cache.ask("GET {t}before").await;
        cache.expect(&login).await;
        cache.pipeline("GETRANGE {t}a x y; MULTI; LRANGE w/{t} x y; EXEC; GET r/{t}").await;
        Client::open(address).await.ask("MSET {t}a 1 w/{t} 1 {t}before 1").await;
        Client::open(address).await.ask("SET r/{t} 1").await;
        cache.receives(&[">2 invalidate r/{t}"]).await;

        let mut resp2 = Client::open(address).await;
        resp2.expect(&format!("{login}\nSUBSCRIBE __redis__:invalidate -> *3")).await;
        server.stop().await;
    });
}
