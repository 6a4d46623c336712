//! The parts of a replica that a request uses once it may run.

use super::Replica;
use crate::shards::databases::limiter::Limiter;
use crate::shards::indexes::pace::Indexer;
use crate::shards::replica::applied::Applied;
use crate::shards::replica::clients::Clients;
use crate::shards::replica::kinds::{Query, ReadRequest};
use crate::shards::replica::ownership::MigrationHold;
use crate::shards::replica::waiting::WaitingRequests;
use crate::shards::replica::waiting::locks::Locks;
use crate::shards::replication::catch_up::CatchUp;
use crate::shards::requests::expiry::Expiry;
use crate::shards::requests::scan::ScanParts;
use crate::shards::search::Searches;
use crate::shards::watch::history::History;
use crate::time::leader_clock::LeaderClock;
use crate::turn::effect::{BatchRead, ReadJob, StoreJob, Waiter};
use crate::turn::{Context, Turn};
use flotilla_consensus::{Group, RaftRole};
use flotilla_protocol::counts::Size;
use flotilla_protocol::migration::Phase;
use flotilla_protocol::ownership::Ownership;
use flotilla_protocol::request::Reply;
use flotilla_protocol::restore::ShardState;
use flotilla_protocol::transaction::ShardReply;
use flotilla_storage::store::layout::RowPrefix;
use flotilla_types::index::Indexes;
use flotilla_types::{Key, ReplicaKey};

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
    pub(super) searches: Option<&'a mut Searches>,
    /// `None` also without indexes.
    pub(super) indexer: Option<&'a mut Indexer>,
    pub(super) indexes: &'a Indexes,
    pub(super) hold: &'a mut MigrationHold,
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
        let (expiry, searches, indexer) = match &mut self.leader {
            Some(own) => (Some(&own.expiry), Some(&mut own.searches), Some(&mut own.indexer)),
            None => (None, None, None),
        };
        let shard = Serving {
            key: self.key,
            row_prefix: self.row_prefix,
            group: &self.group,
            applied: &self.applied,
            ownership: &self.ownership,
            history: &self.history,
            leader_clock: &self.leader_clock,
            expiry,
            searches,
            indexer: indexer.filter(|_| !self.indexes.is_empty()),
            indexes: &self.indexes,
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

    fn begin_read(&self, mut job: ReadJob, turn: &mut Turn) {
        if self.applied.index() < self.group.commit() {
            let passed = self.clients.time_passed_by(job.keys(), self.applied.index(), self.group);
            job.clock = job.clock.max(passed);
        }
        turn.effects.reads.push(job);
    }

    /// Serves a read that has passed the locks.
    #[inline]
    pub(super) fn read(
        &mut self,
        waiter: Waiter,
        read: ReadRequest,
        locks: &Locks,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let (to, replica) = (waiter.to, self.key);
        match read.into_query() {
            Query::Get(key) => self.begin_read(self.read_job(waiter, key), turn),
            Query::Batch(keys) => {
                let first = self.read_job(waiter, keys[0].clone());
                let locks = if self.is_leader() {
                    locks.epoch().check_as_leader((self.group.last_index(), self.group.term()))
                } else {
                    locks.epoch().check_as_follower((self.applied.index(), self.applied.term()))
                };
                self.begin_read(ReadJob { batch: Some(BatchRead { keys, locks }), ..first }, turn);
            }
            Query::Part(read) => turn.effects.store.push(StoreJob::ReadPart {
                to,
                replica,
                read,
                now: self.time(cx),
            }),
            Query::Rows(job) => turn.effects.store.push(StoreJob::ReadPage { to, replica, job }),
            Query::MigrationPage(request) => {
                if !self.indexes.is_empty() {
                    crate::shards::indexes::announce_indexes(&request, cx, turn);
                }
                self.read_page(to, &request, cx, turn)
            }
            Query::SearchRound(read) => self.run_search_round(waiter, read, cx, turn),
            Query::State => turn.answer(to, Reply::Shard(ShardReply::State(self.state(locks)))),
            Query::Counts if self.ownership.is_recovered => {
                turn.answer(to, Reply::Shard(ShardReply::Uncounted))
            }
            Query::Counts => {
                let counts = Box::new(self.own_size().by_database());
                turn.answer(to, Reply::Shard(ShardReply::Counts(counts)))
            }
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
