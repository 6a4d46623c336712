//! What waits for the indexer of a shard. Nothing does unless it makes progress.

use crate::shards::replica::Replica;
use flotilla_protocol::request::Request;
use flotilla_types::index::{IndexStage, IndexUpdate, Indexes, KEY_COST, LAG_COST_MAX, ShardIndex};
use flotilla_types::{DatabaseSet, Edit, Instant, LogIndex, Mutation};
use std::mem;
use std::time::Duration;

/// After a step that has failed, or found nothing that it may do.
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// New slots open once the lag is this low.
const OPENING_LAG_COST: u64 = LAG_COST_MAX / 8;
/// New slots open without their rows if those have come no closer for this long.
const OPENING_PATIENCE: Duration = Duration::from_secs(5);
/// The status names the indexes with work if no step has succeeded for this long.
const STALL_TIME_MAX: Duration = Duration::from_secs(10);
/// Each index of a key costs the apply thread a mark. Keys with at least this many take turns.
const CROWD_INDEXES_MIN: usize = 8;
/// The marks of such keys that are not applied yet: some milliseconds of that thread.
const CROWD_MARKS_MAX: usize = 16_000;
/// They count no longer than this, because their writes may never reach the log.
const CROWD_TIME_MAX: Duration = Duration::from_secs(1);

/// Part of the state of a leader.
#[derive(Debug, Default)]
pub(crate) struct Indexer {
    /// Whether a review has given the shard all its indexes.
    pub(super) review: Review,
    /// Whether its last step has found nothing to do, not even a merge.
    pub(super) is_settled: bool,
    next_at: Instant,
    /// The cost of the lag at which writers wait.
    lag_max: Option<u64>,
    /// No writer waits for the indexes of other databases.
    pub(super) within_quota: DatabaseSet,
    /// The first of the steps that have all failed.
    stalled_at: Option<Instant>,
    crowd: Crowd,
    /// As of the last step.
    seen: Indexes,
    /// The least work that was left before the opening of new slots, and since when.
    least_backlog: Option<(Backlog, Instant)>,
}

/// The admitted writes of keys with many indexes.
#[derive(Debug, Default)]
struct Crowd {
    marks: usize,
    /// It probably has the last of them.
    entry: LogIndex,
    until: Instant,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Review {
    /// The node knows of no index.
    #[default]
    Needless,
    Due,
    Done,
}

/// A lower one is closer to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Backlog {
    awaits_review: bool,
    backfills: usize,
    /// Minus the keys that they have passed.
    backfill_keys: i64,
    lag_cost: u64,
}

impl Indexer {
    #[cold]
    pub(crate) fn delays(&self, request: &Request, indexes: &Indexes, now: Instant) -> bool {
        let is_crowded = self.crowd.marks > CROWD_MARKS_MAX && now < self.crowd.until;
        self.lag_max.is_some_and(|max| adds_to_lag(request, self.growing(indexes), max))
            || is_crowded && request.has_mutation(|write| crowd_marks(write, indexes) > 0)
    }

    /// Call this for each request that runs. `next` is the index of the next entry.
    #[cold]
    pub(crate) fn note_request(
        &mut self,
        request: &Request,
        indexes: &Indexes,
        next: LogIndex,
        now: Instant,
    ) {
        let marks: usize = request.mutations().map(|write| crowd_marks(write, indexes)).sum();
        if marks > 0 {
            let earlier = if now < self.crowd.until { self.crowd.marks } else { 0 };
            self.crowd = Crowd { marks: earlier + marks, entry: next, until: now + CROWD_TIME_MAX };
        }
    }

    /// Returns whether writers may have waited for these entries.
    #[inline]
    pub(super) fn note_applied(&mut self, index: LogIndex) -> bool {
        index >= self.crowd.entry && mem::take(&mut self.crowd.marks) > CROWD_MARKS_MAX
    }

    fn growing<'a>(
        &self,
        indexes: &'a Indexes,
    ) -> impl Iterator<Item = (u32, &'a ShardIndex)> + use<'a> {
        let databases = self.within_quota;
        indexes.live().filter(move |(_, index)| databases.contains(index.scope.database))
    }

    fn highest_lag(&self, indexes: &Indexes) -> u64 {
        self.growing(indexes).map(|(_, index)| index.lag().cost()).max().unwrap_or(0)
    }

    pub(super) fn is_stuck(&self, now: Instant) -> bool {
        self.stalled_at.is_some_and(|since| now >= since + STALL_TIME_MAX)
    }

    pub(super) fn next_at(&self) -> Instant {
        self.next_at
    }

    /// A backlog does not stop the writers: they get half of what the indexer removes.
    /// Nothing slows deletes and expiry, so their marks raise the limit.
    pub(super) fn note_progress(&mut self, removed_cost: u64, indexes: &Indexes, now: Instant) {
        let seen = mem::replace(&mut self.seen, indexes.clone());
        let slowest = self.growing(indexes).max_by_key(|(_, index)| index.lag().cost());
        let new_marks = slowest
            .and_then(|(number, now)| Some(now.state.marked.since(seen.get(number)?.state.marked)));
        let new_removals = new_marks.map_or(0, |marks| marks.removals);
        let above_lag = self.highest_lag(indexes) + LAG_COST_MAX / 2;
        let lowered = self.lag_max.map_or(above_lag, |max| {
            (max + new_removals * KEY_COST).saturating_sub(removed_cost / 2)
        });
        self.lag_max = Some(lowered.min(above_lag).max(LAG_COST_MAX));
        self.stalled_at = None;
        self.next_at = now;
    }

    /// Some marks must stay for now.
    pub(super) fn note_partial_progress(&mut self, now: Instant) {
        self.lag_max = None;
        self.stalled_at = None;
        self.next_at = now;
    }

    pub(super) fn note_idle(&mut self) {
        self.stalled_at = None;
    }

    pub(super) fn note_stalled(&mut self, now: Instant) {
        self.stalled_at.get_or_insert(now);
        self.lag_max = None;
        self.next_at = now + RETRY_PAUSE;
    }
}

/// Whether it stores a hash or a document.
fn stores(write: &Mutation) -> bool {
    write.as_edit().and_then(Edit::lifetime).is_some()
}

/// Whether the request stores a key of an index that lags by more than `cost_max`.
fn adds_to_lag<'a>(
    request: &Request,
    indexes: impl Iterator<Item = (u32, &'a ShardIndex)>,
    cost_max: u64,
) -> bool {
    let mut lagging = indexes.filter(|(_, index)| index.lag().cost() > cost_max);
    lagging
        .any(|(_, index)| request.has_mutation(|one| stores(one) && index.scope.has_key(&one.key)))
}

/// Zero unless it stores a key with many indexes.
fn crowd_marks(write: &Mutation, indexes: &Indexes) -> usize {
    if !stores(write) {
        return 0;
    }
    let marks = indexes.live().filter(|(_, index)| index.scope.has_key(&write.key)).count();
    if marks >= CROWD_INDEXES_MIN { marks } else { 0 }
}

/// The most for any one index.
pub(super) fn lag_removed_by(updates: &[IndexUpdate], indexes: &Indexes) -> u64 {
    let removed = |update: &IndexUpdate| {
        let done = indexes.get(update.number)?.state.progress.done;
        Some(update.progress.as_ref()?.done.since(done).cost())
    };
    updates.iter().filter_map(removed).max().unwrap_or(0)
}

impl Replica {
    /// Whether the target of a migration should get more rows before it opens its new slots.
    /// Without them, large searches would time out.
    pub(in crate::shards) fn awaits_index_rows(&mut self, now: Instant) -> bool {
        let indexes = self.indexes().clone();
        let Some(leader) = &mut self.leader else { return false };
        let indexer = &mut leader.indexer;
        let mut backlog = Backlog {
            awaits_review: indexer.review == Review::Due,
            backfills: 0,
            backfill_keys: 0,
            lag_cost: indexer.highest_lag(&indexes),
        };
        for (_, index) in indexer.growing(&indexes) {
            if let IndexStage::Backfill { keys, .. } = index.state.progress.stage {
                backlog.backfills += 1;
                backlog.backfill_keys -= keys as i64;
            }
        }
        if !backlog.awaits_review && backlog.backfills == 0 && backlog.lag_cost <= OPENING_LAG_COST
        {
            indexer.least_backlog = None;
            return false;
        }
        // An old record belongs to an earlier migration.
        let least = indexer.least_backlog.filter(|(least, since)| {
            *least <= backlog && now < *since + OPENING_PATIENCE.saturating_mul(4)
        });
        let (_, since) = *indexer.least_backlog.insert(least.unwrap_or((backlog, now)));
        now < since + OPENING_PATIENCE
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::context;
    use flotilla_types::index::{IndexId, IndexScope, IndexState, MarkCount, ShardIndex};
    use flotilla_types::{Key, Lifetime, Space, Tag, ValueType};
    use std::sync::Arc;

    fn lagging_by(bytes: u64) -> Indexes {
        with_marks(MarkCount { bytes, ..MarkCount::default() }, MarkCount::default())
    }

    fn with_marks(marked: MarkCount, done: MarkCount) -> Indexes {
        let scope = IndexScope {
            id: IndexId(1),
            term_rules: 1,
            database: Space::DEFAULT,
            name: "docs".into(),
            has_documents: true,
            prefixes: vec!["doc:".into()],
        };
        let mut state = IndexState { marked, ..Default::default() };
        state.progress.done = done;
        state.progress.stage = IndexStage::Complete;
        let mut indexes = Indexes::default();
        indexes.insert(1, ShardIndex { scope: Arc::new(scope), state });
        indexes
    }

    #[test]
    fn only_writers_of_a_lagging_index_wait_and_deletes_pass() {
        let key = |name: &'static str| Key::new(name).unwrap();
        let document = || Edit::store(Tag::of(ValueType::Json), &[], &"{}".into(), Lifetime::Clear);
        let waits =
            |mutation, lag| adds_to_lag(&Request::Write(mutation), lagging_by(lag).live(), 100);
        assert!(waits(Mutation::edit(key("doc:1"), document()), 101));
        assert!(!waits(Mutation::edit(key("doc:1"), document()), 100));
        assert!(!waits(Mutation::edit(key("other"), document()), 101));
        assert!(!waits(Mutation::new(key("doc:1"), flotilla_types::Change::Delete), 101));
        assert!(!waits(Mutation::put(key("doc:1"), "a string"), 101));
    }

    #[test]
    fn writers_continue_while_a_large_backlog_shrinks_to_the_usual_limit() {
        const STEP: u64 = 1 << 20;
        let mut indexer = Indexer::default();
        let mut lag = 100 * LAG_COST_MAX;
        for _ in 0..2_000 {
            lag -= STEP;
            indexer.note_progress(STEP, &lagging_by(lag), Instant::ZERO);
            let room = indexer.lag_max.unwrap() - lag;
            assert!(room >= STEP / 2);
            lag += room;
        }
        assert_eq!(lag, LAG_COST_MAX);
        indexer.note_stalled(Instant::ZERO);
        assert_eq!(indexer.lag_max, None);
    }

    #[test]
    fn writers_continue_while_many_keys_expire() {
        let removals = |keys| MarkCount { keys, bytes: 0, removals: keys };
        let mut indexer = Indexer::default();
        indexer.note_progress(0, &lagging_by(0), Instant::ZERO);
        for step in 1..100 {
            let indexes = with_marks(removals(50_000 * step.min(20)), removals(2_000 * step));
            indexer.note_progress(2_000 * KEY_COST, &indexes, Instant::ZERO);
            assert!(indexer.lag_max.unwrap() > indexer.highest_lag(&indexes), "{step}");
        }
    }

    #[test]
    fn deletes_in_one_index_give_no_room_to_the_writers_of_another() {
        let mut indexer = Indexer::default();
        for step in 0..100 {
            let marks = MarkCount { keys: 50_000 * step, bytes: 0, removals: 50_000 * step };
            let emptied = with_marks(marks, marks).get(1).unwrap().clone();
            let mut indexes = lagging_by(indexer.lag_max.unwrap_or(0));
            indexes.insert(2, emptied);
            indexer.note_progress(1_000, &indexes, Instant::ZERO);
            assert_eq!(indexer.lag_max, Some(LAG_COST_MAX));
        }
    }

    #[test]
    fn new_slots_wait_for_their_rows_only_while_the_lag_shrinks() {
        let mut replica = Replica::lone_leader(&context());
        replica.update_role(&context());
        let mut awaits = |second, lag| {
            replica.fake_applied(|result| result.indexes = lagging_by(lag));
            replica.awaits_index_rows(Instant::ZERO + Duration::from_secs(second))
        };
        for second in 0..60 {
            assert!(awaits(second, 100 * LAG_COST_MAX - second));
        }
        assert!(awaits(63, 200 * LAG_COST_MAX));
        assert!(!awaits(64, 200 * LAG_COST_MAX));
        assert!(!awaits(65, OPENING_LAG_COST));
    }
}
