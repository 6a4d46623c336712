//! Keeps changing a small and a paged collection of each type, in numbered rounds.
//!
//! A round is one transaction, and puts its number into the deadlines. So each key of a copy names
//! its moment, and a replay up to that round gives the contents that it must have.

use super::wait_for;
use crate::redis::Redis;
use flotilla_api::redis::Value;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

const SELECT: &str = "SELECT 5";
/// Limits the rate of rounds, and so the work of a replay.
const PAUSE: Duration = Duration::from_millis(10);
const FIRST_DEADLINE: i64 = 4_102_444_800_000;
/// The larger size needs several replies to list its pages, and several parts in an export.
const SIZES: [i64; 2] = [5, 800];

pub(crate) struct Writer {
    rounds: Rounds,
    stops: Arc<AtomicBool>,
    thread: JoinHandle<()>,
}

/// The number of the last acknowledged round.
#[derive(Clone, Default)]
pub(crate) struct Rounds(Arc<AtomicI64>);

struct Collection {
    key: String,
    kind: &'static str,
    size: i64,
}

impl Writer {
    pub(crate) fn start(address: SocketAddr) -> Writer {
        let mut redis = Redis::at(address);
        redis.run(SELECT);
        for collection in collections() {
            redis.commit(collection.creation());
            // This leaves the head and the pages in different slots.
            redis.run(&format!("RENAME new {}", collection.key));
        }
        let rounds = Rounds::default();
        let stops = Arc::new(AtomicBool::new(false));
        let thread = std::thread::spawn({
            let rounds = rounds.clone();
            let stops = stops.clone();
            move || {
                while !stops.load(Ordering::SeqCst) {
                    let round = rounds.last() + 1;
                    redis.commit(collections().flat_map(|collection| collection.changes(round)));
                    rounds.0.store(round, Ordering::SeqCst);
                    std::thread::sleep(PAUSE);
                }
            }
        });
        rounds.wait_for_new();
        Writer { rounds, stops, thread }
    }

    pub(crate) fn rounds(&self) -> Rounds {
        self.rounds.clone()
    }

    pub(crate) fn stop(self) {
        self.stops.store(true, Ordering::SeqCst);
        self.thread.join().expect("all writes succeed");
    }
}

impl Rounds {
    pub(crate) fn last(&self) -> i64 {
        self.0.load(Ordering::SeqCst)
    }

    /// Waits for a round that begins after this call.
    pub(crate) fn wait_for_new(&self) {
        let running = self.last() + 1;
        wait_for("round of writes", || (self.last() > running).then_some(()));
    }
}

/// Takes each collection of `original` back to the round that it has in `copy`. Returns the rounds.
pub(crate) fn rewind(original: &mut Redis, copy: &mut Redis) -> Vec<i64> {
    original.run(SELECT);
    copy.run(SELECT);
    let replay = |collection: Collection| {
        let key = &collection.key;
        let Value::Integer(deadline @ FIRST_DEADLINE..) = copy.run(&format!("PEXPIRETIME {key}"))
        else {
            panic!("{key} or its deadline is missing");
        };
        let last = deadline - FIRST_DEADLINE;
        original.commit(collection.creation());
        original.run(&format!("RENAME new {key}"));
        for rounds in Vec::from_iter(1..=last).chunks(50) {
            original.commit(rounds.iter().flat_map(|round| collection.changes(*round)));
        }
        last
    };
    collections().map(replay).collect()
}

fn collections() -> impl Iterator<Item = Collection> {
    ["hash", "list", "set", "zset", "stream"]
        .into_iter()
        .flat_map(|kind| SIZES.map(|size| Collection { key: format!("{kind}{size}"), kind, size }))
}

fn member(number: i64) -> String {
    format!("{number}{}", "-".repeat(400))
}

impl Collection {
    /// Creates it under the name `new`.
    fn creation(&self) -> Vec<String> {
        let mut lines = Vec::from_iter((1..=self.size).map(|number| self.addition("new", number)));
        if self.kind == "stream" {
            lines.push("XGROUP CREATE new g 0".to_owned());
            lines.push(format!("XREADGROUP GROUP g c0 COUNT {} STREAMS new >", self.size / 2));
        }
        lines
    }

    fn addition(&self, key: &str, number: i64) -> String {
        let member = member(number);
        match self.kind {
            "hash" => format!("HSET {key} {number} {member}"),
            "list" => format!("RPUSH {key} {member}"),
            "set" => format!("SADD {key} {member}"),
            "zset" => format!("ZADD {key} {} {member}", number * 37 % 101),
            _ => format!("XADD {key} {number}-0 field {member}"),
        }
    }

    /// Adds an item, and removes the oldest.
    fn changes(&self, round: i64) -> Vec<String> {
        let key = &self.key;
        let mut lines = vec![self.addition(key, self.size + round)];
        match self.kind {
            "hash" => lines.push(format!("HDEL {key} {round}")),
            "list" => lines.push(format!("LPOP {key}")),
            "set" => lines.push(format!("SREM {key} {}", member(round))),
            "zset" => lines.push(format!("ZREM {key} {}", member(round))),
            _ => lines.extend([
                format!("XREADGROUP GROUP g c{} COUNT 1 STREAMS {key} >", round % 3),
                format!("XACK {key} g {round}-0"),
                format!("XTRIM {key} MAXLEN {}", self.size),
            ]),
        }
        lines.push(format!("PEXPIREAT {key} {}", FIRST_DEADLINE + round));
        lines
    }
}
