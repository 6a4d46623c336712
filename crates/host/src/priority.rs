//! The scheduling priority of background threads.

/// On a busy core, a background thread gets a third as much time as the others.
const NICENESS: libc::c_int = 5;

/// Lowers the priority of the calling thread.
#[expect(unsafe_code, reason = "std cannot set the priority of a thread")]
pub fn lower_priority() {
    // SAFETY: the call uses no memory. On Linux, it affects only this thread.
    unsafe { libc::nice(NICENESS) };
}
