//! Whether the client of a request is still there (decisions 97, 104).
//!
//! A connection records what its socket shows. The node and the executor read that from their own
//! threads, so a request that waits anywhere in the process sees it at once.

use flotilla_types::Instant;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64};
use std::time::Duration;

/// A request has waited if it has not ended after this time.
pub const TRUSTED_TIME: Duration = Duration::from_millis(100);
/// A client that closes after so long without a reply has timed out, even if its other tasks kept
/// sending on the connection. This is below the shortest advised timeout.
pub const TIMEOUT_MIN: Duration = Duration::from_millis(750);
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
    /// The client has closed its side after a short wait for a reply. It may still read.
    GaveUp,
    /// It has waited for [`TIMEOUT_MIN`]. Each request that has it as its recipient is dropped.
    TimedOut,
    /// The connection has ended, or the node has dropped one of its requests. No later one may run.
    Left,
}

/// The state of one connection.
#[derive(Debug, Default)]
pub struct Presence {
    state: AtomicU8,
    input_nanos: AtomicU64,
    arrival_nanos: AtomicU64,
    /// The close has followed the requests at once, unless a pause hides a wait between them.
    seems_prompt: AtomicBool,
    /// No pause can hide one.
    is_prompt: AtomicBool,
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
    pub const JUST_NOTICED: Ending = Ending {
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
        Presence { input_nanos: nanos(), arrival_nanos: nanos(), ..Presence::default() }
    }

    pub fn state(&self) -> ClientState {
        use ClientState::{Closed, GaveUp, Left, Open, Stalled, TimedOut};
        [Open, Closed, Stalled, GaveUp, TimedOut, Left][usize::from(self.state.load(Acquire))]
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

    /// Whether the client has closed its side without waiting, so that no fault ends its writes.
    /// `woke_at` is the end of the last pause of this process. A later pause changes no `true`.
    pub fn has_closed_at_once(&self, woke_at: Option<Instant>) -> bool {
        if self.seems_prompt.load(Acquire) && woke_at <= Some(self.arrived_at()) {
            self.is_prompt.store(true, Relaxed);
        }
        self.is_prompt.load(Relaxed)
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
        let waits_since = latest.max(output_at);
        let last_request_at = if ending.has_unread { input_at } else { latest };
        // A reply long after the last bytes may have followed the close, and then proves nothing.
        let follows_output = closed_at < output_at + TRUSTED_TIME;
        self.is_prompt.store(follows_output && output_at < input_at + TRUSTED_TIME, Relaxed);
        self.seems_prompt.store(closed_at < waits_since + TRUSTED_TIME, Release);

        self.advance_to(if closed_at >= waits_since + TIMEOUT_MIN {
            ClientState::TimedOut
        } else if closed_at >= last_request_at.max(output_at) + TRUSTED_TIME {
            ClientState::GaveUp
        } else {
            ClientState::Closed
        });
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

    /// For long reads. A client that has closed its side after a short wait may still read, but it
    /// would not wait this long.
    pub fn has_left(&self, now: Instant) -> bool {
        let mut has_left = false;
        self.for_each(&mut |client, _| {
            has_left |=
                client.state() >= ClientState::GaveUp && now >= client.waits_since() + TIMEOUT_MIN;
        });
        has_left
    }

    /// Whether one of its clients must get nothing more from its request.
    pub fn must_end(&self) -> bool {
        let mut must_end = false;
        self.for_each(&mut |presence, trusted_until| {
            let state = presence.state();
            must_end |= state >= ClientState::TimedOut;
            must_end |= state == ClientState::Stalled && trusted_until.is_some();
        });
        must_end
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ClientState::{Closed, GaveUp, TimedOut};

    fn at(ms: u64) -> Instant {
        Instant::ZERO + Duration::from_millis(ms)
    }

    /// All times are in milliseconds. The node looks at 10,000.
    fn closed(output: u64, read: u64, input: u64, close: u64, has_unread: bool) -> Presence {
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
        presence
    }

    #[test]
    fn times_of_the_kernel_hold_although_the_node_looks_late() {
        let judge = |presence: Presence| (presence.state(), presence.arrived_at());
        // A new connection, and one from a pool, send and close.
        assert_eq!(judge(closed(5_000, 9_000, 5_000, 5_000, false)), (Closed, at(4_990)));
        assert_eq!(judge(closed(1_000, 5_000, 5_000, 5_001, false)), (Closed, at(4_900)));
        // A client waits for a second, while the node is paused.
        assert_eq!(judge(closed(1_000, 9_000, 5_000, 6_000, false)), (TimedOut, at(4_900)));
        // The same with TLS, after the node has read the request and answered an earlier one.
        assert_eq!(judge(closed(5_050, 5_000, 6_000, 6_000, false)), (TimedOut, at(4_900)));
    }

    #[test]
    fn client_that_reads_its_replies_late_has_not_given_up() {
        assert_eq!(closed(9_990, 5_000, 5_000, 9_995, true).state(), Closed);
        assert_eq!(closed(9_990, 9_999, 5_000, 9_995, false).state(), Closed);
    }

    #[test]
    fn long_wait_is_a_timeout_even_if_the_client_kept_sending() {
        assert_eq!(closed(1_000, 5_000, 5_000, 5_749, false).state(), GaveUp);
        assert_eq!(closed(1_000, 5_000, 5_000, 5_750, false).state(), TimedOut);
        assert_eq!(closed(1_000, 5_000, 5_400, 5_401, true).state(), Closed);
        assert_eq!(closed(1_000, 5_000, 5_100, 5_400, true).state(), GaveUp);
        assert_eq!(closed(1_000, 5_000, 5_749, 5_750, true).state(), TimedOut);
    }

    #[test]
    fn close_right_after_the_connect_or_a_reply_is_prompt_even_in_a_pause() {
        let woke_at = Some(at(9_000));
        assert!(closed(5_000, 9_000, 5_050, 5_099, false).has_closed_at_once(woke_at));
        assert!(!closed(5_000, 9_000, 5_050, 5_100, false).has_closed_at_once(woke_at));
        // After its pause, the node has replied to a client that had long left.
        assert!(!closed(9_000, 9_000, 5_000, 9_001, false).has_closed_at_once(woke_at));
    }

    #[test]
    fn close_of_a_pooled_connection_is_prompt_if_the_node_was_awake() {
        let pooled = closed(1_000, 5_000, 5_000, 5_001, false);
        assert!(!pooled.has_closed_at_once(Some(at(4_950))));
        assert!(pooled.has_closed_at_once(Some(at(4_000))));
        assert!(pooled.has_closed_at_once(Some(at(9_000))), "that pause came afterwards");
        assert!(!closed(1_000, 5_000, 5_400, 5_401, true).has_closed_at_once(None));
        assert!(!Presence::default().has_closed_at_once(None));
    }
}
