//! Observes the move of one replica, and kills nodes at a chosen phase.
//!
//! The nodes do not know about this. The phase follows from their control states, log records,
//! store jobs and messages. The victims die immediately after the phase starts, or a little later,
//! and restart after a while.

use crate::clients::history::Moment;
use crate::machine::network::HostNumber;
use crate::verdict;
use crate::world::{SimEvent, World};
use flotilla_node::{GroupView, StoreEvent};
use flotilla_protocol::message::PeerMessage;
use flotilla_storage::log::LogRecord;
use flotilla_types::{
    EntryKind, GroupId, MemberStep, MembershipChange, NodeId, ReplicaId, ReplicaKey,
};
use std::collections::BTreeSet;
use std::time::Duration;

flotilla_types::listed_enum! {
    /// The phases of a move, in order.
    pub enum Phase {
        /// The control group's leader has applied the new desired members.
        Desired,
        /// The group's leader has applied the change that adds the target as a learner.
        LearnerAdded,
        /// The source of the snapshot sends the first chunk, which is not the last.
        FirstChunk,
        /// It sends a chunk that is neither the first nor the last.
        MiddleChunk,
        /// It sends the last chunk.
        LastChunk,
        /// The target's log has the record `installing`, but has not synced it.
        Installing,
        /// The target's store has switched to the new rows. Its log has no record of that yet.
        Switched,
        /// The target's log has the record `installed`, but has not synced it.
        Installed,
        /// The target has applied all entries that are committed on the leader.
        CaughtUp,
        /// The leader's log has the joint membership change, but has not synced it.
        JointProposed,
        /// The leader has applied the joint change.
        JointApplied,
        /// The leader's log has the change that leaves the joint configuration, but has not synced
        /// it.
        LeavingJoint,
        /// The leader has applied a configuration without the source.
        SourceRemoved,
        /// The control group's leader has applied the removal of the source.
        Confirmed,
    }
}

/// A node that takes part in a move.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Participant {
    /// The node that loses its replica.
    Source,
    /// The node that gets a replica.
    Target,
    /// The leader of the control group.
    ControlLeader,
    /// The leader of the group whose replica moves.
    Leader,
}

impl Participant {
    pub const ALL: [Participant; 4] =
        [Participant::Source, Participant::Target, Participant::ControlLeader, Participant::Leader];

    pub fn letter(self) -> char {
        match self {
            Participant::Source => 'S',
            Participant::Target => 'T',
            Participant::ControlLeader => 'C',
            Participant::Leader => 'L',
        }
    }
}

/// The victims of a run, and when they die.
#[derive(Clone, Debug)]
pub(crate) struct MoveKill {
    pub(crate) phase: Phase,
    pub(crate) victims: Vec<Participant>,
    /// Whether the machines of the victims lose power too.
    pub(crate) power_lost: bool,
    /// Time between the start of the phase and the deaths.
    pub(crate) delay: Duration,
    pub(crate) group: GroupId,
    pub(crate) source: NodeId,
    /// `None` until the control group has chosen it.
    target: Option<(NodeId, ReplicaId)>,
    pub(crate) state: KillState,
}

/// The progress of a [`MoveKill`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum KillState {
    /// The phase has not started.
    Waiting,
    PhaseStarted,
    Scheduled,
    /// These machines were killed at this time.
    Done(BTreeSet<HostNumber>, Moment),
    /// No running node had this part in the move.
    NoVictim(Participant),
}

impl MoveKill {
    pub(crate) fn new(
        phase: Phase,
        victims: &[Participant],
        group: GroupId,
        source: NodeId,
    ) -> MoveKill {
        MoveKill {
            phase,
            victims: victims.to_vec(),
            power_lost: false,
            delay: Duration::ZERO,
            group,
            source,
            target: None,
            state: KillState::Waiting,
        }
    }

    fn phase_started(&mut self, phase: Phase) {
        if self.phase == phase && self.state == KillState::Waiting {
            self.state = KillState::PhaseStarted;
        }
    }

    fn target_key(&self) -> Option<ReplicaKey> {
        self.target.map(|(_, replica)| ReplicaKey { group: self.group, replica })
    }

    /// Derives the phase from the state of a node, if it leads the control group or the group whose
    /// replica moves.
    fn observe(&mut self, node: &flotilla_node::Node) {
        let leads = |group: GroupId| {
            node.inspect().find(|view| view.group == group && view.leader == Some(view.replica))
        };
        let record = node.control().groups.get(&self.group);
        if leads(GroupId::CONTROL).is_some()
            && let Some(record) = record
        {
            let goes = record.going().any(|member| member.node == self.source);
            let newest = record.desired().max_by_key(|member| member.replica).filter(|_| goes);
            if let (None, Some(newest)) = (self.target, newest) {
                self.target = Some((newest.node, newest.replica));
                self.phase_started(Phase::Desired);
            }
            if self.target.is_some() && record.all().all(|member| member.node != self.source) {
                self.phase_started(Phase::Confirmed);
            }
        }
        let (Some(view), Some((_, target))) = (leads(self.group), self.target) else { return };
        let GroupView { membership, .. } = &view;
        if membership.learners.contains_key(&target) {
            self.phase_started(Phase::LearnerAdded);
        }
        if membership.is_joint() && membership.voters.contains_key(&target) {
            self.phase_started(Phase::JointApplied);
        }
        if !membership.is_joint()
            && membership.voters.contains_key(&target)
            && membership.replica_on(self.source).is_none()
        {
            self.phase_started(Phase::SourceRemoved);
        }
    }
}

impl World {
    /// Observes a node after a turn.
    pub(crate) fn watch_turn(&mut self, number: HostNumber) {
        let Some(kill) = self.move_kill.as_mut().filter(|kill| kill.state == KillState::Waiting)
        else {
            return;
        };
        let Some(running) = self.hosts[number].running() else { return };
        kill.observe(&running.node);
        if kill.phase == Phase::CaughtUp {
            self.watch_catch_up();
        }
    }

    fn watch_catch_up(&mut self) {
        let Some((target, replica)) = self.move_kill.as_ref().and_then(|kill| kill.target) else {
            return;
        };
        let group = self.move_kill.as_ref().map(|kill| kill.group);
        let views: Vec<(HostNumber, GroupView)> = verdict::views(self)
            .into_iter()
            .filter(|(_, view)| Some(view.group) == group)
            .collect();
        let at = |(number, view): &&(HostNumber, GroupView)| {
            self.hosts[*number].node_id() == Some(target) && view.replica == replica
        };
        let there = views.iter().find(at).map(|(_, view)| view.applied);
        let leader = views
            .iter()
            .filter(|(_, view)| view.leader == Some(view.replica))
            .max_by_key(|(_, view)| view.term);
        let is_learner =
            leader.is_some_and(|(_, view)| view.membership.learners.contains_key(&replica));
        let commit = leader.map(|(_, view)| view.commit);
        if is_learner && commit.is_some_and(|commit| commit.0 > 0 && there >= Some(commit)) {
            self.move_kill.as_mut().expect("checked above").phase_started(Phase::CaughtUp);
        }
    }

    /// Observes a message that a node sends.
    pub(crate) fn watch_message(&mut self, message: &PeerMessage) {
        let Some(kill) = self.move_kill.as_mut().filter(|kill| kill.state == KillState::Waiting)
        else {
            return;
        };
        let PeerMessage::SnapshotChunk { group, to, number, finish, .. } = message else { return };
        if kill.target_key() != Some(ReplicaKey { group: *group, replica: *to }) {
            return;
        }
        match (number, finish) {
            (_, Some(_)) => kill.phase_started(Phase::LastChunk),
            (0, None) => kill.phase_started(Phase::FirstChunk),
            (_, None) => kill.phase_started(Phase::MiddleChunk),
        }
    }

    /// Observes a record that a log gets.
    pub(crate) fn watch_record(&mut self, record: &LogRecord) {
        let Some(kill) = self.move_kill.as_mut().filter(|kill| kill.state == KillState::Waiting)
        else {
            return;
        };
        let is_target = |replica: &ReplicaKey| kill.target_key() == Some(*replica);
        match record {
            LogRecord::Installing { replica, .. } if is_target(replica) => {
                kill.phase_started(Phase::Installing)
            }
            LogRecord::Installed { replica, .. } if is_target(replica) => {
                kill.phase_started(Phase::Installed)
            }
            LogRecord::Entries { replica, entries } if replica.group == kill.group => {
                let Some((_, target)) = kill.target else { return };
                for entry in entries.iter().filter(|entry| entry.kind == EntryKind::Membership) {
                    let Ok(change) = MembershipChange::decode(entry.data.clone()) else { continue };
                    let promotes = |step: &MemberStep| match step {
                        MemberStep::AddVoter(member) => member.replica == target,
                        _ => false,
                    };
                    if change.steps.iter().any(promotes) {
                        kill.phase_started(Phase::JointProposed);
                    } else if change.steps.is_empty() {
                        kill.phase_started(Phase::LeavingJoint);
                    }
                }
            }
            _ => {}
        }
    }

    /// Observes the result of a store job.
    pub(crate) fn watch_store(&mut self, event: &StoreEvent) {
        let Some(kill) = self.move_kill.as_mut().filter(|kill| kill.state == KillState::Waiting)
        else {
            return;
        };
        if let StoreEvent::SnapshotInstalled { replica, state: Some(_), .. } = event
            && kill.target_key() == Some(*replica)
        {
            kill.phase_started(Phase::Switched);
        }
    }

    /// Kills the victims, or plans it, if the last event started the phase.
    pub(crate) fn kill_if_due(&mut self) {
        let Some(kill) =
            self.move_kill.as_mut().filter(|kill| kill.state == KillState::PhaseStarted)
        else {
            return;
        };
        kill.state = KillState::Scheduled;
        let delay = kill.delay;
        match delay.is_zero() {
            true => self.kill_victims(),
            false => self.schedule(delay, SimEvent::KillVictims),
        }
    }

    /// Kills all victims at the same time and plans their restarts.
    pub(crate) fn kill_victims(&mut self) {
        let Some(kill) = self.move_kill.clone() else { return };
        let leads = |group: GroupId| {
            let views = verdict::views(self);
            let leaders = views
                .into_iter()
                .filter(|(_, view)| view.group == group && view.leader == Some(view.replica));
            leaders.max_by_key(|(_, view)| view.term).map(|(number, _)| number)
        };
        let on = |node: NodeId| self.hosts.iter().position(|host| host.node_id() == Some(node));
        let mut killed = BTreeSet::new();
        for participant in &kill.victims {
            let found = match participant {
                Participant::Source => on(kill.source),
                Participant::Target => kill.target.and_then(|(node, _)| on(node)),
                Participant::ControlLeader => leads(GroupId::CONTROL),
                Participant::Leader => leads(kill.group),
            };
            match found {
                Some(number) => _ = killed.insert(number),
                None => {
                    self.move_kill.as_mut().expect("cloned above").state =
                        KillState::NoVictim(*participant);
                    return;
                }
            }
        }
        self.trace
            .note(self.now, "kill victims", &[], || format!("at {:?}: {killed:?}", kill.phase));
        for number in &killed {
            self.kill(*number, kill.power_lost);
            // They return before an election, or long after it.
            let down_ms = match self.rng.faults.below(3) {
                0 => self.rng.faults.between(20, 400),
                1 => self.rng.faults.between(400, 3_000),
                _ => self.rng.faults.between(3_000, 9_000),
            };
            self.schedule(
                Duration::from_millis(down_ms),
                SimEvent::Start(*number, self.hosts[*number].incarnation),
            );
        }
        let now = self.now;
        self.move_kill.as_mut().expect("cloned above").state = KillState::Done(killed, now);
    }

    /// Replicas that are still on the drained node.
    pub(crate) fn unfinished_move(&self) -> Vec<String> {
        let Some(kill) = &self.move_kill else { return Vec::new() };
        let holds = |(number, view): &(HostNumber, GroupView)| {
            (self.hosts[*number].node_id() == Some(kill.source))
                .then(|| format!("{} is still on {}", view.group, kill.source))
        };
        verdict::views(self).iter().filter_map(holds).collect()
    }
}
