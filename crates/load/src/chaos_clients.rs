//! The clients of `flotilla demo --chaos`. They write and read, and check each value.
//!
//! Each key has one writer, which writes 1, 2, 3 and so on, and reads each value back before it
//! writes the next one. So a read must return at least the last value that was acknowledged when
//! the read began, and at most the last one that was sent.

use anyhow::{Context, anyhow, ensure};
use flotilla_client::NodeClient;
use flotilla_types::Outcome;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant, SystemTime};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const WRITERS: usize = 12;
const KEYS_PER_WRITER: usize = 50;
const KEY_COUNT: usize = WRITERS * KEYS_PER_WRITER;
/// The pause of a client after each turn.
const THINK_TIME: Duration = Duration::from_millis(10);
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);

pub struct Clients {
    addresses: Vec<SocketAddr>,
    /// Differs from the prefix of earlier runs with the same data.
    prefix: String,
    keys: RefCell<BTreeMap<usize, Expected>>,
    /// The first problem of each key, with a description.
    problems: RefCell<BTreeMap<usize, (Problem, String)>>,
    acknowledged: Cell<u64>,
    /// For each fault, the longest time in which a writer had no write acknowledged.
    gaps: RefCell<Vec<Duration>>,
}

/// The values that a read of one key may return. 0 means that the key is absent.
#[derive(Clone, Copy, Debug, Default)]
struct Expected {
    /// The last value that was acknowledged, or that a read returned.
    oldest: u64,
    /// The last value that was sent, unless it was certainly not applied.
    newest: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Problem {
    /// A read returned an older value than the acknowledged one.
    Lost,
    /// A read returned a value that was never written.
    Wrong,
}

impl Clients {
    pub fn new(addresses: Vec<SocketAddr>) -> Clients {
        Clients {
            addresses,
            prefix: format!(
                "chaos/{}",
                SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis()
            ),
            keys: RefCell::default(),
            problems: RefCell::default(),
            acknowledged: Cell::default(),
            gaps: RefCell::default(),
        }
    }

    /// Must be called inside a `LocalSet`.
    pub fn start(self: &Rc<Self>) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        for number in 0..WRITERS {
            tasks.spawn_local(self.clone().write_keys(number));
            tasks.spawn_local(self.clone().read_keys(number));
        }
        tasks
    }

    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.get()
    }

    pub fn begin_fault(&self) {
        self.gaps.borrow_mut().push(Duration::ZERO);
    }

    /// For each fault, the longest time in which a writer had no write acknowledged.
    pub fn gaps(&self) -> Vec<Duration> {
        self.gaps.borrow().clone()
    }

    /// The number of keys with this problem.
    pub fn count(&self, problem: Problem) -> usize {
        self.problems.borrow().values().filter(|(found, _)| *found == problem).count()
    }

    /// # Errors
    /// If a key has a problem, or no write was acknowledged.
    pub fn result(&self) -> anyhow::Result<()> {
        ensure!(self.acknowledged.get() > 0, "no write was acknowledged");
        self.problems
            .borrow()
            .values()
            .next()
            .map_or(Ok(()), |(_, description)| Err(anyhow!(description.clone())))
    }

    /// Reads all keys.
    ///
    /// # Errors
    /// If no node returns some keys in time.
    pub async fn read_back(&self, time_max: Duration) -> anyhow::Result<()> {
        let mut keys: Vec<usize> = self.keys.borrow().keys().copied().collect();
        let read_all = async {
            let mut node = self.connect(0);
            for attempt in 1.. {
                while let Some(key) = keys.last()
                    && self.read(&mut node, *key).await
                {
                    keys.pop();
                }
                if keys.is_empty() {
                    break;
                }
                node = self.connect(attempt);
                sleep(THINK_TIME).await;
            }
        };
        let result = timeout(time_max, read_all).await;
        result.with_context(|| format!("{} keys cannot be read", keys.len()))
    }

    /// Writes some keys in turn. Uses one node until a request fails.
    async fn write_keys(self: Rc<Self>, number: usize) {
        let mut keys: Vec<usize> =
            (0..KEYS_PER_WRITER).map(|index| number * KEYS_PER_WRITER + index).collect();
        let mut node = self.connect(number);
        let mut failures = 0;
        let mut turn = 0;
        let mut acknowledged_at = Instant::now();
        loop {
            let key = &mut keys[turn % KEYS_PER_WRITER];
            let result = if self.read(&mut node, *key).await {
                self.write(&mut node, *key).await
            } else {
                Err(Outcome::NotApplied)
            };
            if let Some(gap) = self.gaps.borrow_mut().last_mut() {
                *gap = acknowledged_at.elapsed().max(*gap);
            }
            if result.is_ok() {
                turn += 1;
                acknowledged_at = Instant::now();
            } else {
                failures += 1;
                node = self.connect(number + failures);
            }
            if result == Err(Outcome::Unknown) {
                // That write may still be applied at any time. So the writer continues with another
                // key of the same shard.
                *key += KEY_COUNT;
            }
            sleep(THINK_TIME).await;
        }
    }

    /// Reads all keys in turn from one node. After a freeze, that node must not return old values.
    async fn read_keys(self: Rc<Self>, number: usize) {
        let mut node = self.connect(number);
        let mut next = number * KEYS_PER_WRITER;
        loop {
            let key = self.keys.borrow().range(next..).next().map(|(key, _)| *key);
            next = key.map_or(0, |key| key + 1);
            if let Some(key) = key {
                self.read(&mut node, key).await;
            }
            sleep(THINK_TIME).await;
        }
    }

    async fn write(&self, node: &mut NodeClient, key: usize) -> Result<(), Outcome> {
        let value = self.expected(key, Expected::begin_write).to_string();
        let response =
            timeout(REQUEST_TIMEOUT, node.put(self.name(key).as_bytes(), value.as_bytes())).await;
        let result =
            response.map_or(Err(Outcome::Unknown), |result| result.map_err(|error| error.outcome));
        self.expected(key, |expected| expected.end_write(result));
        self.acknowledged.set(self.acknowledged.get() + u64::from(result.is_ok()));
        result
    }

    /// Returns false if the read failed.
    async fn read(&self, node: &mut NodeClient, key: usize) -> bool {
        let oldest = self.expected(key, |expected| expected.oldest);
        let name = self.name(key);
        let Ok(Ok(found)) = timeout(REQUEST_TIMEOUT, node.get(name.as_bytes())).await else {
            return false;
        };
        let text = found.map(|value| String::from_utf8_lossy(&value).into_owned());
        let value = text.as_ref().map_or(Some(0), |text| text.parse().ok());
        if let Some(problem) = self.expected(key, |expected| expected.check(oldest, value)) {
            let description =
                format!("{name} had the value {text:?}, but {oldest} was acknowledged");
            self.problems.borrow_mut().entry(key).or_insert((problem, description));
        }
        true
    }

    fn connect(&self, number: usize) -> NodeClient {
        NodeClient::new(self.addresses[number % self.addresses.len()], REQUEST_TIMEOUT)
    }

    fn expected<T>(&self, key: usize, change: impl FnOnce(&mut Expected) -> T) -> T {
        change(self.keys.borrow_mut().entry(key).or_default())
    }

    /// Keys with the same hash tag, in braces, are in the same shard.
    fn name(&self, key: usize) -> String {
        format!("{}/{{{}}}/{key}", self.prefix, key % KEY_COUNT)
    }
}

impl Expected {
    /// Returns the value to write.
    fn begin_write(&mut self) -> u64 {
        self.newest += 1;
        self.newest
    }

    fn end_write(&mut self, result: Result<(), Outcome>) {
        match result {
            Ok(()) => self.oldest = self.newest,
            Err(Outcome::NotApplied) => self.newest -= 1,
            Err(Outcome::Unknown) => {}
        }
    }

    /// Checks the result of a read. `oldest` is from the time when the read began. `found` is
    /// `None` if the value is not a number.
    fn check(&mut self, oldest: u64, found: Option<u64>) -> Option<Problem> {
        match found {
            Some(found) if found < oldest => Some(Problem::Lost),
            Some(found) if found <= self.newest => {
                // Later reads must not return an older value, even if the outcome of the write is
                // unknown.
                self.oldest = self.oldest.max(found);
                None
            }
            _ => Some(Problem::Wrong),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values after writes with these results.
    fn after(results: &[Result<(), Outcome>]) -> Expected {
        let mut expected = Expected::default();
        for result in results {
            expected.begin_write();
            expected.end_write(*result);
        }
        expected
    }

    #[test]
    fn lost_stale_and_wrong_values_are_found() {
        let mut expected = after(&[Ok(()), Ok(())]);
        let found =
            [Some(0), Some(1), Some(2), Some(3), None].map(|found| expected.check(2, found));
        assert_eq!(
            found,
            [
                Some(Problem::Lost),
                Some(Problem::Lost),
                None,
                Some(Problem::Wrong),
                Some(Problem::Wrong)
            ]
        );
        assert_eq!(
            expected.check(1, Some(1)),
            None,
            "this read began before the second write was acknowledged"
        );
    }

    #[test]
    fn write_with_unknown_outcome_may_be_visible() {
        let mut expected = after(&[Ok(()), Err(Outcome::Unknown)]);
        assert_eq!(expected.check(1, Some(1)), None);
        assert_eq!(expected.check(1, Some(2)), None);
        assert_eq!(
            expected.check(expected.oldest, Some(1)),
            Some(Problem::Lost),
            "an earlier read returned 2"
        );
        assert_eq!(
            after(&[Ok(()), Err(Outcome::NotApplied)]).check(1, Some(2)),
            Some(Problem::Wrong)
        );
    }
}
