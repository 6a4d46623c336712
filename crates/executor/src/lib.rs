//! Runs calls: scripts, and commands on collections (decision 45).
//!
//! A call runs outside the state machine, on the leader of its first key. The [`Executor`] reads
//! rows, runs the call, and commits the changed rows as an ordinary transaction. It stores nothing.
//! Like `feed`, this crate has futures without a runtime, so the simulation runs the same code.
//!
//! | Module | Content |
//! |---|---|
//! | `client`, `read` | on the client's node: sends a call; runs one that only reads |
//! | `large_strings` | also there: reads a part of a string without fetching all of it |
//! | `host`, `stats` | the interface between an executor and its node |
//! | `scheduler` | queues calls, runs them in passes, and commits their batches |
//! | `fetch`, `reservation` | gets rows from their leaders; keeps other writers away from them |
//! | `listing` | gets the keys for `KEYS` and `SCAN` |
//! | `pools` | limits the memory of calls that are not running |
//! | `purger` | removes the expired fields of hashes |
//! | `sweeper` | deletes the pages of removed collections and ranges |

mod client;
mod fetch;
mod host;
mod large_strings;
mod listing;
mod pools;
mod purger;
mod read;
mod reservation;
mod scheduler;
mod stats;
mod sweeper;

pub use client::{
    LONG_TIMEOUT, call, call_within, reply_of, request_of, timeout_of, write_timeout,
};
pub use fetch::first_rows;
pub use flotilla_commands::NoReplicas;
pub use host::{Host, Options};
pub use purger::purge;
pub use read::{read, read_with};
pub use scheduler::{Executor, SharedState, SlowResult, SlowRun};
pub use stats::Stats;
