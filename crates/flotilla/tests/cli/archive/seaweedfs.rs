//! A real S3 server, which checks signatures and has multipart uploads.

use super::drills::switch_sites;
use super::s3::race_two_writers;
use super::site::{ACCESS_KEY, SECRET_KEY, Site, stop, wait_for_events};
use crate::{WAIT_MAX, block_on, wait_for};
use flotilla_client::NodeClient;
use flotilla_local_cluster::{free_addresses, spawn_bound};
use serde_json::json;
use std::fs::{self, File};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command};
use tempfile::TempDir;

/// It has the bucket `backups`. Dropping it kills the server.
struct SeaweedFs {
    process: Child,
    address: SocketAddr,
    _directory: TempDir,
}

impl SeaweedFs {
    fn start() -> anyhow::Result<SeaweedFs> {
        let directory = tempfile::tempdir()?;
        let keys = json!({"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY});
        let actions = ["Read", "Write", "List"];
        let user = json!({"name": "backup", "credentials": [keys], "actions": actions});
        fs::write(directory.path().join("s3.json"), json!({"identities": [user]}).to_string())?;

        let mut command = Command::new("weed");
        command.current_dir(&directory).env_clear().env("PATH", std::env::var("PATH")?);
        command.args(["-logtostderr", "server", "-dir=.", "-ip=127.0.0.1", "-ip.bind=127.0.0.1"]);
        command.args(["-master.telemetry=false", "-master.peers=none"]);
        command.args(["-master.volumeSizeLimitMB=64", "-volume.max=32", "-volume.minFreeSpace=0"]);
        command.args(["-s3", "-s3.config=s3.json", "-s3.port.iceberg=0"]);
        command.args(["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]);
        let http = free_addresses(4, None)?;
        let grpc = free_addresses(4, None)?;
        for (at, service) in ["s3", "filer", "master", "volume"].into_iter().enumerate() {
            command.arg(format!("-{service}.port={}", http[at].port()));
            command.arg(format!("-{service}.port.grpc={}", grpc[at].port()));
        }
        let log = directory.path().join("output");
        let output = File::create(&log)?;
        let process = spawn_bound(command.stdout(output.try_clone()?).stderr(output))?;
        let mut server = SeaweedFs { process, address: http[0], _directory: directory };

        // The first file creates the bucket, and shows that a volume accepts writes.
        wait_for("SeaweedFS", || {
            let status = server.process.try_wait().expect("our child");
            assert_eq!(status, None, "{}", fs::read_to_string(&log).unwrap_or_default());
            TcpStream::connect(server.address).ok()?;
            let mut filer = NodeClient::new(http[1], WAIT_MAX);
            let response = block_on(filer.exchange("PUT", "/buckets/backups/first", b"x")).ok()?;
            response.is_success().then_some(())
        });
        Ok(server)
    }
}

impl Drop for SeaweedFs {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[test]
#[ignore = "needs weed of SeaweedFS 4.18"]
fn archives_and_single_backups_work_with_seaweedfs() {
    let server = SeaweedFs::start().expect("weed runs");
    switch_sites(server.address);

    let mut site = Site::small().with_s3(server.address);
    race_two_writers(&site, "s3://backups/race");

    let short = "s3://backups/a+b=ü/short";
    let mut backup = site.back_up(&format!("{short} --base-every 1ms --keep 1ms"));
    wait_for_events(&mut backup, "deleted", 2);
    stop(&mut backup);
    assert!(site.points(short)[0] > backup.points().unwrap()[0]);
    site.assert_restored_by(short);

    // Two parts of an upload, and three ranges of a download.
    for number in 10..28 {
        site.redis().run(&format!("SET {number} {}", number.to_string().repeat(500_000)));
    }
    assert!(site.json("backup s3://backups/monday")["bytes"].as_u64() > Some(16 << 20));
    site.assert_restored_by("s3://backups/monday");

    site.fail("restore --dry-run s3://backups/tuesday", "no restore point");
    site.variables.insert("AWS_SECRET_ACCESS_KEY", "hidden-mistake".to_owned());
    let errors = site.fail("backup --follow s3://backups/new", "SignatureDoesNotMatch");
    assert!(!errors.contains("hidden"), "{errors}");
}
