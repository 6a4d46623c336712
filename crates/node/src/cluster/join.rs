//! Admits new nodes.

use super::operator::review::Review;
use super::reports::Reports;
use crate::boot::generated_name;
use crate::turn::effect::Waiter;
use crate::turn::{Context, FollowUp, Proposer, Turn};
use flotilla_control::{ControlAnswer, ControlCommand, NodeState, Refusal};
use flotilla_protocol::request::NodeProfile;
use flotilla_protocol::request::{Failure, FailureReason, Formats, JoinRequest, Reply};
use flotilla_types::{LogIndex, Term};

/// The joins whose command is not committed yet.
#[derive(Debug, Default)]
pub(super) struct Joins(Vec<(LogIndex, Term, Waiter)>);

impl Joins {
    pub(super) fn handle_proposed(
        &mut self,
        waiter: Waiter,
        at: Option<(LogIndex, Term)>,
        turn: &mut Turn,
    ) {
        match at {
            Some((index, term)) => self.0.push((index, term, waiter)),
            None => turn.refuse(
                waiter.to,
                FailureReason::NoQuorum,
                "this node no longer leads the control group: try again",
            ),
        }
    }

    /// The command was applied, and this node has the new control state.
    pub(super) fn handle_answer(
        &mut self,
        at: (LogIndex, Term),
        answer: &ControlAnswer,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(place) = self.0.iter().position(|(index, term, _)| (*index, *term) == at) else {
            return;
        };
        let (_, _, waiter) = self.0.swap_remove(place);
        match answer {
            ControlAnswer::Refused(Refusal::NameTaken { holder, .. }) => {
                turn.answer(waiter.to, Reply::NameTaken { holder: *holder, alive: true });
            }
            ControlAnswer::Refused(refusal) => turn.refuse(
                waiter.to,
                FailureReason::Forbidden,
                format!("the node cannot join: {refusal}"),
            ),
            _ => turn.answer(waiter.to, Reply::Joined { state: cx.control.encode() }),
        }
    }

    pub(super) fn expire(&mut self, cx: &Context, turn: &mut Turn) {
        for (_, _, waiter) in
            self.0.extract_if(.., |(_, _, waiter)| waiter.expires <= cx.now.instant)
        {
            let failure = Failure::unknown(
                FailureReason::Timeout,
                "the join was not committed in time: try again",
            );
            turn.answer(waiter.to, Reply::Failed(failure));
        }
    }
}

/// Checks a join on the control group's leader, and proposes it.
pub(super) fn handle_join(
    waiter: Waiter,
    join: JoinRequest,
    reports: &Reports,
    cx: &Context,
    turn: &mut Turn,
) {
    if cx.control.format_level < Formats::SUPPORTED.min {
        // The profile would be refused for good, just before the level rises.
        let detail = "the cluster is raising its format level: try again";
        return turn.refuse(waiter.to, FailureReason::NoQuorum, detail);
    }
    let is_secure = cx.control.members().all(|(_, record)| !record.profile.security.accepts_plain);
    if is_secure && join.profile.security.accepts_plain && !cx.control.nodes.contains_key(&join.id)
    {
        let detail = "all members require TLS: start the node without --insecure, or on loopback \
                      with --require-credentials";
        return turn.refuse(waiter.to, FailureReason::Forbidden, detail);
    }
    let named = cx.control.node_by_name(&join.profile.name);
    let mut replaces = named
        .filter(|(id, record)| *id != join.id && record.state != NodeState::Removed)
        .map(|(id, _)| id);
    // A generated name is lost with its data directory.
    if replaces.is_none()
        && !cx.control.nodes.contains_key(&join.id)
        && let Some((holder, record)) =
            cx.control.members().find(|(_, record)| record.profile.peer == join.profile.peer)
    {
        // A node with another name may only have got a recycled address.
        let is_unnamed = join.profile.name == generated_name(join.id);
        if !join.replace || !is_unnamed {
            let NodeProfile { name, peer, .. } = &record.profile;
            let detail = format!(
                "{peer} is the address of the member {name}: if its data is lost, add `--name \
                 {name} --replace`; otherwise use another address"
            );
            return turn.refuse(waiter.to, FailureReason::Forbidden, detail);
        }
        replaces = Some(holder);
    }
    if let Some(holder) = replaces {
        let is_up = reports.observed(cx).is_up(holder);
        let alive = is_up || !reports.has_waited_for(holder, cx);
        if !join.replace || alive {
            return turn.answer(waiter.to, Reply::NameTaken { holder, alive });
        }
        if let Err(refused) = Review::new(reports, cx).can_lose(holder, &cx.control.name_of(holder))
        {
            return turn.refuse(
                waiter.to,
                FailureReason::NoQuorum,
                String::from_utf8_lossy(&refused.body),
            );
        }
    }
    let JoinRequest { id: node, profile, token, .. } = join;
    let command = match token.filter(|token| cx.control.nodes_left_for(*token).is_some()) {
        Some(token) => ControlCommand::AddCountedNode { node, profile, replaces, token },
        None => ControlCommand::AddNode { node, profile, replaces },
    };
    turn.follow_ups.push(FollowUp::Propose { command, proposer: Proposer::Join(waiter) });
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{at, context};
    use crate::turn::effect::ReplyTo;
    use crate::turn::event::ReplyId;
    use flotilla_types::NodeId;
    use std::assert_matches;

    #[test]
    fn join_before_a_skip_of_levels_is_to_be_repeated() {
        let mut cx = context();
        cx.control.format_level = Formats::SUPPORTED.min - 1;
        let mut turn = Turn::default();
        let waiter = Waiter::new(ReplyTo::Local(ReplyId(1)), at(10).instant);
        let profile = NodeProfile::new("new", "new:1", "new:2");
        let join = JoinRequest { id: NodeId(9), profile, replace: false, token: None };
        handle_join(waiter, join, &Reports::new(cx.now.instant), &cx, &mut turn);
        assert!(turn.follow_ups.is_empty());
        assert_matches!(
            &turn.effects.replies[..],
            [(_, Reply::Failed(Failure { reason: FailureReason::NoQuorum, .. }))]
        );
    }
}
