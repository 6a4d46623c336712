//! The rows of a run on the second thread. It waits for missing rows instead of starting again, so
//! its work is linear however it finds its keys (decision 68).

use super::rows::Rows;
use crate::fetch::Fetched;
use bytes::Bytes;
use flotilla_commands::{Found, KeyList, LocalStore, Source, Step, WantedPage};
use flotilla_types::{Instant, Key, Stored};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// A step that needs more rounds finds its pages one after the other.
const ROUNDS_MAX: usize = 12;
/// A slow disk reads this many pages within the time of a wait.
const PAGES_PER_WAIT: usize = 256;
/// So many bytes of pages stay for later steps, which often need the same parents.
const KEPT_BYTES_MAX: usize = 1 << 20;

pub(super) struct WaitingRows<'a> {
    rows: Rows<'a>,
    local_store: &'a dyn LocalStore,
    limits: WaitLimits,
    has_rivals: &'a AtomicBool,
    keys: RefCell<Fetched>,
    key_waits: Cell<usize>,
    /// A command that runs again must find its pages, however many batches it has.
    command_pages: RefCell<Fetched>,
    batch_pages: RefCell<Fetched>,
    /// Set for the rest of a command whose pages cannot be fetched together.
    is_one_by_one: Cell<bool>,
    /// A leader did not answer, or a head is stale. The scheduler handles both.
    has_failed: Cell<bool>,
}

#[derive(Clone, Copy)]
pub(super) struct WaitLimits {
    /// Further unknown keys are guessed.
    pub(super) keys_max: usize,
    pub(super) page_bytes_max: usize,
    pub(super) until: Instant,
}

impl<'a> WaitingRows<'a> {
    pub(super) fn new(
        rows: Rows<'a>,
        local_store: &'a dyn LocalStore,
        limits: WaitLimits,
        has_rivals: &'a AtomicBool,
    ) -> WaitingRows<'a> {
        WaitingRows {
            rows,
            local_store,
            limits,
            has_rivals,
            keys: RefCell::default(),
            key_waits: Cell::new(0),
            command_pages: RefCell::default(),
            batch_pages: RefCell::default(),
            is_one_by_one: Cell::new(false),
            has_failed: Cell::new(false),
        }
    }

    /// The keys that it has fetched. The next run needs them too.
    pub(super) fn into_fetched(self) -> Fetched {
        self.keys.into_inner()
    }

    fn fetch(&self, keys: &[Key]) -> Option<Vec<Option<Stored>>> {
        let may_wait = self.can_wait() && self.local_store.now() < self.limits.until;
        let rows = if may_wait { self.local_store.fetch(keys) } else { None };
        self.has_failed.set(rows.is_none());
        rows
    }

    fn fetch_key(&self, key: &Key) -> Option<Found> {
        let row = self.fetch(slice::from_ref(key))?.pop()?;
        let mut keys = self.keys.borrow_mut();
        keys.add(key, row);
        Some(keys.get(key).cloned().into())
    }

    fn fetch_page(&self, key: &Key, is_valid: &dyn Fn(&[u8]) -> bool) -> Option<Bytes> {
        let row = self.fetch(slice::from_ref(key))?.pop()?;
        self.drop_old_pages(Step::Batch);
        self.add_page(Step::Batch, key, row, is_valid);
        self.fetched_page(key, is_valid)
    }

    fn pages_of(&self, step: Step) -> &RefCell<Fetched> {
        match step {
            Step::Command => &self.command_pages,
            Step::Batch => &self.batch_pages,
        }
    }

    fn add_page(
        &self,
        step: Step,
        key: &Key,
        row: Option<Stored>,
        is_valid: &dyn Fn(&[u8]) -> bool,
    ) {
        match row {
            Some(page) if is_valid(&page.value) => {
                self.pages_of(step).borrow_mut().add(key, Some(page))
            }
            _ => self.has_failed.set(true),
        }
    }

    fn fetched_page(&self, key: &Key, is_valid: &dyn Fn(&[u8]) -> bool) -> Option<Bytes> {
        [&self.command_pages, &self.batch_pages].into_iter().find_map(|pages| {
            let page = pages.borrow().get(key)?.value.clone();
            is_valid(&page).then_some(page)
        })
    }

    fn drop_old_pages(&self, step: Step) {
        let pages = self.pages_of(step);
        if pages.borrow().bytes > KEPT_BYTES_MAX.min(self.limits.page_bytes_max / 4) {
            pages.take();
        }
    }
}

impl Source for WaitingRows<'_> {
    fn row(&self, key: &Key) -> Found {
        let found = self.rows.row(key);
        if !matches!(found, Found::Unknown) || self.key_waits.get() >= self.limits.keys_max {
            return found;
        }
        self.key_waits.set(self.key_waits.get() + 1);
        // One at a time, the local disk is faster than a leader.
        self.rows.key_reads.reset();
        self.fetch_key(key).unwrap_or(Found::Unknown)
    }

    fn page(&self, key: &Key, is_valid: &dyn Fn(&[u8]) -> bool) -> Option<Bytes> {
        if self.is_one_by_one.get() || self.has_failed.get() {
            self.rows.page_reads.reset();
        }
        match self.fetched_page(key, is_valid).or_else(|| self.rows.page(key, is_valid)) {
            None if self.is_one_by_one.get() => self.fetch_page(key, is_valid),
            page => page,
        }
    }

    fn lists(&self) -> &[Arc<KeyList>] {
        self.rows.lists()
    }

    fn has_spare_time(&self) -> bool {
        !self.has_rivals.load(Relaxed) && self.local_store.now() < self.limits.until
    }

    fn can_wait(&self) -> bool {
        !self.has_failed.get()
    }

    fn wait_for(&self, pages: &BTreeMap<Key, WantedPage>, step: Step, round: usize) {
        // The pass itself has a copy of the page, which does not fit its parent.
        if self.is_one_by_one.get() {
            self.has_failed.set(true);
            return;
        }
        if round == 0 {
            self.drop_old_pages(step);
        }
        let keys = Vec::from_iter(pages.keys().cloned());
        let mut rest = &keys[..];
        while !rest.is_empty() {
            let bytes = self.command_pages.borrow().bytes + self.batch_pages.borrow().bytes;
            if round >= ROUNDS_MAX || bytes > self.limits.page_bytes_max {
                self.is_one_by_one.set(true);
                return;
            }
            let Some(rows) = self.fetch(&rest[..rest.len().min(PAGES_PER_WAIT)]) else { return };
            assert!(!rows.is_empty(), "a wait brings a row");
            let (fetched, later) = rest.split_at(rows.len());
            for (key, row) in fetched.iter().zip(rows) {
                self.add_page(step, key, row, &|page| pages[key].accepts(page));
            }
            rest = later;
        }
    }

    fn end_command(&self) {
        self.is_one_by_one.set(false);
        self.rows.page_reads.reset();
        self.drop_old_pages(Step::Command);
        self.drop_old_pages(Step::Batch);
    }
}
