//! The requests of clients. Each client sends one request at a time to a random node, waits for the
//! answer or a timeout, pauses, and sends the next one. There are a few hot keys that all clients
//! use, and many cold ones.

use crate::clients::history::{Answer, Call, Guard, KeyNumber, ValueNumber};
use bytes::Bytes;
use flotilla_protocol::request::{Reply, Request};
use flotilla_types::{
    Change, Condition, Key, Match, Mutation, MutationResult, Outcome, RequestId, Rng, Ttl, Version,
};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

#[derive(Clone, Debug)]
pub struct WorkloadConfig {
    /// Number of clients.
    pub clients: u32,
    /// Number of keys that all clients use often.
    pub hot_keys: u32,
    /// Number of the other keys.
    pub cold_keys: u32,
    /// Requests to a hot key.
    pub hot_percent: u64,
    /// Reads.
    pub get_percent: u64,
    /// Writes that are deletes.
    pub delete_percent: u64,
    /// Writes with a condition.
    pub guard_percent: u64,
    /// Longest pause between two requests.
    pub think_ms_max: u64,
    /// Shortest and longest timeout.
    pub timeout_ms: (u64, u64),
    /// Requests that increment a counter, new or repeated.
    pub increment_percent: u64,
    /// Requests to keys with a TTL.
    pub ttl_percent: u64,
    /// One of 16 values has up to this size. The others have at most 64 bytes.
    pub value_bytes_max: usize,
}

/// State that the clients share.
#[derive(Debug)]
pub struct Workload {
    config: WorkloadConfig,
    next_value: u64,
    lengths: BTreeMap<ValueNumber, usize>,
    /// The highest known version of each key.
    seen: BTreeMap<KeyNumber, u64>,
    next_id: u64,
    /// Increments that are repeated: key, id and the number of repetitions.
    repeats: Vec<(KeyNumber, u64, u64)>,
    /// The number of answers of each increment.
    incremented: BTreeMap<u64, u64>,
}

/// Keys that are only incremented.
const COUNTERS: Range<u32> = u32::MAX - 3..u32::MAX;
/// Keys that are only written with a TTL.
const EXPIRING: Range<u32> = COUNTERS.start - 4..COUNTERS.start;
pub const TTL_MAX: Duration = Duration::from_secs(8);
/// Number of increments that are repeated at the same time.
const REPEATS_MAX: usize = 60;

impl Workload {
    pub fn new(config: WorkloadConfig) -> Workload {
        Workload {
            config,
            next_value: 1,
            lengths: BTreeMap::new(),
            seen: BTreeMap::new(),
            next_id: 1,
            repeats: Vec::new(),
            incremented: BTreeMap::new(),
        }
    }

    pub fn is_counter(key: KeyNumber) -> bool {
        COUNTERS.contains(&key.0)
    }

    /// Number of hot and cold keys.
    pub fn key_count(&self) -> u32 {
        self.config.hot_keys + self.config.cold_keys
    }

    /// Whether the key is only written with a TTL.
    pub fn is_expiring(key: KeyNumber) -> bool {
        EXPIRING.contains(&key.0)
    }

    /// Whether the key is neither a counter nor written with a TTL.
    pub fn is_permanent(key: KeyNumber) -> bool {
        key.0 < EXPIRING.start
    }

    /// Whether a key that does not exist now has expired.
    pub fn has_expired(&self, key: KeyNumber) -> bool {
        Workload::is_expiring(key) && self.seen.contains_key(&key)
    }

    /// Whether the request is an increment with several answers.
    pub fn is_repeated(&self, call: Call) -> bool {
        let Call::Increment { id } = call else { return false };
        self.incremented.get(&id).is_some_and(|count| *count > 1)
    }

    pub fn key(number: KeyNumber) -> Key {
        Key::new(format!("k{}", number.0)).expect("a short key is a key")
    }

    /// Selects the next request of a client.
    pub fn choose(&mut self, rng: &mut Rng) -> (KeyNumber, Call) {
        if self.config.increment_percent > 0 && rng.chance(self.config.increment_percent, 100) {
            return self.choose_increment(rng);
        }
        if self.config.ttl_percent > 0 && rng.chance(self.config.ttl_percent, 100) {
            return self.choose_expiring(rng);
        }
        let config = &self.config;
        let is_hot = config.cold_keys == 0 || rng.chance(config.hot_percent, 100);
        let key = match is_hot {
            true => KeyNumber(rng.below(u64::from(config.hot_keys)) as u32),
            false => KeyNumber(config.hot_keys + rng.below(u64::from(config.cold_keys)) as u32),
        };
        if rng.chance(config.get_percent, 100) {
            return (key, Call::Get);
        }
        let guard = if rng.chance(config.guard_percent, 100) {
            self.choose_guard(key, rng)
        } else {
            Guard::Always
        };
        if rng.chance(self.config.delete_percent, 100) {
            return (key, Call::Delete { guard });
        }
        (key, self.put(guard, rng))
    }

    /// Writes a new value.
    pub fn put(&mut self, guard: Guard, rng: &mut Rng) -> Call {
        Call::Put { value: self.draw_value(rng), guard }
    }

    fn draw_value(&mut self, rng: &mut Rng) -> ValueNumber {
        let value = ValueNumber(self.next_value);
        self.next_value += 1;
        let length = if rng.chance(1, 16) {
            rng.between(8, self.config.value_bytes_max.max(8) as u64)
        } else {
            rng.between(8, 64)
        };
        self.lengths.insert(value, length as usize);
        value
    }

    /// A read of a key with a TTL, or a write, usually with a short TTL.
    fn choose_expiring(&mut self, rng: &mut Rng) -> (KeyNumber, Call) {
        let key = KeyNumber(EXPIRING.start + rng.below(EXPIRING.len() as u64) as u32);
        // Half of the keys are locks, which clients mostly try to take.
        let is_lock = key.0.is_multiple_of(2);
        if rng.chance(if is_lock { 1 } else { 3 }, 4) {
            return (key, Call::Get);
        }
        let ttl_ms = rng
            .between(50, TTL_MAX.as_millis() as u64)
            .min(rng.between(50, TTL_MAX.as_millis() as u64));
        (key, Call::PutWithTtl { value: self.draw_value(rng), ttl_ms, is_lock })
    }

    /// A new increment, or one that is repeated, whether or not it has an answer.
    fn choose_increment(&mut self, rng: &mut Rng) -> (KeyNumber, Call) {
        let count = self.repeats.len();
        if count >= REPEATS_MAX || (count > 0 && rng.chance(1, 2)) {
            let place = rng.below(count as u64) as usize;
            let (key, id, left) = &mut self.repeats[place];
            let (key, id) = (*key, *id);
            *left -= 1;
            if *left == 0 {
                self.repeats.swap_remove(place);
            }
            return (key, Call::Increment { id });
        }
        let (key, id) =
            (KeyNumber(COUNTERS.start + rng.below(COUNTERS.len() as u64) as u32), self.next_id);
        self.next_id += 1;
        self.repeats.push((key, id, rng.between(1, 3)));
        (key, Call::Increment { id })
    }

    fn choose_guard(&self, key: KeyNumber, rng: &mut Rng) -> Guard {
        match (rng.below(4), self.seen.get(&key)) {
            (0, _) => Guard::Absent,
            (1, _) => Guard::Present,
            (_, Some(version)) => Guard::Version(*version),
            (_, None) => Guard::Absent,
        }
    }

    /// The request to a node.
    pub fn request(&self, key: KeyNumber, call: Call) -> Request {
        let key = Workload::key(key);
        Request::Write(match call {
            Call::Get => return Request::Get { key },
            Call::Put { value, guard } => {
                Mutation { condition: condition(guard), ..Mutation::put(key, self.bytes(value)) }
            }
            Call::PutWithTtl { value, ttl_ms, is_lock } => {
                let ttl = Ttl::For(Duration::from_millis(ttl_ms));
                let condition = condition(if is_lock { Guard::Absent } else { Guard::Always });
                Mutation { condition, ..Mutation::put_with_ttl(key, self.bytes(value), ttl) }
            }
            Call::Delete { guard } => {
                Mutation { condition: condition(guard), ..Mutation::new(key, Change::Delete) }
            }
            Call::Increment { id } => {
                let request_id = Some(RequestId::of(&id.to_le_bytes()));
                Mutation { request_id, ..Mutation::new(key, Change::Increment { by: 1 }) }
            }
        })
    }

    /// The bytes of a value: its number, then bytes that are derived from it.
    pub fn bytes(&self, value: ValueNumber) -> Bytes {
        let length = self.lengths[&value];
        let mut bytes = Vec::with_capacity(length);
        bytes.extend_from_slice(&value.0.to_le_bytes());
        bytes
            .extend((8..length).map(|i| (value.0 as usize).wrapping_mul(31).wrapping_add(i) as u8));
        bytes.into()
    }

    /// The number of the value with these bytes; `None` if no client has written them.
    pub fn value(&self, bytes: &[u8]) -> Option<ValueNumber> {
        let value = ValueNumber(u64::from_le_bytes(*bytes.first_chunk()?));
        (self.lengths.contains_key(&value) && self.bytes(value) == bytes).then_some(value)
    }

    /// Converts the reply of a node.
    ///
    /// # Errors
    /// If the reply is invalid.
    pub fn answer(&mut self, key: KeyNumber, call: Call, reply: &Reply) -> Result<Answer, String> {
        let answer = match (call, reply) {
            (Call::Get, Reply::Value { version, value, .. }) => {
                let Some(number) = self.value(value) else {
                    return Err(format!(
                        "a read of key {} gave {} bytes that no client wrote",
                        key.0,
                        value.len()
                    ));
                };
                Answer::Value { version: version.0, value: number }
            }
            (Call::Get, Reply::Absent) => Answer::Absent,
            (
                Call::Put { .. } | Call::PutWithTtl { .. },
                Reply::Written(MutationResult::Put { version, created }),
            ) => Answer::Put { version: version.0, created: *created },
            (Call::Delete { .. }, Reply::Written(MutationResult::Deleted { deleted })) => {
                Answer::Deleted { deleted: *deleted }
            }
            (
                Call::Increment { id },
                Reply::Written(MutationResult::Incremented { value, version }),
            ) => {
                *self.incremented.entry(id).or_default() += 1;
                Answer::Incremented { value: *value, version: version.0 }
            }
            (
                Call::Put { .. } | Call::Delete { .. } | Call::PutWithTtl { is_lock: true, .. },
                Reply::Written(MutationResult::ConditionFailed { present }),
            ) => Answer::GuardFailed { present: present.map(|v| v.0) },
            (Call::Get, Reply::Failed(_)) => Answer::NotApplied,
            (_, Reply::Failed(failure)) if failure.outcome == Outcome::NotApplied => {
                Answer::NotApplied
            }
            (_, Reply::Failed(_)) => Answer::Unknown,
            _ => return Err(format!("{call:?} was answered with {reply:?}")),
        };
        if let Answer::Value { version, .. } | Answer::Put { version, .. } = answer {
            let seen = self.seen.entry(key).or_default();
            *seen = (*seen).max(version);
        }
        Ok(answer)
    }
}

fn condition(guard: Guard) -> Condition {
    match guard {
        Guard::Always => Condition::ALWAYS,
        Guard::Absent => Condition { if_match: None, if_none_match: Some(Match::Any) },
        Guard::Present => Condition { if_match: Some(Match::Any), if_none_match: None },
        Guard::Version(version) => Condition {
            if_match: Some(Match::Versions(vec![Version(version)])),
            if_none_match: None,
        },
    }
}
