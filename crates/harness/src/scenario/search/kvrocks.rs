//! Kvrocks as the optional second store of the benchmarks of indexes.

use crate::options::Options;
use crate::servers::{OtherStore, version};
use anyhow::ensure;

/// It has no replicas, and the report must say so.
pub(crate) const NAME: &str = "Kvrocks (one copy)";

/// Fails before the long part of a run if Kvrocks is selected but missing.
pub(crate) fn is_selected(options: &Options) -> anyhow::Result<bool> {
    for &store in &options.stores {
        ensure!(store == OtherStore::Kvrocks, "--stores: expected kvrocks, got {}", store.name());
        version(store.program())?;
    }
    Ok(!options.stores.is_empty())
}
