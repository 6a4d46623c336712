//! `flotilla demo`: starts a cluster of node processes on this machine.
//!
//! The HTTP ports are 7070, 7071 and so on if all of them are free. The Redis ports start at 6380,
//! and the Sentinel ports at 26379. Otherwise the system chooses the ports. With `--dir`, the next
//! start uses the same HTTP ports.

mod chaos;

use super::{CommandError, print_line};
use crate::panics::OnPanic;
use anyhow::{Context, anyhow};
use clap::Args;
use flotilla_api::http::parse_duration;
use flotilla_api::printable;
use flotilla_client::Client;
use flotilla_config::{MASTER_NAME_DEFAULT, default_memory_bytes};
use flotilla_console::demo_note;
use flotilla_console::output::warn;
use flotilla_host::signals;
use flotilla_local_cluster::{
    NodeProcess, NodeSpec, StartError, free_addresses, wait_ready, wait_settled,
};
use flotilla_node::memory::BUDGET_BYTES_MIN;
use flotilla_protocol::admin::REMOVED;
use flotilla_types::{ByteSize, SLOT_COUNT};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

const FIRST_HTTP_PORT: u16 = 7070;
const FIRST_REDIS_PORT: u16 = 6380;
const FIRST_SENTINEL_PORT: u16 = 26379;
const FIRST_PEER_PORT: u16 = 7170;
const START_TIME_MAX: Duration = Duration::from_secs(60);
const WATCH_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Args, Debug)]
pub(crate) struct DemoArgs {
    /// Number of nodes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=25))]
    nodes: u16,
    /// Shards of a new cluster, and its minimum [default: 1].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=i64::from(SLOT_COUNT)))]
    shards: Option<u32>,
    /// Whether Redis clients may use CLUSTER [default: false in a new cluster].
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    resp_cluster: Option<bool>,
    /// Keep the data in this directory. By default, it is removed when the cluster stops.
    #[arg(long)]
    dir: Option<PathBuf>,
    /// Kill and freeze nodes while clients write and read, then check all acknowledged writes.
    /// Exits with 1 if any are lost.
    #[arg(long)]
    chaos: bool,
    /// How long to run with --chaos.
    #[arg(long, value_name = "TIME")]
    #[arg(value_parser = parse_duration, default_value = "1m", requires = "chaos")]
    duration: Duration,
}

struct Demo {
    binary: PathBuf,
    /// A process is `None` after it has ended.
    nodes: Vec<(NodeSpec, Option<NodeProcess>)>,
}

impl DemoArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        if self.chaos && self.nodes < 3 {
            return Err(CommandError::Usage(format!(
                "--chaos needs at least 3 nodes: a cluster of {} stops serving when it loses one",
                self.nodes
            )));
        }
        // Before the first node starts. Otherwise a signal could stop this process without its
        // nodes.
        let mut stop = std::pin::pin!(signals::signal_received()?);
        signals::terminate_on_hangup();
        let temporary = match &self.dir {
            Some(dir) => {
                prepare_directory(dir)?;
                None
            }
            None => Some(
                tempfile::Builder::new()
                    .prefix("flotilla-demo-")
                    .tempdir()
                    .context("cannot create a temporary directory")?,
            ),
        };
        let dir = temporary
            .as_ref()
            .map_or_else(|| self.dir.clone().unwrap_or_default(), |dir| dir.path().to_path_buf());
        // The kernel kills the nodes when this process ends. A file that they create
        // meanwhile may stay.
        let _on_panic = temporary.is_some().then(|| {
            let dir = dir.clone();
            OnPanic::register(move || _ = std::fs::remove_dir_all(&dir))
        });
        let memory = memory_per_node(self.nodes);
        let mut flags = vec!["--memory-bytes".to_owned(), format!("{}MiB", memory.0 >> 20)];
        if let Some(shards) = self.shards {
            flags.extend(["--shards".to_owned(), shards.to_string()]);
        }
        flags.extend(self.resp_cluster.map(|is_on| format!("--resp-cluster={is_on}")));
        let mut demo = tokio::select! {
            demo = Demo::start(usize::from(self.nodes), &dir, &flags) => match demo {
                Ok(demo) => demo,
                Err(error) => {
                    report(&error.downcast()?);
                    return Ok(ExitCode::FAILURE);
                }
            },
            () = &mut stop => return Ok(ExitCode::SUCCESS),
        };
        let has_usual_ports = demo.nodes[0].0.http.port() == FIRST_HTTP_PORT;
        let _note = has_usual_ports.then(|| demo_note::write(demo.nodes.len()));
        if self.chaos {
            let code = chaos::run(&mut demo, self.duration).await?;
            demo.stop();
            if let Some(temporary) = temporary
                && code != ExitCode::SUCCESS
            {
                warn(format!(
                    "the data and the output of the nodes are in {}",
                    temporary.keep().display()
                ));
            }
            return Ok(code);
        }
        demo.print_instructions(temporary.is_none().then_some(dir.as_path()))?;
        tokio::select! {
            result = demo.watch() => result?,
            () = &mut stop => {}
        }
        demo.stop();
        let restarted = demo.restarted();
        if let Some(temporary) = temporary
            && !restarted.is_empty()
        {
            let dir = temporary.keep();
            warn(format!(
                "{} is still running: stop it, then delete {}",
                restarted.join(", "),
                dir.display()
            ));
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// An ordinary error is one line, which would escape the line ends of the node's output.
fn report(error: &StartError) {
    warn(format!("{}. Its last output:", error.summary));
    for line in error.output.lines() {
        eprintln!("  {}", printable::message(line));
    }
}

/// The nodes share the memory of this process's machine or container.
fn memory_per_node(nodes: u16) -> ByteSize {
    default_memory_bytes(nodes.into()).unwrap_or_else(|_| {
        warn(format!(
            "the memory limit is too low for {nodes} nodes under load: allow 160MiB each"
        ));
        ByteSize(BUDGET_BYTES_MIN as u64)
    })
}

/// Creates the directory of `--dir`, or checks that it belongs to a demo.
fn prepare_directory(dir: &Path) -> anyhow::Result<()> {
    std::fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let is_empty = std::fs::read_dir(dir)
        .with_context(|| format!("cannot read {}", dir.display()))?
        .next()
        .is_none();
    if !is_empty && !addresses_file(dir).exists() {
        return Err(anyhow!(
            "{} has files that are not from a demo: use a new or empty directory",
            dir.display()
        ));
    }
    Ok(())
}

impl Demo {
    async fn start(count: usize, dir: &Path, flags: &[String]) -> anyhow::Result<Demo> {
        let (first, is_restart) = match saved_addresses(dir, count)? {
            Some(addresses) => (addresses, true),
            None => (choose_addresses(count, true)?, false),
        };
        if !is_restart && first[0].0.port() != FIRST_HTTP_PORT {
            let ports: Vec<String> =
                first.iter().map(|(http, _)| http.port().to_string()).collect();
            warn(format!(
                "a port from {FIRST_HTTP_PORT} to {} is in use, perhaps by another demo; using {}",
                FIRST_HTTP_PORT + count as u16 - 1,
                ports.join(", ")
            ));
        }
        match Demo::start_at(&first, dir, flags).await {
            // Another process may have taken a port in the meantime.
            Err(_) if !is_restart => {
                Demo::start_at(&choose_addresses(count, false)?, dir, flags).await
            }
            result => result,
        }
    }

    async fn start_at(
        addresses: &[(SocketAddr, SocketAddr)],
        dir: &Path,
        flags: &[String],
    ) -> anyhow::Result<Demo> {
        std::fs::write(addresses_file(dir), serde_json::to_vec(addresses)?)
            .context("cannot save the addresses")?;
        let binary = std::env::current_exe().context("cannot find this program")?;
        let has_usual_ports = addresses[0].0.port() == FIRST_HTTP_PORT;
        let ports_from = |first| {
            free_addresses(addresses.len(), has_usual_ports.then_some(first))
                .context("cannot find free ports")
        };
        let redis = ports_from(FIRST_REDIS_PORT)?;
        let sentinels = ports_from(FIRST_SENTINEL_PORT)?;
        let mut nodes = Vec::new();
        for (index, (http, peer)) in addresses.iter().enumerate() {
            // The first node creates the cluster, the others join it.
            let join = if index == 0 { Vec::new() } else { vec![addresses[0].0] };
            let spec = NodeSpec {
                resp: Some(redis[index]),
                sentinel: Some(sentinels[index]),
                flags: flags.iter().map(Into::into).collect(),
                has_test_settings: false,
                ..NodeSpec::new(&format!("n{}", index + 1), dir, *http, *peer, join)
            };
            let process = spec.start(&binary)?;
            nodes.push((spec, Some(process)));
        }
        let mut demo = Demo { binary, nodes };
        for (spec, process) in &mut demo.nodes {
            wait_ready(
                spec,
                process.as_mut().context("the process was just started")?,
                START_TIME_MAX,
            )
            .await?;
        }
        wait_settled(&demo.client(), addresses.len(), START_TIME_MAX).await?;
        Ok(demo)
    }

    fn client(&self) -> Client {
        Client::new(
            self.nodes.iter().map(|(spec, _)| spec.endpoint()).collect(),
            Duration::from_secs(2),
        )
    }

    fn print_instructions(&self, kept_dir: Option<&Path>) -> Result<(), CommandError> {
        let url = |index: usize| self.nodes[index].0.endpoint();
        let last = url(self.nodes.len() - 1);
        print_line(&match self.nodes.len() {
            1 => "A cluster of one node is up.".to_owned(),
            count => {
                format!("A cluster of {count} nodes is up; each key has {} replicas.", count.min(3))
            }
        })?;
        for index in 0..self.nodes.len() {
            print_line(&url(index).to_string())?;
        }
        print_line("\nTry, in another terminal:")?;
        print_line(&format!("  curl -X PUT {}/v1/kv/greeting -d 'hello'", url(0)))?;
        print_line(&format!("  curl {last}/v1/kv/greeting"))?;
        self.print_redis_example("Redis", "get greeting", |spec| spec.resp)?;
        let question = format!("sentinel get-master-addr-by-name {MASTER_NAME_DEFAULT}");
        self.print_redis_example("Sentinel", &question, |spec| spec.sentinel)?;
        print_line(&format!("  flotilla cluster status --endpoint {}", url(0)))?;
        if let Some((_, Some(victim))) = self.nodes.get(2) {
            print_line(&format!(
                "  kill -9 {}    # stops one node; the others keep serving",
                victim.id()
            ))?;
        }
        print_line(&match kept_dir {
            Some(dir) => format!("\nData is kept in {}. Ctrl-C stops the cluster.", dir.display()),
            None => "\nCtrl-C stops the cluster and removes its data.".to_owned(),
        })
    }

    fn print_redis_example(
        &self,
        listener: &str,
        command: &str,
        address_of: fn(&NodeSpec) -> Option<SocketAddr>,
    ) -> Result<(), CommandError> {
        let addresses = self.nodes.iter().filter_map(|(spec, _)| address_of(spec));
        let ports: Vec<String> = addresses.map(|address| address.port().to_string()).collect();
        let all = ports.join(", ");
        print_line(&format!("  redis-cli -p {} {command}    # {listener} ports: {all}", ports[0]))
    }

    /// Prints a message when a node ends. Returns only after an error.
    async fn watch(&mut self) -> anyhow::Result<()> {
        loop {
            for (spec, process) in &mut self.nodes {
                let Some(status) = process.as_mut().map(NodeProcess::ended).transpose()?.flatten()
                else {
                    continue;
                };
                *process = None;
                if spec.output_tail().contains(REMOVED) {
                    warn(format!("node {} was removed from the cluster", spec.name));
                    continue;
                }
                let arguments: Vec<String> = spec
                    .arguments()
                    .iter()
                    .map(|word| word.to_string_lossy().into_owned())
                    .collect();
                warn(format!(
                    "node {} at http://{} ended ({status}). To restart it:",
                    spec.name, spec.http
                ));
                let command = format!("{} {}", self.binary.display(), arguments.join(" "));
                eprintln!("  {}", printable::message(&command));
            }
            tokio::time::sleep(WATCH_INTERVAL).await;
        }
    }

    /// Nodes that the user restarted. Their data is in use.
    fn restarted(&self) -> Vec<&str> {
        let ended = self.nodes.iter().filter(|(_, process)| process.is_none());
        let runs = |spec: &NodeSpec| {
            std::net::TcpStream::connect_timeout(&spec.http, Duration::from_secs(1)).is_ok()
        };
        ended.filter(|(spec, _)| runs(spec)).map(|(spec, _)| spec.name.as_str()).collect()
    }

    fn stop(&mut self) {
        let running: Vec<&mut NodeProcess> =
            self.nodes.iter_mut().filter_map(|(_, process)| process.as_mut()).collect();
        // At the same time. Otherwise the remaining nodes would start elections.
        for process in &running {
            process.signal(libc::SIGTERM);
        }
        for process in running {
            process.stop();
        }
    }
}

fn choose_addresses(
    count: usize,
    prefers_default: bool,
) -> anyhow::Result<Vec<(SocketAddr, SocketAddr)>> {
    let preferred = |port| prefers_default.then_some(port);
    let http =
        free_addresses(count, preferred(FIRST_HTTP_PORT)).context("cannot find free ports")?;
    let peer =
        free_addresses(count, preferred(FIRST_PEER_PORT)).context("cannot find free ports")?;
    Ok(http.into_iter().zip(peer).collect())
}

fn addresses_file(dir: &Path) -> PathBuf {
    dir.join("addresses.json")
}

/// The addresses of the cluster in `dir`, if there is one.
fn saved_addresses(
    dir: &Path,
    count: usize,
) -> anyhow::Result<Option<Vec<(SocketAddr, SocketAddr)>>> {
    let Ok(bytes) = std::fs::read(addresses_file(dir)) else { return Ok(None) };
    let addresses: Vec<(SocketAddr, SocketAddr)> = serde_json::from_slice(&bytes)
        .with_context(|| format!("cannot read {}", addresses_file(dir).display()))?;
    anyhow::ensure!(
        addresses.len() == count,
        "{} contains a cluster of {} nodes: start it with --nodes {}",
        dir.display(),
        addresses.len(),
        addresses.len()
    );
    Ok(Some(addresses))
}
