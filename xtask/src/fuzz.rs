//! `cargo xtask fuzz`: runs the fuzz targets under libFuzzer, or with random mutations if
//! cargo-fuzz or nightly is missing.

use anyhow::{Context, Result, bail, ensure};
use std::path::Path;
use std::process::{Command, Stdio};

/// Time per target, unless `--minutes` is given.
const SHORT_SECONDS: u64 = 2;
/// libFuzzer reports a failure above this. The targets have a much lower limit.
const RSS_MIB_MAX: u64 = 1024;

#[derive(Debug, PartialEq, Eq)]
struct Options {
    targets: Vec<String>,
    seconds: u64,
    /// Never use libFuzzer.
    is_stable: bool,
}

impl Options {
    fn parse(arguments: &[String]) -> Result<Options> {
        let mut options = Options { targets: Vec::new(), seconds: SHORT_SECONDS, is_stable: false };
        let mut arguments = arguments.iter();
        while let Some(argument) = arguments.next() {
            match argument.as_str() {
                "--short" => options.seconds = SHORT_SECONDS,
                "--minutes" => {
                    options.seconds =
                        60 * arguments.next().context("--minutes needs a number")?.parse::<u64>()?
                }
                "--stable" => options.is_stable = true,
                flag if flag.starts_with('-') => {
                    bail!("unknown option {flag}: expected --short, --minutes N or --stable")
                }
                target => options.targets.push(target.to_owned()),
            }
        }
        Ok(options)
    }
}

pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let options = Options::parse(arguments)?;
    let root =
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("xtask is in the workspace")?;
    // `--examples` enables the features of dev-dependencies, as `cargo test` does. Without them,
    // cargo would compile the node and the server a second time.
    crate::cargo(&["build", "--quiet", "--workspace", "--examples", "--bin", "flotilla-fuzz"])?;
    // In the same target directory as this program.
    let program = std::env::current_exe()?.with_file_name("flotilla-fuzz");
    if options.is_stable || !has_cargo_fuzz(root) {
        println!(
            "fuzz: random mutations, {} s per target (cargo-fuzz with nightly finds more)",
            options.seconds
        );
        return succeed(
            Command::new(program)
                .args(&options.targets)
                .args(["--seconds", &options.seconds.to_string()]),
        );
    }
    println!("fuzz: libFuzzer, {} s per target", options.seconds);
    let corpus = root.join("fuzz/corpus");
    let output = Command::new(program)
        .args(&options.targets)
        .arg("--write-seeds")
        .arg(&corpus)
        .stderr(Stdio::inherit())
        .output()?;
    ensure!(output.status.success(), "flotilla-fuzz failed");
    for target in String::from_utf8(output.stdout)?.lines() {
        let (time, memory) = (
            format!("-max_total_time={}", options.seconds),
            format!("-rss_limit_mb={RSS_MIB_MAX}"),
        );
        let mut fuzz = Command::new("cargo");
        fuzz.args(["+nightly", "fuzz", "run", "decoder"]).arg(corpus.join(target));
        fuzz.args(["--", &time, &memory, "-print_final_stats=1"])
            .env("FUZZ_TARGET", target)
            .current_dir(root);
        succeed(&mut fuzz)?;
    }
    Ok(())
}

fn has_cargo_fuzz(root: &Path) -> bool {
    let mut command = Command::new("cargo");
    command
        .args(["+nightly", "fuzz", "--version"])
        .current_dir(root)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

fn succeed(command: &mut Command) -> Result<()> {
    if command.status()?.success() { Ok(()) } else { bail!("{command:?} failed") }
}
