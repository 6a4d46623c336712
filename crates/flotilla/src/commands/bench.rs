//! `flotilla bench`: generates load and prints throughput, latency and CPU time.

use clap::{Args, ValueEnum};
use flotilla_api::http::parse_duration;
use flotilla_client::{Resolver, dial};
use flotilla_console::output::print_line;
use flotilla_console::{CommandError, Target};
use flotilla_load::{Distribution, LoadPlan, Protocol, ShardMap, preload, run};
use flotilla_types::ByteSize;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use std::io::IsTerminal;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

#[derive(Args, Debug)]
pub(crate) struct BenchArgs {
    /// The workload.
    #[arg(value_enum, default_value = "mixed")]
    workload: Workload,
    /// Percentage of reads in a mixed workload.
    #[arg(long, value_name = "PERCENT", default_value_t = 50)]
    #[arg(value_parser = clap::value_parser!(u8).range(0..=100))]
    read_percent: u8,
    /// Connections, spread over the endpoints.
    #[arg(long, short = 'c', default_value_t = 64)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    connections: u16,
    /// Send this many requests per second (open loop). By default, each connection waits for its
    /// last response.
    #[arg(long, value_name = "PER_SECOND")]
    rate: Option<f64>,
    /// How long to measure.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "10s")]
    duration: Duration,
    /// Stop after this many requests.
    #[arg(long)]
    ops: Option<u64>,
    /// Warm-up time before the measurement.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "1s")]
    warmup: Duration,
    /// Number of keys.
    #[arg(long, default_value_t = 100_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..=100_000_000))]
    keys: u64,
    /// Distribution of requests over keys.
    #[arg(long, value_enum, default_value = "uniform")]
    distribution: Distribution,
    /// Size of each value.
    #[arg(long, value_name = "SIZE", default_value = "256B")]
    value_size: ByteSize,
    /// Send each request to the leader of the key's shard. All nodes must be endpoints, and in the
    /// same order in --redis.
    #[arg(long)]
    leader_direct: bool,
    /// Send GET and SET to these Redis listeners instead of the endpoints, without TLS and
    /// credentials.
    #[arg(long, value_name = "IP:PORT,...", value_delimiter = ',')]
    redis: Vec<SocketAddr>,
    /// Redis commands that a connection sends before it reads their replies.
    #[arg(long, value_name = "COUNT", default_value_t = 1, requires = "redis")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..=1000))]
    pipeline: u16,
    /// Do not write all keys before a workload with reads.
    #[arg(long)]
    no_load: bool,
    /// Seed of the random generator.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Print the results as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum Workload {
    Put,
    Get,
    Mixed,
    /// Transactions that write two keys.
    Txn,
}

impl BenchArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        if self.rate.is_some_and(|rate| !(rate > 0.0 && rate <= 1e7)) {
            return Err(CommandError::Usage(
                "--rate must be above 0 and at most 10,000,000".to_owned(),
            ));
        }
        let plan = self.plan().await?;
        let bar = progress_bar();
        if plan.read_percent > 0 && !self.no_load {
            bar.set_message("writing the keys");
            preload(&plan, &|progress| bar.set_position((progress * 1000.0) as u64)).await?;
        }
        bar.set_message("measuring");
        let report = run(plan, &|progress, operations| {
            bar.set_position((progress * 1000.0) as u64);
            bar.set_message(format!("{operations} operations"));
        })
        .await?;
        bar.finish_and_clear();
        if self.json {
            print_line(&serde_json::to_string_pretty(&report)?)?;
        } else {
            for line in report.lines() {
                print_line(&line)?;
            }
            let endpoint = &self.target.endpoints()[0];
            print_line(&format!(
                "the test keys were kept; to delete them: curl -X DELETE \
                 '{endpoint}/v1/kv?prefix=bench/'"
            ))?;
        }
        Ok(if report.operations == 0 { ExitCode::FAILURE } else { ExitCode::SUCCESS })
    }

    async fn plan(&self) -> Result<LoadPlan, CommandError> {
        let endpoints = self.target.endpoints();
        let resolver = Resolver::default();
        let mut targets = Vec::new();
        for endpoint in &endpoints {
            let addresses = resolver.resolve(endpoint.authority()).await?;
            targets.push(choose_address(&addresses, self.target.timeout).await);
        }
        if self.leader_direct && ![0, targets.len()].contains(&self.redis.len()) {
            return Err(CommandError::Usage(
                "with --leader-direct, --redis needs one address for each endpoint".to_owned(),
            ));
        }
        let leaders = if self.leader_direct {
            let mut status = self.target.cluster_status().await?;
            // Nodes may advertise names.
            for http in status.nodes.iter_mut().filter_map(|node| node.http.as_mut()) {
                let addresses = resolver.resolve(http).await.unwrap_or_default();
                if let Some(target) = targets.iter().find(|target| addresses.contains(target)) {
                    *http = target.to_string();
                }
            }
            Some(
                ShardMap::of(&status, &targets)
                    .map_err(|error| CommandError::Usage(format!("--leader-direct: {error}")))?,
            )
        } else {
            None
        };
        let (targets, protocol) = match (self.workload, self.redis.is_empty()) {
            (Workload::Txn, true) => (targets, Protocol::Transactions),
            (Workload::Txn, false) => {
                return Err(CommandError::Usage(
                    "--redis supports the workloads put, get and mixed".to_owned(),
                ));
            }
            (_, true) => (targets, Protocol::Flotilla),
            (_, false) => (self.redis.clone(), Protocol::Redis { pipeline: self.pipeline.into() }),
        };
        Ok(LoadPlan {
            has_distinct_values: false,
            targets,
            protocol,
            connections: usize::from(self.connections),
            rate_per_s: self.rate,
            duration: self.duration,
            operations_max: self.ops,
            warmup: self.warmup,
            read_percent: match self.workload {
                Workload::Put | Workload::Txn => 0,
                Workload::Get => 100,
                Workload::Mixed => self.read_percent,
            },
            key_count: self.keys,
            distribution: self.distribution,
            value_bytes: self.value_size.0 as usize,
            leaders,
            token: endpoints[0].token().cloned(),
            authorities: if endpoints[0].is_tls() { self.target.authorities() } else { None },
            seed: self.seed,
        })
    }
}

/// The address of a name that accepts connections. If the node is down, the run counts failures.
async fn choose_address(addresses: &[SocketAddr], time_max: Duration) -> SocketAddr {
    if let [only] = addresses {
        return *only;
    }
    dial(addresses, time_max).await.map_or(addresses[0], |(_, address)| address)
}

fn progress_bar() -> ProgressBar {
    let target = if std::io::stderr().is_terminal() {
        ProgressDrawTarget::stderr()
    } else {
        ProgressDrawTarget::hidden()
    };
    let style =
        ProgressStyle::with_template("{bar:40} {percent:>3} % {msg}").expect("a valid template");
    ProgressBar::with_draw_target(Some(1000), target).with_style(style)
}
