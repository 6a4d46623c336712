//! Nodes that each have a memory cgroup of `--memory-mib`, and derive their budget from it.

use super::template;
use crate::cgroup::{Cgroup, OwnCgroup};
use crate::options::RunContext;
use crate::redis_client::RedisClient;
use anyhow::{Context, ensure};
use flotilla_api::redis::Value;
use flotilla_load::process_cpu::thread_times;
use flotilla_local_cluster::NodeSpec;
use flotilla_local_cluster::cluster::{Cluster, START_TIME_MAX};
use flotilla_local_cluster::polling::poll;
use std::fs;
use std::net::SocketAddr;
use std::ops::Range;
use std::time::Duration;

const RETRY_DELAY: Duration = Duration::from_millis(50);
const BALANCE_TIME_MAX: Duration = Duration::from_secs(300);
/// In `/proc/PID/clear_refs`.
const RESET_PEAK: &str = "5";

/// The fields are in the order in which they must be dropped.
pub(super) struct LimitedNodes {
    pub(super) cluster: Cluster,
    cgroups: Vec<Cgroup>,
    _parent: OwnCgroup,
}

impl LimitedNodes {
    /// Returns when replicas and leaders are spread evenly.
    pub(super) async fn start(
        context: &RunContext,
        mut specs: Vec<NodeSpec>,
    ) -> anyhow::Result<LimitedNodes> {
        let parent = OwnCgroup::find()?;
        let mut cgroups = Vec::new();
        for spec in &mut specs {
            let cgroup = parent.limited(&spec.name, context.options.memory_mib << 20)?;
            spec.wrapper = cgroup.wrapper();
            cgroups.push(cgroup);
        }
        let cluster = Cluster::start(&context.binary, specs).await?;
        cluster.operator().wait_balanced(cluster.size(), BALANCE_TIME_MAX).await?;
        Ok(LimitedNodes { cluster, cgroups, _parent: parent })
    }

    /// Spreads clients over the nodes.
    pub(super) fn address(&self, client: usize) -> SocketAddr {
        self.cluster.redis_addresses()[client % self.cluster.size()]
    }

    /// Sends a template once. Returns its first error, or its last reply.
    pub(super) async fn call(&self, line: &str) -> anyhow::Result<Value> {
        RedisClient::new(self.address(0)).pipeline(&template::encode(line, 0)).await
    }

    pub(super) async fn expect(&self, line: &str, expected: u64) -> anyhow::Result<()> {
        let reply = self.call(line).await?;
        ensure!(reply == Value::Integer(expected as i64), "{line}: {reply:?}, not {expected}");
        Ok(())
    }

    /// Sends a template for each step, and again after `TRYAGAIN`.
    pub(super) async fn load(&self, steps: Range<u64>, line: &str) -> anyhow::Result<()> {
        let mut client = RedisClient::new(self.address(0));
        for step in steps {
            let commands = template::encode(line, step);
            let send = async || match client.pipeline(&commands).await {
                Err(error) if error.to_string().starts_with("TRYAGAIN") => Err(error),
                result => Ok(result),
            };
            let result = poll(START_TIME_MAX, RETRY_DELAY, send).await.flatten();
            result.with_context(|| format!("step {step} of loading {line}"))?;
        }
        Ok(())
    }

    pub(super) fn cpu_time(&self) -> Duration {
        thread_times(&self.cluster.process_ids().into_iter().collect()).values().sum()
    }

    /// The largest resident memory of a node since the last call, in MiB. The kernel records it,
    /// because samples would miss the peak of a single command.
    ///
    /// # Errors
    /// If a node has ended. It then runs again.
    pub(super) async fn take_peak_mib(&mut self) -> anyhow::Result<u64> {
        let mut largest = 0;
        let mut ends = Vec::new();
        let processes = self.cluster.process_ids();
        ensure!(processes.len() == self.cluster.size(), "a node has failed to start");
        for (node, process) in processes.into_iter().enumerate() {
            if let Some(mib) = take_process_peak_mib(process) {
                largest = largest.max(mib);
                continue;
            }
            let output = self.cluster.spec(node).output_tail();
            ends.push(format!(
                "{} ended ({} kills for lack of memory so far) after: {}",
                self.cluster.name(node),
                self.cgroups[node].kills()?,
                output.lines().last().unwrap_or_default()
            ));
            self.cluster.discard(node);
        }
        if !ends.is_empty() {
            self.cluster.launch_missing().await.with_context(|| ends.join("; "))?;
        }
        ensure!(ends.is_empty(), ends.join("; "));
        Ok(largest)
    }
}

/// `None` if the process has ended.
fn take_process_peak_mib(process: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"))?;
    let kib: u64 = peak.split_whitespace().next()?.parse().ok()?;
    // If the kernel cannot reset it, later peaks include this one.
    let _ = fs::write(format!("/proc/{process}/clear_refs"), RESET_PEAK);
    Some(kib >> 10)
}
