//! With sessions, a node answers that the outcome of a write is unknown only at the deadline, or if
//! the shard has not kept the reply.

use crate::machine::network::HostNumber;
use crate::world::World;
use flotilla_node::Event;
use flotilla_protocol::request::{Cause, Reply, Request};
use flotilla_types::{GroupId, Instant, Outcome};

pub(crate) const PROPERTY: &str = "known outcomes";

/// A write that has no reply yet.
pub(crate) struct AwaitedWrite {
    expires: Instant,
    /// The shards that existed when it began.
    groups: Vec<GroupId>,
}

impl World {
    pub(crate) fn note_write(&mut self, host: HostNumber, event: &Event) {
        let Event::Request { reply_id, request, expires, .. } = event else { return };
        let Some(running) = self.hosts[host].running() else { return };
        let control = running.node.control();
        if is_covered(request) {
            let groups = control.groups.keys().copied().collect();
            let write = AwaitedWrite { expires: *expires, groups };
            self.awaited_writes.insert(reply_id.0, write);
        }
    }

    /// A first ticket has the time of the turn that handles its write, not that of the arrival.
    pub(crate) fn note_time_of_writes(&mut self, host: HostNumber) {
        let machine = &mut self.hosts[host];
        if machine.running().is_some_and(|running| running.inbox.iter().any(is_write)) {
            let wall = machine.clock.now(self.now).wall.0;
            let past = &mut machine.past;
            past.write_time_max = past.write_time_max.max(wall);
            past.has_gone_back |= wall < past.earlier_write_time_max;
        }
    }

    pub(crate) fn check_outcome(&mut self, host: HostNumber, reply_id: u64, reply: &Reply) {
        let Some(write) = self.awaited_writes.remove(&reply_id) else { return };
        let Reply::Failed(failure) = reply else { return };
        let machine = &mut self.hosts[host];
        let is_late = machine.clock.now(self.now).instant >= write.expires;
        if failure.outcome != Outcome::Unknown || is_late || machine.removal_requested.is_some() {
            return;
        }
        let has_gone_back = machine.past.has_gone_back;
        let Some(running) = machine.running() else { return };
        let control = running.node.control();
        // After a restart with an earlier time, the first tickets are below those of the last run.
        let may_forget = self.scenario.has_hasty_sessions()
            || has_gone_back
            || write.groups.iter().any(|group| control.is_dropped(*group));
        let is_excused = match failure.cause() {
            Some(Cause::ResultForgotten | Cause::VotesLost) => may_forget,
            _ => false,
        };
        if !is_excused {
            let detail = format!("n{} answered #{reply_id} early with {failure:?}", host + 1);
            self.fail(PROPERTY, detail);
        }
    }
}

fn is_write(event: &Event) -> bool {
    matches!(event, Event::Request { request, .. } if request.may_change_something())
}

/// The outcome of a transaction with a request id also depends on earlier requests. That of a
/// commit of calls may be left to those calls.
fn is_covered(request: &Request) -> bool {
    match request {
        Request::Write(_) | Request::PutBatch(..) => true,
        Request::Call(call) => call.may_write && call.key.is_some(),
        _ => request.transaction().is_some_and(|transaction| {
            transaction.request_id.is_none()
                && transaction.kept_replies().all(|kept| !kept.covers_commit)
        }),
    }
}
