//! Databases, collections and scripts in directories, backups and exports.

use super::{RELEASE_03, RELEASE_04, RELEASE_05, RELEASE_06, RELEASE_07, current_binary, replicas};
use crate::cluster::TestCluster;
use crate::redis::Redis;
use flotilla_api::redis::Value;
use flotilla_local_cluster::free_addresses;
use std::fs;
use std::path::Path;

const STORED_SCRIPT: &str = "EVALSHA 4cb5ac448c57471a44fc5a20f471368d8655fa8c 0";

fn start(cluster: &mut TestCluster) -> Redis {
    start_with(cluster, current_binary())
}

/// Starts one node with a Redis listener.
pub(crate) fn start_with(cluster: &mut TestCluster, binary: &Path) -> Redis {
    let ports = free_addresses(3, None).expect("free ports");
    let spec = cluster.nodes.spec_mut(0);
    (spec.http, spec.peer, spec.resp) = (ports[0], ports[1], Some(ports[2]));
    cluster.start_all(binary);
    Redis::at(ports[2])
}

#[test]
#[ignore = "long"]
fn directory_backup_and_export_with_all_types_open_whole() {
    for release in
        ["level-2", RELEASE_03, "level-3", RELEASE_04, RELEASE_05, RELEASE_06, RELEASE_07]
    {
        assert_opens_whole(TestCluster::unpack(release, "one-types"));
    }
}

fn assert_opens_whole(mut fixture: TestCluster) {
    let mut fresh = TestCluster::new(1);
    let mut expected = start(&mut fresh);
    for line in fs::read_to_string(fixture.path("commands.txt")).expect("text").lines() {
        expected.run(line);
    }
    assert_eq!(expected.run("DBSIZE"), Value::Integer(11));

    for (command, file) in [("restore", "all.backup"), ("import", "export.ndjson")] {
        let mut cluster = TestCluster::new(1);
        let mut loaded = start(&mut cluster);
        fs::copy(fixture.path(file), cluster.path(file)).expect("a copy");
        cluster.command_of(current_binary(), &format!("{command} {file}"));
        loaded.assert_equals(&mut expected);
        // An export has no scripts.
        if command == "restore" {
            assert_eq!(loaded.run(STORED_SCRIPT), Value::Integer(42));
        }
    }

    let mut opened = start(&mut fixture);
    assert_eq!(opened.run(STORED_SCRIPT), Value::Integer(42));
    opened.assert_equals(&mut expected);
    // These search the stored trees, which also needs the same hashes of members.
    for line in [
        "SELECT 0",
        "HDEL hash 7.5",
        "SREM set 7.5",
        "ZREM zset low",
        "XACK stream g 3-1",
        "XGROUP DELCONSUMER stream g worker",
    ] {
        assert_eq!(opened.run(line), expected.run(line), "{line}");
    }
    opened.assert_equals(&mut expected);
    replicas::verify(&mut fixture);
}
