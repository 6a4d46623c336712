//! Looks up names, for commands and nodes alike.
//!
//! A lookup runs on its own thread, for as long as the system's resolver needs. Its answer is kept
//! even if the caller has stopped waiting, so a slow resolver delays only the first connection.

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// If a name has addresses from an earlier lookup, a caller waits this long for new ones.
const REFRESH_WAIT_MAX: Duration = Duration::from_millis(250);
const NAMES_MAX: usize = 4096;

/// Remembers the last addresses of each name. Clones share them.
#[derive(Clone, Debug)]
pub struct Resolver {
    names: Arc<Mutex<BTreeMap<String, watch::Sender<Name>>>>,
    look_up: LookUp,
}

type LookUp = fn(&str) -> Result<Vec<SocketAddr>, LookupError>;

#[derive(Debug, Default)]
struct Name {
    /// Of the last successful lookup.
    addresses: Vec<SocketAddr>,
    /// Of the last lookup.
    failure: Option<LookupError>,
    is_pending: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot look up {host}: {reason}")]
pub struct LookupError {
    host: String,
    reason: String,
}

impl LookupError {
    pub(crate) fn new(authority: &str, reason: impl ToString) -> LookupError {
        let host = authority.rsplit_once(':').map_or(authority, |(host, _)| host);
        let reason = reason.to_string().replace("failed to lookup address information: ", "");
        LookupError { host: host.to_owned(), reason }
    }
}

impl From<LookupError> for io::Error {
    fn from(error: LookupError) -> io::Error {
        io::Error::other(error)
    }
}

/// The addresses of `HOST:PORT`, in the system's order of preference. Blocks the thread.
///
/// # Errors
/// If the name has no address, or the resolver does not answer.
pub fn look_up(authority: &str) -> Result<Vec<SocketAddr>, LookupError> {
    let found = authority.to_socket_addrs().map_err(|error| LookupError::new(authority, error))?;
    let mut addresses = Vec::new();
    for address in found {
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    if addresses.is_empty() {
        return Err(LookupError::new(authority, "it has no address"));
    }
    Ok(addresses)
}

impl Default for Resolver {
    fn default() -> Resolver {
        Resolver::with(look_up)
    }
}

impl Resolver {
    /// Uses another function than [`look_up`].
    pub fn with(look_up: LookUp) -> Resolver {
        Resolver { names: Arc::default(), look_up }
    }

    /// The addresses of `HOST:PORT`. If the lookup is slow or fails, they are the last known ones.
    ///
    /// # Errors
    /// If the lookup fails and no earlier one has succeeded.
    pub async fn resolve(&self, authority: &str) -> Result<Vec<SocketAddr>, LookupError> {
        if let Ok(address) = authority.parse() {
            return Ok(vec![address]);
        }
        let mut name = self.refresh(authority);
        let is_known = !name.borrow().addresses.is_empty();
        if is_known {
            let _ = tokio::time::timeout(REFRESH_WAIT_MAX, name.changed()).await;
        } else {
            let _ = name.changed().await;
        }
        let name = name.borrow();
        match &name.failure {
            Some(failure) if name.addresses.is_empty() => Err(failure.clone()),
            _ => Ok(name.addresses.clone()),
        }
    }

    /// Why the last lookup of `HOST:PORT` failed, if it did.
    pub fn failure(&self, authority: &str) -> Option<LookupError> {
        let names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        names.get(authority)?.borrow().failure.clone()
    }

    /// Starts a lookup, unless one is in progress. The receiver is notified when it ends.
    fn refresh(&self, authority: &str) -> watch::Receiver<Name> {
        let mut names = self.names.lock().unwrap_or_else(PoisonError::into_inner);
        if names.len() >= NAMES_MAX && !names.contains_key(authority) {
            names.pop_first();
        }
        let name = names.entry(authority.to_owned()).or_default();
        let receiver = name.subscribe();
        if name.borrow().is_pending {
            return receiver;
        }
        name.send_if_modified(|name| {
            name.is_pending = true;
            false
        });
        let work = {
            let look_up = self.look_up;
            let name = name.clone();
            let authority = authority.to_owned();
            move || finish(&name, look_up(&authority))
        };
        // A runtime would wait for its own threads when the process ends.
        if let Err(error) = std::thread::Builder::new().name("lookup".to_owned()).spawn(work) {
            finish(name, Err(LookupError::new(authority, error)));
        }
        receiver
    }
}

fn finish(name: &watch::Sender<Name>, result: Result<Vec<SocketAddr>, LookupError>) {
    name.send_modify(|name| {
        name.is_pending = false;
        name.failure = result.as_ref().err().cloned();
        if let Ok(addresses) = result {
            name.addresses = addresses;
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::sync::Barrier;
    use std::sync::atomic::{AtomicU8, Ordering};

    fn address(last: u8) -> Vec<SocketAddr> {
        vec![([127, 0, 0, last], 1).into()]
    }

    #[tokio::test]
    async fn late_answer_is_kept_and_used_during_the_next_lookup() {
        static ANSWER: Barrier = Barrier::new(2);
        let resolver = Resolver::with(|_| {
            ANSWER.wait();
            Ok(address(1))
        });
        let first = tokio::time::timeout(Duration::ZERO, resolver.resolve("db:1")).await;
        assert!(first.is_err(), "there is no answer yet");
        ANSWER.wait();
        for _ in 0..2 {
            let next = tokio::time::timeout(Duration::from_secs(20), resolver.resolve("db:1"));
            assert_eq!(next.await, Ok(Ok(address(1))));
        }
    }

    #[tokio::test]
    async fn addresses_survive_a_failure_and_follow_a_change() {
        static LAST: AtomicU8 = AtomicU8::new(0);
        let resolver = Resolver::with(|authority| match LAST.load(Ordering::SeqCst) {
            0 => Err(LookupError::new(authority, "no answer")),
            last => Ok(address(last)),
        });
        let error = resolver.resolve("db:1").await.expect_err("it has no address");
        assert_eq!(error.to_string(), "cannot look up db: no answer");
        for (answer, expected) in [(1, 1), (0, 1), (2, 2)] {
            LAST.store(answer, Ordering::SeqCst);
            // The first lookup may have begun before the change.
            for _ in 0..2 {
                let mut name = resolver.refresh("db:1");
                name.wait_for(|name| !name.is_pending).await.expect("an answer");
            }
            assert_eq!(resolver.resolve("db:1").await, Ok(address(expected)));
            assert_eq!(resolver.failure("db:1").is_some(), answer == 0);
        }
    }
}
