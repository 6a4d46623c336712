//! The two rounds of a search, once they are confirmed and have passed the locks; its hold.

use super::clients::Waiting;
use super::kinds::{ReadRequest, ShardRequest};
use super::serving::Serving;
use crate::shards::search::reply_of;
use crate::shards::search::views::changes_after;
use crate::turn::effect::{RangeJob, SearchJob, StoreJob, Waiter};
use crate::turn::{Context, FollowUp, Turn};
use flotilla_protocol::search::{SearchRead, SearchReply};
use flotilla_search::limits::TIMEOUT_MAX;
use std::time::Duration;

impl Serving<'_> {
    #[inline]
    pub(super) fn is_held_by_search(&self, waiting: &Waiting) -> bool {
        let Some(hold) = self.searches.as_ref().map(|searches| &searches.hold) else {
            return false;
        };
        hold.is_running() && matches!(waiting, Waiting::Request(_, request) if hold.delays(request))
    }

    #[cold]
    pub(super) fn run_search_round(
        &mut self,
        waiter: Waiter,
        read: ReadRequest,
        cx: &Context,
        turn: &mut Turn,
    ) {
        let to = waiter.to;
        let Some(searches) = &mut self.searches else {
            return turn.answer(to, reply_of(SearchReply::InDoubt));
        };
        match read.search() {
            SearchRead::Open { scope, hold, lifetime_ms, .. } => {
                let last_index = self.group.last_index();
                let unproposed = self.clients.pending_keys();
                let needed =
                    hold.and_then(|id| searches.hold.entry_before_view(id, unproposed, last_index));
                if let Some(index) = needed.filter(|index| self.applied.index() < *index) {
                    let again = Waiting::Request(waiter, ShardRequest::Read(read));
                    return self.clients.add_confirmed_read(index, again);
                }
                let lifetime = Duration::from_millis((*lifetime_ms).into()).min(TIMEOUT_MAX);
                turn.effects.store.push(StoreJob::ViewShard {
                    to,
                    replica: self.key,
                    database: scope.database,
                    slots: scope.slots,
                    until: cx.now.instant + lifetime,
                });
            }
            SearchRead::Check { scope, hold, view, task } => {
                if let Some(id) = hold {
                    turn.follow_ups.push(FollowUp::LeaveHold(self.key.group, *id));
                }
                let job = searches.views.get(*view).and_then(|(database, view)| {
                    let changes = changes_after(view.position(), scope, self.history)?;
                    let tuning = cx.config.index_tuning();
                    Some(SearchJob::new(&waiter, database, view, task, changes, tuning))
                });
                match job {
                    Some(job) => turn.effects.scans.push(RangeJob::Search(job)),
                    None => turn.answer(to, reply_of(SearchReply::InDoubt)),
                }
            }
            SearchRead::Evaluate { .. } | SearchRead::Close { .. } | SearchRead::Review => {
                unreachable!("only the two rounds wait for a leadership check")
            }
        }
    }
}
