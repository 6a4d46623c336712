//! The limit on open files. The usual soft limit of 1024 is less than the number of connections of
//! a node.

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

/// Reserved for links, and files other than tables. With a small limit, an eighth of it.
const OWN_FILES: u64 = 2048;

/// Raises the soft limit to the hard limit, if this is allowed.
pub fn raise() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum {
        let raised = setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).is_ok();
        tracing::debug!(raised, files = maximum, "limit on open files");
    }
}

/// Reduces the number of connections if the limit on open files is too low. A node that cannot open
/// its own files must end.
pub fn for_connections(configured: usize) -> usize {
    let allowed = files_max().map_or(u64::MAX, connections_of);
    let connections = configured.min(usize::try_from(allowed).unwrap_or(usize::MAX));
    if connections < configured {
        tracing::info!(
            connections,
            configured,
            "fewer connections than configured: the limit on open files (ulimit -n) allows no more"
        );
    }
    connections
}

/// The soft limit, if there is one.
pub fn files_max() -> Option<u64> {
    getrlimit(Resource::Nofile).current
}

fn connections_of(files: u64) -> u64 {
    let tables = files / 4;
    files - tables - OWN_FILES.min(files / 8)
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
