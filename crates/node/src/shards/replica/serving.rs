//! The parts of a replica that a request uses once it may run.

use super::Replica;
use crate::shards::databases::limiter::Limiter;
use crate::shards::replica::applied::Applied;
use crate::shards::replica::clients::Clients;
use crate::shards::replica::ownership::Hold;
use crate::shards::replica::waiting::WaitingRequests;
use crate::shards::replica::waiting::locks::Locks;
use crate::shards::replication::catch_up::CatchUp;
use crate::shards::requests::expiry::Expiry;
use crate::shards::requests::scan::ScanParts;
use crate::shards::watch::history::History;
use crate::time::leader_clock::LeaderClock;
use crate::turn::effect::{ReadJob, ReplyTo, StoreJob, Waiter};
use crate::turn::{Context, Turn};
use flotilla_consensus::{Group, RaftRole};
use flotilla_protocol::counts::Size;
use flotilla_protocol::migration::Phase;
use flotilla_protocol::ownership::Ownership;
use flotilla_protocol::request::Reply;
use flotilla_protocol::restore::ShardState;
use flotilla_protocol::transaction::{ShardRead, ShardReply};
use flotilla_state_machine::PageJob;
use flotilla_storage::store::layout::RowPrefix;
use flotilla_types::{Key, ReplicaKey};
use std::sync::Arc;

/// Borrows them apart from the [`WaitingRequests`], which decide when that is.
pub(super) struct Serving<'a> {
    pub(super) key: ReplicaKey,
    pub(super) row_prefix: RowPrefix,
    pub(super) group: &'a Group,
    pub(super) applied: &'a Applied,
    pub(super) ownership: &'a Ownership,
    pub(super) history: &'a History,
    pub(super) leader_clock: &'a LeaderClock,
    /// Set while the replica leads.
    pub(super) expiry: Option<&'a Expiry>,
    pub(super) hold: &'a mut Hold,
    pub(super) catch_up: Option<&'a mut CatchUp>,
    pub(super) limiters: &'a mut [Limiter],
    pub(super) clients: &'a mut Clients,
    pub(super) scans: &'a mut ScanParts,
}

impl Replica {
    pub(super) fn split<'a>(
        &'a mut self,
        scans: &'a mut ScanParts,
    ) -> (&'a mut WaitingRequests, Serving<'a>) {
        let shard = Serving {
            key: self.key,
            row_prefix: self.row_prefix,
            group: &self.group,
            applied: &self.applied,
            ownership: &self.ownership,
            history: &self.history,
            leader_clock: &self.leader_clock,
            expiry: self.leader.as_ref().map(|leader| &leader.expiry),
            hold: &mut self.hold,
            catch_up: self.catch_up.as_mut(),
            limiters: &mut self.limiters,
            clients: &mut self.clients,
            scans,
        };
        (&mut self.waiting, shard)
    }
}

impl Serving<'_> {
    pub(super) fn is_leader(&self) -> bool {
        self.group.role() == RaftRole::Leader
    }

    pub(super) fn read_job(&self, waiter: Waiter, key: Key) -> ReadJob {
        ReadJob {
            to: waiter.to,
            replica: self.key,
            row_prefix: self.row_prefix,
            key,
            batch: None,
            clock: self.applied.clock(),
            lag_ms: None,
            expires: waiter.expires,
        }
    }

    /// Serves a confirmed get.
    pub(super) fn get(&self, waiter: Waiter, key: Key, turn: &mut Turn) {
        self.begin_read(self.read_job(waiter, key), turn);
    }

    pub(super) fn get_batch(&self, waiter: Waiter, keys: Arc<[Key]>, turn: &mut Turn) {
        let first = self.read_job(waiter, keys[0].clone());
        self.begin_read(ReadJob { batch: Some(keys), ..first }, turn);
    }

    fn begin_read(&self, mut job: ReadJob, turn: &mut Turn) {
        if self.applied.index() < self.group.commit() {
            let passed = self.clients.time_passed_by(job.keys(), self.applied.index(), self.group);
            job.clock = job.clock.max(passed);
        }
        turn.effects.reads.push(job);
    }

    /// The caller serves reservations and the state, because they depend on the locks.
    pub(super) fn read_shard(
        &mut self,
        to: ReplyTo,
        read: Arc<ShardRead>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let replica = self.key;
        let page = |job| StoreJob::ReadPage { to, replica, job: Box::new(job) };
        let jobs = &mut turn.effects.store;
        match &*read {
            ShardRead::Part { .. } => {
                jobs.push(StoreJob::ReadPart { to, replica, read, now: self.time(cx) })
            }
            ShardRead::List(request) => jobs.push(page(PageJob::List(request.clone()))),
            ShardRead::Deadlines(request) => jobs.push(page(PageJob::Deadlines(request.clone()))),
            ShardRead::Sizes(after) => jobs.push(page(PageJob::Sizes(after.clone()))),
            ShardRead::Page(request) => self.read_page(to, request, cx, turn),
            _ if self.ownership.is_recovered => {
                turn.answer(to, Reply::Shard(ShardReply::Uncounted))
            }
            ShardRead::Counts(_) => {
                let counts = Box::new(self.own_size().by_database());
                turn.answer(to, Reply::Shard(ShardReply::Counts(counts)))
            }
            _ => turn.answer(to, Reply::Shard(ShardReply::Count(self.own_size().by_database()[0]))),
        }
    }

    pub(super) fn state(&self, locks: &Locks) -> Box<ShardState> {
        Box::new(ShardState {
            position: self.history.end(),
            oldest: self.history.start(),
            clock: self.history.clock(),
            marks: self.history.marks().to_vec(),
            keys: self.own_size().key_count(),
            has_locks: locks.holder_count() > 0,
            is_migrating: self.ownership.phase != Phase::Idle,
            is_uncounted: self.ownership.is_recovered,
            restore: self.applied.restore(),
        })
    }

    /// Without foreign rows.
    fn own_size(&self) -> Size {
        self.applied.size().minus(self.ownership.foreign_size())
    }
}
