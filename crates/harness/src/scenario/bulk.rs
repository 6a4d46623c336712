//! `flotilla import` and `export` with real data. Both are interrupted by Ctrl-C, by SIGKILL, and
//! by the kill of a node. After an interruption, the same command runs again. Every node must then
//! have the data, and the export must equal it. Meanwhile, other clients write, and scans must be
//! complete and in order.

use crate::check::values::{Expected, verify_all};
use crate::node_client::NodeClient;
use crate::options::RunContext;
use crate::programs::run as run_command;
use crate::progress::log;
use crate::report::Report;
use crate::workload::packages::packages;
use crate::workload::writers::{Load, Writers};
use anyhow::{Context, ensure};
use flotilla_api::http::{self, write_item};
use flotilla_local_cluster::cluster::{Cluster, loopback_specs};
use flotilla_local_cluster::{flotilla_command, spawn_bound};
use flotilla_transfer::item::Item;
use flotilla_transfer::scan::{Scan, ScanRequest};
use flotilla_types::{Key, Version};
use std::collections::BTreeMap;
use std::fs;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

const COMMAND_TIME_MAX: Duration = Duration::from_secs(600);
const POLL_INTERVAL: Duration = Duration::from_millis(1);
const SCANS: usize = 3;
/// Prefix of the other clients' keys. They are before all packages.
const OTHERS: &str = "!other";

type Packages = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Interruption {
    CtrlC,
    Kill,
    /// The command must still succeed.
    NodeKilled,
}

/// The interruptions of a command, each after a part of its work.
const INTERRUPTIONS: [(Interruption, f64); 3] =
    [(Interruption::CtrlC, 0.2), (Interruption::Kill, 0.4), (Interruption::NodeKilled, 0.6)];

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let source: Packages =
        packages()?.into_iter().take(context.options.packages.unwrap_or(usize::MAX)).collect();
    let [imported, exported] =
        ["packages.ndjson", "export.ndjson"].map(|name| context.directory.join(name));
    let text = encode(&source);
    fs::write(&imported, &text).context("writing the file to import")?;
    report.figure("packages", source.len());
    report.figure("bytes of the imported file", text.len());
    let mut cluster =
        Cluster::start(&context.binary, loopback_specs(&context.directory, 3)?).await?;

    log("importing");
    let (began, address, endpoints) = (Instant::now(), cluster.addresses()[0], cluster.endpoints());
    // The import writes the keys in their order.
    let is_imported = async |part: f64| {
        let key =
            source.keys().nth((part * source.len() as f64) as usize).expect("part of the packages");
        NodeClient::new(address, Duration::from_secs(1))
            .get(key)
            .await
            .is_ok_and(|value| value.is_some())
    };
    let import = || {
        let mut command = flotilla_command(&context.binary);
        command.arg("import").arg(&imported).args([
            "--json",
            "--jobs",
            "4",
            "--endpoint",
            &endpoints,
        ]);
        command
    };
    let output = run_with_interruptions(import, is_imported, &mut cluster).await?;
    let summary: serde_json::Value = serde_json::from_str(&output)
        .with_context(|| format!("parsing the output of import: {output:?}"))?;
    report.require(summary["whole"] == true, format!("the import is not complete: {output}"));
    report.require(
        !context.directory.join("packages.ndjson.import").exists(),
        "a complete import did not remove its state",
    );
    report.figure("time of the interrupted import, s", began.elapsed().as_secs_f64());
    cluster.launch_missing().await?;
    let expected =
        source.iter().map(|(key, value)| (key.clone(), Expected::value(value))).collect();
    verify_all(&cluster.addresses(), None, expected, report).await;

    log("scanning and exporting");
    let load = Load { name: OTHERS.into(), ..Load::new(cluster.addresses()) };
    let others = Writers::start(load);
    for _ in 0..SCANS {
        let mut scan = Scan::new(cluster.client(), ScanRequest::default(), Duration::from_secs(30));
        let mut items = Vec::new();
        while let Some(item) = scan.next().await? {
            if !item.key.starts_with(OTHERS.as_bytes()) {
                items.push(item);
            }
        }
        report.require(
            is_equal(&items, &source),
            "a scan does not have all imported keys in their order",
        );
    }
    let began = Instant::now();
    let partial = context.directory.join("export.ndjson.partial");
    let is_exported = async |part: f64| {
        fs::metadata(&partial).is_ok_and(|file| file.len() as f64 >= part * text.len() as f64)
    };
    let export = || {
        let mut command = flotilla_command(&context.binary);
        command.arg("export").arg(&exported).args(["--start", "0", "--endpoint", &endpoints]);
        command
    };
    run_with_interruptions(export, is_exported, &mut cluster).await?;
    report.figure("time of the interrupted export, s", began.elapsed().as_secs_f64());
    let others = others.stop().await.acknowledged;
    report.figure("writes of other clients", others);
    report.require(others > 0, "no other client wrote during the scans");
    let lines = fs::read(&exported).with_context(|| format!("reading {}", exported.display()))?;
    let items = lines
        .split_inclusive(|&byte| byte == b'\n')
        .map(|line| Item::parse(line.trim_ascii_end().to_vec()));
    report.require(
        is_equal(&items.collect::<anyhow::Result<Vec<_>>>()?, &source),
        "the export differs from the imported data",
    );
    cluster.launch_missing().await?;
    report.add_faults(cluster.stop());
    Ok(())
}

fn is_equal(items: &[Item], source: &Packages) -> bool {
    items
        .iter()
        .map(|item| (&item.key, item.value.as_ref()))
        .eq(source.iter().map(|(key, value)| (key, Some(value))))
}

fn encode(source: &Packages) -> Vec<u8> {
    let mut text = Vec::new();
    for (key, value) in source {
        let key = Key::new(key.clone()).expect("a package has a name");
        write_item(
            &mut text,
            &http::Item { key: &key, version: Version(1), value: Some(value), expires_at: None },
        );
        text.push(b'\n');
    }
    text
}

/// Runs a command once per interruption. Returns the output of the last run, which must succeed.
/// `is_done` tells whether a part of the work is done.
async fn run_with_interruptions(
    command: impl Fn() -> Command,
    is_done: impl AsyncFn(f64) -> bool,
    cluster: &mut Cluster,
) -> anyhow::Result<String> {
    let mut output = String::new();
    for (interruption, part) in INTERRUPTIONS {
        let mut child = spawn_bound(
            command().stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()),
        )?;
        let began = Instant::now();
        let mut is_interrupted = false;
        while child.try_wait()?.is_none() {
            ensure!(
                began.elapsed() < COMMAND_TIME_MAX,
                "a command takes longer than {COMMAND_TIME_MAX:?}"
            );
            if !is_interrupted && is_done(part).await {
                is_interrupted = true;
                match interruption {
                    Interruption::CtrlC => run_command("kill", &["-INT", &child.id().to_string()])?,
                    Interruption::Kill => child.kill()?,
                    Interruption::NodeKilled => cluster.kill(&[1]),
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        let ended = child.wait_with_output()?;
        let error = String::from_utf8_lossy(&ended.stderr).trim().to_owned();
        ensure!(
            is_interrupted,
            "a command ended ({}) before {interruption:?} at {part} of its work: {error}",
            ended.status
        );
        let is_expected = match interruption {
            // It may have been complete when the signal arrived.
            Interruption::CtrlC => {
                ended.status.success()
                    || (error.contains("interrupted") && error.lines().count() == 1)
            }
            Interruption::Kill => true,
            Interruption::NodeKilled => ended.status.success(),
        };
        ensure!(is_expected, "a command failed after {interruption:?} ({}): {error}", ended.status);
        output = String::from_utf8(ended.stdout)?;
    }
    Ok(output)
}
