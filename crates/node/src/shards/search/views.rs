//! The views that a leader keeps for searches, and the changes since one of them.

use crate::shards::watch::history::{Budget, History};
use flotilla_protocol::search::{Scope, ViewId};
use flotilla_protocol::watch::{KeyChange, Position, Watched};
use flotilla_search::{Changes, Write};
use flotilla_state_machine::ShardView;
use flotilla_types::{Instant, Space};
use std::collections::{BTreeMap, BTreeSet};

pub(super) const VIEWS_MAX: usize = 256;
/// A database may always have so many, so that the searches of another do not keep it out.
const DATABASE_VIEWS_MIN: usize = 16;
/// A view keeps the rows in memory that a later checkpoint frees. Views from between the same two
/// checkpoints share most of them, so only this many such periods may have views.
const OLD_PERIODS_MAX: usize = 2;
/// With more changes since its view, a search is in doubt.
const CHANGES_MAX: usize = 20_000;
const CHANGE_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct Views {
    open: BTreeMap<ViewId, Open>,
    /// The number of checkpoints so far.
    period: u64,
}

#[derive(Debug)]
struct Open {
    database: Space,
    view: ShardView,
    until: Instant,
    period: u64,
}

impl Views {
    /// `number` begins at random, so views of other leaders do not match. `None` if it is full.
    pub(super) fn add(
        &mut self,
        database: Space,
        view: ShardView,
        until: Instant,
        number: u64,
    ) -> Option<ViewId> {
        let own = self.open.values().filter(|open| open.database == database);
        if self.open.len() >= VIEWS_MAX && own.count() >= DATABASE_VIEWS_MIN {
            return None;
        }
        self.open.insert(ViewId(number), Open { database, view, until, period: self.period });
        Some(ViewId(number))
    }

    pub(crate) fn get(&self, id: ViewId) -> Option<(Space, &ShardView)> {
        self.open.get(&id).map(|open| (open.database, &open.view))
    }

    pub(super) fn close(&mut self, id: ViewId) {
        self.open.remove(&id);
    }

    pub(super) fn expire(&mut self, now: Instant) {
        if !self.open.is_empty() {
            self.open.retain(|_, open| now < open.until);
        }
    }

    /// The oldest views stay, so that some of many long searches end.
    pub(super) fn note_checkpoint(&mut self) {
        self.period += 1;
        let periods: BTreeSet<u64> = self.open.values().map(|open| open.period).collect();
        if let Some(surplus) = periods.into_iter().nth(OLD_PERIODS_MAX) {
            self.open.retain(|_, open| open.period < surplus);
        }
    }
}

/// All changes in the scope. `None` if some may be missing.
pub(crate) fn changes_after(after: Position, scope: &Scope, history: &History) -> Option<Changes> {
    let mut budget = Budget { bytes: CHANGE_BYTES_MAX, changes: CHANGES_MAX };
    let read = history.read_where(scope.slots, after, true, &mut budget, |recorded| {
        scope.has_name(recorded.space, recorded.key).then_some(true)
    });
    let Watched::Changes { changes, has_more: false, departure: None, .. } = read else {
        return None;
    };
    let write_of = |(_, change): (_, KeyChange)| {
        let value = (!change.kind.removes()).then_some((change.tag, change.value));
        Write { key: change.key, value }
    };
    Some(Changes { writes: changes.into_iter().map(write_of).collect(), clock: history.clock() })
}
