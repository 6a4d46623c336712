//! Counts one page of the indexes of deadlines.

use crate::apply::LoadedReplica;
use crate::apply::expiry::read_row;
use bytes::Bytes;
use flotilla_protocol::deadlines::{DeadlinePage, DeadlineRequest};
use flotilla_storage::store::layout::{self, GENERATION_PREFIX_BYTES};
use flotilla_storage::store::{StoreError, StoreView};
use std::ops::ControlFlow;

/// Scans and snapshots get the thread between two pages.
const PAGE_BYTES: usize = 1 << 20;

#[derive(Debug)]
pub(super) struct DeadlineRead {
    request: DeadlineRequest,
    prefix: [u8; GENERATION_PREFIX_BYTES],
    /// A relative key in each index, in order.
    starts: [Vec<u8>; 2],
}

impl DeadlineRead {
    pub(super) fn new(request: DeadlineRequest, replica: &LoadedReplica) -> DeadlineRead {
        DeadlineRead { request, prefix: replica.prefix, starts: replica.expiry.index_starts() }
    }

    pub(super) fn run(&self, view: &dyn StoreView) -> Result<DeadlinePage, StoreError> {
        let DeadlineRequest { slots, now, from } = &self.request;
        let mut page = DeadlinePage::default();
        let mut bytes = 0;
        for start in &self.starts {
            let end = layout::prefix_end(&[&self.prefix[..], &start[..1]].concat());
            let start = [&self.prefix[..], start.as_slice().max(&from[..])].concat();
            if page.next.is_some() || start[..] >= end[..] {
                continue;
            }
            view.try_scan(&start, &end, &mut |row_key, row| {
                let relative_key = &row_key[GENERATION_PREFIX_BYTES..];
                if bytes >= PAGE_BYTES {
                    page.next = Some(Bytes::copy_from_slice(relative_key));
                    return Ok(ControlFlow::Break(()));
                }
                bytes += row_key.len() + row.len();
                let ((deadline, key), _) = read_row(relative_key, row)?;
                if slots.has_key(&key) {
                    page.counts.add_key(key.space(), deadline, *now);
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(page)
    }
}
