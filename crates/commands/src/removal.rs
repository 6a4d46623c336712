//! The commands that only remove or move items. They work while a disk is full (decision 53), and
//! those that return the items need a receipt (decision 50).
//!
//! Moves and claims may add a few bytes, but a worker needs them before it can remove its job.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Removal {
    /// Its reply is the only record of the items that a client has taken.
    Pop,
    /// It returns items, which stay in a second list or pending.
    Move,
    /// A client that misses its reply loses no item.
    Other,
}

const POPS: &[&str] = &[
    "lpop", "rpop", "lmpop", "spop", "zpopmin", "zpopmax", "zmpop", "blpop", "brpop", "blmpop",
    "bzpopmin", "bzpopmax", "bzmpop",
];
const MOVES: &[&str] = &["lmove", "rpoplpush", "blmove", "brpoplpush", "xreadgroup"];
const OTHERS: &[&str] = &[
    "lrem",
    "ltrim",
    "hdel",
    "srem",
    "smove",
    "zrem",
    "zremrangebylex",
    "zremrangebyrank",
    "zremrangebyscore",
    "xdel",
    "xtrim",
    "xack",
    "xclaim",
    "xautoclaim",
    "xgroup|destroy",
    "xgroup|delconsumer",
];

impl Removal {
    /// `name` is that of a [`crate::Command`].
    pub(crate) fn of(name: &str) -> Option<Removal> {
        if POPS.contains(&name) {
            Some(Removal::Pop)
        } else if MOVES.contains(&name) {
            Some(Removal::Move)
        } else {
            OTHERS.contains(&name).then_some(Removal::Other)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Command;

    #[test]
    fn each_name_is_a_command() {
        for name in POPS.iter().chain(MOVES).chain(OTHERS) {
            assert!(Command::all().any(|command| command.name == *name), "{name}");
        }
    }
}
