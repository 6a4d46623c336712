//! Whether the client of a request is still there (decision 97).
//!
//! A connection records what its socket shows. The node and the executor read that from their own
//! threads, so a request that waits anywhere in the process sees it at once.

use flotilla_types::Instant;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

/// A request has waited if it has not ended after this time.
pub const TRUSTED_TIME: Duration = Duration::from_millis(100);

/// A socket does not show whether a client has left, or has closed only its side and still reads,
/// as `nc` does. The later a state is in this list, the more certain is the departure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientState {
    Open,
    /// The client has closed its side right after its last request.
    Closed,
    /// The client has closed its side after waiting for a reply, as it does at a timeout.
    GaveUp,
    /// The connection has ended, or the node has dropped one of its requests. No later one may run.
    Left,
}

/// The state of one connection.
#[derive(Debug, Default)]
pub struct Presence {
    state: AtomicU8,
    input_nanos: AtomicU64,
}

/// The clients that wait for a request.
#[derive(Clone, Debug)]
pub enum Recipient {
    Client(Arc<Presence>),
    /// The client of a pop. Giving up counts as a departure even without a fault, because the item
    /// would reach no worker. From this time on, so does any closed side.
    Worker(Arc<Presence>, Instant),
    /// The clients of calls that share a commit. It must stop if any of them has left.
    Several(Arc<[Recipient]>),
}

impl Presence {
    pub fn state(&self) -> ClientState {
        use ClientState::{Closed, GaveUp, Left, Open};
        [Open, Closed, GaveUp, Left][usize::from(self.state.load(Relaxed))]
    }

    pub fn is_closed(&self) -> bool {
        self.state() > ClientState::Open
    }

    /// The state never goes back.
    pub fn advance_to(&self, state: ClientState) {
        self.state.fetch_max(state as u8, Relaxed);
    }

    /// Since when the client waits for the replies to its requests.
    pub fn waits_since(&self) -> Instant {
        Instant::from_nanos(self.input_nanos.load(Relaxed))
    }

    /// Requests were read from the socket. Those of a closed one are as old as the earlier ones.
    pub fn note_input(&self, now: Instant) {
        if !self.is_closed() {
            self.input_nanos.store(now.as_nanos(), Relaxed);
        }
    }

    /// The socket shows that the client has closed its side.
    pub fn note_closed(&self, now: Instant) {
        if !self.is_closed() {
            let has_waited = now >= self.waits_since() + TRUSTED_TIME;
            self.advance_to(if has_waited { ClientState::GaveUp } else { ClientState::Closed });
        }
    }
}

impl Recipient {
    /// `None` without any client.
    pub fn of_all(mut clients: impl Iterator<Item = Recipient>) -> Option<Recipient> {
        match (clients.next()?, clients.next()) {
            (only, None) => Some(only),
            (first, Some(second)) => {
                Some(Recipient::Several([first, second].into_iter().chain(clients).collect()))
            }
        }
    }

    /// For a script that may take items. It may be slow, so its time does not count.
    pub fn as_worker(&self) -> Recipient {
        match self {
            Recipient::Client(presence) => {
                Recipient::Worker(Arc::clone(presence), Instant::from_nanos(u64::MAX))
            }
            other => other.clone(),
        }
    }

    /// Calls `visit` for each client, with the time of [`Recipient::Worker`] if it has one.
    pub fn for_each(&self, visit: &mut impl FnMut(&Presence, Option<Instant>)) {
        match self {
            Recipient::Client(presence) => visit(presence, None),
            Recipient::Worker(presence, trusted_until) => visit(presence, Some(*trusted_until)),
            Recipient::Several(all) => all.iter().for_each(|one| one.for_each(visit)),
        }
    }

    /// The latest state that one of its clients has reached.
    pub fn state(&self) -> ClientState {
        let mut latest = ClientState::Open;
        self.for_each(&mut |presence, _| latest = latest.max(presence.state()));
        latest
    }
}
