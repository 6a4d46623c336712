//! Counts the requests with tokens that `user rotate` has replaced, so that an operator finds their
//! clients before these tokens end.

use flotilla_host::metrics::{Exposition, Sample};
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// A user without such a request for this long is forgotten.
const KEPT_TIME: Duration = Duration::from_secs(86_400);

/// By the name of the user.
#[derive(Default)]
pub struct OldTokenUses(Mutex<BTreeMap<String, Uses>>);

struct Uses {
    count: u64,
    last: Instant,
}

impl OldTokenUses {
    /// An open connection uses its token without requests.
    pub fn note_use(&self, user: &str, requests: u64) {
        let last = Instant::now();
        let mut all = self.lock();
        if let Some(uses) = all.get_mut(user) {
            *uses = Uses { count: uses.count + requests, last };
        } else {
            all.retain(|_, uses| uses.last.elapsed() < KEPT_TIME);
            all.insert(user.to_owned(), Uses { count: requests, last });
        }
    }

    pub fn write_metrics(&self, exposition: &mut Exposition) {
        let all = self.lock();
        for (user, uses) in &*all {
            let help = "Requests with a token that `user rotate` has replaced.";
            let sample = Sample::counter("flotilla_old_token_requests_total", help, uses.count);
            exposition.sample(&Sample { labels: &[("user", user)], ..sample });
        }
        for (user, uses) in &*all {
            let help = "Time since a request or a Redis connection last used a replaced token.";
            let sample = Sample::gauge(
                "flotilla_old_token_idle_seconds",
                help,
                uses.last.elapsed().as_secs(),
            );
            exposition.sample(&Sample { labels: &[("user", user)], ..sample });
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<String, Uses>> {
        self.0.lock().expect("no thread panics with this lock")
    }
}
