//! Keeps the index rows of the shards led here up to date (decision 113).
//!
//! A shard takes one step at a time: a view, a job that reads it, and an entry with the changes.
//! Its state shows the next step, so a new leader just continues, and any step may fail.
//!
//! | Module | Content |
//! |---|---|
//! | `review` | compares the indexes of the shards with their definitions |
//! | `pace` | what waits for the indexer: writers, and the opening of new slots |
//! | `report` | sizes, lags and halts, for the status and the metrics |

pub(crate) mod pace;
mod report;
mod review;

use crate::shards::replica::Replica;
use crate::shards::replica::table::Replicas;
use crate::shards::replica::waiting::Wake;
use crate::shards::replication::store_state::StoreState;
use crate::shards::requests::scan::ScanParts;
use crate::turn::effect::{IndexJob, IndexWork, RangeJob, ReplyTo, StoreJob, Waiter};
use crate::turn::{Context, FollowUp, Turn};
use flotilla_protocol::migration::{PageRequest, Phase};
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::search::SearchRead;
use flotilla_protocol::transaction::{ShardRead, ShardReply, ShardWrite};
use flotilla_protocol::watch::Listed;
use flotilla_search::Work;
use flotilla_state_machine::ShardView;
use flotilla_types::index::{IndexScope, IndexStep, LAG_COST_MAX, ShardIndex};
use flotilla_types::{GroupId, Instant, Slots, Space};
use pace::Review;
use review::Reviews;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const STEP_TIME_MAX: Duration = Duration::from_secs(10);
/// With a lower lag, a shard waits for the next tick, so that more writes share a step.
const URGENT_LAG_COST: u64 = 512 << 10;
/// From this lag on, writers get only a share of the memory, before they have to wait with it.
const SHARED_LAG_COST: u64 = LAG_COST_MAX / 2;

/// The steps and the review in progress on this node.
#[derive(Debug, Default)]
pub(crate) struct Indexing {
    /// Whether a replica here has an index. Otherwise ticks do nothing.
    is_active: bool,
    /// By the numbers of their requests.
    steps: BTreeMap<u64, Step>,
    reviews: Reviews,
    /// Those above [`SHARED_LAG_COST`] in any replica. It is replaced only when it changes.
    lagging: Arc<Vec<Arc<IndexScope>>>,
}

#[derive(Clone, Copy, Debug)]
struct Step {
    group: GroupId,
    work: IndexWork,
    until: Instant,
    /// A job cannot be interrupted, so the step lasts until it has ended.
    has_job: bool,
    /// Whether an index had marks, a backfill or a drop when the step began.
    had_work: bool,
    /// The lag that its entry removes.
    lag_cost: u64,
}

/// A step that waits for [`Indexing::end_step`].
pub(super) struct EndedStep {
    group: GroupId,
    end: End,
}

enum End {
    Applied(Step),
    NothingToDo { had_work: bool },
    Failed,
}

/// The steps that begin now.
#[derive(Clone, Copy)]
enum Urgency {
    Any,
    /// Those that should not wait for the next tick.
    High,
}

impl Urgency {
    fn includes(self, index: &ShardIndex, work: IndexWork, may_need_merge: bool) -> bool {
        match self {
            Urgency::Any => has_allowed_work(index, work) || may_need_merge,
            Urgency::High if index.is_dropped() || !has_allowed_work(index, work) => false,
            Urgency::High => !index.is_complete() || index.lag().cost() > URGENT_LAG_COST,
        }
    }
}

fn has_allowed_work(index: &ShardIndex, work: IndexWork) -> bool {
    if index.is_dropped() || work.in_database(index.scope.database) != Work::OnlyRemovals {
        return index.has_work();
    }
    let progress = &index.state.progress;
    progress.removals_done.max(progress.done.keys) < index.state.marked.keys
}

fn task(number: u64) -> ReplyTo {
    ReplyTo::Task { task: number, participant: 0 }
}

/// Returns the number of the request.
fn send(request: Request, until: Instant, turn: &mut Turn) -> u64 {
    let number = turn.next_number();
    turn.follow_ups.push(FollowUp::Send { waiter: Waiter::new(task(number), until), request });
    number
}

fn propose(group: GroupId, step: IndexStep, until: Instant, turn: &mut Turn) -> u64 {
    send(Request::WriteShard(group, Arc::new(ShardWrite::Index(step))), until, turn)
}

/// Tells the target of a migration that there are indexes, because its node may have none yet.
pub(crate) fn announce_indexes(page: &PageRequest, cx: &Context, turn: &mut Turn) {
    if let Phase::Receiving(migration, copied) = &page.phase
        && copied.listed != Listed::All
    {
        let review = Arc::new(ShardRead::Search(SearchRead::Review));
        let request = Request::ReadShard(migration.target.group(), review);
        send(request, cx.now.instant + STEP_TIME_MAX, turn);
    }
}

impl Replica {
    /// Whether it leads, and may change its indexes.
    fn may_index(&self, cx: &Context) -> bool {
        let is_ready = self.group.serves_reads() && !self.receiver.is_installing();
        is_ready
            && self.key().group != GroupId::CONTROL
            && self.accepts_writes()
            && !self.is_restoring()
            && !cx.is_shutting_down
            && self.tally().is_counted
    }

    fn has_index_work(&self, is_due: impl Fn(&ShardIndex) -> bool) -> bool {
        self.indexes().iter().any(|(_, index)| is_due(index))
    }

    fn index_work(&self, store: &StoreState, cx: &Context) -> IndexWork {
        let usual = match &self.ownership().phase {
            _ if store.disk.is_low() => Work::OnlyRemovals,
            Phase::Receiving(_, copied) if copied.listed != Listed::All => Work::AwaitPages,
            _ => Work::All,
        };
        IndexWork { usual, within_quota: self.databases_within_quota(cx) }
    }

    /// Drops the index in this shard. The next review adds it again.
    pub(super) fn rebuild_index(&self, number: u32, cx: &Context, turn: &mut Turn) {
        if self.may_index(cx) && self.indexes().get(number).is_some_and(|own| !own.is_dropped()) {
            let until = cx.now.instant + STEP_TIME_MAX;
            propose(self.key().group, IndexStep::Drop(vec![number]), until, turn);
        }
    }

    /// A full database still accepts writes that do not grow it, and their marks would pile up.
    fn rebuild_outdated_indexes(&self, work: IndexWork, cx: &Context, turn: &mut Turn) {
        for (number, index) in self.indexes().live() {
            let database = index.scope.database;
            if !work.within_quota.contains(database)
                && let Some(limit) = cx.control.databases.limits.get(&database)
                && index.lag().cost() > limit.bytes_max / u64::from(cx.slots.shard_count())
                && index.lag().cost() > 2 * LAG_COST_MAX
            {
                self.rebuild_index(number, cx, turn);
            }
        }
    }
}

impl Indexing {
    /// Returns whether writers may have waited for these entries.
    #[inline]
    pub(super) fn note_applied(&mut self, replica: &mut Replica, was_restoring: bool) -> bool {
        self.is_active |= !replica.indexes().is_empty();
        // The backup may have had definitions.
        if was_restoring && !replica.is_restoring() {
            self.reviews.request();
        }
        let index = replica.applied().index();
        self.is_active && replica.leader.as_mut().is_some_and(|own| own.indexer.note_applied(index))
    }

    pub(crate) fn lagging(&self) -> &Arc<Vec<Arc<IndexScope>>> {
        &self.lagging
    }

    fn find_lagging(&mut self, replicas: &Replicas) {
        let all = replicas.values().flat_map(|replica| replica.indexes().live());
        let lagging = all.filter(|(_, index)| index.lag().cost() > SHARED_LAG_COST);
        let by_id: BTreeMap<_, _> = lagging.map(|(_, one)| (one.scope.id, &one.scope)).collect();
        if !by_id.keys().eq(self.lagging.iter().map(|scope| &scope.id)) {
            self.lagging = Arc::new(by_id.into_values().cloned().collect());
        }
    }

    fn is_running(&self, group: GroupId) -> bool {
        self.steps.values().any(|step| step.group == group)
    }

    /// Finds the indexes of replicas that were loaded or copied, and notices when all are gone.
    pub(super) fn look_for_indexes(&mut self, replicas: &Replicas) {
        self.is_active = replicas.values().any(|one| !one.indexes().is_empty());
    }

    /// Requests a review if a search shows that the replica may lack an index.
    pub(super) fn note_search(&mut self, read: &SearchRead, replica: &mut Replica) {
        match read {
            // The creator of an index may have failed before it told this node.
            SearchRead::Open { index, .. } => {
                let indexes = replica.indexes();
                if indexes.find(*index).is_none() && indexes.has_room() {
                    self.reviews.request();
                }
            }
            SearchRead::Review => {
                let Some(leader) = &mut replica.leader else { return };
                if leader.indexer.review == Review::Needless {
                    leader.indexer.review = Review::Due;
                }
                self.reviews.request();
            }
            SearchRead::Check { .. } | SearchRead::Evaluate { .. } | SearchRead::Close { .. } => {}
        }
    }

    pub(super) fn tick(
        &mut self,
        replicas: &mut Replicas,
        scans: &mut ScanParts,
        store: &StoreState,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let has_work = self.is_active || !self.steps.is_empty() || !self.reviews.is_idle();
        if !has_work && self.lagging.is_empty() {
            return;
        }
        self.find_lagging(replicas);
        let now = cx.now.instant;
        let late: Vec<_> = self.steps.extract_if(.., |_, step| step.until <= now).collect();
        for (number, step) in &late {
            if step.has_job {
                self.steps.insert(*number, Step { until: now + STEP_TIME_MAX, ..*step });
            }
        }
        for (_, step) in late {
            let ended = EndedStep { group: step.group, end: End::Failed };
            self.end_step(ended, replicas, scans, store, cx, turn);
        }
        self.reviews.advance(self.is_active, replicas, cx, turn);
        self.begin_steps(Urgency::Any, replicas, store, cx, turn);
    }

    /// The shards that have waited longest come first.
    fn begin_steps(
        &mut self,
        urgency: Urgency,
        replicas: &mut Replicas,
        store: &StoreState,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let now = cx.now.instant;
        let disk = &store.disk;
        let is_stopped = store.is_stuck(cx) || disk.is_log_full() || disk.is_reserve_spent();
        let mut due = Vec::new();
        for (&group, replica) in replicas.iter_mut() {
            let Some(leader) = &replica.leader else { continue };
            // The state of an index does not show whether its segments need a merge.
            let is_unsettled = !leader.indexer.is_settled;
            let work = replica.index_work(store, cx);
            let has_work = replica
                .has_index_work(|index| urgency.includes(index, work, is_unsettled))
                && !self.is_running(group);
            let may_index = !is_stopped && replica.may_index(cx);
            let Some(leader) = &mut replica.leader else { continue };
            leader.indexer.within_quota = work.within_quota;
            if !has_work {
                continue;
            }
            if !may_index {
                leader.indexer.note_stalled(now);
            } else if leader.indexer.next_at() <= now {
                due.push((leader.indexer.next_at(), group, work));
            }
        }
        due.sort_by_key(|(since, group, _)| (*since, *group));
        let room = cx.config.memory.index_steps_max().saturating_sub(self.steps.len());
        for (_, group, work) in due.into_iter().take(room) {
            let replica = &replicas[&group];
            replica.rebuild_outdated_indexes(work, cx, turn);
            let number = turn.next_number();
            let until = now + STEP_TIME_MAX;
            let had_work = replica.has_index_work(|index| has_allowed_work(index, work));
            let step = Step { group, work, until, has_job: false, had_work, lag_cost: 0 };
            self.steps.insert(number, step);
            turn.effects.store.push(StoreJob::ViewShard {
                to: task(number),
                replica: replica.key(),
                database: Space::INTERNAL,
                slots: Slots::default(),
                until,
            });
        }
    }

    pub(super) fn handle_view(
        &mut self,
        number: u64,
        view: ShardView,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if let Some(step) = self.steps.get_mut(&number) {
            step.has_job = true;
            let tuning = cx.config.index_tuning();
            let job = IndexJob { to: task(number), view, work: step.work, tuning };
            turn.effects.scans.push(RangeJob::Index(Box::new(job)));
        }
    }

    pub(super) fn has_task(&self, number: u64) -> bool {
        self.steps.contains_key(&number) || self.reviews.awaits(number)
    }

    #[must_use]
    pub(super) fn handle_reply(
        &mut self,
        number: u64,
        reply: Reply,
        replicas: &mut Replicas,
        cx: &Context,
        turn: &mut Turn,
    ) -> Option<EndedStep> {
        let Some(step) = self.steps.remove(&number) else {
            self.reviews.handle_reply(number, reply, replicas, cx, turn);
            return None;
        };
        let group = step.group;
        let leader = replicas.get(&group).filter(|replica| replica.may_index(cx));
        match (reply, leader) {
            (Reply::Shard(ShardReply::IndexUpdates(updates)), Some(replica))
                if !updates.is_empty() =>
            {
                let lag_cost = pace::lag_removed_by(&updates, replica.indexes());
                let update = IndexStep::Update { reader: replica.key().replica, updates };
                let until = cx.now.instant + STEP_TIME_MAX;
                let number = propose(group, update, until, turn);
                self.steps.insert(number, Step { until, has_job: false, lag_cost, ..step });
                None
            }
            (Reply::Shard(ShardReply::IndexUpdates(_)), Some(_)) => {
                Some(EndedStep { group, end: End::NothingToDo { had_work: step.had_work } })
            }
            (Reply::Absent, _) => Some(EndedStep { group, end: End::Applied(step) }),
            _ => Some(EndedStep { group, end: End::Failed }),
        }
    }

    /// Admits the writers that have waited for the step, and begins the urgent next ones.
    pub(super) fn end_step(
        &mut self,
        ended: EndedStep,
        replicas: &mut Replicas,
        scans: &mut ScanParts,
        store: &StoreState,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let EndedStep { group, end } = ended;
        let now = cx.now.instant;
        let Some(replica) = replicas.get_mut(&group) else { return };
        let indexes = replica.indexes().clone();
        // Regular reviews end with the last index, which may have been dropped to be built again.
        if indexes.is_empty() {
            self.reviews.request();
        }
        let Some(leader) = &mut replica.leader else { return };
        leader.indexer.is_settled = matches!(end, End::NothingToDo { .. });
        match end {
            End::Applied(step) if step.work.usual == Work::All => {
                leader.indexer.note_progress(step.lag_cost, &indexes, now)
            }
            End::Applied(_) => leader.indexer.note_partial_progress(now),
            // It has only looked for a merge.
            End::NothingToDo { had_work: false } => leader.indexer.note_idle(),
            End::NothingToDo { .. } | End::Failed => leader.indexer.note_stalled(now),
        }
        if replica.waiting.lock_waiters() > 0 {
            replica.wake(Wake::Credit, scans, cx, turn);
            replicas.mark_dirty(group);
        }
        self.begin_steps(Urgency::High, replicas, store, cx, turn);
    }
}
