//! The limit on open files. The usual soft limit of 1024 is less than the number of connections of
//! a node.
#![allow(unsafe_code, reason = "std has no function for the limits of a process")]

const LOG_TARGET: &str = "flotilla_server::host::file_limit";

/// Reserved for links, and files other than tables. With a small limit, an eighth of it.
const OWN_FILES: u64 = 2048;

/// Raises the soft limit to the hard limit, if this is allowed.
pub fn raise() {
    let Some(mut limit) = current() else { return };
    if limit.rlim_cur < limit.rlim_max {
        limit.rlim_cur = limit.rlim_max;
        // SAFETY: the call only reads the struct.
        let raised = unsafe { libc::setrlimit(libc::RLIMIT_NOFILE, &raw const limit) } == 0;
        tracing::debug!(target: LOG_TARGET, raised, files = limit.rlim_cur, "limit on open files");
    }
}

/// Reduces the number of connections if the limit on open files is too low. A node that cannot open
/// its own files must end.
pub fn for_connections(configured: usize) -> usize {
    let allowed = current().map_or(u64::MAX, |limit| connections_of(limit.rlim_cur));
    let connections = configured.min(usize::try_from(allowed).unwrap_or(usize::MAX));
    if connections < configured {
        tracing::info!(
            target: LOG_TARGET,
            connections,
            configured,
            "fewer connections than configured: the limit on open files (ulimit -n) allows no more"
        );
    }
    connections
}

/// The soft limit.
pub fn files_max() -> Option<u64> {
    current().map(|limit| limit.rlim_cur)
}

fn connections_of(files: u64) -> u64 {
    let tables = files / 4;
    files - tables - OWN_FILES.min(files / 8)
}

fn current() -> Option<libc::rlimit> {
    let mut limit = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    // SAFETY: the call only writes to the struct.
    let known = unsafe { libc::getrlimit(libc::RLIMIT_NOFILE, &raw mut limit) } == 0;
    known.then_some(limit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_leave_files_for_node() {
        assert_eq!(
            (connections_of(1024), connections_of(20_000), connections_of(0)),
            (640, 12_952, 0)
        );
        assert!(for_connections(1 << 20) <= 1 << 20 && for_connections(1) == 1);
    }
}
