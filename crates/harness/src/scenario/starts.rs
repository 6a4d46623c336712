//! Invalid starts. A node must end soon, with the right exit code and one line that names the
//! reason, and must not change the disk.

use crate::disks::LoopDisk;
use crate::node_client::NodeClient;
use crate::options::RunContext;
use crate::programs;
use crate::report::Report;
use anyhow::{Context, bail, ensure};
use flotilla_local_cluster::cluster::{Cluster, flags, loopback_specs};
use flotilla_local_cluster::operator::Operator;
use flotilla_local_cluster::polling::wait_for;
use flotilla_local_cluster::{NodeSpec, free_addresses};
use flotilla_types::Rng;
use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// Time in which an invalid start must end.
const END_TIME_MAX: Duration = Duration::from_secs(20);
/// A node tries `--join` for 60 s.
const JOIN_TIME_MAX: Duration = Duration::from_secs(80);
const DOWN_TIME_MAX: Duration = Duration::from_secs(60);
/// From the deletion of all keys until the disk has space again.
const DELETED_TIME_MAX: Duration = Duration::from_secs(60);
const KEYS: u64 = 200;
const VALUE: [u8; 100] = [b'v'; 100];

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let mut cluster =
        Cluster::start(&context.binary, loopback_specs(&context.directory, 3)?).await?;
    let member = cluster.addresses()[0];
    let mut trial = Trial { context, report };

    let locked = NodeSpec { data_dir: cluster.spec(0).data_dir.clone(), ..trial.spec("locked")? };
    trial
        .expect_end("data directory in use", &locked, 1, &["lock", "in use", "another process"])
        .await;

    let taken = NodeSpec {
        data_dir: context.directory.join("taken"),
        join: vec![member],
        ..trial.spec("n2")?
    };
    trial.expect_end("name of a live node", &taken, 1, &["name", "taken", "already"]).await;

    let occupied = NodeSpec { http: member, ..trial.spec("occupied")? };
    trial.expect_end("address in use", &occupied, 1, &["in use"]).await;

    let file = context.directory.join("a-file");
    fs::write(&file, "")?;
    trial
        .expect_end(
            "data directory is a file",
            &NodeSpec { data_dir: file, ..trial.spec("file")? },
            1,
            &["a-file"],
        )
        .await;

    let foreign = trial.spec("foreign")?;
    trial.create_cluster(&foreign).await?;
    let confused = NodeSpec { join: vec![member], ..foreign.clone() };
    trial
        .expect_end(
            "data of another cluster",
            &confused,
            1,
            &["another cluster", "other cluster", "belongs"],
        )
        .await;
    trial.expect_data(&foreign).await?;

    cluster.kill(&[2]);
    let is_down = |view: &flotilla_protocol::status::ClusterStatus| {
        view.node("n3").is_some_and(|node| node.state == "down")
    };
    Operator::new(cluster.addresses_without(2), None)
        .wait_until(DOWN_TIME_MAX, is_down)
        .await
        .context("n3 was killed")?;
    let empty = NodeSpec { data_dir: context.directory.join("empty"), ..cluster.spec(2).clone() };
    trial.expect_end("empty node with an old name", &empty, 1, &["--replace"]).await;
    cluster.launch_missing().await?;

    let newer = trial.spec("newer")?;
    trial.create_cluster(&newer).await?;
    fs::write(newer.data_dir.join("flotilla-data"), "flotilla data-dir, format 99\n")?;
    let data = contents(&newer.data_dir)?;
    trial.expect_end("newer format", &newer, 1, &["format", "newer", "version"]).await;
    trial
        .report
        .require(contents(&newer.data_dir)? == data, "a node changed data of a newer format");

    if context.options.slow {
        let other = TcpListener::bind("127.0.0.1:0")?;
        let misled = NodeSpec { join: vec![other.local_addr()?], ..trial.spec("misled")? };
        std::thread::spawn(move || serve_hello(&other));
        trial
            .expect_end(
                "--join at another server",
                &misled,
                1,
                &["join", "not a flotilla", "no flotilla"],
            )
            .await;
        let lonely = NodeSpec { join: free_addresses(1, None)?, ..trial.spec("lonely")? };
        trial.expect_end("--join without a server", &lonely, 1, &["join", "60"]).await;
    }
    report.add_faults(cluster.stop());
    Ok(())
}

/// All files of a directory.
fn contents(directory: &Path) -> anyhow::Result<BTreeMap<PathBuf, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            files.extend(contents(&path)?)
        } else {
            _ = files.insert(path.clone(), fs::read(path)?)
        }
    }
    Ok(files)
}

fn serve_hello(listener: &TcpListener) {
    for mut stream in listener.incoming().flatten() {
        let _ = stream.read(&mut [0; 4096]);
        let _ = stream
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 5\r\nconnection: close\r\n\r\nhello");
    }
}

/// A full disk and a read-only disk. Needs root.
pub async fn run_on_bad_disks(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let mut trial = Trial { context, report };
    let result = trial.fill_disk().await;
    trial.report.case("full disk", result);

    let result = trial.free_space_by_deletes().await;
    trial.report.case("deletes on a full disk", result);

    // Root may write to any directory, so the file system is read-only.
    let mount_point = context.directory.join("readonly.disk");
    let _disk = LoopDisk::create(&context.directory.join("readonly.img"), &mount_point, 64 << 20)?;
    fs::set_permissions(&mount_point, fs::Permissions::from_mode(0o555))?;
    programs::run("mount", &["-o", "remount,ro", &mount_point.to_string_lossy()])?;
    let spec = NodeSpec { data_dir: mount_point.join("data"), ..trial.spec("readonly")? };
    trial
        .expect_end(
            "read-only data directory",
            &spec,
            1,
            &["read-only", "permission", "readonly.disk"],
        )
        .await;
    Ok(())
}

struct Trial<'a> {
    context: &'a RunContext,
    report: &'a mut Report,
}

impl Trial<'_> {
    fn spec(&self, name: &str) -> anyhow::Result<NodeSpec> {
        let addresses = free_addresses(2, None).context("finding free ports")?;
        let spec =
            NodeSpec::new(name, &self.context.directory, addresses[0], addresses[1], Vec::new());
        Ok(NodeSpec { flags: flags(&["--shards", "4"]), ..spec })
    }

    /// Creates a cluster of this node with some data, and kills it.
    async fn create_cluster(&self, spec: &NodeSpec) -> anyhow::Result<()> {
        let mut cluster = Cluster::start(&self.context.binary, vec![spec.clone()]).await?;
        let mut node = NodeClient::new(spec.http, Duration::from_secs(5));
        for number in 0..KEYS {
            let written = node.put(format!("key-{number}").as_bytes(), &VALUE).await;
            ensure!(written.is_ok(), "writing key {number}: {written:?}");
        }
        cluster.kill(&[0]);
        Ok(())
    }

    /// Reads the data of [`Trial::create_cluster`].
    async fn expect_data(&mut self, spec: &NodeSpec) -> anyhow::Result<()> {
        let mut cluster = Cluster::start(&self.context.binary, vec![spec.clone()]).await?;
        let mut node = NodeClient::new(spec.http, Duration::from_secs(5));
        for number in 0..KEYS {
            let found = node.get(format!("key-{number}").as_bytes()).await?;
            self.report.require(
                found.as_deref() == Some(&VALUE),
                format!("key {number} is lost after an invalid start"),
            );
        }
        self.report.add_faults(cluster.stop());
        Ok(())
    }

    /// Starts a node that must end. Its output must contain one of `reasons`.
    async fn expect_end(&mut self, name: &str, spec: &NodeSpec, exit_code: i32, reasons: &[&str]) {
        let result = self.start_and_wait(spec, exit_code, reasons).await;
        self.report.case(name, result);
    }

    async fn start_and_wait(
        &self,
        spec: &NodeSpec,
        exit_code: i32,
        reasons: &[&str],
    ) -> anyhow::Result<String> {
        let old = fs::read(&spec.output).map_or(0, |output| output.len());
        let (mut process, began) = (spec.start(&self.context.binary)?, Instant::now());
        let time_max = if reasons[0] == "join" { JOIN_TIME_MAX } else { END_TIME_MAX };
        let status = loop {
            if let Some(status) = process.ended()? {
                break status;
            }
            ensure!(began.elapsed() < time_max, "the node still runs after {time_max:?}");
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        let output = String::from_utf8_lossy(&fs::read(&spec.output)?[old..]).trim().to_owned();
        ensure!(status.code() == Some(exit_code), "the node ended with {status}: {output}");
        ensure!(output.lines().count() == 1, "expected one line: {output}");
        ensure!(
            reasons.iter().any(|reason| output.to_lowercase().contains(reason)),
            "expected one of {reasons:?}: {output}"
        );
        Ok(output)
    }

    /// Fills the disk with values. When all are deleted, there is space for new ones.
    async fn free_space_by_deletes(&self) -> anyhow::Result<String> {
        let mount_point = self.context.directory.join("deletes.disk");
        let _disk =
            LoopDisk::create(&self.context.directory.join("deletes.img"), &mount_point, 400 << 20)?;
        let spec = NodeSpec { data_dir: mount_point.join("data"), ..self.spec("deletes")? };
        let mut cluster = Cluster::start(&self.context.binary, vec![spec.clone()]).await?;
        let mut node = NodeClient::new(spec.http, Duration::from_secs(20));
        let mut rng = Rng::new(1);
        let mut written = 0;
        loop {
            let value: Vec<u8> =
                (0..(1 << 17)).flat_map(|_| rng.next_u64().to_le_bytes()).collect();
            match node.exchange("PUT", &format!("/v1/kv/large-{written}"), &value).await?.status {
                201 if written < 400 => written += 1,
                507 => break,
                status => bail!("status {status} after {written} values"),
            }
        }
        let deleted = node.exchange("DELETE", "/v1/kv?prefix=large-", b"").await?;
        ensure!(deleted.status == 200, "deleting all keys: status {}", deleted.status);
        let put = async || {
            node.exchange("PUT", "/v1/kv/small", b"value")
                .await
                .is_ok_and(|response| response.status < 300)
        };
        wait_for("space for a write after all keys were deleted", DELETED_TIME_MAX, put).await?;
        let ends = cluster.stop();
        ensure!(ends.is_empty(), "{ends:?}");
        Ok(format!("{written} values of 1 MiB filled the disk"))
    }

    /// Without space, writes get status 507, and everything else works, also after a restart. With
    /// space again, writes work.
    async fn fill_disk(&self) -> anyhow::Result<String> {
        let mount_point = self.context.directory.join("small.disk");
        let _disk =
            LoopDisk::create(&self.context.directory.join("small.img"), &mount_point, 320 << 20)?;
        let spec = NodeSpec { data_dir: mount_point.join("data"), ..self.spec("full")? };
        let mut cluster = Cluster::start(&self.context.binary, vec![spec.clone()]).await?;
        let mut node = NodeClient::new(spec.http, Duration::from_secs(5));
        let mut status = async |method: &str, path: &str| {
            let body: &[u8] = if method == "PUT" { &[b'v'; 1000] } else { b"" };
            node.exchange(method, &format!("/v1/kv/{path}"), body)
                .await
                .map_or(0, |response| response.status)
        };
        for key in 0..20 {
            ensure!(
                status("PUT", &format!("key-{key}")).await == 201,
                "a write failed before the disk was full"
            );
        }
        let ballast = mount_point.join("ballast");
        fill(&ballast)?;
        let mut written = 20;
        // The node accepts writes until it checks its disk again.
        let refusal = loop {
            match status("PUT", &format!("key-{written}")).await {
                200..300 if written < 5_000 => written += 1,
                status => break status,
            }
        };
        let mut found = vec![("PUT", refusal)];
        for (method, path) in [("POST", "counter/incr"), ("GET", "key-1"), ("DELETE", "key-0")] {
            found.push((method, status(method, path).await));
        }
        ensure!(
            found == [("PUT", 507), ("POST", 507), ("GET", 200), ("DELETE", 200)],
            "statuses on a full disk: {found:?}"
        );
        cluster.kill(&[0]);
        let spares: Vec<_> = (1_000..1_004)
            .map(|number| spec.data_dir.join(format!("log/{number:016x}.2.spare")))
            .collect();
        spares.iter().try_for_each(|spare| fs::File::create(spare)?.set_len(64 << 20))?;
        cluster.launch(0)?;
        cluster.wait_ready(0).await?;
        ensure!(
            spares.iter().filter(|spare| spare.exists()).count() <= 2,
            "the log keeps more than two spare files on a full disk"
        );
        // The first request may fail because its connection was closed.
        status("GET", "key-1").await;
        ensure!(
            status("GET", "key-1").await == 200,
            "a read failed after a restart on a full disk"
        );
        fs::remove_file(&ballast)?;
        wait_for("a write after space was freed", END_TIME_MAX, async || {
            matches!(status("PUT", "key-0").await, 200 | 201)
        })
        .await?;
        for key in 0..written {
            ensure!(
                status("GET", &format!("key-{key}")).await == 200,
                "key-{key} was acknowledged and is lost"
            );
        }
        let ends = cluster.stop();
        ensure!(ends.is_empty(), "{ends:?}");
        Ok(format!("{written} acknowledged writes before the first refusal"))
    }
}

/// Leaves some space, so that the disk becomes full because of writes.
fn fill(ballast: &Path) -> anyhow::Result<()> {
    let mut file = fs::File::create(ballast)?;
    let block = vec![1u8; 1 << 20];
    while file.write_all(&block).is_ok() {}
    let length = file.metadata()?.len();
    ensure!(length > 8 << 20, "the small disk has no space");
    Ok(file.set_len(length - (8 << 20))?)
}
