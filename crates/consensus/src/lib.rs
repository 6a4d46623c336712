//! One Raft group. This is the only crate that uses the `raft` library.
//!
//! A [`Group`] takes ticks, messages and proposals. [`Group::take_ready`] returns what to write,
//! send and apply, in which order. The caller carries it out and reports with
//! [`Group::on_persisted`] and [`Group::on_applied`]. It may take more `Ready`s before it has
//! reported earlier ones.
//!
//! The library leaves some rules to its user. This crate implements them:
//! - If a `Ready` changes term or vote, no message leaves before that is synced (`ready.rs`).
//! - Election timeouts come from our seeded generator (`election_timer.rs`).
//! - Messages from peers are validated, because the library panics on invalid ones (`validate.rs`).
//!   Its protobuf parser never gets bytes from a peer (`message.rs`).
//! - A refused membership change is an error. The library would propose an empty entry instead
//!   (`membership.rs`).
//! - A late rejection does not move a follower's progress back (`flow.rs`).
//! - A slow transfer does not leave the group without a leader (`transfer.rs`).
//! - A replica that may have forgotten votes or entries asks the other voters first (`unsure.rs`).
//!
//! Reads use neither the library's leases nor its `ReadIndex`: one check confirms the leadership of
//! all groups of a node (`read.rs`, docs/decisions/0003-linearizable-reads.md). Snapshots contain
//! only metadata here; the node sends the rows.

mod config;
mod distance;
mod election_timer;
mod entry_cache;
mod error;
mod evicted;
mod flow;
mod group;
mod membership;
mod message;
mod quick_voters;
mod read;
mod ready;
mod snapshot;
mod status;
mod succession;
mod transfer;
mod unsure;
mod validate;

pub use config::GroupConfig;
pub use entry_cache::ENTRY_OVERHEAD;
pub use error::{ConsensusError, ProposeError, StepError};
pub use evicted::EVICTED_ENTRY_BYTES;
pub use group::{Group, Restored};
pub use message::{Message, MessageKind};
pub use read::{LeadershipChecks, ReadConfirm, ReadConfirmed, ReadToConfirm, ResolvedRead};
pub use ready::Ready;
pub use snapshot::SnapshotMeta;
pub use status::{Progress, RaftRole};
pub use unsure::{ListedMembers, Standing};
