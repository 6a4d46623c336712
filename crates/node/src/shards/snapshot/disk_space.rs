//! Decides whether the copy of a shard fits on this node's disk (decision 19).
//!
//! Only a copy shows how well its rows compress. So a copy begins if the lower bound of its size
//! fits, and each failure raises the space that the next one needs. In case these figures are too
//! high, a refused copy is still tried after a pause, which doubles each time. Such a trial waits
//! until no other copy is in progress.

use flotilla_protocol::copies::{CopySize, OldRows, WaitingCopy};
use flotilla_storage::store::CopySpace;
use flotilla_types::{GroupId, IdMap, Instant, LogIndex};
use std::time::Duration;

/// A shortage is reported once it has lasted this long. The old rows of the last copy may still
/// have been on the disk.
const PATIENCE: Duration = Duration::from_secs(10);
/// It is reported for this long after the last offer, so that the planner does not begin a canceled
/// move again at once.
const REPORT_TIME: Duration = Duration::from_secs(600);
/// Before the first trial of a copy whose lower bound does not fit. A file system that compresses
/// may still have space for it.
const TRIAL_PAUSE: Duration = Duration::from_secs(1_800);
/// The same after a failure, which another user of the disk may have caused.
const FAILURE_PAUSE: Duration = Duration::from_secs(120);
/// After a failure although its likely size fit, a copy needs at least this part more.
const EXCESS_PART: u64 = 8;
const EXCESS_BYTES_MIN: u64 = 64 << 10;
/// A node that has refused puts accepts them again only with this part more than it keeps for them.
const RESUMING_PART: u64 = 8;

/// The first chunk of a snapshot, and the situation that it meets.
#[derive(Clone, Copy, Debug)]
pub(super) struct Offer {
    pub(super) size: CopySize,
    pub(super) space: CopySpace,
    pub(super) old_rows: Option<OldRows>,
    /// The size of the other copies in progress, if there are any.
    pub(super) rival_bytes: Option<u64>,
    /// The part of it that is already missing from `space`.
    pub(super) taken_bytes: u64,
    /// Whether the copy may take the space without which the node refuses puts.
    pub(super) may_end_puts: bool,
    /// Of the receiving replica.
    pub(super) applied: LogIndex,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Begin {
        takes_reserve: bool,
    },
    /// It may fit alone, but not beside the copies in progress.
    WaitForRivals,
    WaitForSpace {
        missing_bytes: u64,
        /// Whether the shortage is reported from now on.
        is_news: bool,
    },
}

/// The shards that were offered to this node and have not arrived yet.
#[derive(Debug, Default)]
pub(crate) struct Copies {
    groups: IdMap<GroupId, Attempts>,
}

#[derive(Debug)]
struct Attempts {
    last: Offer,
    offered_at: Instant,
    stage: Stage,
    has_failed: bool,
    /// By how much the copy exceeds its likely size, as failures suggest.
    excess_bytes: u64,
    pause: Duration,
    trial_at: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Idle,
    Begun { is_trial: bool },
    Short { since: Instant, is_reported: bool },
}

impl Offer {
    fn missing_bytes(&self, bytes: u64) -> u64 {
        if self.may_end_puts {
            self.space.missing(bytes)
        } else {
            self.space.missing_beside_puts(bytes)
        }
    }

    fn missing_alone(&self, bytes: u64) -> u64 {
        self.missing_bytes(bytes).saturating_sub(self.taken_bytes)
    }

    /// A move fails when the node begins to refuse puts. That must end when its rows are deleted.
    fn may_fail(&self) -> bool {
        self.may_end_puts || self.missing_alone(self.space.kept_for_puts / RESUMING_PART) == 0
    }
}

impl Attempts {
    fn expected_bytes(&self) -> u64 {
        self.last.size.likely_bytes.saturating_add(self.excess_bytes)
    }

    fn missing_bytes(&self) -> u64 {
        self.last.missing_alone(self.expected_bytes())
    }

    fn may_fit(&self) -> bool {
        let least_fits = self.last.missing_alone(self.last.size.least_bytes) == 0;
        self.missing_bytes() == 0 || (least_fits && !self.has_failed && self.last.may_fail())
    }

    fn judge(&mut self, offer: Offer, now: Instant) -> Verdict {
        let owner = |offer: &Offer| offer.old_rows.map(|rows| rows.replica);
        if owner(&offer) != owner(&self.last) || now > self.offered_at + REPORT_TIME {
            self.stage = Stage::Idle;
        }
        self.last = offer;
        self.offered_at = now;
        let bytes = self.expected_bytes().saturating_add(offer.rival_bytes.unwrap_or(0));
        let has_rivals = offer.rival_bytes.is_some();
        let may_fit = self.may_fit();
        if may_fit && has_rivals && offer.missing_bytes(bytes) > 0 {
            self.stage = Stage::Idle;
            return Verdict::WaitForRivals;
        }
        if may_fit || (now >= self.trial_at && !has_rivals && offer.may_fail()) {
            self.stage = Stage::Begun { is_trial: !may_fit };
            let may_take_reserve = may_fit && offer.may_end_puts && offer.space.reserve > 0;
            let takes_reserve = may_take_reserve && offer.space.needs_reserve(bytes);
            return Verdict::Begin { takes_reserve };
        }
        let (since, was_reported) = match self.stage {
            Stage::Short { since, is_reported } => (since, is_reported),
            _ => (now, false),
        };
        let is_reported = now >= since + PATIENCE;
        self.stage = Stage::Short { since, is_reported };
        let is_news = is_reported && !was_reported;
        Verdict::WaitForSpace { missing_bytes: self.missing_bytes(), is_news }
    }
}

impl Copies {
    pub(super) fn judge(&mut self, group: GroupId, offer: Offer, now: Instant) -> Verdict {
        let first = Attempts {
            last: offer,
            offered_at: now,
            stage: Stage::Idle,
            has_failed: false,
            excess_bytes: 0,
            pause: TRIAL_PAUSE,
            trial_at: now + TRIAL_PAUSE,
        };
        self.groups.entry(group).or_insert(first).judge(offer, now)
    }

    /// The copy in progress has run out of space.
    pub(crate) fn note_failure(&mut self, group: GroupId, now: Instant) {
        let Some(attempts) = self.groups.get_mut(&group) else { return };
        let Stage::Begun { is_trial } = attempts.stage else { return };
        if is_trial {
            attempts.pause *= 2;
        } else {
            // Otherwise the failure only confirms the expected size.
            if attempts.missing_bytes() == 0 {
                let step = (attempts.last.size.likely_bytes / EXCESS_PART).max(EXCESS_BYTES_MIN);
                attempts.excess_bytes = attempts.excess_bytes.saturating_mul(2).max(step);
            }
            attempts.has_failed = true;
            attempts.pause = FAILURE_PAUSE;
        }
        attempts.trial_at = now + attempts.pause;
        attempts.stage = Stage::Idle;
    }

    /// The space that a copy in progress counts on.
    pub(super) fn expected_bytes(&self, group: GroupId) -> u64 {
        self.groups.get(&group).map_or(0, Attempts::expected_bytes)
    }

    /// The space that has gone since a copy in progress began.
    pub(super) fn spent_bytes(&self, group: GroupId, space: CopySpace) -> u64 {
        let all = |space: CopySpace| space.usable + space.reserve;
        let before = self.groups.get(&group).map_or(0, |attempts| all(attempts.last.space));
        before.saturating_sub(all(space))
    }

    /// `keeps` also gets the applied index that the replica had at the last offer.
    pub(super) fn retain(&mut self, keeps: impl Fn(GroupId, LogIndex) -> bool) {
        self.groups.retain(|group, attempts| keeps(*group, attempts.last.applied));
    }

    /// The lasting shortages, each with the free space at its last offer.
    pub(super) fn waiting(&self, now: Instant) -> impl Iterator<Item = (WaitingCopy, u64)> {
        let is_reported = move |(_, attempts): &(&GroupId, &Attempts)| {
            matches!(attempts.stage, Stage::Short { is_reported: true, .. })
                && now <= attempts.offered_at + REPORT_TIME
        };
        self.groups.iter().filter(is_reported).map(|(&group, attempts)| {
            let Offer { old_rows, space, taken_bytes, .. } = attempts.last;
            let copy = WaitingCopy { group, missing_bytes: attempts.missing_bytes(), old_rows };
            (copy, space.free + taken_bytes)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::at;

    const MIB: u64 = 1 << 20;
    const SHARD: GroupId = GroupId(1);
    const BEGIN: Verdict = Verdict::Begin { takes_reserve: false };
    const DAY_SECONDS: u64 = 86_400;

    /// All sizes are in MiB. The disk keeps 10 for the log, and 100 for puts.
    fn offer(least: u64, likely: u64, free: u64) -> Offer {
        let free = free * MIB;
        Offer {
            size: CopySize { least_bytes: least * MIB, likely_bytes: likely * MIB },
            space: CopySpace {
                free,
                usable: free,
                reserve: 0,
                floor: 10 * MIB,
                kept_for_puts: 100 * MIB,
            },
            old_rows: None,
            rival_bytes: None,
            taken_bytes: 0,
            may_end_puts: true,
            applied: LogIndex(0),
        }
    }

    fn first_verdict(offer: Offer) -> Verdict {
        Copies::default().judge(SHARD, offer, at(0).instant)
    }

    fn short(missing: u64) -> Verdict {
        Verdict::WaitForSpace { missing_bytes: missing * MIB, is_news: false }
    }

    /// The seconds of a day in which a copy begins that always runs out of space.
    fn failing_starts(offer: Offer) -> Vec<u64> {
        let mut copies = Copies::default();
        let begins = |second: &u64| {
            let has_begun = copies.judge(SHARD, offer, at(*second).instant) == BEGIN;
            copies.note_failure(SHARD, at(*second).instant);
            has_begun
        };
        (0..DAY_SECONDS).filter(begins).collect()
    }

    #[test]
    fn copy_begins_unless_its_lower_bound_is_too_large() {
        assert_eq!(first_verdict(offer(200, 300, 210)), BEGIN);
        assert_eq!(first_verdict(offer(200, 300, 209)), short(101));
    }

    #[test]
    fn move_leaves_the_space_for_puts_and_the_reserve() {
        let mut offer = offer(200, 200, 160);
        offer.space.reserve = 50 * MIB;
        assert_eq!(first_verdict(offer), Verdict::Begin { takes_reserve: true });
        assert_eq!(first_verdict(Offer { may_end_puts: false, ..offer }), short(140));
    }

    #[test]
    fn copies_that_fit_only_singly_take_turns() {
        let beside = |rival| Offer { rival_bytes: Some(rival * MIB), ..offer(0, 200, 400) };
        assert_eq!(first_verdict(beside(190)), BEGIN);
        assert_eq!(first_verdict(beside(191)), Verdict::WaitForRivals);
    }

    #[test]
    fn copy_that_does_not_fit_alone_ends_no_rival_and_is_reported() {
        let mut copies = Copies::default();
        let beside = Offer { rival_bytes: Some(100 * MIB), ..offer(300, 300, 200) };
        for second in 0..2 * TRIAL_PAUSE.as_secs() {
            let verdict = Verdict::WaitForSpace { missing_bytes: 110 * MIB, is_news: second == 10 };
            assert_eq!(copies.judge(SHARD, beside, at(second).instant), verdict);
        }
        let alone = offer(300, 300, 200);
        assert_eq!(copies.judge(SHARD, alone, at(3_600).instant), BEGIN, "the trial is still due");
    }

    #[test]
    fn space_that_a_rival_has_taken_is_no_shortage() {
        let mut copies = Copies::default();
        assert_eq!(copies.judge(SHARD, offer(300, 300, 400), at(0).instant), BEGIN);
        let beside = |size| {
            let offer = offer(size, size, 150);
            let taken_bytes = copies.spent_bytes(SHARD, offer.space);
            Offer { rival_bytes: Some(300 * MIB), taken_bytes, ..offer }
        };
        assert_eq!(first_verdict(beside(390)), Verdict::WaitForRivals);
        assert_eq!(first_verdict(beside(391)), short(1));
    }

    #[test]
    fn failure_that_the_likely_size_predicted_does_not_raise_the_missing_bytes() {
        let replica = flotilla_types::ReplicaId(3);
        let old_rows = Some(OldRows { replica, bytes: 1_024 * MIB });
        let offer = Offer { old_rows, ..offer(0, 1_024, 100) };
        let mut copies = Copies::default();
        assert_eq!(copies.judge(SHARD, offer, at(0).instant), BEGIN);
        copies.note_failure(SHARD, at(0).instant);
        assert_eq!(copies.judge(SHARD, offer, at(1).instant), short(934));
        copies.judge(SHARD, offer, at(11).instant);
        let (copy, _) = copies.waiting(at(11).instant).next().expect("it is reported");
        assert_eq!(copy.obstacle(), Some(replica));
    }

    #[test]
    fn move_risks_no_failure_after_which_puts_would_stay_refused() {
        let moved = |likely, free| Offer { may_end_puts: false, ..offer(0, likely, free) };
        assert_eq!(failing_starts(moved(300, 112)), [0; 0]);
        assert_eq!(failing_starts(moved(300, 113))[..2], [0, 120]);
        assert_eq!(first_verdict(moved(12, 112)), BEGIN);
    }

    #[test]
    fn copy_that_does_not_fit_is_tried_ever_more_rarely_but_never_abandoned() {
        assert_eq!(failing_starts(offer(300, 300, 200)), [1_800, 5_400, 12_600, 27_000, 55_800]);
        let after_failure = failing_starts(offer(100, 300, 200));
        assert_eq!(after_failure[..4], [0, 120, 360, 840]);
        assert_eq!(after_failure.len(), 10);
        let far_too_small = failing_starts(offer(80, 80, 400));
        assert_eq!(far_too_small[..7], [0, 1, 2, 3, 4, 5, 125]);
    }

    #[test]
    fn failed_copy_begins_again_as_soon_as_there_is_more_space() {
        let mut copies = Copies::default();
        let now = at(0).instant;
        assert_eq!(copies.judge(SHARD, offer(80, 80, 90), now), BEGIN);
        copies.note_failure(SHARD, now);
        assert_eq!(copies.judge(SHARD, offer(80, 80, 90), now), short(10));
        assert_eq!(copies.judge(SHARD, offer(80, 80, 100), now), BEGIN);
    }

    #[test]
    fn only_a_lasting_shortage_is_reported() {
        let mut copies = Copies::default();
        let reported = |copies: &Copies, second| copies.waiting(at(second).instant).count();
        let while_offered = [0, 9, 10].map(|second| {
            copies.judge(SHARD, offer(300, 300, 200), at(second).instant);
            reported(&copies, second)
        });
        assert_eq!(while_offered, [0, 0, 1]);
        assert_eq!([610, 611].map(|second| reported(&copies, second)), [1, 0]);
    }
}
