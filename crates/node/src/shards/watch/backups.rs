//! Notices when a backup falls behind. The writers of caches then wait, because an overflow of the
//! histories would cost all databases their restore points.

use crate::shards::replica::table::Replicas;
use crate::turn::Context;
use flotilla_protocol::watch::{Filter, Position, Spaces, WatchRequest, Watched};
use flotilla_types::{GroupId, IdMap, Instant};
use std::ops::RangeInclusive;
use std::time::Duration;

/// A backup that is silent for longer has ended, or its target is down.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The part of the histories that a backup may have left to read.
const LAG_PART: u64 = 4;
/// Writers stay away for this long after it has caught up. Only then does it list keys.
const REST: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(crate) struct Backups {
    /// All that the histories have got since the start.
    pub(super) added_bytes: u64,
    /// The last answer to each backup. Its next request begins within these positions.
    answers: IdMap<GroupId, Vec<(RangeInclusive<Position>, Instant)>>,
    lags_until: Instant,
}

impl Backups {
    pub(super) fn note_answer(&mut self, request: &WatchRequest, shards: &[Watched], cx: &Context) {
        if cx.control.databases.limits.is_empty() || request.filter != Filter::all(Spaces::All) {
            return;
        }
        for ((group, _, after), watched) in request.positions.iter().zip(shards) {
            let answers = self.answers.entry(*group).or_default();
            answers.retain(|(positions, _)| !positions.contains(after));
            if let Watched::Changes { end, leads: true, .. } = watched {
                answers.push((*after..=*end, cx.now.instant));
            }
        }
    }

    pub(crate) fn is_lagging(&mut self, replicas: &Replicas, cx: &Context) -> bool {
        let now = cx.now.instant;
        let mut oldest = self.added_bytes;
        self.answers.retain(|group, answers| {
            let Some(replica) = replicas.get(group).filter(|replica| replica.is_leader()) else {
                return false;
            };
            answers.retain(|(_, at)| now < *at + SILENCE_MAX);
            oldest = answers
                .iter()
                .filter_map(|(read, _)| replica.history.offset_after(*read.end()))
                .fold(oldest, u64::min);
            true
        });
        let part = if now < self.lags_until { 4 * LAG_PART } else { LAG_PART };
        if self.added_bytes - oldest > cx.config.memory.history_bytes as u64 / part {
            self.lags_until = now + REST;
        }
        now < self.lags_until
    }
}
