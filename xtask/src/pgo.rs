//! A profile-guided build: an instrumented binary runs a small cluster under load, and the compiler
//! optimizes what ran most.

#![expect(clippy::disallowed_methods, reason = "it writes files")]

use crate::dist::output;
use anyhow::{Context, Result, ensure};
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// Code that does not run here is optimized for size. So there are enough keys for checkpoints,
/// merges and reads from tables.
const LOAD: [&str; 12] = [
    "bench put -c 256 --ops 100000 --keys 1000000 --warmup 0s --duration 5m",
    "bench put -c 64 --ops 100000 --keys 10000 --warmup 0s --duration 5m",
    "bench get -c 64 --ops 500000 --keys 10000 --warmup 0s --duration 5m",
    "bench mixed -c 2 --duration 2s --no-load",
    "bench put -c 8 --ops 3000 --keys 3000 --value-size 32KiB --warmup 0s --duration 5m",
    "bench txn -c 64 --duration 3s --keys 10000",
    "bench mixed -c 64 --duration 3s --keys 10000 --no-load --redis REDIS",
    "bench mixed -c 16 --duration 3s --keys 10000 --no-load --redis REDIS --pipeline 16",
    "export keys.ndjson",
    "import keys.ndjson",
    "import keys.ndjson",
    "bench get -c 64 --duration 2s --keys 1000000 --no-load",
];
const TLS_LOAD: [&str; 1] = ["bench mixed -c 64 --duration 5s --keys 10000 --ca ca.pem"];

/// `compile` builds the binary with more flags for the compiler. `directory` is for temporary
/// files.
pub(crate) fn build(
    directory: &Path,
    compile: impl Fn(&[String]) -> Result<PathBuf>,
) -> Result<PathBuf> {
    let Some(profdata) = find_profdata()? else {
        eprintln!(
            "llvm-profdata is missing, so the binary will be slower: run `rustup component add \
             llvm-tools`"
        );
        return compile(&[]);
    };
    let _ = fs::remove_dir_all(directory);
    fs::create_dir_all(directory)?;
    let binary = compile(&[format!("-Cprofile-generate={}", directory.join("raw").display())])?;
    train(&binary, directory, "http", &LOAD)?;
    // This also restarts the nodes.
    train(&binary, directory, "https", &TLS_LOAD)?;
    fs::remove_dir_all(directory.join("data"))?;
    output(Command::new(profdata).args(["merge", "-o", "profile", "raw"]).current_dir(directory))?;
    compile(&[format!("-Cprofile-use={}", directory.join("profile").display())])
}

/// The one of rustup, or one on the path with the compiler's version of LLVM.
fn find_profdata() -> Result<Option<PathBuf>> {
    let versions = output(Command::new("rustc").arg("-vV"))?;
    let (major, _) = versions
        .split_once("LLVM version: ")
        .and_then(|(_, rest)| rest.split_once('.'))
        .context("an LLVM version")?;
    let libraries =
        PathBuf::from(output(Command::new("rustc").args(["--print", "target-libdir"]))?);
    let matches = |tool: &PathBuf| {
        output(Command::new(tool).arg("--version"))
            .is_ok_and(|text| text.contains(&format!("version {major}.")))
    };
    Ok([
        libraries.with_file_name("bin/llvm-profdata"),
        format!("llvm-profdata-{major}").into(),
        "llvm-profdata".into(),
    ]
    .into_iter()
    .find(matches))
}

fn train(binary: &Path, directory: &Path, scheme: &str, load: &[&str]) -> Result<()> {
    let mut demo = Command::new(binary)
        .args(["demo", "--shards=6", "--resp-cluster", "--dir", "data"])
        .current_dir(directory)
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines =
        BufReader::new(demo.stdout.take().context("a pipe")?).lines().map_while(Result::ok);
    let urls = lines
        .by_ref()
        .filter(|line| line.starts_with("http://"))
        .take(3)
        .collect::<Vec<_>>()
        .join(",");
    let port = lines
        .find_map(|line| {
            Some(line.trim().strip_prefix("redis-cli -p ")?.split_once(' ')?.0.to_owned())
        })
        .unwrap_or_default();
    let run = |arguments: &str, urls: &str| {
        let arguments = arguments.replace("REDIS", &format!("127.0.0.1:{port}"));
        eprintln!("=== flotilla {arguments}");
        output(
            Command::new(binary)
                .args(arguments.split(' '))
                .args(["--endpoint", urls, "--timeout", "60s"])
                .current_dir(directory),
        )
    };
    let trained = run("cluster ca", &urls).and_then(|authority| {
        fs::write(directory.join("ca.pem"), authority)?;
        load.iter()
            .try_for_each(|arguments| run(arguments, &urls.replace("http", scheme)).map(drop))
    });
    // Nodes write their profiles only if they stop in order.
    output(Command::new("sh").args(["-c", &format!("kill {}", demo.id())]))?;
    ensure!(demo.wait()?.success(), "the demo failed");
    trained
}
