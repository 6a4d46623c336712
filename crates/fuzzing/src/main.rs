//! `flotilla-fuzz`: runs the fuzz targets with random mutations of their seeds, on stable Rust.
#![allow(clippy::disallowed_methods, reason = "this program needs the clock and files")]

use clap::Parser;
use flotilla_fuzzing::allocations::Counting;
use flotilla_fuzzing::generate::Inputs;
use flotilla_fuzzing::{TARGETS, Target, run, target};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

#[global_allocator]
static ALLOCATOR: Counting = Counting;

/// Fuzzes decoders with random mutations of valid inputs.
#[derive(Debug, Parser)]
#[command(name = "flotilla-fuzz")]
struct Arguments {
    /// Default: all targets.
    targets: Vec<String>,
    /// Time per target.
    #[arg(long, default_value_t = 2)]
    seconds: u64,
    /// Seed of the random mutations.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Only write the seeds of each target to a subdirectory of this directory, and print the names
    /// of the targets.
    #[arg(long)]
    write_seeds: Option<PathBuf>,
    /// Only run the targets with the content of this file.
    #[arg(long)]
    input: Option<PathBuf>,
}

fn main() -> ExitCode {
    match execute(&Arguments::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("flotilla-fuzz: {error}");
            ExitCode::from(2)
        }
    }
}

/// Returns false if a target found a bug.
fn execute(arguments: &Arguments) -> Result<bool, String> {
    let targets: Vec<&Target> = match arguments.targets.as_slice() {
        [] => TARGETS.iter().collect(),
        names => {
            let known = || TARGETS.iter().map(|target| target.name).collect::<Vec<_>>().join(", ");
            let find = |name: &String| {
                target(name)
                    .ok_or_else(|| format!("unknown target {name}: expected one of {}", known()))
            };
            names.iter().map(find).collect::<Result<_, _>>()?
        }
    };
    if let Some(path) = &arguments.input {
        let input = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
        targets.iter().for_each(|target| run(target.name, &input));
        return Ok(true);
    }
    if let Some(directory) = &arguments.write_seeds {
        for target in targets {
            write_seeds(&directory.join(target.name), target)
                .map_err(|error| format!("{}: {error}", directory.display()))?;
            println!("{}", target.name);
        }
        return Ok(true);
    }
    let failed = targets.iter().filter(|target| !fuzz(target, arguments)).count();
    Ok(failed == 0)
}

/// Runs a target with mutated inputs. If one reveals a bug, writes it to the current directory and
/// returns false.
fn fuzz(target: &Target, arguments: &Arguments) -> bool {
    let mut inputs = Inputs::new((target.seeds)(), arguments.seed);
    let (start, mut count) = (Instant::now(), 0u64);
    while start.elapsed() < Duration::from_secs(arguments.seconds) {
        let input = inputs.next_input();
        count += 1;
        if catch_unwind(AssertUnwindSafe(|| run(target.name, input))).is_err() {
            let file = format!("fault-{}-{}", target.name, crc32c::crc32c(input));
            let written = match std::fs::write(&file, input) {
                Ok(()) => file,
                Err(error) => format!("cannot write {file}: {error}"),
            };
            eprintln!(
                "{}: input {count} with seed {} failed: {written}",
                target.name, arguments.seed
            );
            return false;
        }
    }
    println!("{:<16} {count:>9} inputs, no failure", target.name);
    true
}

fn write_seeds(directory: &Path, target: &Target) -> std::io::Result<()> {
    std::fs::create_dir_all(directory)?;
    for (number, seed) in (target.seeds)().into_iter().enumerate() {
        std::fs::write(directory.join(format!("seed-{number}")), seed)?;
    }
    Ok(())
}
