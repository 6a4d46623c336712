//! Finds a command by its name, in a hash table that ignores case.

use super::Command;
use crate::arguments::is;
use std::sync::LazyLock;

/// Several times the number of commands, so that probes are short.
const BUCKETS: usize = 2048;
const HASHED_BYTES_MAX: usize = 32;

static INDEX: LazyLock<Vec<Option<&'static Command>>> = LazyLock::new(|| {
    let mut index = vec![None; BUCKETS];
    for command in Command::all() {
        let free = probes(command.name.as_bytes()).find(|bucket| index[*bucket].is_none());
        index[free.expect("there are more buckets than commands")] = Some(command);
    }
    index
});

pub(super) fn find(name: &[u8]) -> Option<&'static Command> {
    let index = &**INDEX;
    probes(name).map_while(|bucket| index[bucket]).find(|command| is(name, command.name))
}

fn probes(name: &[u8]) -> impl Iterator<Item = usize> {
    let mix = |hash: usize, byte: &u8| (hash * 31 + usize::from(byte | 0x20)) % BUCKETS;
    let first = name.iter().take(HASHED_BYTES_MAX).fold(0, mix);
    (first..first + BUCKETS).map(|bucket| bucket % BUCKETS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_name_finds_its_own_row() {
        for command in Command::all() {
            let found = find(command.name.to_uppercase().as_bytes()).unwrap();
            assert!(std::ptr::eq(found, command), "{} has two rows", command.name);
        }
        assert!(find(b"").is_none() && find(b"gett").is_none());
    }
}
