//! A recorded node, backup and archive with passwords and rules.

use super::cluster::items;
use super::collections::start_with;
use super::current_binary;
use crate::cluster::TestCluster;
use crate::redis::Redis;
use flotilla_api::redis::Value;
use std::fs;

pub(super) fn create(cluster: &mut TestCluster) {
    let mut redis = start_with(cluster, current_binary());
    redis.run("SET jobs:1 waiting");
    redis.run("ACL SETUSER worker on >first >second >removed ~jobs:* &news:* +@all -del");
    redis.run("ACL SETUSER worker <removed");
    redis.run("ACL SETUSER former off >first ~* +@all");
    let authority = cluster.command_of(current_binary(), "cluster ca");
    fs::write(cluster.path("clients.pem"), authority).expect("a new file");
    let line = "user create service --read= --cert-ca clients.pem --cert-name service.test";
    cluster.command_of(current_binary(), line);
}

fn assert_has_users(redis: &mut Redis) {
    redis.assert_error("AUTH former first", "WRONGPASS");
    redis.assert_error("AUTH worker removed", "WRONGPASS");
    redis.run("AUTH worker first");
    redis.run("AUTH worker second");
    assert_eq!(redis.run("GET jobs:1"), Value::bulk("waiting"));
    redis.run("PUBLISH news:1 text");
    for line in ["DEL jobs:1", "GET other", "PUBLISH jobs:1 text"] {
        redis.assert_error(line, "NOPERM");
    }
}

#[test]
fn node_backup_and_archive_with_passwords_open_whole() {
    let mut recorded = TestCluster::unpack("level-7", "one-users");
    assert_has_users(&mut start_with(&mut recorded, current_binary()));
    let issuer_of = |cluster: &TestCluster| {
        let users = cluster.json("/v1/users?hashes=true");
        let service = items(&users).iter().find(|user| user["name"] == "service");
        service.expect("the user of the CA").to_string()
    };
    assert!(issuer_of(&recorded).contains("service.test"));
    for source in ["backup", "archive"] {
        let mut empty = TestCluster::new(1);
        let mut redis = start_with(&mut empty, current_binary());
        let restore = format!("restore {} --users", recorded.path(source).display());
        empty.command_of(current_binary(), &restore);
        assert_has_users(&mut redis);
        assert_eq!(issuer_of(&empty), issuer_of(&recorded));
    }
}
