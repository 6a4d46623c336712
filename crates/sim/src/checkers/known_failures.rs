//! Faults of the product that the simulation reproduces, and that are not fixed yet.
//!
//! A run counts them instead of failing. A test requires that each one still occurs, so its fix
//! must also turn it into a violation.

flotilla_types::listed_enum! {
    pub enum KnownFailure {
        /// `EXEC` commits although an absent watched key came and went in one commit.
        WatchMissesKeyWithinCommit,
        /// The same with two commits, if the history has expired or was not read in time.
        WatchMissesKeyBeyondHistory,
        /// A pop whose try was in flight when its client disconnected is sent again.
        PopRepeatedAfterDisconnect,
    }
}
