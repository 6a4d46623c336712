//! The commands from Redis 8 on a real node. `flotilla-harness compare-redis-8` tests the replies.

use super::{Client, start_with};
use crate::servers::on_one_thread;

#[test]
fn conditions_and_counters_need_the_right_to_read() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let token = server.create_user("shop").await;
        let script = format!(
            "AUTH shop {token} -> +OK
             MSETEX 2 w/1 1 rw/1 1 NX EX 999 -> :1
             MSETEX 2 rw/1 2 r/1 2 EX 999 -> -NOPERM
             MSETEX 2 rw/1 2 r/1 2 NX -> -NOPERM
             DIGEST w/1 -> -NOPERM
             DIGEST r/1 -> $-1
             SET w/1 2 IFNE 3 -> -NOPERM
             DELEX w/1 IFEQ 1 -> -NOPERM
             INCREX w/1 -> -NOPERM
             INCREX r/1 UBOUND 0 -> -NOPERM
             DELEX w/1 -> :1
             INCREX rw/1 -> *2 :2 :1"
        );
        Client::open(address).await.expect(&script).await;
        server.stop().await;
    });
}

#[test]
fn digest_is_cached_until_a_write() {
    on_one_thread(async |directory| {
        let (server, address) = start_with(directory.path(), |_| ()).await;
        let mut writer = Client::open(address).await;
        let mut cache = Client::open(address).await;
        cache.expect("HELLO 3 -> %\nCLIENT TRACKING ON -> +OK").await;
        for write in ["MSETEX 2 other 1 k 1 EX 999", "INCREX k", "SET k 1 IFNE 1", "DELEX k IFEQ 1"]
        {
            cache.ask("DIGEST k").await;
            writer.ask(write).await;
            cache.receives(&[">2 invalidate k"]).await;
        }
        server.stop().await;
    });
}
