//! Chooses the neighboring segments to merge.
//!
//! Each merge at least halves the share of the largest input, or fills half a segment, or frees a
//! third. So an entry is rewritten only a few times, and there are few small segments.

use super::merge::INPUTS_MAX;
use crate::Scale;
use crate::segment::{ENTRIES_MAX, Segment};
use std::ops::Range;

const SEGMENT_BYTES_MAX: usize = 32 << 20;
/// Of one term, with its positions. A step of a merge cannot end within a term.
const POSTING_BYTES_MAX: usize = 2 << 20;

/// What the shard is doing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Activity {
    Writing,
    Idle,
    /// Only merges that free space may begin.
    Full,
}

/// The highest share of any limit of a segment that its live entries take.
fn fill_of(segment: &Segment, scale: Scale) -> f64 {
    let share = |amount: u64, limit: usize| amount as f64 / scale.of(limit) as f64;
    share(segment.live() as u64, ENTRIES_MAX)
        .max(share(segment.live_bytes(), SEGMENT_BYTES_MAX))
        .max(share(segment.term_bytes_max.into(), POSTING_BYTES_MAX))
}

/// Their positions. `None` if no merge is worth its work.
pub(super) fn choose(
    segments: &[Segment],
    activity: Activity,
    scale: Scale,
) -> Option<Range<usize>> {
    let (inputs_min, growth_min) = match activity {
        Activity::Writing => (8, 3.0),
        Activity::Idle => (4, 2.0),
        Activity::Full => return choose_wasteful(segments),
    };
    let fills = Vec::from_iter(segments.iter().map(|segment| fill_of(segment, scale)));
    let mut best = None;
    let mut best_growth = 0.0;
    for start in 0..fills.len() {
        let (mut sum, mut largest) = (0.0, 0.0f64);
        for (fill, inputs) in fills[start..].iter().zip(1..=INPUTS_MAX) {
            sum += fill;
            largest = largest.max(*fill);
            if sum > 1.0 {
                break;
            }
            let growth = sum / largest;
            let is_worthwhile =
                inputs >= inputs_min && growth >= growth_min || sum >= 0.5 && growth >= 1.5;
            if is_worthwhile && growth > best_growth {
                best = Some(start..start + inputs);
                best_growth = growth;
            }
        }
    }
    best.or_else(|| choose_wasteful(segments))
}

fn choose_wasteful(segments: &[Segment]) -> Option<Range<usize>> {
    let position = segments.iter().position(|one| 3 * one.deleted >= one.entries)?;
    Some(position..position + 1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::Layout;
    use flotilla_types::Rng;

    /// Returns the most segments at any time, and how often an entry was rewritten.
    fn simulate(activity: Activity, mut next_batch: impl FnMut(u32) -> u32) -> (usize, f64) {
        let mut segments: Vec<Segment> = Vec::new();
        let (mut most, mut written, mut rewritten) = (0, 0, 0);
        let with = |entries| Segment { entries, ..Segment::empty(0, Scale(0), Layout::default()) };
        for step in 0..4_000 {
            let entries = next_batch(step);
            segments.push(with(entries));
            written += entries;
            while let Some(run) = choose(&segments, activity, Scale(0)) {
                let entries = segments[run.clone()].iter().map(|input| input.entries).sum();
                assert!(entries as usize <= ENTRIES_MAX);
                segments.splice(run, [with(entries)]);
                rewritten += entries;
            }
            most = most.max(segments.len().saturating_sub(2 * written as usize / ENTRIES_MAX));
        }
        (most, f64::from(rewritten) / f64::from(written))
    }

    #[test]
    fn any_sizes_of_batches_leave_few_segments_and_few_rewrites() {
        for activity in [Activity::Writing, Activity::Idle] {
            let mut rng = Rng::new(1);
            for (most, rewrites) in [
                simulate(activity, |_| 1),
                simulate(activity, |_| 200),
                simulate(activity, |step| if step % 2 == 0 { 300 } else { 1 }),
                simulate(activity, |step| 1 << (step + 1).trailing_zeros()),
                simulate(activity, |_| 1 << rng.below(10)),
            ] {
                assert!(most < 50 && rewrites < 9.0, "{activity:?}: {most} segments, {rewrites}");
            }
        }
    }
}
