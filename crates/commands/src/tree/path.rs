//! The pages that the last search has passed. The splice that follows it need not verify them
//! again, nor read their entries from the start.

use bytes::Bytes;
use flotilla_types::page::Child;
use std::cell::RefCell;

#[derive(Debug, Default)]
pub(super) struct Path(RefCell<Vec<Visit>>);

#[derive(Debug)]
pub(super) struct Visit {
    /// `None` for a root.
    pub(super) child: Option<Child>,
    pub(super) page: Bytes,
    pub(super) place: Place,
}

/// The start of an entry.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Place {
    pub(super) offset: usize,
    /// The items before it in its page.
    pub(super) rank: u64,
}

impl Path {
    pub(super) fn clear(&self) {
        self.0.borrow_mut().clear();
    }

    pub(super) fn add(&self, visit: Visit) {
        self.0.borrow_mut().push(visit);
    }

    pub(super) fn page(&self, child: &Child) -> Option<Bytes> {
        let visits = self.0.borrow();
        visits
            .iter()
            .find(|visit| visit.child.as_ref() == Some(child))
            .map(|visit| visit.page.clone())
    }

    /// Where to begin looking for a rank. Visits keep their pages alive, so an address names one.
    pub(super) fn place_before(&self, page: &[u8], rank: u64) -> Place {
        let is_usable =
            |visit: &&Visit| std::ptr::eq(&*visit.page, page) && visit.place.rank <= rank;
        self.0.borrow().iter().find(is_usable).map_or_else(Place::default, |visit| visit.place)
    }
}
