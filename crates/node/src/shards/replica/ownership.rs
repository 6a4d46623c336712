//! Which requests a replica serves while its slots change, and the pages that it serves to the
//! target of a migration.

use crate::shards::migration::slot_stats::SlotStats;
use crate::shards::replica::Replica;
use crate::shards::replica::clients::Waiting;
use crate::shards::replica::serving::Serving;
use crate::shards::watch::history::Budget;
use crate::turn::effect::{ReplyTo, StoreJob};
use crate::turn::{Context, FollowUp, Turn};
use flotilla_protocol::keyspace::even_range;
use flotilla_protocol::migration::{
    Copied, Migration, MigrationStep, Pace, Page, PageEnd, PageRequest, Phase,
};
use flotilla_protocol::ownership::Ownership;
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::transaction::{ShardRead, ShardReply};
use flotilla_protocol::watch::{
    ChangeKind, Filter, KeyChange, ListRequest, Listed, Position, Spaces, Watched,
};
use flotilla_state_machine::PageJob;
use flotilla_types::{GroupId, Instant, LimitFactor, Slots, planted_bug};
use std::time::Duration;

/// How long writes wait for a target that lags, and for prepared transactions in the first try of
/// a release.
const HOLD_TIME: Duration = Duration::from_millis(200);
/// Each failed release doubles that time, up to 6.4 s. By then, leaders have ended all locks.
const DOUBLINGS_MAX: u32 = 5;
/// How long requests wait for a release or an opening that was asked for.
const SWITCH_TIME_MAX: Duration = Duration::from_secs(5);
/// Changes must leave the history before it drops them, so a page has this many times more space
/// for them than for rows.
const CHANGES_FACTOR: usize = 8;
const CHANGES_MAX: usize = 50_000;
/// After this many pages in a row that did not have space for all changes, writes wait.
const FULL_PAGES_MAX: u32 = 4;

/// Lets requests for the moving slots wait in the lock queue. It only saves retries: the state
/// machine checks the slots again.
#[derive(Debug, Default)]
pub(crate) struct MigrationHold {
    until: Instant,
    full_pages: u32,
    /// Of the last page that was counted.
    serial: u64,
    /// Releases that locks have prevented.
    failed_releases: u32,
}

impl MigrationHold {
    /// A release has arrived. Returns how long it may wait for locks.
    pub(crate) fn begin_release(&mut self, now: Instant) -> Duration {
        let time = HOLD_TIME * (1 << self.failed_releases.min(DOUBLINGS_MAX));
        self.until = self.until.max(now + time);
        time
    }

    pub(crate) fn fail_release(&mut self) {
        self.until = Instant::ZERO;
        self.failed_releases = self.failed_releases.saturating_add(1);
    }

    pub(crate) fn waits_for_locks(&self) -> bool {
        self.failed_releases > 0
    }

    pub(crate) fn begin_switch(&mut self, now: Instant) {
        self.until = now + SWITCH_TIME_MAX;
    }

    fn note_page(&mut self, serial: u64, is_full: bool, now: Instant) {
        // The target has not loaded the last page, perhaps because its disk is full. Then it does
        // not help if writes wait.
        if std::mem::replace(&mut self.serial, serial) == serial {
            return;
        }
        if is_full {
            self.full_pages += 1;
        } else if self.full_pages > 0 {
            *self =
                MigrationHold { failed_releases: self.failed_releases, ..MigrationHold::default() };
        }
        if self.full_pages >= FULL_PAGES_MAX {
            self.until = self.until.max(now + HOLD_TIME);
        }
    }
}

impl Replica {
    pub(crate) fn ownership(&self) -> &Ownership {
        &self.ownership
    }

    /// Requests for the moving slots wait until the shard opens them.
    pub(crate) fn begin_switch(&mut self, now: Instant) {
        self.hold.begin_switch(now);
    }

    pub(crate) fn release_waits_for_locks(&self) -> bool {
        self.hold.waits_for_locks()
    }

    /// Returns whether the slots have changed.
    pub(crate) fn set_ownership(&mut self, ownership: Ownership, turn: &mut Turn) -> bool {
        let before = std::mem::replace(&mut self.ownership, ownership);
        if before.serial != self.ownership.serial && self.ownership.has_finished() {
            turn.follow_ups.push(FollowUp::ReportSoon);
        }
        let has_changed = before.slots != self.ownership.slots;
        if has_changed {
            self.hold = MigrationHold::default();
            self.slot_stats = SlotStats::default();
        }
        has_changed
    }

    pub(crate) fn slots(&self, cx: &Context) -> Slots {
        owned_slots(self.key.group, &self.ownership, cx)
    }

    pub(crate) fn limit_factor(&self, cx: &Context) -> LimitFactor {
        LimitFactor::of(self.slots(cx))
    }

    /// The factor with which the replicas apply the next entry.
    pub(crate) fn entry_limit_factor(&self, cx: &Context) -> LimitFactor {
        self.applied().idempotency().limit_factor(self.limit_factor(cx))
    }
}

/// Requests for new slots can arrive before the replica has begun its first migration.
fn owned_slots(group: GroupId, ownership: &Ownership, cx: &Context) -> Slots {
    let initial = || Some(even_range(group.shard()?.0, cx.control.shards_min));
    ownership.slots.or_else(initial).unwrap_or_default()
}

impl Serving<'_> {
    pub(crate) fn slots(&self, cx: &Context) -> Slots {
        owned_slots(self.key.group, self.ownership, cx)
    }

    pub(crate) fn limit_factor(&self, cx: &Context) -> LimitFactor {
        LimitFactor::of(self.slots(cx))
    }

    pub(crate) fn has_slots_of(&self, request: &Request, cx: &Context) -> bool {
        let own = self.slots(cx);
        match request.shard_read() {
            Some(ShardRead::Counts(slots)) => own == *slots,
            Some(ShardRead::Deadlines(request)) => own.covers(request.slots),
            Some(ShardRead::Search(read)) => {
                read.scope().is_none_or(|scope| own.covers(scope.slots))
            }
            Some(ShardRead::State(slots) | ShardRead::List(ListRequest { slots, .. })) => {
                own.covers(*slots)
            }
            _ => {
                planted_bug!(cx, SlotsNotChecked, {
                    if request.is_write() {
                        return true;
                    }
                });
                request.keys().all(|key| own.has_key(key))
            }
        }
    }

    pub(crate) fn is_held(&self, waiting: &Waiting, cx: &Context) -> bool {
        self.is_held_by_search(waiting) || self.is_held_by_migration(waiting, cx)
    }

    fn is_held_by_migration(&self, waiting: &Waiting, cx: &Context) -> bool {
        if cx.now.instant >= self.hold.until {
            return false;
        }
        let Some(Migration { slots, .. }) = self.ownership.pending() else { return false };
        let Waiting::Request(_, request) = waiting else { return false };
        let is_read_of_source =
            self.ownership.covers(slots) && !request.is_write() && !request.is_reservation();
        !is_read_of_source && request.keys().any(|key| slots.has_key(key))
    }

    /// The slots that the request would release.
    pub(crate) fn released_by(&self, request: &Request) -> Option<Slots> {
        match (&self.ownership.phase, request.migration_step()?) {
            (
                Phase::Sending(migration),
                MigrationStep::Release { number, .. }
                | MigrationStep::CheckedRelease { number, .. },
            ) if migration.number == *number => Some(migration.slots),
            _ => None,
        }
    }

    pub(crate) fn read_page(
        &mut self,
        to: ReplyTo,
        request: &PageRequest,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let own = &self.ownership;
        let PageRequest { serial, phase, bytes_max } = request.clone();
        let empty_page = |end| {
            let page = Page { serial, changes: Vec::new(), results: Vec::new(), end };
            Reply::Shard(ShardReply::Page(Box::new(page)))
        };
        // A copy could take long, or fail on a full or damaged disk. But a source that restarted
        // empty has nothing to serve.
        let wants_slots_back = if own.is_recovered {
            own.last_change != Position(0)
        } else {
            matches!(phase, Phase::Aborted(_))
        };
        let job = match phase {
            Phase::Cleaning(after) => Some(PageJob::Clean { serial, after, bytes_max }),
            Phase::Receiving(migration, _) | Phase::Aborted(migration)
                if own.released == migration.number && wants_slots_back =>
            {
                return turn.answer(to, empty_page(PageEnd::Abort(self.history.end())));
            }
            Phase::Aborted(_) => {
                let detail = "the target of the migration is damaged";
                return turn.refuse(to, FailureReason::Damaged, detail);
            }
            Phase::Receiving(migration, copied)
                if own.phase == Phase::Sending(migration) || own.released == migration.number =>
            {
                self.copy_job(request, migration, copied, cx)
            }
            _ => return turn.answer(to, Reply::Failed(Failure::migrating())),
        };
        let Some(job) = job else { return turn.answer(to, empty_page(PageEnd::Restart)) };
        turn.effects.store.push(StoreJob::ReadPage { to, replica: self.key, job: Box::new(job) });
    }

    /// `None` if the history lacks changes.
    fn copy_job(
        &mut self,
        request: &PageRequest,
        migration: Migration,
        mut copied: Copied,
        cx: &Context,
    ) -> Option<PageJob> {
        let page_bytes = cx.config.snapshot_chunk_bytes;
        let is_released = self.ownership.released == migration.number;
        let needs_history = copied.listed != Listed::None
            && self.ownership.has_changes_after(copied.position, migration);
        let after = if needs_history { copied.position } else { self.history.end() };
        let mut budget = Budget { bytes: CHANGES_FACTOR * page_bytes, changes: CHANGES_MAX };
        let filter = Filter::all(Spaces::All);
        let read = self.history.read(migration.slots, after, &filter, true, &mut budget);
        let Watched::Changes { changes, end, has_more, .. } = read else { return None };
        copied.position = end;
        let (changes, unlisted): (Vec<_>, Vec<_>) = changes
            .into_iter()
            .map(|(_, change)| change)
            .partition(|change| copied.listed.contains(&change.key));
        let is_full = has_more || budget.bytes == 0;
        self.hold.note_page(request.serial, is_full, cx.now.instant);
        let pace = match copied.listed {
            _ if is_full || is_released => Pace::Urgent,
            Listed::All => Pace::CaughtUp {
                growth: self.ownership.foreign,
                voters: self.group.membership().voters.len() as u32,
            },
            _ => Pace::Steady,
        };
        // The list must be faster than new keys of the moving slots arrive.
        let created: usize = unlisted
            .iter()
            .filter(|change| change.kind == ChangeKind::Create)
            .map(KeyChange::bytes)
            .sum();
        let bytes_max = match changes.iter().map(KeyChange::bytes).sum::<usize>() {
            // Two of the largest values do not fit into a message.
            bytes if bytes > 2 * CHANGES_FACTOR * page_bytes => 0,
            _ if is_released => CHANGES_FACTOR * page_bytes,
            _ => (request.bytes_max as usize + 4 * created).min(2 * CHANGES_FACTOR * page_bytes),
        };
        let mut may_open = is_released && !has_more;
        planted_bug!(cx, OpenWithoutRelease, may_open = !has_more);
        Some(PageJob::Copy {
            serial: request.serial,
            slots: migration.slots,
            changes,
            copied,
            pace,
            may_open,
            bytes_max: bytes_max as u32,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_wait_only_for_a_target_that_makes_progress() {
        let mut hold = MigrationHold::default();
        for second in 1..10 {
            let now = Instant::ZERO + Duration::from_secs(second);
            hold.note_page(second.min(6), true, now);
            assert_eq!(now < hold.until, (4..=6).contains(&second), "page {second}");
        }
    }
}
