//! Slows the writes of a shard whose replica cannot catch up with them (decision 32).
//!
//! The Raft log keeps a limited number of bytes. If clients write more during a snapshot, the
//! replica needs another one, and so on. From the second snapshot on, writes therefore need credit,
//! which the replica earns with its progress. The same holds if a new one lags for long after its
//! snapshot. A sick or degraded voter never slows writes, nor does a replica without progress.

use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::shards::replica::waiting::Wake;
use crate::shards::requests::scan::ScanParts;
use crate::shards::snapshot::sender::Transfers;
use crate::turn::effect::Notice;
use crate::turn::{Context, Fitness, Turn};
use flotilla_consensus::ENTRY_OVERHEAD;
use flotilla_protocol::request::Request;
use flotilla_state_machine::ROW_OVERHEAD;
use flotilla_types::{Instant, LogIndex, ReplicaId};
use std::time::Duration;

/// A replica that lags for this long after its snapshot slows the writes.
const LAG_TIME_MAX: Duration = Duration::from_secs(10);
/// Writes do not wait for a replica that has made no progress for this long.
const STALLED_AFTER: Duration = Duration::from_secs(2);
/// Writes get this much credit however slow the replica is.
const BYTES_PER_MS_MIN: u64 = 64;

/// A leader's view of a voter that needs a snapshot, or of a future voter that lags.
#[derive(Debug)]
pub(crate) struct CatchUp {
    member: ReplicaId,
    /// As of the last tick.
    last: Reading,
    progress_at: Instant,
    /// When it last needed a snapshot.
    snapshot_at: Instant,
    /// Snapshots after which it still lacked purged entries.
    wasted_snapshots: u32,
    /// The bytes that clients may write. `None`: there is no limit.
    credit: Option<i64>,
}

#[derive(Clone, Copy, Debug)]
struct Reading {
    at: Instant,
    matched: LogIndex,
    needs_snapshot: bool,
    /// Sent by the transfer in progress.
    snapshot_bytes: u64,
}

/// Steps that end transactions or move slots have no keys, and never wait.
fn needs_credit(request: &Request) -> bool {
    request.is_write() && request.keys().next().is_some()
}

impl CatchUp {
    fn new(member: ReplicaId, last: Reading) -> CatchUp {
        CatchUp {
            member,
            last,
            progress_at: last.at,
            snapshot_at: last.at,
            wasted_snapshots: 0,
            credit: None,
        }
    }

    pub(crate) fn delays(&self, request: &Request, cx: &Context) -> bool {
        let Some(credit) = self.credit else { return false };
        // A backup needs a moment without writes and locks, and a prepare has locks elsewhere.
        let must_wait = if cx.is_paused() { request.prepare().is_none() } else { credit <= 0 };
        must_wait && needs_credit(request)
    }

    pub(crate) fn charge(&mut self, request: &Request) {
        if let Some(credit) = &mut self.credit
            && needs_credit(request)
        {
            *credit = credit.saturating_sub_unsigned((request.bytes() + ENTRY_OVERHEAD) as u64);
        }
    }

    fn update(&mut self, reading: Reading, leader: &Replica, kept_bytes_max: usize) {
        let now = reading.at;
        let last = std::mem::replace(&mut self.last, reading);
        let sent_bytes = reading.snapshot_bytes.saturating_sub(last.snapshot_bytes);
        let has_advanced = reading.matched > last.matched;
        if sent_bytes > 0 || has_advanced {
            self.progress_at = now;
        }
        let is_voter = leader.group.membership().voters.contains_key(&self.member);

        if reading.needs_snapshot {
            self.snapshot_at = now;
            let had_data = reading.matched > LogIndex(0);
            if had_data && (has_advanced || !last.needs_snapshot) {
                self.wasted_snapshots += 1;
            }
        }

        let is_outrun =
            self.wasted_snapshots > 0 || (!is_voter && now - self.snapshot_at >= LAG_TIME_MAX);
        if !is_outrun || now - self.progress_at >= STALLED_AFTER {
            self.credit = None;
            return;
        }
        let earned = if last.needs_snapshot {
            // A whole snapshot earns a part of what the log keeps. Other shards need the log too,
            // so each further try earns half as much.
            let budget = (kept_bytes_max as u64 / 2).unbounded_shr(self.wasted_snapshots);
            sent_bytes.saturating_mul(budget) / leader.snapshot_bytes().max(1)
        } else {
            leader.group.bytes_between(last.matched, reading.matched) as u64 / 2
        };
        let least = BYTES_PER_MS_MIN * (now - last.at).as_millis() as u64;
        self.credit = Some(self.credit.unwrap_or(0).saturating_add_unsigned(earned.max(least)));
    }
}

impl Replica {
    /// An estimate.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.applied().bytes() + self.applied().keys() * ROW_OVERHEAD
    }

    /// `known` was the result of the last tick.
    fn lagging_member(&self, known: Option<ReplicaId>, cx: &Context) -> Option<ReplicaId> {
        if !self.is_leader() {
            return None;
        }
        let is_desired = |id: ReplicaId| {
            let record = cx.control.groups.get(&self.key().group);
            record.is_some_and(|record| record.voters.iter().any(|voter| voter.replica == id))
        };
        let is_copied =
            |id| known == Some(id) || self.group.progress(id).is_some_and(|one| one.in_snapshot);
        let is_healthy = |node| {
            let is_sick = cx.control.verdicts.of(node).is_some_and(|verdict| verdict.is_sick());
            !is_sick && cx.fitness(node) > Fitness::Unfit
        };
        let members = self.group.membership();
        let voters =
            members.voters.iter().filter(|(id, node)| is_copied(**id) && is_healthy(**node));
        let mut ids = members.learners.iter().chain(voters).map(|(id, _)| *id);
        ids.find(|id| is_desired(*id) && !self.group.is_caught_up(*id))
    }

    fn is_slowed(&self) -> bool {
        self.catch_up.as_ref().is_some_and(|catch_up| catch_up.credit.is_some())
    }
}

/// Call this with each tick.
pub(crate) fn pace_writes(
    replicas: &mut Replicas,
    transfers: &Transfers,
    kept_bytes_max: usize,
    scans: &mut ScanParts,
    cx: &Context,
    turn: &mut Turn,
) {
    replicas.update_each(|replica| {
        let was_slowed = replica.is_slowed();
        let known = replica.catch_up.take();
        if let Some(member) = replica.lagging_member(known.as_ref().map(|known| known.member), cx)
            && let Some(progress) = replica.group.progress(member)
        {
            let reading = Reading {
                at: cx.now.instant,
                matched: progress.matched,
                needs_snapshot: progress.in_snapshot || progress.needs_snapshot,
                snapshot_bytes: transfers.bytes_sent(replica.key().group, member),
            };
            let known = known.filter(|known| known.member == member);
            let mut catch_up = known.unwrap_or_else(|| CatchUp::new(member, reading));
            catch_up.update(reading, replica, kept_bytes_max);
            replica.catch_up = Some(catch_up);
        }
        if was_slowed {
            replica.wake(Wake::Credit, scans, cx, turn);
        } else if replica.is_slowed() {
            let line = "writes are slowed until a replica has caught up: `flotilla \
                        cluster rebalance limit` sets the speed of its snapshot";
            turn.notify(Notice::warning(line).of_group(replica.key().group));
        }
        was_slowed
    });
}
