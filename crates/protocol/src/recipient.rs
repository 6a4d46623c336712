//! Whether the client of a request is still there (decision 97).
//!
//! A connection records what its socket shows. The node and the executor read that from their own
//! threads, so a request that waits anywhere in the process sees it at once.

use flotilla_types::Instant;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicU8, AtomicU64};
use std::time::Duration;

/// A request has waited if it has not ended after this time.
pub const TRUSTED_TIME: Duration = Duration::from_millis(100);
/// A client that shares one connection among its tasks still sends when it gives a request up. So
/// its close counts as giving up after this time, which is below the shortest advised timeout.
const SENDING_TIME_MAX: Duration = Duration::from_millis(750);
/// The kernel rounds its times by up to this.
const KERNEL_TICK: Duration = Duration::from_millis(10);

/// A socket does not show whether a client has left, or has closed only its side and still reads,
/// as `nc` does. The later a state is in this list, the more certain is the departure.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ClientState {
    Open,
    /// The client has closed its side right after its last request.
    Closed,
    /// One of its commands has then waited, so items that it takes would probably reach nobody.
    Stalled,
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
    arrival_nanos: AtomicU64,
}

/// What the kernel knows about a connection whose client has closed its side. Its times also hold
/// if the node has looked late.
#[derive(Clone, Copy, Debug)]
pub struct Ending {
    /// The time since the close, or since a later acknowledgement of a reply.
    pub close_age: Duration,
    /// The time since the last bytes arrived. With TLS, these may be the close itself.
    pub input_age: Duration,
    /// The time since the node last sent bytes, or else since the connection was opened.
    pub output_age: Duration,
    /// Whether further requests wait behind those that were read.
    pub has_unread: bool,
}

impl Ending {
    /// Stands in for the kernel: the close is new, and the requests may be old.
    const JUST_NOTICED: Ending = Ending {
        close_age: Duration::ZERO,
        input_age: Duration::ZERO,
        output_age: Duration::from_secs(3_600),
        has_unread: false,
    };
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
    /// For a client of another node, whose request has just arrived here.
    pub fn of_remote(now: Instant) -> Presence {
        let nanos = || AtomicU64::new(now.as_nanos());
        Presence { state: AtomicU8::default(), input_nanos: nanos(), arrival_nanos: nanos() }
    }

    pub fn state(&self) -> ClientState {
        use ClientState::{Closed, GaveUp, Left, Open, Stalled};
        [Open, Closed, Stalled, GaveUp, Left][usize::from(self.state.load(Acquire))]
    }

    pub fn is_closed(&self) -> bool {
        self.state() > ClientState::Open
    }

    /// The state never goes back.
    pub fn advance_to(&self, state: ClientState) {
        self.state.fetch_max(state as u8, Release);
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

    /// The earliest time at which the requests of a closed side may have reached this machine.
    pub fn arrived_at(&self) -> Instant {
        Instant::from_nanos(self.arrival_nanos.load(Relaxed))
    }

    /// The socket shows that the client has closed its side.
    pub fn note_closed(&self, now: Instant, ending: Option<Ending>) {
        if self.is_closed() {
            return;
        }
        let ending = ending.unwrap_or(Ending::JUST_NOTICED);
        let read_at = self.waits_since();
        let closed_at = now.saturating_sub(ending.close_age);
        let input_at = now.saturating_sub(ending.input_age);
        let output_at = now.saturating_sub(ending.output_age);

        // Later bytes hide the time of the first ones, and so does a pause of the whole machine.
        // But a request is not older than its connection, or than the reply before it.
        let latest = read_at.min(input_at);
        let mut earliest = latest.saturating_sub(TRUSTED_TIME);
        if output_at <= latest + KERNEL_TICK {
            earliest = earliest.max(output_at.min(latest).saturating_sub(KERNEL_TICK));
        }
        self.arrival_nanos.store(earliest.as_nanos(), Relaxed);

        // A client that gets replies does not wait. Its acknowledgements also hide an older close.
        let last_request_at = if ending.has_unread { input_at } else { latest };
        let has_waited = closed_at >= last_request_at.max(output_at) + TRUSTED_TIME
            || closed_at >= read_at.max(output_at) + SENDING_TIME_MAX;
        self.advance_to(if has_waited { ClientState::GaveUp } else { ClientState::Closed });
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

    /// Whether one of its clients must get nothing more from its request.
    pub fn must_end(&self) -> bool {
        let mut must_end = false;
        self.for_each(&mut |presence, trusted_until| {
            let state = presence.state();
            must_end |= state == ClientState::Left;
            must_end |= state == ClientState::Stalled && trusted_until.is_some();
        });
        must_end
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ClientState::{Closed, GaveUp};

    /// All times are in milliseconds. The node looks at 10,000.
    fn close(
        output: u64,
        read: u64,
        input: u64,
        close: u64,
        has_unread: bool,
    ) -> (ClientState, u64) {
        let at = |ms| Instant::ZERO + Duration::from_millis(ms);
        let age = |ms| at(10_000) - at(ms);
        let presence = Presence::default();
        presence.note_input(at(read));
        let ending = Ending {
            close_age: age(close),
            input_age: age(input),
            output_age: age(output),
            has_unread,
        };
        presence.note_closed(at(10_000), Some(ending));
        (presence.state(), presence.arrived_at().as_nanos() / 1_000_000)
    }

    #[test]
    fn times_of_the_kernel_hold_although_the_node_looks_late() {
        // A new connection, and one from a pool, send and close.
        assert_eq!(close(5_000, 9_000, 5_000, 5_000, false), (Closed, 4_990));
        assert_eq!(close(1_000, 5_000, 5_000, 5_001, false), (Closed, 4_900));
        // A client waits for a second, while the node is paused.
        assert_eq!(close(1_000, 9_000, 5_000, 6_000, false), (GaveUp, 4_900));
        // The same with TLS, after the node has read the request and answered an earlier one.
        assert_eq!(close(5_050, 5_000, 6_000, 6_000, false), (GaveUp, 4_900));
    }

    #[test]
    fn client_that_reads_its_replies_late_has_not_given_up() {
        assert_eq!(close(9_990, 5_000, 5_000, 9_995, true).0, Closed);
        assert_eq!(close(9_990, 9_999, 5_000, 9_995, false).0, Closed);
    }

    #[test]
    fn client_that_sends_until_it_closes_has_given_up_only_after_a_long_wait() {
        assert_eq!(close(1_000, 5_000, 5_400, 5_401, true).0, Closed);
        assert_eq!(close(1_000, 5_000, 5_100, 5_400, true).0, GaveUp);
        assert_eq!(close(1_000, 5_000, 5_999, 6_000, true).0, GaveUp);
    }
}
