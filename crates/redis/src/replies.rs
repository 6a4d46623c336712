//! The encoded replies of a connection that its socket has not taken yet.

use crate::Stats;
use bytes::{Buf, Bytes};
use flotilla_api::redis::OUTCOME_UNKNOWN;
use flotilla_api::redis::{Protocol, Value};
use flotilla_types::Pool;
use std::cell::Cell;
use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

/// Replies are joined into pieces of at least this size, which count towards the shared limit.
pub(crate) const PIECE_BYTES: usize = 16 << 10;
/// The memory that a connection keeps when all its replies are sent.
const KEPT_BYTES_MAX: usize = 4 << 10;

pub struct Replies {
    pieces: VecDeque<Bytes>,
    piece_bytes: usize,
    /// Follows the pieces.
    tail: Vec<u8>,
    pool: Pool,
    error_count: u64,
    stats: Arc<Stats>,
    is_stopping: Rc<Cell<bool>>,
    /// A reply was dropped, so no later one may be sent.
    is_cut_short: bool,
}

impl Replies {
    pub fn new(pool: Pool, stats: Arc<Stats>) -> Replies {
        Replies {
            pieces: VecDeque::new(),
            piece_bytes: 0,
            tail: Vec::new(),
            pool,
            error_count: 0,
            stats,
            is_stopping: Rc::default(),
            is_cut_short: false,
        }
    }

    /// While the flag is set, the replies end before the first failure, and the caller must close
    /// the connection. Clients then reconnect, whereas some workers exit on an error.
    pub fn with_stop_flag(self, is_stopping: Rc<Cell<bool>>) -> Replies {
        Replies { is_stopping, ..self }
    }

    /// Each item of an array is freed as soon as it is encoded, so a reply never exists twice.
    pub fn push(&mut self, reply: Value, protocol: Protocol) {
        match reply {
            _ if self.is_cut_short => {}
            Value::Error(text) if self.is_stopping.get() && is_failure(&text) => {
                self.is_cut_short = true;
            }
            Value::Array(items) => {
                self.begin_array(items.len());
                for item in items {
                    self.push(item, protocol);
                }
            }
            reply => {
                if let Value::Error(text) = &reply {
                    self.error_count += 1;
                    self.stats.count_error(text);
                }
                reply.write(protocol, &mut self.tail);
            }
        }
        if self.tail.len() >= PIECE_BYTES {
            self.end_piece();
        }
    }

    /// A payload of at least [`PIECE_BYTES`] is not copied, because all its subscribers get it at
    /// the same moment. It must count towards the shared limit already.
    pub(crate) fn push_message(&mut self, message: Value, protocol: Protocol) {
        if let Value::Push(items) = &message
            && let [names @ .., Value::Bulk(payload)] = &items[..]
            && payload.len() >= PIECE_BYTES
            && !self.is_cut_short
        {
            let kind = if protocol == Protocol::Resp3 { '>' } else { '*' };
            self.tail.extend(format!("{kind}{}\r\n", items.len()).bytes());
            for name in names {
                name.write(protocol, &mut self.tail);
            }
            self.tail.extend(format!("${}\r\n", payload.len()).bytes());
            self.end_piece();
            self.piece_bytes += payload.len();
            self.pieces.push_back(payload.clone());
            self.tail.extend(b"\r\n");
        } else {
            self.push(message, protocol);
        }
    }

    /// About this many bytes will be added.
    pub(crate) fn reserve(&mut self, bytes: usize) {
        self.tail.reserve(bytes.min(PIECE_BYTES));
    }

    fn end_piece(&mut self) {
        self.tail.shrink_to_fit();
        let piece = Bytes::from(std::mem::take(&mut self.tail));
        self.piece_bytes += piece.len();
        self.pieces.push_back(self.pool.charge(piece.len()).attach(piece));
    }

    /// The next `length` replies are its items.
    pub(crate) fn begin_array(&mut self, length: usize) {
        if !self.is_cut_short {
            Value::write_array_start(length, &mut self.tail);
        }
    }

    pub fn is_cut_short(&self) -> bool {
        self.is_cut_short
    }

    /// The bytes that count towards the shared limit.
    pub fn counted_bytes(&self) -> usize {
        self.piece_bytes
    }

    /// The errors so far, including those within arrays.
    pub(crate) fn error_count(&self) -> u64 {
        self.error_count
    }

    pub fn piece_count(&self) -> usize {
        self.pieces.len()
    }

    pub fn tail_bytes(&self) -> usize {
        self.tail.len()
    }

    pub fn tail_capacity(&self) -> usize {
        self.tail.capacity()
    }

    /// The next bytes to send. Empty if all are sent.
    pub fn front(&self) -> &[u8] {
        self.pieces.front().map_or(&self.tail[..], |piece| piece)
    }

    /// Drops the start of [`Replies::front`].
    pub fn advance(&mut self, sent: usize) {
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

/// Whether another node might have served the command.
fn is_failure(error: &str) -> bool {
    ["CLUSTERDOWN", "TRYAGAIN", OUTCOME_UNKNOWN].iter().any(|code| error.starts_with(code))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_message_is_sent_without_a_copy() {
        let message = Value::Push(vec![Value::bulk("a"), Value::bulk("x".repeat(PIECE_BYTES))]);
        for protocol in [Protocol::Resp2, Protocol::Resp3] {
            let pool = Pool::new(1 << 20);
            let mut replies = Replies::new(pool.clone(), Arc::default());
            let mut expected = Vec::new();
            for value in [Value::OK, message.clone(), message.clone()] {
                value.write(protocol, &mut expected);
                replies.push_message(value, protocol);
            }
            assert_eq!(pool.used(), 0);
            for byte in expected {
                assert_eq!(replies.front()[0], byte);
                replies.advance(1);
            }
            assert!(replies.front().is_empty() && replies.counted_bytes() == 0);
        }
    }
}
