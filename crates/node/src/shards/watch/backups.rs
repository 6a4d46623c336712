//! Notices when a backup falls behind. Caches then get a low rate, because an overflow of the
//! histories would cost all databases their restore points.

use crate::shards::databases::brake::Rate;
use crate::shards::replica::table::Replicas;
use crate::turn::Context;
use flotilla_protocol::databases::WaitCause;
use flotilla_protocol::watch::{Position, WatchRequest, Watched};
use flotilla_types::{GroupId, IdMap, Instant};
use std::ops::RangeInclusive;
use std::time::Duration;

/// A backup that is silent for longer has ended, or its target is down.
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The part of the histories that a backup may have left to read.
const LAG_PART: u64 = 4;
/// The rate stays low for this long after it has caught up. Only then does it list keys.
const REST: Duration = Duration::from_millis(100);
/// At their rate, caches would fill the rest of the histories in this many seconds.
const FILL_SECONDS: u64 = 128;
/// Even a slow backup must catch up, and even beside full histories, a quiet cache must not wait.
const BYTES_PER_SECOND: RangeInclusive<u64> = 64 << 10..=512 << 10;
/// Caches may write this part of the histories at once.
const BURST_PART: u64 = 16;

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
        if cx.control.databases.limits.is_empty() || !request.filter.is_of_copy() {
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

    /// The rate of one cache in one shard. `None` unless a backup lags.
    pub(crate) fn cache_rate(&mut self, replicas: &Replicas, cx: &Context) -> Option<Rate> {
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
        let lag = self.added_bytes - oldest;
        let history_bytes = cx.config.memory.history_bytes as u64;
        if lag > history_bytes / part {
            self.lags_until = now + REST;
        }
        let caches = cx.control.databases.limits.values().filter(|limit| limit.is_cache).count();
        let shards = replicas.iter().filter(|(group, _)| **group != GroupId::CONTROL).count();
        let shares = (caches * shards).max(1) as u64;
        let rate = (history_bytes.saturating_sub(lag) / FILL_SECONDS)
            .clamp(*BYTES_PER_SECOND.start(), *BYTES_PER_SECOND.end());
        (now < self.lags_until).then_some(Rate {
            bytes_per_second: rate / shares,
            burst_bytes: history_bytes / BURST_PART / shares,
            cause: WaitCause::Backup,
        })
    }
}
