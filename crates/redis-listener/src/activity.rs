//! Records what each connection waits for, and closes those that have waited too long.

use crate::RedisServer;
use flotilla_listener::serve::Tasks;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

const LOG_TARGET: &str = "flotilla_server::redis::activity";

pub(super) const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// A client that reads none of its replies for this long is disconnected.
const UNREAD_TIME_MAX: Duration = Duration::from_secs(60);
/// The same while memory for replies is short.
const CROWDED_UNREAD_TIME_MAX: Duration = Duration::from_secs(1);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Wait {
    /// The node, which has its own timeout.
    Node,
    #[default]
    NextCommand,
    RestOfCommand,
    /// The keys of a blocking command.
    Blocked,
    ClientToRead,
}

#[derive(Default)]
pub(super) struct Activity {
    wait: Cell<Wait>,
    since_sweep: Cell<u32>,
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
    }
}

impl Registration<'_> {
    pub(super) fn new(server: &RedisServer, id: u64) -> Registration<'_> {
        let activity = Rc::default();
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

/// While the server shuts down, this also closes the connections that wait for a command.
pub(super) fn close_stalled(server: &RedisServer, tasks: &mut Tasks) {
    let is_draining = server.is_draining.get();
    let unread_time_max =
        if server.unread.is_crowded() { CROWDED_UNREAD_TIME_MAX } else { UNREAD_TIME_MAX };
    for (&id, activity) in server.open.borrow().iter() {
        let waited = SWEEP_INTERVAL * (server.sweeps.get() - activity.since_sweep.get());
        match activity.wait.get() {
            Wait::NextCommand | Wait::RestOfCommand | Wait::Blocked if is_draining => {
                tasks.close(id)
            }
            Wait::RestOfCommand if waited > server.options.body_timeout => tasks.close(id),
            Wait::ClientToRead if waited > unread_time_max => {
                let seconds = unread_time_max.as_secs();
                tracing::warn!(
                    target: LOG_TARGET,
                    id,
                    "closing a Redis connection: it read no reply for {seconds} s"
                );
                tasks.close(id);
            }
            _ => {}
        }
    }
}
