//! Reads all written keys from every node: no acknowledged write may be lost, and no value may be
//! wrong or old.

use crate::node_client::NodeClient;
use crate::report::Report;
use flotilla_api::Token;
use std::cell::{Cell, RefCell};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

const READERS_PER_NODE: usize = 16;
/// Attempts at one read before it counts as failed.
const ATTEMPTS_MAX: u32 = 20;
const RETRY_PAUSE: Duration = Duration::from_millis(250);
const FAULTS_MAX: usize = 20;

/// The values that a key may have, as hashes. `None` is an absent key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Expected([Option<u64>; 2]);

pub type ExpectedKeys = Vec<(Vec<u8>, Expected)>;

impl Expected {
    pub const ABSENT: Expected = Expected([None; 2]);

    pub fn value(value: &[u8]) -> Expected {
        Expected([Some(hash(value)); 2])
    }

    /// After a write with unknown outcome, the key has its old or its new value.
    pub fn or(self, value: &[u8]) -> Expected {
        Expected([self.0[0], Some(hash(value))])
    }

    pub fn allows(self, found: Option<&[u8]>) -> bool {
        self.0.contains(&found.map(hash))
    }
}

fn hash(value: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// The result of reading keys from several nodes.
#[derive(Clone, Debug, Default)]
pub struct Verdict {
    pub reads: u64,
    /// Acknowledged values that are missing.
    pub lost: u64,
    /// Values that the key must not have.
    pub wrong: u64,
    /// Keys with different values on two nodes.
    pub divergent: u64,
    /// Reads that failed in every attempt.
    pub failed: u64,
    faults: Vec<String>,
}

impl Verdict {
    /// A check without reads proves nothing.
    pub fn is_fine(&self) -> bool {
        self.reads > 0
            && self.lost == 0
            && self.wrong == 0
            && self.divergent == 0
            && self.failed == 0
    }

    pub fn add(&mut self, other: Verdict) {
        self.reads += other.reads;
        self.lost += other.lost;
        self.wrong += other.wrong;
        self.divergent += other.divergent;
        self.failed += other.failed;
        self.faults.extend(other.faults);
    }

    pub fn report(self, name: &str, report: &mut Report) {
        let Verdict { reads, lost, wrong, divergent, failed, .. } = self;
        report.figure(
            name,
            format!(
                "{reads} reads, {lost} lost, {wrong} wrong, {divergent} divergent, {failed} failed"
            ),
        );
        report.require(self.is_fine(), format!("{name} differ from the acknowledged writes"));
        report.add_faults(self.faults);
    }

    fn fault(&mut self, fault: String) {
        if self.faults.len() < FAULTS_MAX {
            self.faults.push(fault);
        }
    }

    /// `first` is what another node returned.
    fn judge(
        &mut self,
        node: SocketAddr,
        key: &[u8],
        expected: Expected,
        first: &FirstFound,
        found: Option<&[u8]>,
    ) {
        let key = key.escape_ascii();
        if !expected.allows(found) {
            let (count, fault) = if found.is_some() {
                (&mut self.wrong, "has a wrong value of")
            } else {
                (&mut self.lost, "has lost")
            };
            *count += 1;
            self.fault(format!("{node} {fault} {key}"));
        }
        let found = found.map(hash);
        if first.replace(Some(found)).is_some_and(|first| first != found) {
            self.divergent += 1;
            self.fault(format!("{node} and another node have different values of {key}"));
        }
    }
}

type FirstFound = Cell<Option<Option<u64>>>;

/// Reads every key from every node, first with linearizable reads, then from the node's own
/// replicas.
pub async fn verify_all(
    addresses: &[SocketAddr],
    token: Option<&Token>,
    expected: ExpectedKeys,
    report: &mut Report,
) {
    let expected = Rc::new(expected);
    verify(addresses, token, &expected, false).await.report("newest values", report);
    verify(addresses, token, &expected, true).await.report("values of each replica", report);
}

/// Reads every key from every node. With `stale`, the node reads its own replica, which must have
/// all acknowledged writes.
pub async fn verify(
    addresses: &[SocketAddr],
    token: Option<&Token>,
    expected: &Rc<ExpectedKeys>,
    stale: bool,
) -> Verdict {
    let verdict = Rc::new(RefCell::new(Verdict::default()));
    let first: Rc<Vec<FirstFound>> = Rc::new(vec![Cell::new(None); expected.len()]);
    let as_of = stale.then(Instant::now);
    let mut readers = JoinSet::new();
    for &address in addresses {
        let next = Rc::new(Cell::new(0));
        for _ in 0..READERS_PER_NODE {
            let (expected, verdict, first, next) =
                (expected.clone(), verdict.clone(), first.clone(), next.clone());
            let mut node =
                NodeClient::new(address, Duration::from_secs(5)).with_token(token.cloned());
            readers.spawn_local(async move {
                while next.get() < expected.len() {
                    let index = next.replace(next.get() + 1);
                    let (key, expected) = &expected[index];
                    // Do not wait for each of thousands of keys.
                    let attempts =
                        if verdict.borrow().failed < FAULTS_MAX as u64 { ATTEMPTS_MAX } else { 1 };
                    let found = read(&mut node, key, as_of, attempts).await;
                    let mut verdict = verdict.borrow_mut();
                    verdict.reads += 1;
                    match found {
                        Ok(found) => {
                            verdict.judge(address, key, *expected, &first[index], found.as_deref())
                        }
                        Err(error) => {
                            verdict.failed += 1;
                            verdict.fault(format!(
                                "{address} does not serve {}: {error}",
                                key.escape_ascii()
                            ));
                        }
                    }
                }
            });
        }
    }
    readers.join_all().await;
    verdict.take()
}

async fn read(
    node: &mut NodeClient,
    key: &[u8],
    as_of: Option<Instant>,
    attempts: u32,
) -> Result<Option<Vec<u8>>, String> {
    let mut last = String::new();
    for attempt in 0..attempts {
        if attempt > 0 {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        let found = match as_of {
            Some(moment) => node.get_from_replica(key, moment).await,
            None => node.get(key).await,
        };
        match found {
            Ok(found) => return Ok(found),
            // The process has ended.
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                return Err(error.to_string());
            }
            Err(error) => last = error.to_string(),
        }
    }
    Err(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(expected: Expected, found: &[Option<&str>]) -> (u64, u64, u64) {
        let (mut verdict, first) = (Verdict::default(), Cell::new(None));
        let node = "127.0.0.1:1".parse().expect("an address");
        found.iter().for_each(|found| {
            verdict.judge(node, b"k", expected, &first, found.map(str::as_bytes))
        });
        (verdict.lost, verdict.wrong, verdict.divergent)
    }

    #[test]
    fn verdict_without_reads_is_not_fine() {
        assert!(!Verdict::default().is_fine());
        assert!(Verdict { reads: 1, ..Verdict::default() }.is_fine());
    }

    #[test]
    fn lost_wrong_and_divergent_values_are_counted() {
        let value = Expected::value(b"v");
        let unknown = Expected::ABSENT.or(b"v");
        assert_eq!(judge(value, &[Some("v"), Some("v")]), (0, 0, 0));
        assert_eq!(judge(value, &[Some("v"), None]), (1, 0, 1));
        assert_eq!(judge(value, &[Some("old")]), (0, 1, 0));
        assert_eq!(judge(unknown, &[None, None]), (0, 0, 0));
        assert_eq!(judge(unknown, &[None, Some("v")]), (0, 0, 1));
        assert_eq!(judge(unknown, &[Some("x")]), (0, 1, 0));
        assert_eq!(judge(Expected::ABSENT, &[Some("v")]), (0, 1, 0));
    }
}
