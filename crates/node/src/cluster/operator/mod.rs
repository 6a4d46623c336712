//! Handles operator requests: for nodes, leaders, shards, users, rebalancing and upgrades.
//!
//! The control group's leader decides on each request by the control state and the latest reports.
//! It refuses a request that would lose data, a quorum or failover, and names the reason and the
//! next step. Otherwise it proposes one command, and the planner and the leaders do the work. A
//! request names the desired state, so repeating it is safe and shows the progress.
//!
//! Requests are decided one at a time: two that are safe alone may not be safe together.

mod databases;
mod leaders;
mod nodes;
mod rebalancing;
mod replicas;
mod resharding;
pub(super) mod review;
mod upgrade;
mod users;

use super::reports::Reports;
use crate::turn::effect::{ReplyTo, Waiter};
use crate::turn::{Context, ControlGroup, FollowUp, Proposer, Turn};
use flotilla_control::{ControlAnswer, Refusal};
use flotilla_protocol::admin::{AdminReply, AdminRequest};
use flotilla_protocol::request::{Failure, FailureReason, Reply};
use flotilla_types::{LogIndex, Term};
use review::{Decision, Review, refusal};
use std::collections::VecDeque;

/// The requests that wait for a decision or for their command.
#[derive(Debug, Default)]
pub(super) struct OperatorRequests {
    /// A waiter is `None` if its time ran out while its command could still be committed.
    waiting: VecDeque<(Option<Waiter>, AdminRequest)>,
    /// The command of the first request.
    proposed: Option<(LogIndex, Term)>,
    /// The client of the last request that needed a command. Its request is not new when it is
    /// decided again.
    proposer: Option<ReplyTo>,
}

impl OperatorRequests {
    pub(super) fn add(
        &mut self,
        waiter: Waiter,
        request: AdminRequest,
        control: &ControlGroup,
        reports: &Reports,
        cx: &Context,
        turn: &mut Turn,
    ) {
        self.waiting.push_back((Some(waiter), request));
        self.decide(control, reports, cx, turn);
    }

    /// Decides on the waiting requests, up to the first one that needs a command.
    fn decide(&mut self, control: &ControlGroup, reports: &Reports, cx: &Context, turn: &mut Turn) {
        while self.proposed.is_none()
            && let Some((waiter, request)) = self.waiting.front()
        {
            if !control.leads {
                return self.refuse_all(turn);
            }
            if !control.is_current {
                return;
            }
            let review = Review::new(reports, cx);
            let client = waiter.as_ref().map(|waiter| waiter.to);
            let is_new = client != self.proposer;
            let decision = match review.check_revocation(&request.action) {
                Some(refused) if is_new => Decision::Answer(refused),
                _ => review.decide(&request.action),
            };
            match decision {
                Decision::Answer(answer) => self.answer_first(answer, turn),
                Decision::Propose(command, plan) if request.dry_run => {
                    let answer = review.describe_dry_run(&request.action, &command, plan);
                    self.answer_first(answer, turn);
                }
                Decision::Propose(command, _) => {
                    self.proposer = client;
                    let proposer = Proposer::Operator;
                    turn.follow_ups.push(FollowUp::Propose { command, proposer });
                    return;
                }
            }
        }
    }

    /// The command of the first request was proposed, or this node does not lead the control group
    /// any more.
    pub(super) fn handle_proposed(&mut self, at: Option<(LogIndex, Term)>, turn: &mut Turn) {
        self.proposed = at;
        if at.is_none() {
            self.refuse_all(turn);
        }
    }

    fn answer_first(&mut self, answer: AdminReply, turn: &mut Turn) {
        if let Some((Some(waiter), _)) = self.waiting.pop_front() {
            turn.answer(waiter.to, Reply::Admin(answer));
        }
    }

    /// The command was applied. The next decision on the same request finds it done or in progress.
    pub(super) fn handle_answer(
        &mut self,
        at: (LogIndex, Term),
        answer: &ControlAnswer,
        control: &ControlGroup,
        reports: &Reports,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if self.proposed.take_if(|proposed| *proposed == at).is_none() {
            return;
        }
        match answer {
            // The state that the decision was based on has changed.
            ControlAnswer::Refused(Refusal::StaleEpoch { .. }) => {}
            ControlAnswer::Refused(refused) => {
                self.answer_first(refusal(refused.to_string()), turn)
            }
            _ => {}
        }
        self.waiting.pop_front_if(|(waiter, _)| waiter.is_none());
        self.decide(control, reports, cx, turn);
    }

    /// Answers requests whose time ran out, and all of them if this node does not lead the control
    /// group any more.
    pub(super) fn expire(
        &mut self,
        control: &ControlGroup,
        reports: &Reports,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if !control.leads {
            return self.refuse_all(turn);
        }
        // Commands of an earlier term are decided when the first entry of this term is applied.
        self.proposed.take_if(|(_, term)| *term != control.term);
        let waiters = self.waiting.iter_mut().map(|(waiter, _)| waiter);
        let late: Vec<Waiter> = waiters
            .filter_map(|waiter| waiter.take_if(|waiter| waiter.expires <= cx.now.instant))
            .collect();
        // The first request stays without its client while its command can still be committed.
        let mut may_be_committed = self.proposed.is_some();
        self.waiting
            .retain(|(waiter, _)| std::mem::take(&mut may_be_committed) || waiter.is_some());
        for waiter in late {
            let failure = Failure::unknown(
                FailureReason::Timeout,
                "the request was not committed in time: repeat it, which is safe",
            );
            turn.answer(waiter.to, Reply::Failed(failure));
        }
        self.decide(control, reports, cx, turn);
    }

    fn refuse_all(&mut self, turn: &mut Turn) {
        let OperatorRequests { waiting, proposed, .. } = std::mem::take(self);
        for (place, (waiter, _)) in waiting.into_iter().enumerate() {
            let Some(waiter) = waiter else { continue };
            let detail = "the control group's leader changed: repeat the request, which is safe";
            let failure = match proposed {
                Some(_) if place == 0 => Failure::unknown(FailureReason::NoQuorum, detail),
                _ if waiter.was_interrupted => Failure::unknown(FailureReason::NoQuorum, detail),
                _ => Failure::not_applied(FailureReason::NoQuorum, detail),
            };
            turn.answer(waiter.to, Reply::Failed(failure));
        }
    }
}
