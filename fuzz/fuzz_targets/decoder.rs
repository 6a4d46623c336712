//! Runs the target of `crates/fuzzing` that the environment variable `FUZZ_TARGET` names.
#![no_main]

use flotilla_fuzzing::allocations::Counting;
use std::sync::LazyLock;

#[global_allocator]
static ALLOCATOR: Counting = Counting;

static TARGET: LazyLock<String> =
    LazyLock::new(|| std::env::var("FUZZ_TARGET").expect("`cargo xtask fuzz` sets FUZZ_TARGET"));

libfuzzer_sys::fuzz_target!(|input: &[u8]| flotilla_fuzzing::run(&TARGET, input));
