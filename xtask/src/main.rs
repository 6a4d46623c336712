//! Development tasks, which `cargo xtask` lists.

mod dist;
mod fuzz;
mod pgo;
mod releases;
mod tidy;

use anyhow::{Context, Result, bail, ensure};
use std::path::Path;
use std::process::Command;

const HELP: &str = "usage: cargo xtask TASK
  ci             run all checks of CI
  long-tests     run the tests that take long, or need root or other programs;
                 one part: simulated or real; only if named: proofs, benchmarks, known-faults
  tidy           check dependencies between crates, the deterministic core and module docs
  golden         rewrite the outputs of golden scripts (review the diff like code)
  costs [ARGS]   check what commands cost: --update, --previous FILE, --profiles DIR
  sim [ARGS]     run the simulation: --seed N, --seeds A..B, --plant FAULT, ...
  soak [ARGS]    run applications under faults, as root: --duration 90m, --plot FILE, ...
  fuzz [TARGET]  fuzz all decoders, or one: --short, --minutes N, --stable
  releases       build the earlier releases, and test upgrades from their binaries
  dist           build the archive, the Debian package, the container image and checksums
  image BIN TAR  pack an existing binary as a container image";

const SOAK_DIRECTORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/soak");

fn main() -> Result<()> {
    let mut arguments = std::env::args().skip(1);
    let task = arguments.next();
    let rest: Vec<String> = arguments.collect();
    match task.as_deref() {
        Some("ci") => ci(),
        Some("long-tests") => long_tests(rest.first().map(String::as_str)),
        Some("tidy") => tidy::run(),
        Some("golden") => golden(),
        Some("costs") => costs(&rest),
        Some("dist") => dist::run(),
        Some("image") => dist::run_image(&rest),
        Some("fuzz") => fuzz::run(&rest),
        Some("releases") => releases::run(rest.first().map_or("", String::as_str)),
        Some("sim") => run_program("sim", "flotilla-sim", &[], &rest),
        Some("soak") => soak(&rest),
        _ => {
            eprintln!("{HELP}");
            std::process::exit(2);
        }
    }
}

fn ci() -> Result<()> {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../.ci/run");
    let status = Command::new("bash").arg(script).arg("--no-install").status()?;
    if status.success() { Ok(()) } else { bail!("a check failed") }
}

/// The ignored tests, except those of the task `releases`.
fn long_tests(part: Option<&str>) -> Result<()> {
    // The modules of crates/sim/tests, and the other tests that wait for no process.
    const SIMULATED: [&str; 6] =
        ["simulation::", "moves::", "scripted::", "::model::", "::tests::", "million_fields"];
    // Unoptimized, its commands need much of their timeout even with a whole core.
    const ALONE: &str = "200_000_keys";
    // Each of these fails until its fault is fixed. Its attribute `ignore` has the reason.
    const KNOWN_FAULTS: &str = "known_fault_";
    // Together, these would add half an hour to CI on a slow machine.
    const PROOFS: &str = "proof_of_";
    let mut arguments = vec![
        "test",
        "--workspace",
        "--features=flotilla-harness/long-tests",
        "--no-fail-fast",
        "--",
        "--ignored",
        // Unlike the short tests, most of these keep the cores busy.
        "--test-threads=4",
        "--skip=earlier_binaries::",
    ];
    if part == Some("known-faults") {
        arguments.push(KNOWN_FAULTS);
        return cargo(&arguments);
    }
    let alone = [&arguments[..], &[ALONE]].concat();
    arguments.extend(["--skip", ALONE, "--skip", KNOWN_FAULTS]);
    match part {
        None => arguments.extend(["--skip=benchmarks::", "--skip", PROOFS]),
        Some("simulated") => arguments.extend(SIMULATED.into_iter().chain(["--skip", PROOFS])),
        Some("real") => {
            arguments.extend(["--skip=benchmarks::", "--skip", PROOFS]);
            arguments.extend(SIMULATED.into_iter().flat_map(|module| ["--skip", module]));
        }
        Some("proofs") => arguments.push(PROOFS),
        Some("benchmarks") => arguments.push("benchmarks::"),
        Some(other) => {
            let parts = "simulated, real, proofs, benchmarks or known-faults";
            bail!("unknown part {other:?}: expected {parts}")
        }
    }
    cargo(&arguments)?;
    if matches!(part, None | Some("real")) { cargo(&alone) } else { Ok(()) }
}

/// Rewrites the outputs of all golden scripts. The test `scripts` of each crate runs them.
fn golden() -> Result<()> {
    let root =
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("xtask is in the workspace")?;
    let mut command = Command::new("cargo");
    command.args(["test", "--tests", "scripts"]).env("UPDATE_GOLDENFILES", "1");
    for entry in root.join("crates").read_dir()? {
        let entry = entry?;
        if entry.path().join("testscripts").exists() {
            command.arg("--package").arg(format!("flotilla-{}", entry.file_name().display()));
        }
    }
    if command.status()?.success() { Ok(()) } else { bail!("a golden script failed") }
}

/// Counts the costs of commands, and keeps the binary as `target/debug/flotilla-costs`.
fn costs(arguments: &[String]) -> Result<()> {
    let directory = std::env::current_exe()?.with_file_name("");
    let build = |binary| {
        let mut command = Command::new("cargo");
        // With `--examples`, the features are those of `cargo test`, so CI builds nothing again.
        command.args(["build", "--workspace", "--examples", "--bin", binary]);
        command.arg("--features=flotilla-harness/long-tests");
        command
    };
    let mut counted = build("flotilla");
    // An incremental build inlines other functions than the build of CI.
    counted.env("CARGO_INCREMENTAL", "0");
    ensure!(counted.status()?.success(), "no binary");
    let binary = directory.join("flotilla-costs");
    std::fs::copy(directory.join("flotilla"), &binary).context("copying the binary")?;
    ensure!(build("flotilla-harness").status()?.success(), "no harness");
    let mut harness = Command::new(directory.join("flotilla-harness"));
    harness.args(["costs", "--binary"]).arg(binary).args(arguments);
    if harness.status()?.success() { Ok(()) } else { bail!("the check of the costs failed") }
}

/// The logs and the data stay until the next run, because a failure may be hard to repeat.
fn soak(arguments: &[String]) -> Result<()> {
    if Path::new(SOAK_DIRECTORY).exists() {
        std::fs::remove_dir_all(SOAK_DIRECTORY).context("deleting the last run")?;
    }
    let plot = format!("{SOAK_DIRECTORY}.svg");
    let defaults = ["soak", "--dir", SOAK_DIRECTORY, "--plot", &plot];
    run_program("release", "flotilla-harness", &defaults, arguments)
}

fn run_program(
    profile: &str,
    package: &str,
    defaults: &[&str],
    arguments: &[String],
) -> Result<()> {
    let mut command = vec!["run", "--profile", profile, "--quiet", "--package", package, "--"];
    command.extend(defaults);
    command.extend(arguments.iter().map(String::as_str));
    cargo(&command)
}

fn cargo(arguments: &[&str]) -> Result<()> {
    eprintln!("=== cargo {}", arguments.join(" "));
    let status = Command::new("cargo").args(arguments).status()?;
    if status.success() { Ok(()) } else { bail!("cargo {} failed", arguments.join(" ")) }
}
