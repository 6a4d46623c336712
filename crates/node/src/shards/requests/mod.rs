//! Accepts clients' requests for the replicas on this node.

pub(crate) mod cursors;
pub(crate) mod expiry;
pub(super) mod homes;
pub(crate) mod lag;
pub(crate) mod reads;
pub(crate) mod scan;
pub(crate) mod sessions;
pub(crate) mod transactions;
pub(crate) mod writes;

use super::Shards;
use super::replica::Replica;
use super::replica::clients::Waiting;
use super::replica::kinds::{Arrival, Hint, ShardRequest};
use super::replica::load::Load;
use super::search;
use crate::peers::MERGE_BACKLOG;
use crate::shards::replica::waiting::Wake;
use crate::turn::effect::ReplyTo;
use crate::turn::{Context, ControlGroup, LocalReplica, LocalRequest, Turn};
use flotilla_protocol::migration::MigrationStep;
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::terms::{Relief, ReservationId};
use flotilla_protocol::transaction::{ShardRead, ShardReply, ShardWrite};
use flotilla_types::{GroupId, Key, NodeId, Term, Timestamp, planted_bug};

const DISK_FULL: &str =
    "the disk of the shard's leader is full: free some space there, or delete keys";

pub(super) fn has_request_id(write: &Request) -> bool {
    write.has_mutation(|mutation| mutation.request_id.is_some())
        || write.transaction().is_some_and(|transaction| transaction.request_id.is_some())
}

fn ends_transaction(request: &Request) -> bool {
    let Request::WriteShard(_, step) = request else { return false };
    matches!(**step, ShardWrite::Resolve(..) | ShardWrite::Forget(_) | ShardWrite::Fence(_))
}

impl Replica {
    pub(super) fn add_load(&mut self, key: &Key, load: u64) {
        if let Some(leader) = &mut self.leader {
            leader.load.add(load);
            self.slot_stats.note_request(key, load);
        }
    }

    /// The first key of each client has the cost of a request. Each further one may be a command of
    /// a pipeline, and costs about as much as a read. The executor counts its own commands.
    fn add_load_of(&mut self, request: &Request) {
        let has_checks = request.transaction().is_some_and(|one| !one.checks.is_empty());
        let first_load = if request.is_write() { Load::WRITE } else { 1 };
        let mut keys = request.keys();
        for first in keys.by_ref().take(request.count()) {
            self.add_load(first, first_load);
        }
        for key in keys.take_while(|_| !has_checks) {
            self.add_load(key, 1);
        }
    }

    /// A read needs no leadership check if the forwarding node's voter was in this leader's term
    /// after the request began, and the two are a quorum.
    fn is_confirmed_by(&self, forwarder: Option<(NodeId, Term)>, cx: &Context) -> bool {
        planted_bug!(cx, ReadFromFormerLeader, return true);
        let Some((node, term)) = forwarder else { return false };
        self.group.term() == term
            && self.group.membership().is_quorum(|_, voter| voter == node || voter == cx.me)
    }
}

impl Shards {
    /// What the replica of a group on this node knows of it.
    pub(crate) fn local(&self, group: GroupId) -> Option<LocalReplica> {
        let replica = self.replicas.get(&group)?;
        Some(LocalReplica {
            is_initialized: replica.is_initialized(),
            is_leader: replica.is_leader(),
            is_transferring: replica.group.is_transferring(),
            may_serve_stale: replica.may_serve_stale(),
            may_serve_scans: replica.may_serve_scans(),
            leader: replica.leader_node(),
            leaderless_since: replica.election.leaderless_since(),
            term: replica.group.term(),
            voter_term: replica.voter_term(),
        })
    }

    /// The control group as its replica on this node sees it.
    pub(crate) fn control_group(&self) -> ControlGroup<'_> {
        let Some(replica) = self.replicas.get(&GroupId::CONTROL) else {
            return ControlGroup::default();
        };
        ControlGroup {
            leader: replica.leader_node(),
            leads: replica.is_leader(),
            is_current: replica.leads_up_to_date(),
            term: replica.group.term(),
            membership: Some(replica.group.membership()),
        }
    }

    /// Why a put of the key would be refused now, if this node leads its shard and has no space on
    /// its disk.
    pub(crate) fn refusal_of_put(&self, key: &Key, cx: &Context) -> Option<Failure> {
        let leads = self.replicas.get(&cx.group_of(key)).is_some_and(|replica| replica.is_leader());
        (leads && self.has_full_disk())
            .then(|| Failure::not_applied(FailureReason::DiskFull, DISK_FULL))
    }

    /// Serves a read or a write.
    pub(crate) fn serve(&mut self, request: LocalRequest, cx: &Context, turn: &mut Turn) {
        let Some(id) = request.waiter.terms.reservation else {
            return self.dispatch(request, cx, turn);
        };
        let group = request.group;
        if let Some(replica) = self.replicas.get_mut(&group) {
            replica.waiting.expect_commit(id, request.waiter.to);
        }
        self.dispatch(request, cx, turn);
        self.release(group, id, cx, turn);
    }

    /// Ends a reservation, unless its commit waits here, and admits the next writes.
    fn release(&mut self, group: GroupId, id: ReservationId, cx: &Context, turn: &mut Turn) {
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        if !replica.waiting.has_waiting_commit(id) {
            replica.wake(Wake::Released(id), &mut self.scans, cx, turn);
            self.replicas.mark_dirty(group);
        }
    }

    fn dispatch(&mut self, request: LocalRequest, cx: &Context, turn: &mut Turn) {
        let LocalRequest { group, waiter, request, confirmed_by } = request;
        self.budget.note_arrived(&waiter, &request);
        let refusal = self.refusal_of_write(group, &request, waiter.terms.relief, cx);
        let Some(replica) = self.replicas.get_mut(&group) else {
            let detail = "the shard's replica left this node";
            return turn.refuse(waiter.to, FailureReason::NotLeader, detail);
        };
        if !matches!(request, Request::GetStale { .. }) && request.keys().next().is_some() {
            self.transfers.note_served(cx.now.instant);
            replica.add_load_of(&request);
        }
        replica.clients.refuse_settled_by(&request, cx, turn);
        match Arrival::of(request) {
            Arrival::Write(write) => match refusal {
                Some(failure) => {
                    use FailureReason::{DiskFull, Overloaded};
                    // The clients of a batch ask again, and count then.
                    if matches!(failure.reason, DiskFull | Overloaded) && !write.is_batch() {
                        turn.stats.refused += 1;
                    }
                    turn.answer(waiter.to, Reply::Failed(failure));
                }
                None => {
                    let write = Waiting::Request(waiter, ShardRequest::Write(write));
                    let write = replica.look_at_write(write, &mut self.scans, cx);
                    if matches!(write, Waiting::Request(_, ShardRequest::NoEffect(..))) {
                        planted_bug!(cx, NoEffectNotConfirmed, {
                            let commit = replica.group.commit();
                            return replica.read_at(commit, write, &mut self.scans, cx, turn);
                        });
                        return self.confirm_read(group, write, confirmed_by, cx, turn);
                    }
                    replica.admit(write, &mut self.scans, cx, turn);
                    self.replicas.mark_dirty(group);
                }
            },
            Arrival::Read(read) => {
                let read = ShardRequest::Read(read);
                planted_bug!(cx, StartNotConfirmed, {
                    if let Some(ShardRead::State(slots)) = read.shard_read()
                        && replica.ownership().covers(*slots)
                    {
                        let state = ShardReply::State(replica.unconfirmed_state(&mut self.scans));
                        return turn.answer(waiter.to, Reply::Shard(state));
                    }
                });
                self.confirm_read(group, Waiting::Request(waiter, read), confirmed_by, cx, turn);
            }
            Arrival::Search(read) => {
                self.indexing.note_search(read.search(), replica);
                let Shards { replicas, scans, .. } = self;
                match search::begin_read(group, &waiter, read.search(), replicas, scans, cx, turn) {
                    search::Next::Reply(reply) => turn.answer(waiter.to, search::reply_of(reply)),
                    search::Next::Round => {
                        let replica = self.replicas.get_mut(&group).expect("it was found above");
                        let round = Waiting::Request(waiter, ShardRequest::Read(read));
                        replica.clients.add_read(round);
                        self.reads.note_waiting(group);
                    }
                    search::Next::OnThread => {}
                }
            }
            Arrival::Peek(read) => {
                let read = Waiting::Request(waiter, ShardRequest::Read(read));
                replica.admit(read, &mut self.scans, cx, turn);
            }
            Arrival::Reserve(reserve) => {
                let reserve = Waiting::Request(waiter, ShardRequest::Reserve(reserve));
                replica.admit(reserve, &mut self.scans, cx, turn);
                self.replicas.mark_dirty(group);
            }
            Arrival::StaleGet(key) => replica.serve_stale(waiter, key, &mut self.scans, cx, turn),
            Arrival::Watch(watch) => self.watches.add(waiter.to, watch, cx, turn),
            Arrival::Hint(hint) => self.serve_hint(group, waiter.to, hint, cx, turn),
            Arrival::Misdirected => {
                let detail = "a shard does not serve such requests";
                turn.refuse(waiter.to, FailureReason::NotLeader, detail);
            }
        }
    }

    #[inline]
    fn confirm_read(
        &mut self,
        group: GroupId,
        read: Waiting,
        forwarder: Option<(NodeId, Term)>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let replica = self.replicas.get_mut(&group).expect("the caller has found it");
        if replica.is_confirmed_by(forwarder, cx) && replica.may_serve_reads(cx) {
            replica.read_at(replica.group.commit(), read, &mut self.scans, cx, turn);
        } else {
            replica.clients.add_read(read);
            self.reads.note_waiting(group);
        }
    }

    fn serve_hint(
        &mut self,
        group: GroupId,
        to: ReplyTo,
        hint: Hint,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let replica = self.replicas.get_mut(&group).expect("the caller has found it");
        let reply = match hint {
            Hint::SaveCursor(slots, key) => {
                let cursor = self.cursors.save(group, (slots, key), turn.next_number());
                self.cursors.trim(cx.config.memory.cursor_bytes());
                Reply::Shard(ShardReply::Cursor(cursor))
            }
            Hint::LoadCursor(cursor) => {
                Reply::Shard(ShardReply::Position(self.cursors.load(group, cursor)))
            }
            Hint::OfferHome(offer) => {
                let known = Box::new(self.homes.handle_offer(offer, cx));
                Reply::Shard(ShardReply::Home(replica.waiting.age_at(cx.now.instant), known))
            }
            Hint::Renew(id) => {
                replica.waiting.renew_reservation(id, cx);
                Reply::Absent
            }
            Hint::Release(id) => {
                self.release(group, id, cx, turn);
                Reply::Absent
            }
        };
        turn.answer(to, reply);
    }

    /// Whether this node leads the control group, and has applied the commands of earlier leaders.
    pub(crate) fn has_latest_control(&self) -> bool {
        self.replicas.get(&GroupId::CONTROL).is_some_and(|replica| {
            replica.is_leader() && replica.applied().term() == replica.group.term()
        })
    }

    /// Why a write cannot be accepted now.
    fn refusal_of_write(
        &self,
        group: GroupId,
        request: &Request,
        relief: Relief,
        cx: &Context,
    ) -> Option<Failure> {
        if !request.is_write() {
            return None;
        }
        let replica = self.replicas.get(&group)?;
        // Otherwise the moving slots of a damaged shard would have no owner.
        let aborts = request.migration_step().is_some_and(MigrationStep::aborts);
        let ends_write = ends_transaction(request) || request.is_session_step();
        let releases_locks = ends_write && !replica.is_diverged();
        if !(replica.accepts_writes() || aborts || releases_locks) {
            let detail = "the shard's replicas differ or are damaged and no majority agrees, so \
                          writes are refused: see `flotilla cluster status`";
            return Some(Failure::not_applied(FailureReason::Damaged, detail));
        }
        // Steps that end transactions release locks and memory.
        if request.keys().next().is_none() && !request.copies_rows() {
            return None;
        }
        let may_wait = replica.leader.as_ref().is_none_or(|leader| leader.expiry.expects_time(cx));
        if !may_wait && request.needs_time() && cx.agreed_time() == Timestamp(0) {
            let detail = "the shard's leader has not learned the time since its start, or since \
                          its clock has leapt: start the nodes that are down, or correct the \
                          clocks";
            return Some(Failure::not_applied(FailureReason::NoQuorum, detail));
        }
        if self.store.is_stuck(cx) {
            let detail = "the store of the shard's leader is damaged and accepts no writes: see \
                          `flotilla cluster status`";
            return Some(Failure::not_applied(FailureReason::Damaged, detail));
        }
        let lacks_room = if relief == Relief::Removal {
            self.store.disk.is_reserve_spent()
        } else {
            self.store.disk.is_low()
        };
        if self.store.disk.is_log_full() || (lacks_room && request.needs_room()) {
            return Some(Failure::not_applied(FailureReason::DiskFull, DISK_FULL));
        }
        if request.prepare().is_some()
            && self.budget.merges.refuses_prepare(replica, cx.now.instant)
        {
            return Some(Failure::not_applied(FailureReason::Overloaded, MERGE_BACKLOG));
        }
        self.budget.lack_of_memory(replica, request, &self.replicas, cx)
    }

    /// Answers clients whose time ran out.
    pub(super) fn expire_requests(&mut self, cx: &Context, turn: &mut Turn) {
        self.replicas.update_each(|replica| {
            replica.expire_searches(cx.now.instant, turn);
            replica.expire(&mut self.scans, cx, turn);
            replica.clients.has_pending()
        });
        self.reads.expire(cx, turn);
        self.scans.expire(cx.now.instant);
    }
}
