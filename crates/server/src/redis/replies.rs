//! The encoded replies of a connection that its socket has not taken yet.

use crate::runtime::unread_replies::Budget;
use bytes::{Buf, Bytes};
use flotilla_api::redis::{Protocol, Value};
use std::collections::VecDeque;

/// Replies are joined into pieces of at least this size, which count towards the shared limit.
const PIECE_BYTES: usize = 16 << 10;
/// The memory that a connection keeps when all its replies are sent.
const KEPT_BYTES_MAX: usize = 4 << 10;

pub(super) struct Replies<'a> {
    pieces: VecDeque<Bytes>,
    piece_bytes: usize,
    /// Follows the pieces.
    tail: Vec<u8>,
    budget: &'a Budget,
}

impl<'a> Replies<'a> {
    pub(super) fn new(budget: &'a Budget) -> Replies<'a> {
        Replies { pieces: VecDeque::new(), piece_bytes: 0, tail: Vec::new(), budget }
    }

    /// Each item of an array is freed as soon as it is encoded, so a reply never exists twice.
    pub(super) fn push(&mut self, reply: Value, protocol: Protocol) {
        match reply {
            Value::Array(items) => {
                self.begin_array(items.len());
                for item in items {
                    self.push(item, protocol);
                }
            }
            reply => reply.write(protocol, &mut self.tail),
        }
        if self.tail.len() >= PIECE_BYTES {
            self.tail.shrink_to_fit();
            let piece = Bytes::from(std::mem::take(&mut self.tail));
            self.piece_bytes += piece.len();
            self.pieces.push_back(self.budget.charge(piece.len()).attach(piece));
        }
    }

    /// The next `length` replies are its items.
    pub(super) fn begin_array(&mut self, length: usize) {
        Value::write_array_start(length, &mut self.tail);
    }

    /// The bytes that count towards the shared limit.
    pub(super) fn counted_bytes(&self) -> usize {
        self.piece_bytes
    }

    /// The next bytes to send. Empty if all are sent.
    pub(super) fn front(&self) -> &[u8] {
        self.pieces.front().map_or(&self.tail[..], |piece| piece)
    }

    /// Drops the start of [`Replies::front`].
    pub(super) fn advance(&mut self, sent: usize) {
        if let Some(piece) = self.pieces.front_mut() {
            piece.advance(sent);
            self.piece_bytes -= sent;
            self.pieces.pop_front_if(|piece| piece.is_empty());
        } else if sent == self.tail.len() && self.tail.capacity() > KEPT_BYTES_MAX {
            self.tail = Vec::new();
        } else {
            self.tail.drain(..sent);
        }
    }
}
