//! Keeps the index rows of the shards led here up to date (decision 113).
//!
//! A shard takes one step at a time: a view, a job that reads it, and an entry with the changes.
//! Its state shows the next step, so a new leader just continues, and any step may fail.
//!
//! | Module | Content |
//! |---|---|
//! | `review` | compares the indexes of the shards with their definitions |
//! | `pace` | what waits for the indexer: writers, and the opening of new slots |
//! | `report` | sizes and lags, for the status and the metrics |

pub(crate) mod pace;
mod report;
mod review;

use crate::shards::Shards;
use crate::shards::replica::Replica;
use crate::shards::replica::waiting::Wake;
use crate::turn::effect::{IndexJob, RangeJob, ReplyTo, StoreJob, Waiter};
use crate::turn::{Context, FollowUp, Turn};
use flotilla_protocol::migration::{PageRequest, Phase};
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::search::SearchRead;
use flotilla_protocol::transaction::{ShardRead, ShardReply, ShardWrite};
use flotilla_protocol::watch::Listed;
use flotilla_search::Work;
use flotilla_state_machine::ShardView;
use flotilla_types::index::{IndexId, IndexStep, ShardIndex};
use flotilla_types::{ColdSort, GroupId, Instant, Slots};
use pace::Review;
use review::Reviews;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Each has about a megabyte of changes in memory.
const STEPS_MAX: usize = 4;
const STEP_TIME_MAX: Duration = Duration::from_secs(10);
/// With a lower lag, a shard waits for the next tick, so that more writes share a step.
const URGENT_LAG_COST: u64 = 512 << 10;

#[derive(Debug, Default)]
pub(crate) struct Indexing {
    /// Whether a replica here has an index. Otherwise ticks do nothing.
    is_active: bool,
    /// By the numbers of their requests.
    steps: BTreeMap<u64, Step>,
    reviews: Reviews,
}

#[derive(Debug)]
struct Step {
    group: GroupId,
    work: Work,
    until: Instant,
    /// The lag that its entry removes.
    lag_cost: u64,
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
}

impl Indexing {
    #[inline]
    pub(super) fn note_applied(&mut self, replica: &Replica, was_restoring: bool) {
        self.is_active |= !replica.indexes().is_empty();
        // The backup may have had definitions.
        if was_restoring && !replica.is_restoring() {
            self.reviews.request();
        }
    }

    fn is_running(&self, group: GroupId) -> bool {
        self.steps.values().any(|step| step.group == group)
    }
}

impl Shards {
    /// Finds the indexes of replicas that were loaded or copied, and notices when all are gone.
    pub(super) fn look_for_indexes(&mut self) {
        self.indexing.is_active = self.replicas.values().any(|one| !one.indexes().is_empty());
    }

    pub(super) fn review_indexes_soon(&mut self, group: GroupId) {
        let leader = self.replicas.get_mut(&group).and_then(|replica| replica.leader.as_mut());
        if let Some(leader) = leader.filter(|leader| leader.indexer.review == Review::Needless) {
            leader.indexer.review = Review::Due;
        }
        self.indexing.reviews.request();
    }

    /// The creator of an index may have failed before it told this node.
    pub(super) fn note_searched_index(&mut self, group: GroupId, id: IndexId) {
        let Some(indexes) = self.replicas.get(&group).map(Replica::indexes) else { return };
        if indexes.find(id).is_none() && indexes.has_room() {
            self.indexing.reviews.request();
        }
    }

    pub(super) fn tick_indexes(&mut self, cx: &Context, turn: &mut Turn) {
        let Indexing { is_active, steps, reviews } = &self.indexing;
        let has_work = *is_active || !steps.is_empty() || !reviews.is_idle();
        if !has_work {
            return;
        }
        let now = cx.now.instant;
        let late: Vec<_> =
            self.indexing.steps.extract_if(.., |_, step| step.until <= now).collect();
        for (_, step) in late {
            self.end_index_step(step.group, None, cx, turn);
        }
        self.advance_review(cx, turn);
        self.begin_index_steps(ShardIndex::has_work, cx, turn);
    }

    /// The shards that have waited longest come first.
    fn begin_index_steps(
        &mut self,
        is_due: impl Fn(&ShardIndex) -> bool,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let now = cx.now.instant;
        let disk = &self.store.disk;
        let is_stopped = self.store.is_stuck(cx) || disk.is_log_full() || disk.is_reserve_spent();
        let mut due = Vec::new();
        for (&group, replica) in self.replicas.iter_mut() {
            let has_work = replica.has_index_work(&is_due) && !self.indexing.is_running(group);
            let may_index = !is_stopped && replica.may_index(cx);
            let Some(leader) = replica.leader.as_mut().filter(|_| has_work) else { continue };
            if !may_index {
                leader.indexer.note_stalled(now);
            } else if leader.indexer.next_at() <= now {
                due.push((leader.indexer.next_at(), group));
            }
        }
        due.cold_sort_by(Ord::cmp);
        for (_, group) in due.into_iter().take(STEPS_MAX.saturating_sub(self.indexing.steps.len()))
        {
            let replica = &self.replicas[&group];
            let work = match &replica.ownership().phase {
                _ if self.store.disk.is_low() => Work::OnlyRemovals,
                Phase::Receiving(_, copied) if copied.listed != Listed::All => Work::AwaitPages,
                _ => Work::All,
            };
            let number = turn.next_number();
            let until = now + STEP_TIME_MAX;
            self.indexing.steps.insert(number, Step { group, work, until, lag_cost: 0 });
            turn.effects.store.push(StoreJob::ViewShard {
                to: task(number),
                replica: replica.key(),
                slots: Slots::default(),
                until,
            });
        }
    }

    pub(super) fn handle_index_view(
        &mut self,
        number: u64,
        view: ShardView,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if let Some(&Step { work, .. }) = self.indexing.steps.get(&number) {
            let job = IndexJob { to: task(number), view, work, fault: cx.config.fault };
            turn.effects.scans.push(RangeJob::Index(Box::new(job)));
        }
    }

    pub(crate) fn has_index_task(&self, number: u64) -> bool {
        self.indexing.steps.contains_key(&number) || self.indexing.reviews.awaits(number)
    }

    pub(crate) fn handle_index_reply(
        &mut self,
        number: u64,
        reply: Reply,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let Some(step) = self.indexing.steps.remove(&number) else {
            return self.handle_review_reply(number, reply, cx, turn);
        };
        let group = step.group;
        let leader = self.replicas.get(&group).filter(|replica| replica.may_index(cx));
        match (reply, leader) {
            (Reply::Shard(ShardReply::IndexUpdates(updates)), Some(replica))
                if !updates.is_empty() =>
            {
                let lag_cost = pace::lag_removed_by(&updates, replica.indexes());
                let update = IndexStep::Update { reader: replica.key().replica, updates };
                let number = propose(group, update, step.until, turn);
                self.indexing.steps.insert(number, Step { lag_cost, ..step });
            }
            (Reply::Absent, _) => self.end_index_step(group, Some(step), cx, turn),
            _ => self.end_index_step(group, None, cx, turn),
        }
    }

    /// `applied` is `None` if the step has failed, or found nothing to do.
    fn end_index_step(
        &mut self,
        group: GroupId,
        applied: Option<Step>,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let now = cx.now.instant;
        let Some(replica) = self.replicas.get_mut(&group) else { return };
        let indexes = replica.indexes().clone();
        let Some(leader) = &mut replica.leader else { return };
        match applied {
            Some(Step { work: Work::All, lag_cost: removed, .. }) => {
                leader.indexer.note_progress(removed, &indexes, now)
            }
            Some(_) => leader.indexer.note_partial_progress(now),
            None => leader.indexer.note_stalled(now),
        }
        if replica.waiting.lock_waiters() > 0 {
            replica.wake(Wake::Credit, &mut self.scans, cx, turn);
            self.replicas.mark_dirty(group);
        }
        let is_urgent = |one: &ShardIndex| {
            !one.is_dropped() && (!one.is_complete() || one.lag().cost() > URGENT_LAG_COST)
        };
        self.begin_index_steps(is_urgent, cx, turn);
    }
}
