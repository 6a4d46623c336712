//! What this node knows of the cluster, and how the control group's leader changes it.
//!
//! | Module | Content |
//! |---|---|
//! | `reports` | the latest reports of all nodes |
//! | `allowances` | each shard's part of the limits of databases |
//! | `control_copy` | whether this node's copy of the control state is the latest |
//! | `control_sender`, `control_receiver` | how nodes update these copies |
//! | `join`, `operator` | requests of new nodes and of operators |
//! | `removals` | removals that wait for the clients of their nodes |
//! | `status_requests` | requests that wait for new reports |
//! | [`recovery`] | groups that lost their quorum permanently |
//!
//! Nothing here must survive a restart. The control state and the Raft configurations are enough
//! for a new leader to continue.

mod allowances;
mod control_copy;
mod control_receiver;
pub(crate) mod control_sender;
mod join;
mod operator;
pub mod recovery;
mod removals;
mod reports;
mod status_requests;
#[cfg(test)]
mod tests;

use crate::turn::effect::{Notice, Waiter};
use crate::turn::{Context, ControlGroup, FollowUp, Proposer, Turn};
use bytes::Bytes;
use control_copy::ControlCopy;
use control_receiver::ControlReceiver;
use control_sender::ControlSender;
use flotilla_control::verdicts::Judge;
use flotilla_control::{
    ControlAnswer, ControlCommand, Inventory, Observed, PlanCache, PlanLimits, Resharder,
    plan_replacements,
};
use flotilla_protocol::databases::Allowances;
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::report::Report;
use flotilla_protocol::request::{FailureReason, Request};
use flotilla_types::{Instant, LogIndex, NodeId, Term};
use join::Joins;
use operator::OperatorRequests;
use recovery::{RecoverRequest, Surveys};
use removals::Removals;
pub(crate) use reports::{Led, Reports};
use status_requests::StatusRequests;

/// If no group has more bytes, groups need not move a few at a time.
const SMALL_GROUP_BYTES: u64 = 1 << 20;

#[derive(Debug)]
pub(crate) struct Cluster {
    reports: Reports,
    pub(crate) control_copy: ControlCopy,
    pub(crate) control_sender: ControlSender,
    pub(crate) control_receiver: ControlReceiver,
    joins: Joins,
    operator_requests: OperatorRequests,
    surveys: Surveys,
    plan_cache: PlanCache,
    removals: Removals,
    resharder: Resharder,
    last_allowances: (Instant, Allowances),
    pub(crate) judge: Judge,
    status_requests: StatusRequests,
}

impl Cluster {
    pub(crate) fn new(now: Instant) -> Cluster {
        Cluster {
            reports: Reports::new(now),
            control_copy: ControlCopy::new(),
            control_sender: ControlSender::default(),
            control_receiver: ControlReceiver::default(),
            joins: Joins::default(),
            operator_requests: OperatorRequests::default(),
            surveys: Surveys::default(),
            plan_cache: PlanCache::default(),
            removals: Removals::default(),
            resharder: Resharder::default(),
            last_allowances: Default::default(),
            judge: Judge::default(),
            status_requests: StatusRequests::default(),
        }
    }

    /// Periodic work, every 100 ms.
    pub(crate) fn watch(&mut self, control: &ControlGroup, cx: &Context, turn: &mut Turn) {
        self.reports.watch(cx);
        self.control_copy.check_claims(control, cx, turn);
        self.control_receiver.fetch_if_due(cx, turn);
        self.joins.expire(cx, turn);
        self.status_requests.ask_if_due(cx, turn);
        self.operator_requests.expire(control, &self.reports, cx, turn);
        self.conclude_surveys(control, cx, turn);
    }

    pub(crate) fn reports(&self) -> &Reports {
        &self.reports
    }

    pub(crate) fn add_own_report(&mut self, report: Report, cx: &Context) {
        self.reports.add(cx.me, report, cx.now.instant);
    }

    pub(crate) fn handle_report(
        &mut self,
        from: NodeId,
        bytes: Bytes,
        control: &ControlGroup,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Ok(report) = Report::decode(bytes) else {
            return turn.notify(
                Notice::warning("its report could not be read").of_peer(cx.control.name_of(from)),
            );
        };
        // Followers answer too: a node that was away may not know any present voter.
        let link_to_leader = control.leader.and_then(|leader| report.links.get(&leader));
        let gets_entries =
            control.has_replica_on(from) && link_to_leader.is_none_or(Option::is_none);
        if report.epoch < cx.control.epoch && !gets_entries {
            turn.send(from, self.control_sender.announcement(&cx.control));
        }
        if control.is_current {
            if self.control_copy.has_heard_quorum(cx.now.instant) {
                let epoch = cx.control.epoch;
                turn.send(from, PeerMessage::ControlEpoch { epoch, report_at: report.at });
            }
            if let Some(time) = cx.peers.cluster_time(report.at, cx.now) {
                turn.send(from, time);
            }
        }
        if self.reports.add(from, report, cx.now.instant) && control.leads {
            turn.follow_ups.push(FollowUp::ReportSoon);
        }
    }

    /// Proposes the next changes, on the control group's leader.
    pub(crate) fn plan(&mut self, control: &ControlGroup, cx: &Context, turn: &mut Turn) {
        if !control.leads {
            self.plan_cache = PlanCache::default();
            self.removals = Removals::default();
            self.resharder = Resharder::default();
        }
        if control.membership.is_some() {
            self.judge.watch(&self.reports.sightings(cx), &cx.control.verdicts, cx.now.instant);
        } else {
            self.judge = Judge::default();
        }
        // A new leader first needs reports.
        if !control.is_current {
            return;
        }
        let observed = self.reports.observed(cx);
        let mut commands = plan_replacements(&cx.control, &observed);
        if commands.is_empty() {
            commands = self.plan_cache.plan(&cx.control, &observed, &plan_limits(&observed, cx));
        }
        self.removals.hold_back(&mut commands, &self.reports, &observed, cx);
        let rules = cx.config.shard_rules;
        commands.extend(self.resharder.plan(&cx.control, &observed, rules, cx.now.instant));
        commands.extend(cx.control.next_upgrade_step(cx.time()));
        let verdict = self.judge.decide(&cx.control.verdicts, cx.now.instant);
        commands.extend(verdict.map(ControlCommand::ChangeVerdicts));
        for command in commands {
            turn.follow_ups.push(FollowUp::Propose { command, proposer: Proposer::Planner });
        }
    }

    /// Handles a request for the control group's leader.
    pub(crate) fn handle_request(
        &mut self,
        waiter: Waiter,
        request: Request,
        control: &ControlGroup,
        cx: &Context,
        turn: &mut Turn,
    ) {
        // The node that received the request may not know yet that its token was revoked.
        let is_allowed = match &request {
            Request::Join(join) => cx.control.may_join(join, cx.token_time(join.token)),
            Request::Admin(admin) => cx.control.is_admin(admin.token, cx.token_time(admin.token)),
            _ => true,
        };
        if !is_allowed {
            return turn.refuse(
                waiter.to,
                FailureReason::Forbidden,
                "the token has expired or was revoked",
            );
        }
        match request {
            Request::Join(join) => join::handle_join(waiter, join, &self.reports, cx, turn),
            Request::Admin(request) => {
                self.operator_requests.add(waiter, request, control, &self.reports, cx, turn)
            }
            Request::ClusterStatus => self.status_requests.add(waiter, cx, turn),
            other => unreachable!("the control group does not serve {other:?}"),
        }
    }

    /// The control group's leader has proposed a command at this position of its log. `None`: this
    /// node does not lead the group.
    pub(crate) fn handle_proposed(
        &mut self,
        proposer: Proposer,
        at: Option<(LogIndex, Term)>,
        turn: &mut Turn,
    ) {
        match proposer {
            Proposer::Join(waiter) => self.joins.handle_proposed(waiter, at, turn),
            Proposer::Operator => self.operator_requests.handle_proposed(at, turn),
            // Both continue with the next plan or the operator's next request.
            Proposer::Planner | Proposer::Recovery => {}
        }
    }

    /// A command was applied, and this node has the new control state.
    pub(crate) fn handle_answer(
        &mut self,
        at: (LogIndex, Term),
        answer: &ControlAnswer,
        control: &ControlGroup,
        cx: &Context,
        turn: &mut Turn,
    ) {
        self.joins.handle_answer(at, answer, cx, turn);
        self.operator_requests.handle_answer(at, answer, control, &self.reports, cx, turn);
    }

    /// Returns the requests for the status that can be answered now.
    pub(crate) fn take_status_requests(&mut self, cx: &Context) -> Vec<Waiter> {
        self.status_requests.take_due(&self.reports, cx)
    }

    /// An operator requests a recovery, or its plan. `own` is the inventory of this node.
    pub(crate) fn handle_recover(
        &mut self,
        waiter: Waiter,
        request: RecoverRequest,
        own: Inventory,
        control: &ControlGroup,
        cx: &Context,
        turn: &mut Turn,
    ) {
        self.surveys.begin(waiter, request, own, cx, turn);
        self.conclude_surveys(control, cx, turn);
    }

    pub(crate) fn handle_inventory(
        &mut self,
        from: NodeId,
        number: u64,
        bytes: Bytes,
        control: &ControlGroup,
        cx: &Context,
        turn: &mut Turn,
    ) {
        self.surveys.add(from, number, bytes, cx, turn);
        self.conclude_surveys(control, cx, turn);
    }

    fn conclude_surveys(&mut self, control: &ControlGroup, cx: &Context, turn: &mut Turn) {
        let leader = control.leader.or(self.control_copy.leader(cx.now.instant));
        self.surveys.conclude(leader, cx, turn);
    }
}

fn plan_limits(observed: &Observed, cx: &Context) -> PlanLimits {
    let mut limits = PlanLimits {
        replace_after: cx.config.replace_after,
        splits_first: cx.config.shard_rules.is_some(),
        ..PlanLimits::default()
    };
    if observed.groups.values().all(|report| report.bytes <= SMALL_GROUP_BYTES) {
        limits.motions_max = 128;
        limits.motions_per_node_max = 128;
        limits.commands_max = 256;
    }
    limits.for_nodes(cx.control.members().count())
}
