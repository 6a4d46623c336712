//! Answers watch requests from the histories, and keeps those that wait. Fast and slow clients take
//! the same path.
//!
//! While a request waits, this node leads all its shards, and none of their changes has matched. So
//! when it wakes, its positions can move to the ends of the histories. It must wake before either
//! stops being true.

pub(super) mod backups;
pub(crate) mod history;

use crate::shards::replica::table::Replicas;
use crate::turn::effect::ReplyTo;
use crate::turn::{Context, Turn};
use backups::Backups;
use bytes::Bytes;
use flotilla_protocol::request::{FailureReason, Reply};
use flotilla_protocol::transaction::ShardReply;
use flotilla_protocol::watch::{Position, WatchRequest, Watched};
use flotilla_state_machine::GroupApplied;
use flotilla_state_machine::apply::changes::ChangeRun;
use flotilla_types::{GroupId, Instant, Slots, Space, planted_bug};
use history::{Budget, History};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

const REQUESTS_MAX: usize = 200_000;
/// Memory of a waiting request besides its prefix and its positions.
const REQUEST_OVERHEAD: usize = 256;
/// The work of one turn. The rest waits for the next one, so that other clients are served in
/// between.
const TURN_ANSWERS_MAX: u32 = 25;
const TURN_BYTES_MAX: usize = 1 << 20;
const TURN_CHANGES_MAX: usize = 10_000;
/// A request itself costs as much as looking at this many changes.
const REQUEST_CHANGES: usize = 40;
/// Each answer costs some node a write to a socket. At this pace, thousands of them do not queue up
/// before other requests.
const ANSWER_INTERVAL: Duration = Duration::from_micros(60);
/// Memory of a run besides its bytes.
const RUN_OVERHEAD: usize = 128;

#[derive(Debug, Default)]
pub(crate) struct Watches {
    /// Requests to answer now, unless they may wait.
    due: VecDeque<(ReplyTo, WatchRequest)>,
    /// By the length of the prefix, then by the prefix.
    waiting: BTreeMap<usize, BTreeMap<Bytes, Vec<Waiting>>>,
    waiting_count: usize,
    /// The runs of all histories with their sizes, oldest first.
    runs: VecDeque<(GroupId, Position, usize)>,
    pub(crate) history_bytes: usize,
    /// Added to the histories since the ids of waiting clients were last renewed.
    new_bytes: usize,
    /// The answers so far have used the time until then.
    paced_until: Instant,
    pub(crate) backups: Backups,
}

#[derive(Debug)]
struct Waiting {
    to: ReplyTo,
    request: WatchRequest,
    until: Instant,
}

impl Watches {
    pub(crate) fn len(&self) -> usize {
        self.due.len() + self.waiting_count
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.due.is_empty()
    }

    pub(crate) fn add(
        &mut self,
        to: ReplyTo,
        request: WatchRequest,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let bytes =
            REQUEST_OVERHEAD + request.filter.prefix.len() + size_of_val(&request.positions[..]);
        // Each waiting request stands for a connection of a client, here or on another node.
        let requests_max = REQUESTS_MAX.min(cx.config.memory.connection_bytes / bytes);
        if request.wait_ms > 0 && self.len() >= requests_max {
            let detail = "the shard's leader has too many watches";
            return turn.refuse(to, FailureReason::Overloaded, detail);
        }
        self.due.push_back((to, request));
    }

    /// Adds applied changes to the history of a replica.
    pub(crate) fn record(
        &mut self,
        applied: &mut GroupApplied,
        replicas: &mut Replicas,
        cx: &Context,
    ) {
        let group = applied.replica.group;
        let runs = applied.changes.take();
        let end = applied.position;
        if !self.waiting.is_empty() && replicas[&group].election.leader() == Some(cx.me) {
            match &runs {
                Some(runs) if applied.departures.is_empty() => {
                    for change in runs.iter().flat_map(ChangeRun::changes) {
                        self.wake_key(group, change.space, change.key, replicas);
                    }
                }
                _ => self.wake_shard(group, replicas),
            }
        }
        let Some(replica) = replicas.get_mut(&group) else { return };
        let Some(runs) = runs else {
            replica.history = History::starting_at(end, applied.clock);
            return;
        };
        replica.history.advance_clock(applied.clock, &applied.marks);
        let offset = self.backups.added_bytes;
        for run in &runs {
            let bytes = run.bytes() + RUN_OVERHEAD;
            self.runs.push_back((group, run.last, bytes));
            self.history_bytes += bytes;
            self.new_bytes += bytes;
            self.backups.added_bytes += bytes as u64;
        }
        replica.history.extend(runs, std::mem::take(&mut applied.departures), end, offset);
    }

    fn wake_key(&mut self, group: GroupId, space: Space, key: &[u8], replicas: &Replicas) {
        let matches =
            |one: &mut Waiting| one.has_shard(group) && one.request.filter.matches(space, key);
        let before = self.due.len();
        for (length, lists) in self.waiting.range_mut(..=key.len()) {
            let Some(list) = lists.get_mut(&key[..*length]) else { continue };
            self.due.extend(list.extract_if(.., matches).map(|one| one.wake(replicas)));
        }
        self.waiting_count -= self.due.len() - before;
    }

    /// Call this when the replica stops leading, and before it leaves.
    pub(crate) fn wake_shard(&mut self, group: GroupId, replicas: &Replicas) {
        self.wake_if(|one| one.has_shard(group), replicas);
    }

    /// Ends waits after their time, or before the ids of their clients expire.
    pub(crate) fn tick(&mut self, replicas: &Replicas, cx: &Context) {
        let renews_ids = self.new_bytes > cx.config.memory.history_bytes / 4;
        if renews_ids {
            self.new_bytes = 0;
        }
        let wakes = |one: &mut Waiting| {
            let has_ended = cx.is_shutting_down || one.until <= cx.now.instant;
            has_ended || (renews_ids && one.may_expire(replicas))
        };
        self.wake_if(wakes, replicas);
    }

    /// Also drops empty lists.
    fn wake_if(&mut self, wakes: impl Fn(&mut Waiting) -> bool, replicas: &Replicas) {
        let before = self.due.len();
        self.waiting.retain(|_, lists| {
            lists.retain(|_, list| {
                self.due.extend(list.extract_if(.., &wakes).map(|one| one.wake(replicas)));
                !list.is_empty()
            });
            !lists.is_empty()
        });
        self.waiting_count -= self.due.len() - before;
    }

    /// Handles some due requests, then drops the oldest changes.
    pub(crate) fn answer(&mut self, replicas: &mut Replicas, cx: &Context, turn: &mut Turn) {
        let now = cx.now.instant;
        let mut bytes = 0;
        let mut changes = 0;
        while self.paced_until < now + TURN_ANSWERS_MAX * ANSWER_INTERVAL
            && bytes < TURN_BYTES_MAX
            && changes < TURN_CHANGES_MAX
            && let Some((to, request)) = self.due.pop_front()
        {
            let mut budget =
                Budget { bytes: request.bytes_max as usize, changes: TURN_CHANGES_MAX };
            let shards = read_histories(&request, replicas, &mut budget, cx);
            self.backups.note_answer(&request, &shards, cx);
            changes += TURN_CHANGES_MAX - budget.changes + REQUEST_CHANGES;
            if request.wait_ms > 0 && shards.iter().all(|shard| is_quiet(shard, cx)) {
                self.begin_wait(to, request, now);
            } else {
                self.paced_until = self.paced_until.max(now) + ANSWER_INTERVAL;
                bytes += shards.iter().map(Watched::bytes).sum::<usize>();
                turn.answer(to, Reply::Shard(ShardReply::Watched(shards)));
            }
        }
        self.trim_histories(replicas, cx);
    }

    fn begin_wait(&mut self, to: ReplyTo, request: WatchRequest, now: Instant) {
        let prefix = request.filter.prefix.clone();
        let until = now + Duration::from_millis(request.wait_ms.into());
        let lists = self.waiting.entry(prefix.len()).or_default();
        lists.entry(prefix).or_default().push(Waiting { to, request, until });
        self.waiting_count += 1;
    }

    fn trim_histories(&mut self, replicas: &mut Replicas, cx: &Context) {
        while self.history_bytes > cx.config.memory.history_bytes
            && let Some((group, last, bytes)) = self.runs.pop_front()
        {
            self.history_bytes -= bytes;
            if let Some(replica) = replicas.get_mut(&group) {
                replica.history.drop_through(last);
            }
        }
    }
}

fn read_histories(
    request: &WatchRequest,
    replicas: &Replicas,
    budget: &mut Budget,
    cx: &Context,
) -> Vec<Watched> {
    let read = |&(group, slots, mut after): &(GroupId, Slots, Position)| {
        let Some(replica) = replicas.get(&group).filter(|replica| !replica.is_diverged()) else {
            return Watched::Behind;
        };
        planted_bug!(cx, HistoryClaimsMore, after = after.max(replica.history.start()));
        let leads = replica.election.leader() == Some(cx.me);
        replica.history.read(slots, after, &request.filter, leads, budget)
    };
    request.positions.iter().map(read).collect()
}

/// Whether a shard has nothing to report, and this node would learn of its next change.
fn is_quiet(shard: &Watched, cx: &Context) -> bool {
    let Watched::Changes { changes, has_more: false, leads: true, departure: None, .. } = shard
    else {
        return false;
    };
    planted_bug!(cx, WaitWithoutCheck, return true);
    changes.is_empty()
}

impl Waiting {
    fn has_shard(&self, group: GroupId) -> bool {
        self.request.positions.iter().any(|(own, ..)| *own == group)
    }

    /// The end of a history does not expire, however much other shards change.
    fn may_expire(&self, replicas: &Replicas) -> bool {
        self.request.positions.iter().any(|(group, _, position)| {
            replicas.get(group).is_none_or(|replica| replica.history.end() != *position)
        })
    }

    fn wake(mut self, replicas: &Replicas) -> (ReplyTo, WatchRequest) {
        for (group, _, position) in &mut self.request.positions {
            *position = replicas.get(group).map_or(*position, |replica| replica.history.end());
        }
        (self.to, WatchRequest { wait_ms: 0, ..self.request })
    }
}
