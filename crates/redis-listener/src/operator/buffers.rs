//! The sizes of a connection's buffers, for `CLIENT LIST`. Only the connection writes them, and it
//! takes no lock for that.

use crate::backlog::Backlog;
use flotilla_host::metrics::Counter;
use flotilla_redis::{Replies, Unread};

#[derive(Default)]
pub(crate) struct Buffers {
    unparsed_bytes: Counter,
    input_capacity: Counter,
    backlog_bytes: Counter,
    backlog_capacity: Counter,
    incomplete_bytes: Counter,
    tail_bytes: Counter,
    tail_bytes_peak: Counter,
    tail_capacity: Counter,
    pieces: Counter,
    piece_bytes: Counter,
}

impl Buffers {
    pub(crate) fn note_input_capacity(&self, bytes: usize) {
        self.input_capacity.set(bytes as u64);
    }

    /// The rest of the input buffer, and the memory of the incomplete command.
    pub(crate) fn note_parsed(&self, rest: &[u8], incomplete_bytes: usize) {
        self.unparsed_bytes.set(rest.len() as u64);
        self.incomplete_bytes.set(incomplete_bytes as u64);
    }

    pub(crate) fn note_backlog(&self, backlog: &Backlog<'_>) {
        self.backlog_bytes.set(backlog.received_bytes() as u64);
        self.backlog_capacity.set(backlog.bytes() as u64);
    }

    pub(crate) fn note_replies(&self, replies: &Replies) {
        let tail_bytes = replies.tail_bytes() as u64;
        self.tail_bytes.set(tail_bytes);
        self.tail_bytes_peak.set(self.tail_bytes_peak.get().max(tail_bytes));
        self.tail_capacity.set(replies.tail_capacity() as u64);
        self.pieces.set(replies.piece_count() as u64);
        self.piece_bytes.set(replies.counted_bytes() as u64);
    }

    /// With the names and in the order of Redis.
    pub(super) fn fields(&self, multi_bytes: usize, unread: Unread) -> String {
        let input = self.input_capacity.get() + self.backlog_capacity.get();
        let qbuf = self.unparsed_bytes.get() + self.backlog_bytes.get();
        let free = input.saturating_sub(qbuf);
        let argv = self.incomplete_bytes.get();
        let rbs = self.tail_capacity.get();
        let rbp = self.tail_bytes_peak.get();
        let obl = self.tail_bytes.get();
        let oll = self.pieces.get() + unread.messages as u64;
        let omem = self.piece_bytes.get() + unread.bytes as u64;
        let total = input + argv + multi_bytes as u64 + rbs + omem;
        let events = if obl + omem > 0 { "rw" } else { "r" };
        format!(
            "qbuf={qbuf} qbuf-free={free} argv-mem={argv} multi-mem={multi_bytes} rbs={rbs} \
             rbp={rbp} obl={obl} oll={oll} omem={omem} tot-mem={total} events={events}"
        )
    }
}
