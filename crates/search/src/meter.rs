//! Counts the work of a step, so that other steps get the thread in time. A unit is the work to
//! read a byte of a document, or about ten nanoseconds.

use crate::Error;
use crate::limits::SEGMENT_WORK_MAX;
use crate::stop::Stop;
use std::cell::Cell;

/// The work to find a row by its name.
pub(crate) const ROW_COST: usize = 256;
/// So many bytes of an index row cost one unit to fetch and verify.
const ROW_BYTES_PER_UNIT: usize = 8;

pub(crate) struct Meter {
    spent: Cell<usize>,
    /// The step should end with the first chance after this much.
    share: Cell<usize>,
}

impl Meter {
    pub(crate) fn new(share: usize) -> Meter {
        Meter { spent: Cell::new(0), share: Cell::new(share) }
    }

    pub(crate) fn unlimited() -> Meter {
        Meter::new(usize::MAX)
    }

    #[inline]
    pub(crate) fn spend(&self, work: usize) {
        self.spent.update(|spent| spent.saturating_add(work));
    }

    pub(crate) fn spent(&self) -> usize {
        self.spent.get()
    }

    pub(crate) fn is_spent(&self) -> bool {
        self.spent.get() >= self.share.get()
    }

    /// Lets the step do so much more.
    pub(crate) fn extend(&self, work: usize) {
        self.share.update(|share| share.saturating_add(work));
    }

    /// Lets the step do this much from now on.
    pub(crate) fn allow(&self, work: usize) {
        self.share.update(|share| share.max(self.spent.get().saturating_add(work)));
    }

    /// The step should end with its first chance.
    pub(crate) fn exhaust(&self) {
        self.spent.update(|spent| spent.max(self.share.get()));
    }

    pub(crate) fn spend_on_row(&self, bytes: usize) -> Result<(), Stop> {
        self.spend(ROW_COST + bytes / ROW_BYTES_PER_UNIT);
        self.check()
    }

    /// A step cannot end while it evaluates a segment, so that work has a limit.
    pub(crate) fn check(&self) -> Result<(), Stop> {
        if self.spent.get() > SEGMENT_WORK_MAX.saturating_add(self.share.get()) {
            let subject = "the work of the query's patterns, phrases, ranges and highlights";
            return Err(Error::over_limit(subject, SEGMENT_WORK_MAX, "steps").into());
        }
        Ok(())
    }
}
