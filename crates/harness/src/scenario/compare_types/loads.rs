//! The loads of the comparison, and their targets.
//!
//! Besides the generator's marks, commands contain `$value`, the name of a script, or `$far`: a key
//! whose leader is not that of `queue`.

use crate::options::PREVIOUS;
use crate::servers::OtherStore;

pub(super) const KVROCKS: &str = OtherStore::Kvrocks.name();
pub(super) const REPLICATED: &str = OtherStore::ValkeyReplicas.name();
pub(super) const PRIMARIES: &str = OtherStore::ValkeyPrimaries.name();
const VALKEY: &str = OtherStore::Valkey.name();

/// The commands of the loads that store nothing, and so do not wait for a replica.
pub(super) const READS: &[&str] = &["GET", "HGET", "ZRANK", "PUBLISH"];
pub(super) const PIPELINE_DEPTH: usize = 16;

pub(super) const SCRIPTS: &[(&str, &str)] = &[
    ("$increment", "return redis.call('INCR', KEYS[1])"),
    ("$sum", "local n = 0 for i = 1, 50000 do n = n + i end return redis.call('SET', KEYS[1], n)"),
    ("$acquire", "return redis.call('SET', KEYS[1], ARGV[1], 'NX', 'PX', 30000) and 1 or 0"),
    (
        "$release",
        "return redis.call('GET', KEYS[1]) == ARGV[1] and redis.call('DEL', KEYS[1]) or 0",
    ),
];

pub(super) struct Load {
    pub(super) name: &'static str,
    pub(super) work: Work,
    /// The lowest rate, as a multiple of that of another store.
    pub(super) targets: &'static [(&'static str, f64)],
}

pub(super) enum Work {
    /// The requests of one cycle.
    Commands(Data, &'static [&'static str]),
    /// The same on one connection.
    Alone(Data, &'static [&'static str]),
    /// Each request is sent for [`PIPELINE_DEPTH`] items at once.
    Pipelined(Data, &'static [&'static str]),
    /// Puts and gets of the HTTP API.
    Http { read_percent: u8 },
    /// The same, sent to the leader of each key.
    HttpToLeader { read_percent: u8 },
    /// BullMQ adds and completes jobs under this prefix.
    Jobs(&'static str),
}

impl Work {
    pub(super) fn data(&self) -> Data {
        match *self {
            Commands(data, _) | Alone(data, _) | Pipelined(data, _) => data,
            // The keys of `flotilla bench`.
            Http { .. } | HttpToLeader { .. } => Data::Each("SET bench/0000######## $value"),
            Jobs(_) => Data::None,
        }
    }

    /// Whether each command has a random key of its own, so that several primaries can share them.
    pub(super) fn spreads_over_keys(&self) -> bool {
        let has_own_keys = |text: &&str| text.split(';').all(|line| line.contains(":########"));
        let requests = self.requests();
        self.data() != Data::Ranking && !requests.is_empty() && requests.iter().all(has_own_keys)
    }

    /// The Redis requests of one cycle.
    pub(super) fn requests(&self) -> &'static [&'static str] {
        match *self {
            Commands(_, requests) | Alone(_, requests) | Pipelined(_, requests) => requests,
            Http { .. } | HttpToLeader { .. } | Jobs(_) => &[],
        }
    }
}

/// The data that a load needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Data {
    None,
    Scripts,
    Once(&'static str),
    /// One command for each of `--keys`.
    Each(&'static str),
    /// The sorted set `ranking`, with `--members`.
    Ranking,
}

const USUAL: &[(&str, f64)] = &[(KVROCKS, 0.8), (VALKEY, 0.2)];
const HALF: &[(&str, f64)] = &[(KVROCKS, 0.4), (VALKEY, 0.1)];
const SET: &[&str] = &["SET string:######## $value"];
const GET: &[&str] = &["GET string:########"];
const STRINGS: Data = Data::Each("SET string:######## $value");
const HASHES: Data = Data::Each("HSET hash:######## id ######## visits 0 state new text $value");

use Work::{Alone, Commands, Http, HttpToLeader, Jobs, Pipelined};

pub(super) const LOADS: &[Load] = &[
    Load { name: "put", work: Http { read_percent: 0 }, targets: &[(PREVIOUS, 0.97)] },
    Load { name: "http-get", work: Http { read_percent: 100 }, targets: &[(PREVIOUS, 0.97)] },
    Load { name: "leader-put", work: HttpToLeader { read_percent: 0 }, targets: &[] },
    Load { name: "leader-get", work: HttpToLeader { read_percent: 100 }, targets: &[] },
    Load {
        name: "set",
        work: Commands(STRINGS, SET),
        targets: &[(PREVIOUS, 0.97), (REPLICATED, 1.0)],
    },
    Load {
        name: "set-ttl",
        work: Commands(STRINGS, &["SET string:######## $value EX 3600"]),
        targets: &[],
    },
    Load { name: "lone-set", work: Alone(STRINGS, SET), targets: &[(REPLICATED, 1.0)] },
    Load { name: "pipelined-set", work: Pipelined(STRINGS, SET), targets: &[(REPLICATED, 0.8)] },
    Load {
        name: "get",
        work: Commands(STRINGS, GET),
        targets: &[(PREVIOUS, 0.97), (VALKEY, 0.75)],
    },
    Load { name: "pipelined-get", work: Pipelined(STRINGS, GET), targets: &[(VALKEY, 0.6)] },
    Load {
        name: "pipelined-mix",
        work: Pipelined(
            STRINGS,
            &["SET string:######## $value; GET string:########; INCR count:########"],
        ),
        targets: &[(PREVIOUS, 0.95)],
    },
    Load { name: "incr", work: Commands(Data::None, &["INCR visits"]), targets: &[] },
    Load { name: "lpush", work: Commands(Data::None, &["LPUSH pushed $value"]), targets: &[] },
    Load { name: "publish", work: Commands(Data::None, &["PUBLISH news $value"]), targets: &[] },
    Load {
        name: "queue",
        work: Commands(Data::None, &["LPUSH queue $value", "RPOP queue"]),
        targets: &[(REPLICATED, 0.8), (KVROCKS, 0.8), (VALKEY, 0.2)],
    },
    Load {
        name: "long-queue",
        work: Commands(Data::Each("LPUSH long $value"), &["LPUSH long $value", "RPOP long"]),
        targets: USUAL,
    },
    Load {
        name: "multi-queue",
        work: Commands(
            Data::None,
            &["MULTI; SADD $far queue; LPUSH queue $value; EXEC", "RPOP queue"],
        ),
        targets: HALF,
    },
    Load {
        name: "multi-two-keys",
        work: Commands(Data::None, &["MULTI; SET own:######## $value; DECR stock; EXEC"]),
        targets: &[],
    },
    Load {
        name: "store-and-push",
        work: Commands(
            Data::None,
            &["MULTI; HSET job:???????? data $value; LPUSH jobs ########; EXEC"],
        ),
        targets: &[],
    },
    Load {
        name: "counter",
        work: Commands(Data::Scripts, &["EVALSHA $increment 1 counter"]),
        targets: USUAL,
    },
    Load {
        name: "costly-script",
        work: Commands(Data::Scripts, &["EVALSHA $sum 1 sum:########"]),
        targets: &[],
    },
    Load {
        name: "lock",
        work: Commands(
            Data::Scripts,
            &["EVALSHA $acquire 1 lock:######## me", "EVALSHA $release 1 lock:######## me"],
        ),
        targets: USUAL,
    },
    Load {
        name: "hset",
        work: Commands(HASHES, &["HSET hash:######## text $value"]),
        targets: &[(REPLICATED, 0.8), (KVROCKS, 0.8), (VALKEY, 0.2)],
    },
    Load {
        name: "multi-hset",
        work: Commands(HASHES, &["MULTI; HSET hash:######## text $value; EXEC"]),
        targets: &[],
    },
    Load {
        name: "hget",
        work: Commands(HASHES, &["HGET hash:######## text"]),
        targets: &[(KVROCKS, 0.6), (VALKEY, 0.4)],
    },
    Load {
        name: "xadd",
        work: Commands(Data::None, &["XADD events * text $value"]),
        targets: &[(KVROCKS, 0.8)],
    },
    Load {
        name: "xreadgroup",
        work: Commands(
            Data::Once("XGROUP CREATE orders all 0 MKSTREAM"),
            &["XADD orders * text $value", "XREADGROUP GROUP all me COUNT 1 STREAMS orders >"],
        ),
        targets: &[(KVROCKS, 0.8)],
    },
    Load { name: "bullmq-tag", work: Jobs("{bull}"), targets: &[(VALKEY, 0.25)] },
    Load { name: "bullmq", work: Jobs("bull"), targets: &[(VALKEY, 0.1)] },
    Load {
        name: "zadd",
        work: Commands(Data::Ranking, &["ZADD ranking ???????? player:########"]),
        targets: &[(REPLICATED, 0.45), (KVROCKS, 0.4), (VALKEY, 0.1)],
    },
    Load {
        name: "zrank",
        work: Commands(Data::Ranking, &["ZRANK ranking player:########"]),
        targets: &[(KVROCKS, 10.0), (VALKEY, 0.25)],
    },
];
