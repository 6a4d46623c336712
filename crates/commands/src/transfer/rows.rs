//! Reads the items of a collection from copies of its rows, without a node.

use super::{Cursor, Item};
use crate::{
    Attempt, CallLimits, CallRequest, Caller, Environment, Found, NoReplicas, Pass, Scripts, Source,
};
use flotilla_api::redis::Protocol;
use flotilla_types::{Key, Timestamp};

/// Limits of one step. Only a single item may be larger.
const STEP_ITEMS_MAX: usize = 1_000;
const STEP_BYTES_MAX: usize = 8 << 20;
/// Later than any delivery of a stream entry, so that idle times convert back exactly.
const NOW: Timestamp = Timestamp(1 << 50);

/// Yields the items of a key, some at a time.
pub struct RowReader<'a> {
    rows: &'a dyn Source,
    key: &'a Key,
    next: Option<Cursor>,
    count: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("its rows are incomplete, damaged, or in the format of a newer release")]
pub struct UnreadableRows;

impl<'a> RowReader<'a> {
    /// The head in `rows` must not have a deadline.
    pub fn new(rows: &'a dyn Source, key: &'a Key) -> RowReader<'a> {
        let next = match rows.row(key) {
            Found::Present(stored) => Cursor::start(stored.head.tag.value_type),
            Found::Absent | Found::Unknown => None,
        };
        RowReader { rows, key, next, count: STEP_ITEMS_MAX }
    }

    fn step(&mut self, cursor: Cursor) -> Result<Vec<Item>, UnreadableRows> {
        let (items, next) = loop {
            match self.run(&cursor) {
                Some(page) => break page,
                None if self.count > 1 => self.count = self.count.div_ceil(8),
                None => return Err(UnreadableRows),
            }
        };
        self.next = next;
        self.count = STEP_ITEMS_MAX.min(self.count + self.count.div_ceil(4));
        Ok(items)
    }

    /// `None` if the step is too large, or lacks a page.
    fn run(&self, cursor: &Cursor) -> Option<(Vec<Item>, Option<Cursor>)> {
        let mut limits = CallLimits::default();
        if self.count > 1 {
            limits.memory_bytes_max = STEP_BYTES_MAX;
        }
        let scripts = &Scripts::new(0);
        let mut pass = Pass::new(Environment {
            local_store: &NoReplicas,
            scripts,
            limits: &limits,
            format_level: u32::MAX,
        });
        let space = self.key.space();
        let attempt = Attempt {
            request: &CallRequest::new(Caller::admin(), space, Protocol::Resp2, Vec::new()),
            source: self.rows,
            now_micros: NOW.0 * 1000,
            node_time: NOW,
            seed: 0,
            time_max: limits.time_max,
            is_repeated: false,
            locks_premises: false,
        };
        pass.run_with(&attempt, |cx| cursor.read(cx, self.key, self.count)).ok()?.ok()
    }
}

impl Iterator for RowReader<'_> {
    type Item = Result<Vec<Item>, UnreadableRows>;

    fn next(&mut self) -> Option<Self::Item> {
        let cursor = self.next.take()?;
        Some(self.step(cursor))
    }
}
