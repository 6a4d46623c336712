//! The condition of this node's disk, as the log and the store report it.

#[derive(Debug, Default)]
pub(crate) struct Disk {
    /// Space is low: writes that need more of it are refused.
    pub(crate) is_low: bool,
    /// The log waits for space: all writes are refused.
    pub(crate) is_log_full: bool,
    /// A table of the store cannot be merged.
    pub(crate) has_damaged_table: bool,
}
