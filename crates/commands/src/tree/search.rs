//! Walks a range that may be larger than memory, and keeps the best of what it finds.

use super::Direction;
use crate::{Context, Stop};
use std::cmp::Ordering;
use std::ops::Range;

const FIRST_COUNT: u64 = 16;
const GROWTH: u64 = 4;
/// A search that has passed this many items will probably pass the others too.
const PASSED_MIN: u64 = 16_384;
/// With more to pass, a quick run would use up its time, only to start again.
const QUICK_REST_MAX: u64 = 65_536;

/// Divides ranks into growing batches, so an early end costs few pages, and a late one few rounds.
pub(crate) struct Batches {
    rest: Range<u64>,
    direction: Direction,
    count: u64,
    passed: u64,
}

/// The first items in some order. Only these count as memory of the call.
pub(crate) struct Best<T, F> {
    /// With their memory.
    items: Vec<(T, usize)>,
    count_max: usize,
    compare: F,
}

impl Batches {
    pub(crate) fn new(ranks: Range<u64>, direction: Direction) -> Batches {
        Batches { rest: ranks, direction, count: FIRST_COUNT, passed: 0 }
    }

    /// For a caller that probably needs all ranks: the first batch may take half of the memory.
    pub(crate) fn of_all(cx: &Context, ranks: Range<u64>) -> Batches {
        let count = (cx.room() / 2 / (2 * super::ITEM_BYTES)) as u64;
        Batches { count: count.max(FIRST_COUNT), ..Batches::new(ranks, Direction::Forward) }
    }

    /// Runs `read` on the next ranks, as a step that changes nothing. The caller must copy and hold
    /// what it keeps beyond the next batch.
    pub(crate) fn next<T>(
        &mut self,
        cx: &mut Context,
        read: impl Fn(&mut Context, Range<u64>) -> Result<T, Stop>,
    ) -> Result<Option<T>, Stop> {
        while !self.rest.is_empty() {
            if self.passed >= PASSED_MIN && self.rest.end - self.rest.start > QUICK_REST_MAX {
                cx.require_large_run()?;
            }
            let ranks = self.direction.take(&mut self.rest.clone(), self.count);
            let count = ranks.end - ranks.start;
            let batch = match cx.step_with_pages(|cx| read(cx, ranks.clone())) {
                // These items are far larger than the earlier ones.
                Err(Stop::Limit(_)) if count > 1 => {
                    self.count = count.div_ceil(GROWTH);
                    continue;
                }
                batch => batch?,
            };
            self.direction.take(&mut self.rest, count);
            self.passed += count;
            let item_bytes = 1 + cx.last_step_bytes() as u64 / count;
            self.count = (cx.batch_bytes() as u64 / item_bytes).clamp(1, GROWTH * count);
            return Ok(Some(batch));
        }
        Ok(None)
    }
}

impl<T, F: Fn(&T, &T) -> Ordering> Best<T, F> {
    pub(crate) fn new(count_max: usize, compare: F) -> Self {
        Best { items: Vec::new(), count_max, compare }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.items.len() >= self.count_max
    }

    /// `bytes` is the memory that the item owns.
    pub(crate) fn add(&mut self, cx: &mut Context, item: T, bytes: usize) -> Result<(), Stop> {
        // The vector has spare room, and sorting needs some.
        let bytes = bytes + 2 * size_of::<(T, usize)>();
        cx.hold(bytes)?;
        self.items.push((item, bytes));
        if self.items.len() / 2 > self.count_max {
            self.prune(cx);
        }
        Ok(())
    }

    /// Equal items stay in the order in which they were added.
    pub(crate) fn into_sorted(mut self, cx: &mut Context) -> Vec<T> {
        self.prune(cx);
        self.items.into_iter().map(|(item, _)| item).collect()
    }

    fn prune(&mut self, cx: &mut Context) {
        self.items.sort_by(|(a, _), (b, _)| (self.compare)(a, b));
        let dropped = self.items.drain(self.count_max.min(self.items.len())..);
        cx.release(dropped.map(|(_, bytes)| bytes).sum());
    }
}
