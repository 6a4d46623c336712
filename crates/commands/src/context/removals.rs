//! The commands that work while a disk is full (docs/decisions/0053-full-disks-and-scripts.md).

use super::Context;

/// They rewrite rows only to remove items.
const REMOVALS: &[&str] = &[
    "lpop",
    "rpop",
    "lmpop",
    "blpop",
    "brpop",
    "blmpop",
    "lrem",
    "ltrim",
    "hdel",
    "spop",
    "srem",
    "zpopmin",
    "zpopmax",
    "zmpop",
    "bzpopmin",
    "bzpopmax",
    "bzmpop",
    "zrem",
    "zremrangebylex",
    "zremrangebyrank",
    "zremrangebyscore",
    "xdel",
    "xtrim",
    "xack",
    "xgroup|destroy",
    "xgroup|delconsumer",
];
/// They may add a few bytes, but a worker needs them before it can remove its job.
const MOVES: &[&str] =
    &["lmove", "rpoplpush", "blmove", "brpoplpush", "smove", "xreadgroup", "xclaim", "xautoclaim"];

impl Context<'_> {
    /// Whether the running command only removes or moves items.
    pub(super) fn is_removing(&self) -> bool {
        REMOVALS.contains(&self.command) || MOVES.contains(&self.command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;

    #[test]
    fn each_name_is_a_command() {
        for name in REMOVALS.iter().chain(MOVES) {
            assert!(Command::all().any(|command| command.name == *name), "{name}");
        }
    }
}
