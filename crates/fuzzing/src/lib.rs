//! Fuzz targets for all decoders. A decoder must not panic, must limit its allocations, and must
//! decode again what it encodes.
//!
//! `cargo xtask fuzz` runs the targets under libFuzzer (`fuzz/`). Without nightly and cargo-fuzz,
//! it mutates seeds randomly ([`generate`]). Targets correct the checksums in their input, so that
//! the code after the check is reached.

pub mod allocations;
pub mod generate;
mod targets;

pub use targets::TARGETS;

pub struct Target {
    pub name: &'static str,
    /// Panics if the input reveals a bug.
    pub run: fn(&[u8]),
    /// Valid inputs.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// A target may use this much memory, plus [`ALLOCATED_PER_BYTE`] for each byte of its input.
const ALLOCATED_MAX: usize = 8 << 20;
/// Decoded values are larger than their encoding, and the targets compare two of them.
const ALLOCATED_PER_BYTE: usize = 128;

pub fn target(name: &str) -> Option<&'static Target> {
    TARGETS.iter().find(|target| target.name == name)
}

/// Runs a target with one input. Panics if that reveals a bug or uses too much memory.
pub fn run(name: &str, input: &[u8]) {
    let target = target(name).unwrap_or_else(|| panic!("unknown target {name}"));
    let peak = allocations::peak_of(|| (target.run)(input));
    let limit = ALLOCATED_MAX + ALLOCATED_PER_BYTE * input.len();
    assert!(peak <= limit, "{name} allocated {peak} bytes for an input of {} bytes", input.len());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[global_allocator]
    static ALLOCATOR: allocations::Counting = allocations::Counting;

    #[test]
    fn all_targets_accept_seeds_and_mutations() {
        for target in TARGETS {
            let seeds = (target.seeds)();
            assert!(!seeds.is_empty(), "{} has no seeds", target.name);
            seeds.iter().for_each(|seed| run(target.name, seed));
            let mut inputs = generate::Inputs::new(seeds, 1);
            (0..300).for_each(|_| run(target.name, inputs.next_input()));
        }
    }
}
