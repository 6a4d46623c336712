//! The scheduling priority of background threads.

/// On a busy core, a background thread gets a third as much time as the others.
const NICENESS: i32 = 5;

/// Lowers the priority of the calling thread.
pub fn lower_priority() {
    // On Linux, it affects only this thread.
    let _ = rustix::process::nice(NICENESS);
}
