//! Reads the keys of a running Redis, for `flotilla import --from`.
//!
//! It uses `SCAN` and ordinary reads, which hosted servers allow too. It never writes to Redis.

mod address;
mod changes;
mod connection;
mod copier;

pub use address::Address;
pub use changes::Changes;
pub use connection::{Connection, KeyCount};
pub use copier::{BATCH_KEYS, Copier, Mode, Route};
