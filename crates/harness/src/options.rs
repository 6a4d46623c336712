//! Options of all runs.

use crate::scenario::pairs::{self, Event};
use crate::servers::OtherStore;
use anyhow::{Context, ensure};
use clap::Parser;
use flotilla_api::http::parse_duration;
use flotilla_local_cluster::NodeSpec;
use flotilla_local_cluster::cluster::redis_specs;
use std::path::PathBuf;
use std::time::Duration;

/// The names of `--binary` and `--previous` in reports.
pub const FLOTILLA: &str = "Flotilla";
pub const PREVIOUS: &str = "the previous release";
const REDISEARCH_MODULE: &str = "target/redis-redisearch/usr/lib/redis/modules/redisearch.so";

/// Tests and measures clusters of real processes. Each run reads only some of the options and has
/// its own defaults.
#[derive(Clone, Debug, Parser)]
#[command(name = "flotilla-harness", args_override_self = true)]
pub struct Options {
    /// Run to start.
    pub run: Option<String>,
    /// Print the report as JSON.
    #[arg(long)]
    pub json: bool,
    /// Keep data and output of the nodes here. Without it, they are deleted.
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// The binary to test. The default is $FLOTILLA_BINARY, or a build in the harness's profile.
    #[arg(long, value_name = "FILE")]
    pub binary: Option<PathBuf>,
    /// Nodes that get SIGKILL (`failover`, `restore-points`, `cache`).
    #[arg(long, default_value_t = 20)]
    pub kills: usize,
    /// Leaders that get SIGSTOP (`failover`).
    #[arg(long, default_value_t = 20)]
    pub freezes: usize,
    /// Length of each freeze (`failover`).
    #[arg(long, value_parser = parse_duration, default_value = "15s")]
    pub freeze_time: Duration,
    /// Also run a Celery worker with its default settings (`failover`).
    #[arg(long)]
    pub celery: bool,
    /// Gather the leaders on the victim of each fault (`failover`), or with all clients on the
    /// first node (`compare-types`).
    #[arg(long)]
    pub prefer_leaders: bool,
    /// The clocks of the nodes run this many times slower (`round-trips`).
    #[arg(long, default_value_t = 150, value_parser = clap::value_parser!(u8).range(1..))]
    pub slowdown: u8,
    /// Number of faults, or of measurements.
    #[arg(long, default_value_t = 1)]
    pub rounds: usize,
    /// Length of the run, or of each measurement.
    #[arg(long, value_parser = parse_duration, default_value = "30s")]
    pub duration: Duration,
    /// Time before a fault, and length of the fault.
    #[arg(long, value_parser = parse_duration, default_value = "3s")]
    pub pause: Duration,
    /// Nodes at the start.
    #[arg(long, default_value_t = 3)]
    pub nodes: usize,
    /// Shards at the start. The default is that of the nodes.
    #[arg(long)]
    pub shards: Option<u32>,
    /// Threads for connections of each node, in runs with faults, `pairs`, `cold` and `many-keys`.
    #[arg(long)]
    pub threads: Option<usize>,
    /// Memory budget (`many-keys`, `large-set`, `pairs`, `backup-memory`, `vector-search`), or
    /// limit of each cgroup in other runs.
    #[arg(long, default_value_t = 256)]
    pub memory_mib: u64,
    /// Size of all keys and values. The default is four times `--memory-mib` (`cold`), or ten times
    /// (`backup-memory`). For `large-commands`, the size of each large section, by default 320.
    /// For `catch-up`, the data that is missed or copied, by default 100. For `cache`, its
    /// limit, with the same default; for `soak`, 16. For `size`, the data of three nodes: 3,072, or
    /// 1,400 with slow merges.
    #[arg(long)]
    pub data_mib: Option<u64>,
    /// Length of keys (`cold`, `many-keys`).
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u16).range(16..))]
    pub key_bytes: u16,
    /// Time of each read and flush of the disk (`cold`, `linear-work`).
    #[arg(long, value_parser = parse_duration, default_value = "1ms")]
    pub disk_delay: Duration,
    /// Each sync takes at least this time (`compare-types`, `compare-builds`, `compare-lasting`,
    /// `compare-sizes`, and runs with faults).
    #[arg(long, value_parser = parse_duration)]
    pub sync_time: Option<Duration>,
    /// Flotilla gets each load so long before its first round (`compare-types`, `compare-builds`).
    #[arg(long, value_parser = parse_duration)]
    pub warm_up: Option<Duration>,
    /// Each server gets this share of one core (`compare-types`, `compare-builds`). One of
    /// `valkey-primaries` shares it with two replicas. Needs root.
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..))]
    pub cpu_percent: Option<u8>,
    /// The other stores (`compare-types`, `compare-etcd`, `wide`). `tag-search`, `indexed-writes`
    /// and `vector-search` take only `kvrocks`.
    #[arg(long, value_enum, value_delimiter = ',', action = clap::ArgAction::Set)]
    pub stores: Vec<OtherStore>,
    /// Leave out the comparison with Faiss (`vector-search`).
    #[arg(long)]
    pub no_faiss: bool,
    /// The module of RediSearch 1.2 (`text-search`).
    #[arg(long, value_name = "FILE", default_value = REDISEARCH_MODULE)]
    pub redisearch: PathBuf,
    /// RediSearch uses its threads, as by default. It then needs more CPU time, and can count a
    /// document twice (`text-search`).
    #[arg(long)]
    pub redisearch_threads: bool,
    /// Leave out the comparison with SQLite (`text-search`).
    #[arg(long)]
    pub no_sqlite: bool,
    /// Search the paragraphs of this file instead of Debian's packages (`text-search`).
    #[arg(long, value_name = "FILE")]
    pub text: Option<PathBuf>,
    /// Store each text this many times (`text-search`).
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    pub copies: u8,
    /// Search Flotilla over HTTP (`text-search`).
    #[arg(long)]
    pub http: bool,
    /// Also search beside this many writes per second (`text-search`).
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    pub write_rate: Option<u32>,
    /// Length of each run on the empty cluster (`compare-lasting`, `indexed-writes`).
    #[arg(long, value_parser = parse_duration, default_value = "2s")]
    pub short_duration: Duration,
    /// The large cluster has this many times `--nodes` (`compare-sizes`).
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(2..))]
    pub scale: u8,
    /// Keep the profiles of callgrind here (`costs`).
    #[arg(long, value_name = "DIR")]
    pub profiles: Option<PathBuf>,
    /// Rewrite the golden file (`costs`).
    #[arg(long, conflicts_with = "previous")]
    pub update: bool,
    /// Compare with this binary of Kvrocks (`cold`).
    #[arg(long, value_name = "FILE")]
    pub kvrocks: Option<PathBuf>,
    /// Leave out scan, backup and split (`cold`).
    #[arg(long)]
    pub rates_only: bool,
    /// Clients at the same time.
    #[arg(long, default_value_t = 64)]
    pub clients: usize,
    /// Clients that send transactions between accounts.
    #[arg(long, default_value_t = 4)]
    pub tellers: usize,
    /// Keys of the clients. 0: each write has its own key.
    #[arg(long, default_value_t = 0)]
    pub keys: u64,
    #[arg(long, default_value_t = 100)]
    pub value_bytes: usize,
    /// Clients also read what they wrote.
    #[arg(long)]
    pub reads: bool,
    /// Clients write descriptions of Debian packages instead of random values.
    #[arg(long)]
    pub real_data: bool,
    /// Pause of a client between a response and its next request.
    #[arg(long, value_parser = parse_duration, default_value = "20ms")]
    pub think_time: Duration,
    /// Timeout of the clients that record a history; transactions get at least 3 s. A short one
    /// leaves more outcomes unknown.
    #[arg(long, value_parser = parse_duration, default_value = "1s")]
    pub history_timeout: Duration,
    /// Keys written before the run, so that there is data to move.
    #[arg(long, default_value_t = 0)]
    pub ballast_keys: u64,
    /// Size of the values of `--ballast-keys` and `--load-mib`.
    #[arg(long, default_value_t = 4 << 10)]
    pub ballast_value_bytes: usize,
    /// Data written while nodes join and leave, into the cache (`cache`), or to one node (`size`).
    #[arg(long, default_value_t = 0)]
    pub load_mib: u64,
    /// Limit of each node for data of moves, splits and merges. 0: no limit.
    /// For `size`, the speed of slow merges of tables.
    #[arg(long)]
    pub bytes_per_second: Option<u64>,
    /// Time in which the cluster must be balanced again after a fault.
    #[arg(long, value_parser = parse_duration, default_value = "2m")]
    pub settle_time_max: Duration,
    /// Seed of everything random.
    #[arg(long, default_value_t = 1)]
    pub seed: u64,
    /// Number of Debian packages used as real data, or of paragraphs of `--text`. All by default.
    #[arg(long)]
    pub packages: Option<usize>,
    /// Make syncs do nothing (`power`): the run must then fail.
    #[arg(long)]
    pub no_sync: bool,
    /// Cut all nodes each time, and require service before the last one returns (`power`).
    #[arg(long)]
    pub one_stays_down: bool,
    /// Include starts that take a minute (`starts`).
    #[arg(long)]
    pub slow: bool,
    /// Run only these, such as split+damage,growth+restart (`pairs`).
    #[arg(long, value_parser = pairs::parse, value_delimiter = ',')]
    pub pairs: Vec<[Event; 2]>,
    /// The binary of the previous release, to upgrade (`pairs`, `growing-cluster`) or to measure
    /// too (comparisons of speed, `cold`, `idle`, `tag-search`, and runs with faults).
    #[arg(long, value_name = "FILE")]
    pub previous: Option<PathBuf>,
    /// These nodes run `--previous`, such as n1,n3 (runs with sick or distant nodes).
    #[arg(long, value_name = "NAMES", value_delimiter = ',', requires = "previous")]
    pub previous_nodes: Vec<String>,
    /// Cases at the same time, each on its own cluster (runs with sick or distant nodes).
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u8).range(1..))]
    pub clusters: u8,
    /// Also measure this build of Flotilla, under its file name (comparisons of speed, `idle`).
    /// Can be repeated.
    #[arg(long, value_name = "FILE")]
    pub other: Vec<PathBuf>,
    /// Run only these libraries, loads, sections or cases. For `large-commands`, also commands.
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub only: Vec<String>,
    /// Only these faults, in turn, such as kill,packet-loss (`soak`).
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub faults: Vec<String>,
    /// Run on Valkey instead of Flotilla (`apps`).
    #[arg(long)]
    pub valkey: bool,
    /// The programs that use Redis libraries. The default is crates/harness/apps.
    #[arg(long, value_name = "DIR")]
    pub apps: Option<PathBuf>,
    /// Members of the sorted set (`compare-types`, `large-set`), or the usual size (`wide`).
    #[arg(long, default_value_t = 1_000_000)]
    pub members: u64,
    /// Up to this many cases of a section share the clients, to save time (`large-commands`).
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u16).range(1..))]
    pub mix: u16,
    /// Jobs that BullMQ removes (`backlogs`), or that wait in each queue (`moved-workers`).
    #[arg(long, default_value_t = 25_000)]
    pub jobs: u64,
    /// Results that Celery waits for (`backlogs`).
    #[arg(long, default_value_t = 50_000)]
    pub results: u64,
    /// Subscriptions on one node (`backlogs`).
    #[arg(long, default_value_t = 100_000)]
    pub subscriptions: u64,
    /// Size of the jobs that one script moves (`backlogs`).
    #[arg(long, default_value_t = 30)]
    pub moved_mb: u64,
    /// Size of the list that is trimmed (`backlogs`).
    #[arg(long, default_value_t = 500, value_parser = clap::value_parser!(u64).range(1..))]
    pub list_mb: u64,
    /// Save screenshots here (`dashboard`).
    #[arg(long, value_name = "DIR")]
    pub screenshots: Option<PathBuf>,
    /// Save the rates as an SVG file (`compare-etcd`, `compare-lasting`).
    #[arg(long, value_name = "FILE")]
    pub plot: Option<PathBuf>,
}

impl Options {
    /// The rows of a table that `--only` names, or all.
    pub fn select<'a, T>(&self, rows: &'a [T], name: fn(&T) -> &str) -> anyhow::Result<Vec<&'a T>> {
        let names: Vec<&str> = rows.iter().map(name).collect();
        for only in &self.only {
            ensure!(names.contains(&only.as_str()), "--only {only}: expected one of {names:?}");
        }
        let is_named = |row| self.only.iter().any(|only| only == name(row));
        Ok(rows.iter().filter(|row| self.only.is_empty() || is_named(*row)).collect())
    }

    /// Like [`Options::select`], but without `--only` it returns the rows in `defaults`.
    pub fn select_or<'a, T>(
        &self,
        defaults: &[&str],
        rows: &'a [T],
        name: fn(&T) -> &str,
    ) -> anyhow::Result<Vec<&'a T>> {
        let mut rows = self.select(rows, name)?;
        if self.only.is_empty() {
            rows.retain(|row| defaults.contains(&name(row)));
        }
        Ok(rows)
    }

    /// Passes `--threads` to a node. Earlier releases ignore the variable, but would refuse a flag.
    pub fn set_threads(&self, spec: &mut NodeSpec) {
        if let Some(threads) = self.threads {
            spec.environment.push(("FLOTILLA_THREADS".into(), threads.to_string().into()));
        }
    }
}

/// What every run gets.
#[derive(Clone, Debug)]
pub struct RunContext {
    pub binary: PathBuf,
    /// Data and output of the nodes.
    pub directory: PathBuf,
    pub options: Options,
}

impl RunContext {
    /// The same with a directory of its own.
    pub fn subdirectory(&self, name: &str) -> anyhow::Result<RunContext> {
        // Spaces would split a path in `LD_PRELOAD`.
        let directory = self.directory.join(name.replace(' ', "-"));
        std::fs::create_dir(&directory)
            .with_context(|| format!("creating {}", directory.display()))?;
        Ok(RunContext { directory, ..self.clone() })
    }

    /// A name and a context for `--binary`, `--previous` and each `--other`, in that order.
    pub fn builds(&self) -> anyhow::Result<Vec<(String, RunContext)>> {
        let mut binaries = vec![(FLOTILLA.to_owned(), &self.binary)];
        if let Some(binary) = &self.options.previous {
            binaries.push((PREVIOUS.to_owned(), binary));
        }
        for binary in &self.options.other {
            binaries.push((binary.file_name().unwrap_or_default().display().to_string(), binary));
        }
        let mut builds = Vec::new();
        for (name, binary) in binaries {
            let context = RunContext { binary: binary.clone(), ..self.subdirectory(&name)? };
            builds.push((name, context));
        }
        Ok(builds)
    }

    /// Nodes with Redis listeners, as `--nodes`, `--shards` and `--threads` describe them.
    pub fn redis_specs(&self) -> anyhow::Result<Vec<NodeSpec>> {
        ensure!(self.options.nodes > 0, "--nodes must be at least 1");
        let mut specs = redis_specs(&self.directory, self.options.nodes)?;
        if let Some(shards) = self.options.shards {
            specs[0].flags.push(format!("--shards={shards}").into());
        }
        for spec in &mut specs {
            self.options.set_threads(spec);
        }
        Ok(specs)
    }
}
