//! Kvrocks under the same limit. It syncs each write and uses LZ4. It does not read the limit, so
//! its caches are set here.

use super::subject::Subject;
use crate::cgroup::OwnCgroup;
use crate::options::RunContext;
use flotilla_client::Connection;
use flotilla_local_cluster::cluster::START_TIME_MAX;
use flotilla_local_cluster::polling::wait_for;
use flotilla_local_cluster::{free_addresses, spawn_bound};
use std::fs::File;
use std::path::Path;
use std::process::{Child, Command, Stdio};

/// Killed when dropped.
pub(super) struct Kvrocks {
    process: Child,
    pub(super) subject: Subject,
}

impl Kvrocks {
    pub(super) async fn start(
        binary: &Path,
        context: &RunContext,
        parent: &OwnCgroup,
    ) -> anyhow::Result<Kvrocks> {
        let address = free_addresses(1, None)?[0];
        let mut subject = Subject::new("Kvrocks", context, parent, address)?;
        let memory_mib = context.options.memory_mib;
        let wrapper = subject.cgroup.wrapper();
        let mut command = Command::new(&wrapper[0]);
        command.args(&wrapper[1..]).arg(binary).arg("--dir").arg(subject.disk.path());
        command.args(["--bind", &address.ip().to_string(), "--port", &address.port().to_string()]);
        command.args(["--rocksdb.write_options.sync", "yes", "--rocksdb.compression", "lz4"]);
        command.args(["--rocksdb.compression_start_level", "0", "--rocksdb.block_size", "4096"]);
        command.args(["--rocksdb.block_cache_size", &(memory_mib / 8).to_string()]);
        command.args(["--rocksdb.write_buffer_size", &(memory_mib / 16).to_string()]);
        command.args(["--rocksdb.max_write_buffer_number", "2"]);
        let output = File::create(context.directory.join("kvrocks.output"))?;
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        let process = spawn_bound(&mut command)?;
        subject.watch_process(process.id());
        let kvrocks = Kvrocks { process, subject };
        wait_for("Kvrocks", START_TIME_MAX, async || Connection::open(address).await.is_ok())
            .await?;
        Ok(kvrocks)
    }
}

impl Drop for Kvrocks {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
