//! Writes the fixture `one-types`: a node with all types in its table and in its log.

use crate::cluster::TestCluster;
use crate::releases::collections::start_with;
use crate::releases::compression::{is_compressed, value};
use std::path::Path;

/// Enough for pages.
const LARGE: usize = 300;
const SMALL: usize = 2;

pub(super) fn write(binary: &Path) -> TestCluster {
    let in_table = fill(0, LARGE) + &fill(15, SMALL) + "SCRIPT LOAD return(42)\n";
    let in_log = fill(3, LARGE) + &fill(4, SMALL) + "SELECT 0\nLSET list 200 new\nSREM set 8.5\n";
    let mut cluster = TestCluster::new(1);
    run(&mut cluster, binary, &in_table);
    cluster.stop_all();
    assert!(is_compressed(&cluster, 0, 'x'));
    run(&mut cluster, binary, &in_log);
    std::fs::write(cluster.path("commands.txt"), in_table + &in_log).expect("a new file");
    cluster.command_of(binary, "export export.ndjson");
    cluster.command_of(binary, "backup all.backup");
    cluster.kill_all();
    cluster
}

fn run(cluster: &mut TestCluster, binary: &Path, commands: &str) {
    let mut redis = start_with(cluster, binary);
    for line in commands.lines() {
        redis.run(line);
    }
}

/// The commands for one database, one per line.
fn fill(database: u8, size: usize) -> String {
    let pairs: String = (0..size).map(|number| format!(" {number}.5 \u{ff}{number}")).collect();
    let entries: String = (2..size + 4).map(|id| format!("XADD stream {id}-1 id {id}\n")).collect();
    let large = value('x');
    format!(
        "SELECT {database}\n\
         HSET hash large {large}{pairs}\n\
         SADD set{pairs}\n\
         ZADD zset -inf low{pairs}\n\
         RPUSH renamed{pairs}\n\
         RENAME renamed list\n\
         BLPOP list 1\n\
         PEXPIREAT list 4102444800456\n\
         RPUSH deleted{pairs}\n\
         DEL deleted\n\
         XADD stream 1-1{pairs}\n\
         {entries}\
         XGROUP CREATE stream g 0\n\
         XREADGROUP GROUP g worker COUNT 4 STREAMS stream >\n\
         XACK stream g 1-1\n\
         XDEL stream 2-1\n\
         XGROUP CREATE empty idle $ MKSTREAM\n\
         SET \u{fe} \u{ff} PXAT 4102444800123\n\
         SETBIT bitmap 200000 1\n\
         PFADD sketch a b c\n\
         GEOADD places 13.4 52.5 here\n\
         GETSET text a\n\
         MULTI\n\
         APPEND text b\n\
         EVAL redis.call('HSET',KEYS[1],'text',redis.call('GET','text')) 1 hash\n\
         PUBLISH channel message\n\
         EXEC\n"
    )
}
