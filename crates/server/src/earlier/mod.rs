//! Opens the data directories of earlier releases (decisions 22 and 31).
//!
//! `mixed_cluster` guards the start of each one that skips format levels. Only release 0.1 needs a
//! `conversion`, and the other modules read its parts.

mod control;
mod conversion;
mod error;
mod log;
mod lost_log;
mod mixed_cluster;
mod store;

pub use conversion::{Conversion, needs_conversion};
pub use error::{ConvertError, REPAIR_ADVICE};
pub(crate) use mixed_cluster::{find_earlier_member, skips_levels};
pub use store::ConvertedStore;
