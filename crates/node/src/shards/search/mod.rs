//! A leader's part of searches (decision 112): it keeps their views, lists the changes since a
//! view, and holds back writers. The threads that read rows evaluate the queries.

pub(crate) mod hold;
pub(crate) mod views;

use super::replica::Replica;
use super::replica::table::Replicas;
use super::replica::waiting::Wake;
use super::requests::scan::ScanParts;
use crate::turn::effect::{RangeJob, ReplyTo, SearchJob, Waiter};
use crate::turn::{Context, Turn};
use flotilla_protocol::request::{FailureReason, Reply};
use flotilla_protocol::search::{HoldId, SearchRead, SearchReply};
use flotilla_protocol::transaction::ShardReply;
use flotilla_search::Changes;
use flotilla_state_machine::ShardView;
use flotilla_types::{GroupId, Instant, Space};
use hold::SearchHold;
use views::Views;

/// Part of the state of a leader, so a search starts again after an election.
#[derive(Debug, Default)]
pub(crate) struct Searches {
    pub(crate) views: Views,
    pub(crate) hold: SearchHold,
}

/// How a request of a search continues after its arrival.
pub(super) enum Next {
    Reply(SearchReply),
    /// As a linearizable read.
    Round,
    OnThread,
}

pub(crate) fn reply_of(reply: SearchReply) -> Reply {
    Reply::Shard(ShardReply::Search(reply))
}

impl Replica {
    fn searches(&mut self) -> Option<&mut Searches> {
        self.leader.as_mut().map(|leader| &mut leader.searches)
    }

    /// Call this with each tick, before the waiting requests are woken.
    pub(super) fn expire_searches(&mut self, now: Instant, turn: &mut Turn) {
        if let Some(searches) = self.searches() {
            searches.views.expire(now);
            searches.hold.expire(now, &mut turn.stats);
        }
    }

    pub(super) fn note_checkpoint_for_searches(&mut self) {
        if let Some(searches) = self.searches() {
            searches.views.note_checkpoint();
        }
    }
}

pub(super) fn begin_read(
    group: GroupId,
    waiter: &Waiter,
    read: &SearchRead,
    replicas: &mut Replicas,
    scans: &mut ScanParts,
    cx: &Context,
    turn: &mut Turn,
) -> Next {
    let Some(searches) = replicas.get_mut(&group).and_then(Replica::searches) else {
        return Next::Reply(SearchReply::InDoubt);
    };
    match read {
        SearchRead::Review => Next::Reply(SearchReply::Closed),
        SearchRead::Open { scope, hold: Some(id), .. } => {
            let time = cx.plus_round_trips(hold::TIME, hold::ROUND_TRIPS);
            match searches.hold.join(*id, scope, time, cx.now.instant) {
                Ok(()) => Next::Round,
                Err(wait) => {
                    Next::Reply(SearchReply::HoldLater { ms: wait.as_millis() as u32 + 1 })
                }
            }
        }
        SearchRead::Open { hold: None, .. } | SearchRead::Check { .. } => Next::Round,
        SearchRead::Evaluate { view, task } => {
            let Some((database, view)) = searches.views.get(*view) else {
                return Next::Reply(SearchReply::InDoubt);
            };
            let tuning = cx.config.index_tuning();
            let job = SearchJob::new(waiter, database, view, task, Changes::default(), tuning);
            turn.effects.scans.push(RangeJob::Search(job));
            Next::OnThread
        }
        SearchRead::Close { hold, view } => {
            if let Some(view) = view {
                searches.views.close(*view);
            }
            if let Some(id) = hold {
                leave_hold(group, *id, replicas, scans, cx, turn);
            }
            Next::Reply(SearchReply::Closed)
        }
    }
}

/// The writers continue if no other search holds them.
pub(super) fn leave_hold(
    group: GroupId,
    id: HoldId,
    replicas: &mut Replicas,
    scans: &mut ScanParts,
    cx: &Context,
    turn: &mut Turn,
) {
    let Some(replica) = replicas.get_mut(&group) else { return };
    let Some(searches) = replica.searches() else { return };
    if searches.hold.leave(id, cx.now.instant, &mut turn.stats) {
        replica.wake(Wake::Credit, scans, cx, turn);
        replicas.mark_dirty(group);
    }
}

pub(super) fn handle_viewed(
    to: ReplyTo,
    database: Space,
    view: ShardView,
    until: Instant,
    replicas: &mut Replicas,
    turn: &mut Turn,
) {
    let Some(searches) = replicas.find_mut(view.replica()).and_then(Replica::searches) else {
        return turn.answer(to, reply_of(SearchReply::InDoubt));
    };
    match searches.views.add(database, view, until, turn.next_number()) {
        Some(id) => turn.answer(to, reply_of(SearchReply::Opened(id))),
        None => {
            let detail =
                format!("the shard has reached its limit of {} searches", views::VIEWS_MAX);
            turn.refuse(to, FailureReason::Overloaded, detail);
        }
    }
}
