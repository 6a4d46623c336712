//! Starts and stops the process of one node.
//!
//! The kernel kills a node when the thread that started it ends (`PR_SET_PDEATHSIG`). Each node has
//! its own process group, so Ctrl-C on a terminal reaches only the parent, which then stops its
//! nodes.

use crate::polling::{poll, wait_blocking};
use crate::test_settings::needs_test_flags;
use anyhow::{Context, anyhow, bail, ensure};
use flotilla_client::{Client, Endpoint};
use flotilla_protocol::status::ClusterStatus;
use rustix::process::{
    Pid, Signal, getpid, getppid, kill_process, set_parent_process_death_signal,
};
use std::ffi::OsString;
use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

/// After this time, a node that does not stop is killed.
const STOP_TIME_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The settings of a node process.
#[derive(Clone, Debug)]
pub struct NodeSpec {
    pub name: String,
    pub data_dir: PathBuf,
    /// The file for standard output and standard error. Each start appends to it.
    pub output: PathBuf,
    pub http: SocketAddr,
    pub peer: SocketAddr,
    /// For Redis clients.
    pub resp: Option<SocketAddr>,
    /// For Sentinel clients.
    pub sentinel: Option<SocketAddr>,
    /// HTTP addresses of members. If there are none, the node creates a cluster.
    pub join: Vec<SocketAddr>,
    /// More flags of `serve`.
    pub flags: Vec<OsString>,
    /// Whether the settings of `test_settings` replace the defaults.
    pub has_test_settings: bool,
    /// A command that runs the binary, such as `ip netns exec NAME`.
    pub wrapper: Vec<OsString>,
    pub environment: Vec<(OsString, OsString)>,
}

/// A running node. Dropping it kills the process.
#[derive(Debug)]
pub struct NodeProcess {
    pub(crate) child: Child,
}

/// A node did not become ready.
#[derive(Debug, thiserror::Error)]
#[error("{summary}: {output}")]
pub struct StartError {
    pub summary: String,
    /// The last lines of the node.
    pub output: String,
}

impl NodeSpec {
    /// Stores the data and the output in `dir`.
    pub fn new(
        name: &str,
        dir: &Path,
        http: SocketAddr,
        peer: SocketAddr,
        join: Vec<SocketAddr>,
    ) -> NodeSpec {
        let data_dir = dir.join(name);
        let output = dir.join(format!("{name}.output"));
        NodeSpec {
            name: name.to_owned(),
            data_dir,
            output,
            http,
            peer,
            resp: None,
            sentinel: None,
            join,
            flags: Vec::new(),
            has_test_settings: true,
            wrapper: Vec::new(),
            environment: Vec::new(),
        }
    }

    /// The arguments of the binary.
    pub fn arguments(&self) -> Vec<OsString> {
        let mut arguments: Vec<OsString> =
            vec!["serve".into(), "--data-dir".into(), self.data_dir.clone().into()];
        let mut flag = |name: &str, value: String| arguments.extend([name.into(), value.into()]);
        flag("--name", self.name.clone());
        flag("--http-addr", self.http.to_string());
        flag("--peer-addr", self.peer.to_string());
        if let Some(address) = self.resp {
            flag("--resp-addr", address.to_string());
        }
        if let Some(address) = self.sentinel {
            flag("--sentinel-addr", address.to_string());
        }
        if !self.join.is_empty() {
            let urls: Vec<String> =
                self.join.iter().map(|address| format!("http://{address}")).collect();
            flag("--join", urls.join(","));
        }
        if self.has_test_settings {
            arguments.extend(self.test_flags());
        }
        arguments.extend(self.flags.iter().cloned());
        arguments
    }

    pub fn endpoint(&self) -> Endpoint {
        Endpoint::from(self.http)
    }

    /// The last lines of the output, for error messages.
    pub fn output_tail(&self) -> String {
        let text = fs::read(&self.output).map_or_default(String::from_utf8_lossy_owned);
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(5)..].join("\n")
    }

    /// # Errors
    /// If the process cannot be started. The node may still fail later.
    pub fn start(&self, binary: &Path) -> anyhow::Result<NodeProcess> {
        let output = File::options()
            .create(true)
            .append(true)
            .open(&self.output)
            .with_context(|| format!("opening {}", self.output.display()))?;
        let has_test_settings = self.has_test_settings && needs_test_flags(binary);
        let arguments = NodeSpec { has_test_settings, ..self.clone() }.arguments();
        let mut words = self.wrapper.iter().cloned().chain([binary.into()]).chain(arguments);
        let program = words.next().context("no program")?;
        let mut command = Command::new(&program);
        command.args(words).stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        // These variables may belong to another node.
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("FLOTILLA_"))
        {
            command.env_remove(name);
        }
        command.envs(self.environment.iter().cloned());
        Ok(NodeProcess {
            child: spawn_bound(&mut command)
                .with_context(|| format!("starting {}", program.display()))?,
        })
    }
}

impl NodeProcess {
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The exit status, if the process has ended.
    ///
    /// # Errors
    /// If the system call fails.
    pub fn ended(&mut self) -> std::io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Sends SIGKILL and waits for the end of the process.
    pub fn kill(&mut self) {
        // Both fail only if the process has ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }

    /// Sends a signal, such as `SIGSTOP`.
    pub fn signal(&self, signal: i32) {
        let signal = Signal::from_named_raw(signal).expect("a signal with a name");
        // The id belongs to our child until we wait for it, which needs `&mut self`.
        let _ = kill_process(Pid::from_child(&self.child), signal);
    }

    /// Sends SIGTERM, and SIGKILL if the process does not end in time. Returns whether SIGTERM was
    /// enough.
    pub fn stop(&mut self) -> bool {
        if matches!(self.ended(), Ok(None)) {
            self.signal(libc::SIGTERM);
        }
        let ended = wait_blocking("an exit", STOP_TIME_MAX, || self.ended().transpose());
        self.kill();
        ended.is_ok()
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Without `FLOTILLA_BINARY`, which the program would report as unknown.
pub fn flotilla_command(binary: &Path) -> Command {
    let mut command = Command::new(binary);
    command.env_remove("FLOTILLA_BINARY");
    command
}

/// Starts a process in its own process group. The kernel kills it when the calling thread ends.
///
/// # Errors
/// If the process cannot be started.
#[expect(unsafe_code, reason = "std cannot check the code that runs after a fork")]
pub fn spawn_bound(command: &mut Command) -> std::io::Result<Child> {
    command.process_group(0);
    let parent = getpid();
    // SAFETY: the closure makes only async-signal-safe calls and does not allocate.
    unsafe {
        command.pre_exec(move || {
            set_parent_process_death_signal(Some(Signal::KILL))?;
            // The parent may have ended before the call of `prctl`.
            if getppid() != Some(parent) {
                return Err(std::io::ErrorKind::BrokenPipe.into());
            }
            Ok(())
        });
    }
    command.spawn()
}

/// Free loopback addresses. Uses the ports from `preferred` if all of them are free.
///
/// # Errors
/// If there are not enough free ports.
pub fn free_addresses(count: usize, preferred: Option<u16>) -> std::io::Result<Vec<SocketAddr>> {
    let bind = |port: u16| TcpListener::bind(("127.0.0.1", port));
    let consecutive = preferred.and_then(|first| {
        (0..count as u16).map(|i| bind(first + i)).collect::<Result<Vec<_>, _>>().ok()
    });
    let listeners = consecutive.map_or_else(|| (0..count).map(|_| bind(0)).collect(), Ok)?;
    listeners.iter().map(reserve).collect()
}

/// Leaves a connection in TIME_WAIT. For a minute, the system then chooses other ports, but a
/// server can still bind this one.
fn reserve(listener: &TcpListener) -> std::io::Result<SocketAddr> {
    let address = listener.local_addr()?;
    let _client = TcpStream::connect(address)?;
    drop(listener.accept()?);
    Ok(address)
}

/// Waits until `/readyz` returns 200.
///
/// # Errors
/// If the node is not ready after `time_max`, or its process ends.
pub async fn wait_ready(
    spec: &NodeSpec,
    process: &mut NodeProcess,
    time_max: Duration,
) -> anyhow::Result<()> {
    let client = Client::new(vec![spec.endpoint()], Duration::from_secs(1));
    let probe = async || {
        let exit_status = process.ended()?;
        if exit_status.is_none() {
            client.get("/readyz").await?;
        }
        Ok(exit_status)
    };
    let summary = match poll(time_max, POLL_INTERVAL, probe).await {
        Ok(None) => return Ok(()),
        Ok(Some(status)) => format!("{} ended ({status})", spec.name),
        Err(error) => format!("{} was not ready {error}", spec.name),
    };
    bail!(StartError { summary, output: spec.output_tail() })
}

/// Waits until the cluster has `node_count` members and is settled. See
/// [`ClusterStatus::is_settled`].
///
/// # Errors
/// If the cluster is not settled after `time_max`.
pub async fn wait_settled(
    client: &Client,
    node_count: usize,
    time_max: Duration,
) -> anyhow::Result<ClusterStatus> {
    let probe = async || {
        let body = client.get("/v1/cluster").await?;
        let status = ClusterStatus::from_json(&body).context("invalid response of /v1/cluster")?;
        let has_all_nodes = status.members().count() == node_count;
        ensure!(has_all_nodes && status.is_settled(), "{}", status.health);
        Ok(status)
    };
    let settled = poll(time_max, POLL_INTERVAL, probe).await;
    settled.map_err(|error| anyhow!("the cluster was not settled on {node_count} nodes {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_ends_with_thread_that_started_it() {
        let start = || spawn_bound(Command::new("sleep").arg("600")).expect("sleep is installed");
        let mut child = std::thread::spawn(start).join().expect("no panic");
        let ended =
            wait_blocking("an exit", STOP_TIME_MAX, || child.try_wait().expect("our child"));
        assert!(!ended.expect("the process ends").success());
    }

    #[test]
    fn ports_are_not_handed_out_twice() {
        let addresses: std::collections::BTreeSet<_> =
            (0..500).flat_map(|_| free_addresses(1, None).expect("a free port")).collect();
        assert_eq!(addresses.len(), 500);
    }

    #[test]
    fn ports_in_use_are_skipped() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("bound");
        let found = free_addresses(2, Some(address.port().saturating_sub(1).max(1024)))
            .expect("free ports");
        assert!(!found.contains(&address));
    }
}
