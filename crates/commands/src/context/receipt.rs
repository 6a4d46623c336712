//! Stores the reply of a call with its writes. The client's node reads this receipt after an
//! unknown outcome. Only for format level 2: sessions replace it (decision 62).

use super::{Context, Row, Stop};
use crate::CallReply;
use crate::error_kind::TRY_AGAIN;
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_types::{Key, Purpose, Slot, Timestamp, Ttl, planted_bug};
use std::time::Duration;

const KEEP_TIME: Duration = Duration::from_secs(60);
/// Unless it contains popped items, a larger reply is not stored. Otherwise a `MULTI` would write
/// everything that it reads.
const OPTIONAL_REPLY_BYTES_MAX: usize = 512;
/// Each command raises that limit by the memory of a usual reply to a write.
const BYTES_PER_COMMAND: usize = size_of::<Value>() + 32;

/// The value of a receipt's row.
#[derive(Debug, PartialEq)]
pub enum Receipt {
    /// The call has committed, with this encoded reply.
    Reply(Bytes),
    /// The call has committed, and its reply was too large.
    Applied,
    /// The call can no longer commit.
    Cancelled,
}

impl Receipt {
    pub fn encode(self) -> Bytes {
        match self {
            Receipt::Reply(reply) => reply,
            // No reply has the format 0.
            Receipt::Applied => Bytes::from_static(&[0]),
            Receipt::Cancelled => Bytes::new(),
        }
    }

    pub fn decode(value: Bytes) -> Receipt {
        match value[..] {
            [] => Receipt::Cancelled,
            [0] => Receipt::Applied,
            _ => Receipt::Reply(value),
        }
    }
}

/// Names the receipt of one call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReceiptId {
    pub random: u128,
    /// The time at which the call was sent, by the client's node.
    pub sent_at: Timestamp,
}

impl ReceiptId {
    pub fn key(self, slot: Slot) -> Key {
        let name = [&self.sent_at.0.to_be_bytes()[..], &self.random.to_be_bytes()].concat();
        Key::internal(Purpose::Receipt, slot, &name)
    }

    /// The receipt does not expire before its shard's clock reaches this time, however wrong the
    /// clocks are.
    pub fn kept_until(self) -> Timestamp {
        Ttl::For(KEEP_TIME).deadline(self.sent_at)
    }

    fn of(key: &Key) -> Option<ReceiptId> {
        let (sent_at, random) = key.internal_name(Purpose::Receipt)?.split_first_chunk()?;
        Some(ReceiptId {
            random: u128::from_be_bytes(random.try_into().ok()?),
            sent_at: Timestamp(u64::from_be_bytes(*sent_at)),
        })
    }
}

impl Context<'_> {
    /// `bytes` is the memory of the reply's values.
    pub(super) fn write_receipt(
        &mut self,
        key: &Key,
        reply: &CallReply,
        bytes: usize,
    ) -> Result<(), Stop> {
        let bytes_max = OPTIONAL_REPLY_BYTES_MAX + BYTES_PER_COMMAND * self.request.commands.len();
        let receipt = if bytes <= bytes_max || self.request.takes_items() {
            Receipt::Reply(reply.encode())
        } else {
            Receipt::Applied
        };
        let promised = ReceiptId::of(key).map(ReceiptId::kept_until).unwrap_or_default();
        let deadline = promised.max(Ttl::For(KEEP_TIME).deadline(self.node_time));
        let row = Row { ttl: Some(Ttl::Until(deadline)), ..Row::plain(receipt.encode()) };
        planted_bug!(self, ReceiptNotChecked, {
            let id = self.touch(key)?;
            return self.write(id, Some(row));
        });
        let id = self.read(key)?;
        if self.overlay.entry(id).row.is_some() {
            return Err(Value::Error(format!("{TRY_AGAIN} the command was abandoned")).into());
        }
        self.write(id, Some(row))
    }
}
