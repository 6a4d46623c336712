//! Libraries of functions.

use super::source::Source;
use super::{assert_outcome, import, interrupt, key_count};
use crate::cluster::TestCluster;
use crate::redis::Redis;
use flotilla_api::redis::Value;

fn load(source: &mut Source, library: &str, function: &str, result: i64) {
    let code = format!("redis.register_function('{function}',function()return({result})end)");
    source.redis.run(&format!("FUNCTION LOAD REPLACE #!lua\tname={library}\n{code}"));
}

#[test]
#[ignore = "needs redis-server"]
fn libraries_are_copied_or_left_out_on_request() {
    let cluster = TestCluster::small();
    let mut source = Source::start(&cluster, "");
    source.add_strings("key", 1);
    load(&mut source, "library", "one", 1);
    source.redis.run("ACL SETUSER reader on >secret ~* +@read +@connection +@transaction +info");
    let url = format!("redis://reader:secret@{}", source.address);
    assert_outcome(import(&cluster, &url), 1, "+function|list");
    assert_eq!(key_count(&cluster), 0);
    assert_outcome(import(&cluster, &format!("{url} --skip-functions")), 0, "");
    source.redis.run("ACL SETUSER reader +function|list");
    assert_outcome(import(&cluster, &url), 0, "");
    assert_eq!(Redis::at(cluster.redis_address()).run("FCALL one 0"), Value::Integer(1));
}

#[test]
#[ignore = "needs redis-server"]
fn follow_ends_with_the_last_libraries() {
    let cluster = TestCluster::small();
    let mut source = Source::start(&cluster, "");
    load(&mut source, "changed", "first", 1);
    load(&mut source, "deleted", "second", 2);
    let follower = source.follow(&cluster, |_| ());
    source.redis.run("FUNCTION DELETE deleted");
    load(&mut source, "changed", "second", 3);
    load(&mut source, "added", "first", 4);
    assert_outcome(interrupt(follower), 0, "");
    let mut copy = Redis::at(cluster.redis_address());
    assert_eq!(copy.run("FCALL first 0"), Value::Integer(4));
    assert_eq!(copy.run("FCALL second 0"), Value::Integer(3));
    assert_eq!(copy.run("FUNCTION LIST LIBRARYNAME deleted"), Value::Array(Vec::new()));
}
