//! Pushes and pops through one node. Any error, and any lost or repeated command, is a panic.

use super::cheap_writes;
use crate::redis::Redis;
use flotilla_api::redis::Value;
use std::net::SocketAddr;

/// Enough to have queues on all leaders.
const QUEUES: u64 = 8;

pub(super) struct QueueClient {
    node: SocketAddr,
    connection: Option<Redis>,
    pub(super) rounds: u64,
}

fn name_for(node: SocketAddr) -> String {
    format!("load/cheap/{}", node.port())
}

impl QueueClient {
    pub(super) fn new(node: SocketAddr) -> QueueClient {
        QueueClient { node, connection: None, rounds: 0 }
    }

    pub(super) fn disconnect(&mut self) {
        self.connection = None;
    }

    /// Compares another server with the cheap writes of this client.
    pub(super) fn verify_cheap_writes(&self, redis: &mut Redis) {
        cheap_writes::verify(redis, &name_for(self.node), self.rounds);
    }

    /// Each queue keeps some jobs, so that a repeated pop would take one.
    pub(super) fn run_round(&mut self) {
        let redis = self.connection.get_or_insert_with(|| Redis::at(self.node));
        cheap_writes::write(redis, &name_for(self.node), self.rounds);
        let counter = format!("load/rounds/{}", self.node.port());
        let queue = format!("load/queue/{}/{}", self.node.port(), self.rounds % QUEUES);
        let visits = self.rounds / QUEUES;
        let job = 3 * visits;
        redis.run("MULTI");
        redis.run(&format!("RPUSH {queue} {job} {} {}", job + 1, job + 2));
        redis.run(&format!("INCR {counter}"));
        self.rounds += 1;
        let expected = [visits + 3, self.rounds].map(|count| Value::Integer(count as i64));
        assert_eq!(redis.run("EXEC"), Value::Array(expected.into()));
        assert_eq!(redis.run(&format!("LPOP {queue}")), Value::bulk(2 * visits));
        let expected = vec![Value::bulk(&queue), Value::bulk(2 * visits + 1)];
        assert_eq!(redis.run(&format!("BLPOP {queue} 0")), Value::Array(expected));
    }
}
