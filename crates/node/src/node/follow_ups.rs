//! Delivers the work that the parts of the node have for each other.

use super::Node;
use crate::turn::FollowUp;
use flotilla_protocol::request::Request;
use flotilla_types::planted_bug;
use std::time::Duration;

/// The delay of a report after a change of members.
const REPORT_SOON: Duration = Duration::from_millis(60);

impl Node {
    /// Passes the follow-ups of the last call to their parts. Each one is complete, with its own
    /// follow-ups, before the next one.
    pub(super) fn deliver(&mut self) {
        if self.turn.follow_ups.is_empty() {
            return;
        }
        let spare = self.spare_follow_ups.pop().unwrap_or_default();
        let mut follow_ups = std::mem::replace(&mut self.turn.follow_ups, spare);
        for follow_up in follow_ups.drain(..) {
            self.handle_follow_up(follow_up);
            self.deliver();
        }
        self.spare_follow_ups.push(follow_ups);
    }

    fn handle_follow_up(&mut self, follow_up: FollowUp) {
        let Node { cx, turn, router, shards, cluster, .. } = self;
        match follow_up {
            FollowUp::Serve(served) => match served.request {
                request @ (Request::Join(_) | Request::Admin(_) | Request::ClusterStatus) => {
                    let control = shards.control_group();
                    cluster.handle_request(served.waiter, request, &control, cx, turn);
                }
                Request::Call(call) => {
                    let waiter = served.waiter;
                    if let Some(call) = shards.admit_call(served.group, &waiter, call, cx, turn) {
                        router.calls.begin(Some(served.group), waiter, *call, cx, turn);
                    }
                }
                _ => shards.serve(served, cx, turn),
            },
            FollowUp::Route { group, waiter, request } => {
                router.route_again(group, waiter, request, shards, cx, turn);
            }
            FollowUp::Send { waiter, request } => router.send(waiter, request, shards, cx, turn),
            FollowUp::SessionStepAnswered(group, reply) => {
                router.sessions.handle_step_reply(group, reply, cx, turn)
            }
            FollowUp::SessionAnswered { group, number, reply } => {
                router.sessions.handle_reply(group, number, reply, cx, turn)
            }
            FollowUp::Answered { task, reply, .. } if shards.has_migration_task(task) => {
                shards.handle_migration_reply(task, reply, cx, turn)
            }
            FollowUp::Answered { task, reply, .. } if shards.has_database_task(task) => {
                shards.handle_database_reply(task, reply, cx, turn)
            }
            FollowUp::Answered { task, reply, .. } if shards.has_index_task(task) => {
                shards.handle_index_reply(task, reply, cx, turn)
            }
            FollowUp::Answered { task, participant, reply } => {
                self.coordinator.handle_reply(task, participant, reply, cx, turn)
            }
            FollowUp::Moved { waiter, request, released } => {
                self.handle_moved(waiter, request, released)
            }
            FollowUp::SlotsReleased(number) => _ = self.note_released(number),
            FollowUp::Finish(id, participants) => {
                self.coordinator.finish(id, participants, cx, turn)
            }
            FollowUp::LeaderFound(group) => router.handle_leader_found(group, shards, cx, turn),
            FollowUp::LeaveHold(group, id) => shards.leave_hold(group, id, cx, turn),
            FollowUp::ServeScan(part) => shards.serve_scan(part, cx, turn),
            FollowUp::ScanServed { part, answer } => {
                router.handle_scan_served(part, answer, shards, cx, turn);
            }
            FollowUp::ControlApplied(applied) => self.handle_control_applied(applied),
            FollowUp::ControlConfirmed => shards.replace_hidden_replicas(cx, turn),
            FollowUp::ReportSoon => {
                self.next_report = self.next_report.min(cx.now.instant + REPORT_SOON)
            }
            FollowUp::Propose { mut command, proposer } => {
                planted_bug!(cx, OpenWithFewerVoters, command.plant_single_voter());
                let at = shards.propose_control(&command, turn);
                cluster.handle_proposed(proposer, at, turn);
            }
            FollowUp::RecoverControl(recovery) => {
                shards.begin_control_recovery(*recovery, cx, turn)
            }
        }
    }
}
