//! The heartbeat between two nodes.

use crate::probes::Micros;
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::{Instant, Timestamp};

#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Heartbeat {
    pub wall: Timestamp,
    /// Asks for a heartbeat in return.
    pub needs_reply: bool,
    /// On the sender's monotonic clock.
    pub sent_at: Instant,
    pub echo: Option<Echo>,
    /// False if the sender expects bytes from the receiver, and has got none for a second.
    pub hears_receiver: bool,
    /// Of the sender's slowest link. [`Micros::MAX`] if one has failed, or is not measured yet.
    pub round_trip_max: Micros,
    /// The sender's usual time for a sync.
    pub sync: Micros,
    /// Makes the first heartbeat of a connection larger than any packet.
    pub padding: Bytes,
}

/// Returns the receiver's last heartbeat, so that a round trip needs no message of its own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Echo {
    pub sent_at: Instant,
    /// The time from its arrival until this echo.
    pub held: Micros,
}
