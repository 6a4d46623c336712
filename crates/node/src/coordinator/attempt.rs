//! One attempt to commit a transaction: prepare, decide, answer the client, resolve.
//!
//! An attempt without a client finishes a transaction that its coordinator has left. It begins with
//! a query to each participant.

use super::client::Client;
use super::decision::{Answer, decide};
use super::key_queue::QueuePosition;
use super::send;
use crate::turn::{Context, Turn};
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::transaction::{
    Decision, Prepare, ShardReply, ShardWrite, TransactionId, Vote,
};
use flotilla_types::{
    GroupId, IdMap, Instant, OperationResult, Outcome, TransactionResult, planted_bug,
};
use std::sync::Arc;
use std::time::Duration;

/// A query or a decision is sent again after this time.
pub(super) const RESOLVE_TIMEOUT: Duration = Duration::from_secs(3);
/// An attempt is dropped this long after its client's deadline. The leaders of open participants
/// then ask for a new one.
const FINISH_TIME_MAX: Duration = Duration::from_secs(10);

/// Invariants: each participant gets at most one prepare, and has at most one request in flight.
/// `decision` never changes. `Contact` and `decide` keep them. The model in `model.rs` and the
/// simulation's `serializability` check the outcome.
#[derive(Debug)]
pub(super) struct Attempt {
    pub(super) id: TransactionId,
    pub(super) expires: Instant,
    participants: Vec<Participant>,
    decision: Option<Decision>,
    client: Option<Client>,
    place: Option<QueuePosition>,
    /// The first reply that refused a prepare.
    refusal: Option<Reply>,
    /// A participant has answered its prepare without preparing, so no node can have committed.
    is_rejected: bool,
    /// A participant has answered that the coordinator was removed.
    is_fenced: bool,
}

#[derive(Debug)]
struct Participant {
    group: GroupId,
    contact: Contact,
    answer: Answer,
    vote: Vote,
    /// Instead of preparing, it returned the result of an earlier request with the same id.
    recorded: Option<TransactionResult>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Contact {
    Unsent,
    Preparing,
    Resolving,
    /// The last request failed. The next one waits for a tick.
    Paused,
    Idle,
}

/// What the decision to abort means for the client.
enum Abort {
    /// Nothing of the attempt takes effect.
    Certain,
    /// The other participants have yet to answer.
    Unconfirmed,
    /// The attempt may have committed, for this reason.
    Doubtful(&'static str),
}

/// A client whose attempt was aborted, and the reply that caused it.
pub(super) type Aborted = (Client, Option<Reply>);

impl Attempt {
    pub(super) fn new(
        id: TransactionId,
        groups: Vec<GroupId>,
        client: Option<(Client, QueuePosition)>,
        now: Instant,
    ) -> Attempt {
        let (client, place) = client.unzip();
        let contact = if client.is_some() { Contact::Unsent } else { Contact::Idle };
        let deadline = client.as_ref().map_or(now, |client| client.waiter.expires);
        let participant = |group| Participant {
            group,
            contact,
            answer: Answer::Silent,
            vote: Vote::default(),
            recorded: None,
        };
        let participants = groups.into_iter().map(participant).collect();
        Attempt {
            id,
            expires: deadline + FINISH_TIME_MAX,
            participants,
            decision: None,
            client,
            place,
            refusal: None,
            is_rejected: false,
            is_fenced: false,
        }
    }

    pub(super) fn handle_reply(&mut self, at: usize, reply: Reply, cx: &Context) {
        if let Some(client) = &mut self.client {
            client.note_size(at, &reply);
        }
        let participant = &mut self.participants[at];
        let was_preparing = participant.contact == Contact::Preparing;
        participant.contact = Contact::Idle;
        let is_silence = matches!(reply, Reply::Failed(Failure { outcome: Outcome::Unknown, .. }));
        match reply {
            Reply::Shard(ShardReply::Prepared(vote)) => {
                // A query reads the values again, unless another node has ended the transaction.
                let is_partial = [&vote.then, &vote.otherwise]
                    .iter()
                    .any(|results| results.contains(&OperationResult::NotKept));
                if !(was_preparing && is_partial) {
                    participant.answer = Answer::Prepared { holds: vote.holds };
                }
                participant.vote = if self.client.is_some() { vote } else { Vote::default() };
            }
            Reply::Shard(ShardReply::Committed { succeeded }) => {
                participant.answer = Answer::Committed { succeeded }
            }
            Reply::Shard(ShardReply::Absent { .. }) => participant.answer = Answer::Absent,
            Reply::Shard(ShardReply::Fenced) => {
                participant.answer = Answer::Absent;
                self.is_fenced = true;
            }
            Reply::Transaction(recorded) => {
                participant.answer = Answer::Absent;
                participant.recorded = Some(recorded);
            }
            // A shard stays until it has forgotten all transactions.
            _ if !was_preparing && cx.control.is_dropped(participant.group) => {
                participant.answer = Answer::Absent
            }
            _ if !was_preparing => participant.contact = Contact::Paused,
            _ if is_silence => {
                participant.contact = Contact::Paused;
                cx.note_held_up();
                planted_bug!(cx, AbortOnSilence, participant.mark_absent());
                planted_bug!(cx, ResendPrepare, participant.contact = Contact::Unsent);
            }
            refusal => {
                participant.answer = Answer::Absent;
                self.refusal.get_or_insert(refusal);
            }
        }
        self.is_rejected |= was_preparing && participant.answer == Answer::Absent;
    }

    /// Answers the client if its time has run out, and lets failed requests be repeated.
    pub(super) fn tick(&mut self, cx: &Context, turn: &mut Turn) {
        for participant in &mut self.participants {
            if participant.contact == Contact::Paused {
                participant.contact = Contact::Idle;
            }
        }
        if let Some(client) = &mut self.client {
            client.renew(cx.now.instant, turn);
        }
        if let Some(client) = self.client.take_if(|client| cx.must_give_up(client.waiter.expires)) {
            let silent = self
                .participants
                .iter()
                .find(|one| one.answer == Answer::Silent)
                .unwrap_or(&self.participants[0]);
            let detail = format!("the leader of {} did not answer in time", silent.group);
            let outcome = if self.can_commit() { Outcome::Unknown } else { Outcome::NotApplied };
            client.fail(Failure::new(FailureReason::Timeout, outcome, detail), turn);
        }
    }

    /// Decides, answers the client and sends the next requests, as far as the answers allow.
    pub(super) fn advance(&mut self, task: u64, cx: &Context, turn: &mut Turn) -> Option<Aborted> {
        self.decide();
        let aborted = self.answer_client(cx, turn);
        if self.client.is_none() {
            for participant in &mut self.participants {
                if participant.contact == Contact::Unsent {
                    participant.mark_absent();
                }
            }
            self.decide();
        }
        self.send_requests(task, cx, turn);
        aborted
    }

    fn send_requests(&mut self, task: u64, cx: &Context, turn: &mut Turn) {
        let now = cx.now.instant;
        for (at, participant) in self.participants.iter_mut().enumerate() {
            let needs_resolve = !participant.has_ended()
                && (participant.answer == Answer::Silent || self.decision.is_some());
            let group = participant.group;
            match (participant.contact, &mut self.client) {
                (Contact::Unsent, Some(client)) => {
                    participant.contact = Contact::Preparing;
                    let participants = client.groups.clone();
                    let step = client.parts[at].share(|part| {
                        ShardWrite::Prepare(Prepare {
                            id: self.id,
                            participants,
                            part,
                            unused: false,
                        })
                    });
                    // The rest of the time is for a query.
                    let expires = now + (client.waiter.expires - now) * 9 / 10;
                    let request = Request::WriteShard(group, step);
                    client.send(task, at, request, expires, turn);
                }
                (Contact::Idle, _) if needs_resolve => {
                    participant.contact = Contact::Resolving;
                    let step = Arc::new(ShardWrite::Resolve(self.id, self.decision));
                    send(task, at, Request::WriteShard(group, step), now + RESOLVE_TIMEOUT, turn);
                }
                _ => {}
            }
        }
    }

    fn decide(&mut self) {
        if self.decision.is_none() {
            self.decision = decide(self.participants.iter().map(|one| one.answer));
        }
    }

    /// Whether each participant may have prepared.
    fn can_commit(&self) -> bool {
        !self.is_rejected && self.participants.iter().all(|one| one.contact != Contact::Unsent)
    }

    /// A query finds nothing if a transaction was never prepared. But it also finds nothing if
    /// other nodes have committed and forgotten it, or if a recovery has lost it.
    fn check_abort(&self, cx: &Context) -> Abort {
        if self.is_fenced {
            Abort::Doubtful("this node was removed from the cluster during the transaction")
        } else if !self.can_commit() {
            Abort::Certain
        } else if cx.is_removed(cx.me) {
            // A dropped shard has lost its fence.
            Abort::Doubtful("the answer of a shard to the transaction was lost")
        } else if self.committed().next().is_some() {
            Abort::Doubtful("a recovered shard has lost its part of the transaction")
        } else if self.participants.iter().all(Participant::has_ended) {
            Abort::Certain
        } else {
            Abort::Unconfirmed
        }
    }

    fn answer_client(&mut self, cx: &Context, turn: &mut Turn) -> Option<Aborted> {
        if self.decision == Some(Decision::Abort) {
            match self.check_abort(cx) {
                Abort::Certain => {}
                Abort::Unconfirmed => return None,
                Abort::Doubtful(detail) => {
                    self.client
                        .take()?
                        .fail(Failure::unknown(FailureReason::Timeout, detail), turn);
                    return None;
                }
            }
        }
        let recorded = self
            .participants
            .iter()
            .find_map(|one| one.recorded.as_ref())
            .map(|result| result.succeeded);
        self.client.as_mut()?.may_be_repeated |= recorded.is_some();
        let has_silent = self.participants.iter().any(|one| one.answer == Answer::Silent);
        let has_refusal = self
            .participants
            .iter()
            .any(|one| one.answer == Answer::Absent && one.recorded.is_none());
        let has_lost_record =
            self.participants.iter().any(|one| matches!(one.answer, Answer::Prepared { .. }));
        let awaits_sizes = matches!(self.refusal, Some(Reply::Shard(ShardReply::NeedsSpace(_))))
            && self.participants.iter().any(|one| one.contact == Contact::Preparing);
        let participants = self.participants.iter_mut();
        match (self.decision?, recorded) {
            (Decision::Commit { succeeded }, _) => {
                let results =
                    participants.map(|one| std::mem::take(&mut one.vote).into_branch(succeeded));
                self.client.take()?.succeed(succeeded, results, turn);
            }
            (Decision::Abort, Some(_)) if has_lost_record => {
                let detail = "an earlier request had this Idempotency-Key, but only some shards \
                              still have its results";
                self.client.take()?.fail(Failure::unknown(FailureReason::Timeout, detail), turn);
            }
            (Decision::Abort, Some(_)) if !has_refusal && has_silent => {}
            (Decision::Abort, Some(succeeded)) if !has_refusal => {
                let results = participants.filter_map(|one| Some(one.recorded.take()?.results));
                self.client.take()?.succeed(succeeded, results, turn);
            }
            // The next attempt needs the sizes of all parts.
            (Decision::Abort, None) if awaits_sizes => {}
            (Decision::Abort, _) => return Some((self.client.take()?, self.refusal.take())),
        }
        None
    }

    /// The client's place in the queues of its keys, once the client has left this attempt.
    pub(super) fn take_place(&mut self) -> Option<QueuePosition> {
        if self.client.is_some() { None } else { self.place.take() }
    }

    pub(super) fn has_client(&self) -> bool {
        self.client.is_some()
    }

    /// Whether no participant is prepared, and the client has its answer.
    pub(super) fn has_ended(&self) -> bool {
        self.client.is_none() && self.participants.iter().all(Participant::has_ended)
    }

    /// Adds the id to the list of each participant that has committed.
    pub(super) fn list_committed(&self, lists: &mut IdMap<GroupId, Vec<TransactionId>>) {
        for group in self.committed() {
            lists.entry(group).or_default().push(self.id);
        }
    }

    fn committed(&self) -> impl Iterator<Item = GroupId> {
        self.participants
            .iter()
            .filter(|one| matches!(one.answer, Answer::Committed { .. }))
            .map(|one| one.group)
    }
}

impl Participant {
    /// For a participant that never got a prepare.
    fn mark_absent(&mut self) {
        self.contact = Contact::Idle;
        self.answer = Answer::Absent;
    }

    fn has_ended(&self) -> bool {
        matches!(self.answer, Answer::Committed { .. } | Answer::Absent)
    }
}
