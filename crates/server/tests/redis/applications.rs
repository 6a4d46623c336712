//! Commands that whole applications and key browsers depend on, with the replies of Valkey.

use super::{Client, start_with};
use crate::servers::on_one_thread;

fn with_client(test: impl AsyncFnOnce(&mut Client)) {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        test(&mut Client::open(address).await).await;
        server.stop().await;
    });
}

#[test]
fn bitfields_distinct_counts_and_places_work_across_shards() {
    let script = "BITFIELD h OVERFLOW SAT INCRBY u16 #3 70000 -> *1 :65535
        PFADD d1 a b c -> :1
        PFADD d2 c d -> :1
        PFCOUNT d1 d2 -> :4
        GEOADD g 13.4 52.5 Berlin 11.6 48.1 Munich -> :2
        GEOSEARCH g FROMLONLAT 13 52 BYRADIUS 100 km -> *1 $6 Berlin";
    with_client(async |client| client.expect(script).await);
}

#[test]
fn session_store_is_notified_of_an_expired_cart() {
    with_client(async |client| {
        let script = "HELLO 3 -> %7
            CONFIG SET notify-keyspace-events KEgx -> +OK
            SUBSCRIBE __keyevent@0__:expired -> >3
            SET cart x PX 100 -> +OK";
        client.expect(script).await;
        assert_eq!(client.receive().await, ">3 message __keyevent@0__:expired cart");
    });
}

/// `valkey-cli --memkeys` sends the commands from `DBSIZE` to `MEMORY USAGE`.
#[test]
fn key_browsers_get_sizes_and_modules() {
    let script = "SET k value -> +OK
        DBSIZE -> :1
        READONLY -> +OK
        SCAN 0 COUNT 10 -> *2 $1 0 *1 $1 k
        TYPE k -> +string
        MEMORY USAGE k -> :6
        OBJECT ENCODING k -> $6 embstr
        MODULE LIST -> *2";
    with_client(async |client| client.expect(script).await);
}

#[test]
fn hello_checks_the_password_first_and_switches_inside_a_transaction() {
    with_client(async |client| {
        // A node that has just started does not know yet that it has all users.
        client.ask_until("AUTH nobody x", "-WRONGPASS").await;
        client.0.send(b"HELLO 3 AUTH nobody x SETNAME \"two words\"\r\n").await.expect("open");
        assert!(client.reply().await.starts_with("-WRONGPASS"));
        let replies = client.pipeline("MULTI; HELLO 3; HELLO 2; EXEC").await;
        assert!(replies.contains("; *2 %7 ") && replies.contains(" *14 "), "{replies}");
    });
}
