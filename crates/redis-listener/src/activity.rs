//! Records what each connection waits for. Dismisses those that have waited too long, and limits
//! the time that a dismissed one has for its last replies (decision 103).

use crate::{RedisServer, surplus};
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_listener::access::{Identity, identify_user};
use flotilla_listener::clients::Client;
use flotilla_protocol::access::TokenHash;
use flotilla_protocol::terms::POP_SETTLE_TIME;
use flotilla_redis::Dismissal;
use flotilla_redis::sentinel::SentinelNode;
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::Pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

pub(super) const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// A client that reads none of its replies for this long is disconnected.
const UNREAD_TIME_MAX: Duration = Duration::from_secs(60);
/// The same while memory for replies is short.
const CROWDED_UNREAD_TIME_MAX: Duration = Duration::from_secs(1);
/// The same once the client is dismissed.
const DISMISSED_UNREAD_TIME_MAX: Duration = Duration::from_secs(1);
/// A dismissed connection outlasts its pop in flight, and then has some time to send the job.
const DISMISSED_TIME_MAX: Duration = POP_SETTLE_TIME.saturating_add(Duration::from_secs(5));
/// The same from the start of a stop. It ends the process half a second later.
pub(super) const STOP_TIME_MAX: Duration = Duration::from_millis(4_500);
/// The same before the removal of the node, which waits only a little longer.
pub(super) const REMOVAL_TIME_MAX: Duration = TIMEOUT_DEFAULT;
/// Commands in flight may survive a shorter cut-off. The Sentinel of a node that is cut off
/// dismisses its clients only after a longer time, so those close at once.
const CUT_OFF_TIME_MAX: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Wait {
    #[default]
    Handshake,
    /// The node, which has its own timeout.
    Node,
    NextCommand,
    RestOfCommand,
    /// The keys of a blocking command.
    Blocked,
    ClientToRead,
}

/// Its times are numbers of sweeps.
#[derive(Default)]
pub(super) struct Activity {
    wait: Cell<Wait>,
    since_sweep: Cell<u32>,
    /// Since when the socket has taken none of the waiting replies.
    unread_since: Cell<Option<u32>>,
    /// When it was opened, if it is over the limit of connections.
    surplus_since: Option<u32>,
    token: Cell<Option<TokenHash>>,
    dismissal: Dismissal,
    dismissed_since: Cell<Option<u32>>,
    /// It is dismissed, and may not wait for anything any more.
    is_overdue: Cell<bool>,
    /// It was dismissed already when the server began to stop, so it gets no last reads.
    is_dismissed_before_stop: Cell<bool>,
}

/// The facts that decide how long a dismissed connection may wait.
#[derive(Clone, Copy, Default)]
struct Situation {
    wait: Wait,
    /// The time that is left, if the server stops.
    stop_time_left: Option<Duration>,
    dismissed_time: Duration,
    unread_time: Duration,
    cut_off_time: Duration,
}

impl Situation {
    fn is_overdue(self) -> bool {
        match self.wait {
            Wait::Handshake => true,
            Wait::ClientToRead if self.unread_time >= DISMISSED_UNREAD_TIME_MAX => true,
            // Shards may still serve a node that is cut off, and a stop has a short limit anyway.
            _ if let Some(time_left) = self.stop_time_left => time_left.is_zero(),
            _ => self.dismissed_time > DISMISSED_TIME_MAX || self.cut_off_time >= CUT_OFF_TIME_MAX,
        }
    }
}

/// An open connection. Sweeps check it until this is dropped.
pub(super) struct Registration<'a> {
    server: &'a RedisServer,
    id: u64,
    activity: Rc<Activity>,
}

impl Activity {
    pub(super) fn begin(&self, wait: Wait, sweep: u32) {
        self.wait.set(wait);
        self.since_sweep.set(sweep);
        if wait == Wait::ClientToRead {
            self.unread_since.update(|since| since.or(Some(sweep)));
        }
    }

    pub(super) fn note_sent(&self) {
        self.unread_since.set(None);
    }

    pub(super) fn note_token(&self, token: Option<TokenHash>) {
        self.token.set(token);
    }

    pub(super) fn dismissal(&self) -> &Dismissal {
        &self.dismissal
    }

    /// Whether the connection ends with the server, and not for a reason of its own.
    pub(super) fn is_stopping(&self, server: &RedisServer) -> bool {
        server.last_sweep.get().is_some() && !self.is_dismissed_before_stop.get()
    }

    /// Runs a part of the connection. `None` if it would have to wait although it is overdue.
    pub(super) async fn unless_overdue<T>(
        &self,
        server: &RedisServer,
        mut work: Pin<&mut impl Future<Output = T>>,
    ) -> Option<T> {
        poll_fn(|cx| {
            self.dismissal.register(cx.waker());
            // This comes first, because the work restarts the time of its wait.
            let is_overdue = self.check_overdue(server);
            match work.as_mut().poll(cx) {
                Poll::Pending if is_overdue => Poll::Ready(None),
                result => result.map(Some),
            }
        })
        .await
    }

    fn check_overdue(&self, server: &RedisServer) -> bool {
        if !self.dismissal.has_begun() {
            return false;
        }
        let since = self.dismissed_since.get().unwrap_or(server.sweeps.get());
        self.dismissed_since.set(Some(since));
        let elapsed =
            |since: Option<u32>| since.map_or(Duration::ZERO, |at| time_since(at, server));
        let situation = Situation {
            wait: self.wait.get(),
            stop_time_left: (server.last_sweep.get())
                .map(|last| SWEEP_INTERVAL * last.saturating_sub(server.sweeps.get())),
            dismissed_time: time_since(since, server),
            unread_time: elapsed(self.unread_since.get()),
            cut_off_time: elapsed(server.cut_off_since.get()),
        };
        let is_revoked = |token| {
            let is_local = server.options.local_token.is_some_and(|local| local.is(token));
            !is_local && matches!(identify_user(token, &server.node), Identity::Unknown)
        };
        let is_overdue = self.is_overdue.get()
            || self.dismissal.is_urgent()
            || situation.is_overdue()
            || self.token.get().is_some_and(is_revoked);
        self.is_overdue.set(is_overdue);
        is_overdue
    }
}

impl Registration<'_> {
    pub(super) fn new<'a>(server: &'a RedisServer, client: &Client) -> Registration<'a> {
        let id = client.id();
        let surplus_since = client.is_surplus().then(|| server.sweeps.get());
        let activity = Rc::new(Activity { surplus_since, ..Activity::default() });
        server.open.borrow_mut().insert(id, Rc::clone(&activity));
        server.metrics.accepted.increment();
        server.metrics.connections.increment();
        Registration { server, id, activity }
    }

    pub(super) fn activity(&self) -> &Activity {
        &self.activity
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut open = self.server.open.borrow_mut();
        open.remove(&self.id);
        self.server.metrics.connections.set(open.len() as u64);
    }
}

/// Dismisses all connections, and gives them at most this time.
pub(super) fn dismiss_all(server: &RedisServer, time_max: Duration) {
    let last_sweep = server.sweeps.get() + time_max.div_duration_f32(SWEEP_INTERVAL) as u32;
    let earlier = server.last_sweep.get();
    if earlier.is_none() {
        for activity in server.open.borrow().values() {
            activity.is_dismissed_before_stop.set(activity.dismissal.has_begun());
        }
    }
    server.last_sweep.set(Some(last_sweep.min(earlier.unwrap_or(u32::MAX))));
    sweep(server);
}

/// Dismisses the stalled connections, or all of them if the server stops. Wakes the overdue ones.
pub(super) fn sweep(server: &RedisServer) {
    let cut_off_since = server.cut_off_since.get().unwrap_or(server.sweeps.get());
    server.cut_off_since.set(server.node.observation().is_cut_off.then_some(cut_off_since));
    let unread_time_max =
        if server.unread.is_crowded() { CROWDED_UNREAD_TIME_MAX } else { UNREAD_TIME_MAX };
    for (&id, activity) in server.open.borrow().iter() {
        let waited = time_since(activity.since_sweep.get(), server);
        let is_expired = |since| time_since(since, server) > surplus::CONNECTION_TIME_MAX;
        let must_end = match activity.wait.get() {
            _ if activity.dismissal.has_begun() => activity.check_overdue(server),
            _ if server.last_sweep.get().is_some() => true,
            _ if activity.surplus_since.is_some_and(is_expired) => true,
            Wait::RestOfCommand => waited > server.options.body_timeout,
            Wait::ClientToRead if waited > unread_time_max => {
                let seconds = unread_time_max.as_secs();
                tracing::warn!(id, "closing a Redis connection: it read no reply for {seconds} s");
                true
            }
            _ => false,
        };
        if must_end {
            activity.dismissal.begin();
        }
    }
}

fn time_since(sweep: u32, server: &RedisServer) -> Duration {
    SWEEP_INTERVAL * (server.sweeps.get() - sweep)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dismissed_connection_outlasts_its_pop_unless_the_server_stops() {
        let dismissed_time = POP_SETTLE_TIME + SWEEP_INTERVAL;
        let popping = Situation { wait: Wait::Node, dismissed_time, ..Situation::default() };
        assert!(!popping.is_overdue());
        assert!(!Situation { stop_time_left: Some(SWEEP_INTERVAL), ..popping }.is_overdue());
        assert!(Situation { stop_time_left: Some(Duration::ZERO), ..popping }.is_overdue());
        assert!(Situation { dismissed_time: 2 * dismissed_time, ..popping }.is_overdue());
    }

    #[test]
    fn cut_off_ends_the_wait_only_if_it_lasts_and_not_at_a_stop() {
        let after =
            |cut_off_time| Situation { wait: Wait::Node, cut_off_time, ..Situation::default() };
        assert!(!after(2 * SWEEP_INTERVAL).is_overdue());
        assert!(after(CUT_OFF_TIME_MAX).is_overdue());
        let stop_time_left = Some(STOP_TIME_MAX);
        assert!(!Situation { stop_time_left, ..after(CUT_OFF_TIME_MAX) }.is_overdue());
    }
}
