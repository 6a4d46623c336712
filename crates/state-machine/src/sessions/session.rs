//! The attempts of one node to write in one shard.

use crate::format::row_queue::RowQueue;
use crate::format::rows::RowWriter;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::{Buf, Bytes};
use flotilla_protocol::request::Reply;
use flotilla_protocol::session::Settlement;
use flotilla_storage::store::layout::{GENERATION_PREFIX_BYTES, RowKind};
use flotilla_types::wire::Write;
use flotilla_types::{NodeId, WriteTicket};
use std::collections::BTreeSet;

/// A session loses its results after this many sweeps without a ticket of its node.
const IDLE_SWEEPS_MAX: u8 = 4;
/// The number, the run and the length of the reply.
const RECORD_HEADER_BYTES: usize = 16;
/// These stand in for the reply in a record. No reply has the kind 0.
const CANCELLED: &[u8] = &[];
const REPLY_NOT_KEPT: &[u8] = &[0];

#[derive(Debug, Default)]
pub(super) struct Session {
    /// Records in the order of the log. Those below `done` stay until they reach the front.
    queue: RowQueue<Header>,
    /// The numbers of the cancellations in the queue.
    cancelled: BTreeSet<u64>,
    /// The ticket and the open numbers of a release in the current entry.
    release: Option<(WriteTicket, Vec<u64>)>,
}

#[derive(Clone, Copy, Debug, Default, BorshSerialize, BorshDeserialize)]
pub(super) struct Header {
    /// Attempts with lower numbers are refused, and their results may be gone.
    done: u64,
    idle_sweeps: u8,
}

/// The result or the cancellation of an attempt.
pub(super) struct Record<'a> {
    pub(super) number: u64,
    pub(super) run: u32,
    pub(super) encoded: &'a [u8],
}

impl Record<'_> {
    pub(super) fn is_cancellation(&self) -> bool {
        self.encoded[RECORD_HEADER_BYTES..] == *CANCELLED
    }

    pub(super) fn settlement(&self) -> Settlement {
        match &self.encoded[RECORD_HEADER_BYTES..] {
            CANCELLED => Settlement::Cancelled,
            REPLY_NOT_KEPT => Settlement::AppliedWithoutReply,
            reply => Settlement::Applied(Bytes::copy_from_slice(reply)),
        }
    }
}

impl Session {
    pub(super) fn of(queue: RowQueue<Header>) -> Session {
        let mut cancelled = BTreeSet::new();
        for record in records(queue.content()).filter(Record::is_cancellation) {
            cancelled.insert(record.number);
        }
        Session { queue, cancelled, release: None }
    }

    pub(super) fn bytes(&self) -> usize {
        self.queue.content().len()
    }

    pub(super) fn done(&self) -> u64 {
        self.queue.header.done
    }

    pub(super) fn accepts(&self, number: u64) -> bool {
        number >= self.done() && !self.cancelled.contains(&number)
    }

    pub(super) fn records(&self) -> impl Iterator<Item = Record<'_>> {
        records(self.queue.content())
    }

    pub(super) fn note_ticket(&mut self, ticket: WriteTicket) {
        self.queue.header = Header { done: self.done().max(ticket.done), idle_sweeps: 0 };
    }

    /// Without a reply, the record only shows that the attempt has taken effect.
    pub(super) fn add_result(&mut self, ticket: WriteTicket, reply: Option<&Reply>) {
        self.note_ticket(ticket);
        self.push_header(ticket);
        let out = self.queue.back();
        let start = out.len();
        match reply {
            Some(reply) => reply.encode(out),
            None => out.write_raw(REPLY_NOT_KEPT),
        }
        let length = (out.len() - start) as u32;
        out[start - size_of::<u32>()..start].copy_from_slice(&length.to_le_bytes());
    }

    pub(super) fn cancel(&mut self, ticket: WriteTicket) {
        if self.accepts(ticket.number) {
            self.cancelled.insert(ticket.number);
            self.push_header(ticket);
        }
    }

    /// The results are dropped at the end of the entry, which may still be rolled back.
    pub(super) fn release(&mut self, next: WriteTicket, open: Vec<u64>) {
        self.note_ticket(next);
        self.release = Some((next, open));
    }

    pub(super) fn sweep(&mut self) {
        let end = self.records().map(|record| record.number.saturating_add(1)).max();
        let header = &mut self.queue.header;
        header.idle_sweeps = header.idle_sweeps.saturating_add(1);
        if header.idle_sweeps >= IDLE_SWEEPS_MAX {
            header.done = header.done.max(end.unwrap_or(0));
        }
    }

    /// Drops the records that the node will not ask for.
    pub(super) fn end_entry(&mut self) {
        let done = self.done();
        while self.cancelled.first().is_some_and(|number| *number < done) {
            self.cancelled.pop_first();
        }
        let dropped = match self.release.take() {
            Some((next, open)) => self.copy_unreleased(next, &open),
            None => {
                let ended = self.records().take_while(|record| record.number < done);
                ended.map(|record| record.encoded.len()).sum()
            }
        };
        self.queue.commit_and_drop_front(dropped);
    }

    pub(super) fn roll_back(&mut self) {
        self.queue.roll_back();
    }

    pub(super) fn write(
        &mut self,
        writer: &mut RowWriter,
        prefix: &[u8; GENERATION_PREFIX_BYTES],
        node: NodeId,
    ) {
        self.queue.write(writer, prefix, RowKind::Session, node.0);
    }

    /// Appends the records that a release leaves, and returns the bytes to drop before them.
    fn copy_unreleased(&mut self, next: WriteTicket, open: &[u64]) -> usize {
        let mut remaining = Vec::new();
        for record in self.records().filter(|record| record.number >= self.done()) {
            let is_closed = record.run == next.run
                && record.number < next.number
                && open.binary_search(&record.number).is_err();
            if !is_closed || record.is_cancellation() {
                remaining.extend_from_slice(record.encoded);
            }
        }
        let bytes_before = self.bytes();
        if remaining.len() == bytes_before {
            return 0;
        }
        self.queue.back().write_raw(&remaining);
        bytes_before
    }

    fn push_header(&mut self, ticket: WriteTicket) {
        let out = self.queue.back();
        out.write_u64(ticket.number);
        out.write_u32(ticket.run);
        out.write_u32(0);
    }
}

fn records(mut content: &[u8]) -> impl Iterator<Item = Record<'_>> {
    std::iter::from_fn(move || {
        let mut header = content.get(..RECORD_HEADER_BYTES)?;
        let number = header.get_u64_le();
        let run = header.get_u32_le();
        let encoded = content.split_off(..RECORD_HEADER_BYTES + header.get_u32_le() as usize)?;
        Some(Record { number, run, encoded })
    })
}
