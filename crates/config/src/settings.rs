//! The flags of `flotilla serve`, with their environment variables and the file of `--config`.

use crate::ConfigError;
use crate::file::read_settings;
use clap::builder::BoolishValueParser;
use clap::{ArgMatches, Args, FromArgMatches, ValueEnum};
use flotilla_types::ByteSize;
use serde::{Deserialize, Deserializer};
use std::path::PathBuf;

const CLUSTER: &str = "Cluster";
const SECURITY: &str = "Security";
const ADDRESSES: &str = "Behind a proxy or NAT";
const CLIENTS: &str = "Compatibility with clients";
const LOGS: &str = "Logs";
const LIMITS: &str = "Limits of this process";

/// Unchecked settings. The keys of the file are the names of the flags.
#[derive(Args, Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields, default)]
pub struct Settings {
    /// Data directory [default: /var/lib/flotilla for root, else ~/.local/share/flotilla].
    #[arg(long, value_name = "DIR", env = "FLOTILLA_DATA_DIR")]
    pub data_dir: Option<PathBuf>,
    /// Stable node name; by default, generated once and stored in the data directory.
    #[arg(long, env = "FLOTILLA_NAME")]
    pub name: Option<String>,
    /// Address of the HTTP API, dashboard and metrics [default: 127.0.0.1:7070, or with --join to
    /// another machine, the address that reaches it].
    #[arg(long, value_name = "HOST:PORT", env = "FLOTILLA_HTTP_ADDR")]
    pub http_addr: Option<String>,
    /// Address for traffic between nodes [default: port 7071 of the host of --http-addr].
    #[arg(long, value_name = "HOST:PORT", env = "FLOTILLA_PEER_ADDR")]
    pub peer_addr: Option<String>,
    /// Address for Redis clients, or none [default: port 6379 of the host of --http-addr, or the
    /// next free one; none with --insecure on a network, and in a cluster that 0.7 or earlier
    /// created].
    #[arg(long, value_name = "HOST:PORT|none", env = "FLOTILLA_RESP_ADDR")]
    pub resp_addr: Option<String>,
    /// Address where Redis Sentinel clients ask for a live node, or none [default: port 26379 of
    /// the host of --resp-addr, likewise].
    #[arg(long, value_name = "HOST:PORT|none", env = "FLOTILLA_SENTINEL_ADDR")]
    pub sentinel_addr: Option<String>,
    /// Join an existing cluster through any of its nodes. Gives up after 60 s, except with
    /// --cluster-secret.
    #[arg(long, value_name = "URL,URL", env = "FLOTILLA_JOIN", value_delimiter = ',')]
    #[serde(deserialize_with = "list")]
    pub join: Option<Vec<String>>,
    /// Token for --join, from `flotilla cluster join-token`. @FILE reads it from a file.
    #[arg(long, value_name = "TOKEN", env = "FLOTILLA_JOIN_TOKEN", hide_env_values = true)]
    pub join_token: Option<String>,
    /// TOML file with any of these settings.
    #[arg(long, value_name = "FILE.toml", env = "FLOTILLA_CONFIG")]
    #[serde(skip)]
    pub config: Option<PathBuf>,
    /// Join as a new node and remove the dead node with the same name, or without --name the one at
    /// this address.
    #[arg(long, env = "FLOTILLA_REPLACE", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[arg(help_heading = CLUSTER)]
    pub replace: Option<bool>,
    /// Failure domain; the replicas of a shard are spread over zones.
    #[arg(long, env = "FLOTILLA_ZONE", help_heading = CLUSTER)]
    pub zone: Option<String>,
    /// This node's share of replicas relative to other nodes [default: 100].
    #[arg(long, value_name = "NUMBER", env = "FLOTILLA_WEIGHT", help_heading = CLUSTER)]
    pub weight: Option<u32>,
    /// Shards of a new cluster, and its minimum; later, use `cluster set-shards` [default: 1].
    #[arg(long, env = "FLOTILLA_SHARDS", help_heading = CLUSTER)]
    pub shards: Option<u32>,
    /// Replicas of each shard of a new cluster; later, use `cluster set-replicas` [default: 3].
    #[arg(long, env = "FLOTILLA_REPLICAS", help_heading = CLUSTER)]
    pub replicas: Option<u32>,
    /// Replace the replicas of a node that is down for this long; 0s means never [default: 5m].
    #[arg(long, value_name = "TIME", env = "FLOTILLA_REPLACE_AFTER", help_heading = CLUSTER)]
    pub replace_after: Option<String>,
    /// Only the node with this name may create a cluster; all others need --join. For nodes that
    /// share their settings.
    #[arg(long, value_name = "NAME", env = "FLOTILLA_FIRST_NODE", help_heading = CLUSTER)]
    pub first_node: Option<String>,
    /// Random text of at least 32 characters that all nodes share, or @FILE. It replaces
    /// --join-token. With --join, --first-node creates the cluster once all those nodes report
    /// that they have none.
    #[arg(long, value_name = "SECRET", env = "FLOTILLA_CLUSTER_SECRET", hide_env_values = true)]
    #[arg(help_heading = CLUSTER)]
    pub cluster_secret: Option<String>,
    /// Allow connections without TLS on addresses other than loopback. Nobody needs credentials
    /// then, unless you add --require-credentials: neither other machines, nor other users of this
    /// one. Only if you trust them all.
    #[arg(long, env = "FLOTILLA_INSECURE", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[arg(help_heading = SECURITY)]
    pub insecure: Option<bool>,
    /// Refuse requests without credentials also on loopback and with --insecure. Create users with
    /// `flotilla user create`.
    #[arg(long, env = "FLOTILLA_REQUIRE_CREDENTIALS", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[arg(help_heading = SECURITY)]
    pub require_credentials: Option<bool>,
    /// Users of a new cluster, separated by commas. ROLE is admin, data or metrics. TOKEN is
    /// ft_own_ and at least 40 random letters or digits, or @FILE.
    #[arg(long, value_name = "NAME:ROLE:TOKEN", env = "FLOTILLA_FIRST_USERS")]
    #[arg(hide_env_values = true, value_delimiter = ',', action = clap::ArgAction::Set)]
    #[arg(help_heading = SECURITY)]
    #[serde(deserialize_with = "list")]
    pub first_users: Option<Vec<String>>,
    /// Certificate of the HTTP, Redis and Sentinel ports, with its chain, as PEM. By default, the
    /// cluster's own CA issues one.
    #[arg(long, value_name = "FILE", env = "FLOTILLA_TLS_CERT", hide_env_values = true)]
    #[arg(help_heading = SECURITY)]
    pub tls_cert: Option<PathBuf>,
    /// Private key of --tls-cert. Both files are read again when they change.
    #[arg(long, value_name = "FILE", env = "FLOTILLA_TLS_KEY", hide_env_values = true)]
    #[arg(help_heading = SECURITY)]
    pub tls_key: Option<PathBuf>,
    /// Lifetime of the certificates that the node issues. It renews them after two thirds of it
    /// [default: 30d].
    #[arg(long, value_name = "TIME", env = "FLOTILLA_CERTIFICATE_LIFETIME")]
    #[arg(help_heading = SECURITY)]
    pub certificate_lifetime: Option<String>,
    /// The users who may run Lua scripts through this node [default: all].
    #[arg(long, value_enum, value_name = "USERS", env = "FLOTILLA_SCRIPTS")]
    #[arg(help_heading = SECURITY)]
    pub scripts: Option<Scripts>,
    /// Name or IP address under which others reach all ports of this node, except those on
    /// loopback. The next four flags override it.
    #[arg(long, value_name = "HOST", env = "FLOTILLA_ADVERTISE_HOST", help_heading = ADDRESSES)]
    pub advertise_host: Option<String>,
    /// Address where others reach the HTTP API [default: --http-addr].
    #[arg(long, value_name = "HOST:PORT", env = "FLOTILLA_ADVERTISE_HTTP")]
    #[arg(help_heading = ADDRESSES)]
    pub advertise_http: Option<String>,
    /// Address where other nodes reach this one [default: --peer-addr].
    #[arg(long, value_name = "HOST:PORT", env = "FLOTILLA_ADVERTISE_PEER")]
    #[arg(help_heading = ADDRESSES)]
    pub advertise_peer: Option<String>,
    /// Address where Sentinel clients and cluster clients reach this node [default: --resp-addr].
    #[arg(long, value_name = "HOST:PORT", env = "FLOTILLA_ADVERTISE_RESP")]
    #[arg(help_heading = ADDRESSES)]
    pub advertise_resp: Option<String>,
    /// Address where clients reach this node's Sentinel [default: --sentinel-addr, with the host of
    /// --advertise-resp if both listen on the same host].
    #[arg(long, value_name = "HOST:PORT", env = "FLOTILLA_ADVERTISE_SENTINEL")]
    #[arg(help_heading = ADDRESSES)]
    pub advertise_sentinel: Option<String>,
    /// Further names or addresses under which clients reach this node, such as that of a load
    /// balancer. HTTP accepts them, and they enter the certificate of the HTTP, Redis and Sentinel
    /// ports.
    #[arg(long, value_name = "NAME,NAME", env = "FLOTILLA_HOST_NAMES", value_delimiter = ',')]
    #[arg(help_heading = ADDRESSES)]
    #[serde(deserialize_with = "list")]
    pub host_names: Option<Vec<String>>,
    /// Whether Redis clients may use CLUSTER. With false, programs that detect a cluster see a
    /// single Redis server [default: that of the cluster; false in a new one].
    #[arg(long, env = "FLOTILLA_RESP_CLUSTER", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[arg(help_heading = CLIENTS)]
    pub resp_cluster: Option<bool>,
    /// Let PING fail, and INFO and ROLE deny the role of master, while the node has reached no
    /// leader for 5 s or a restore is in progress. For load balancers [default: that of the
    /// cluster; true in a new one].
    #[arg(long, env = "FLOTILLA_STRICT_PING", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[arg(help_heading = CLIENTS)]
    pub strict_ping: Option<bool>,
    /// Let the shards work on a Redis pipeline in parallel. That is faster, but its commands then
    /// take effect in order only for each key [default: false].
    #[arg(long, env = "FLOTILLA_PARALLEL_PIPELINES", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[arg(help_heading = CLIENTS)]
    pub parallel_pipelines: Option<bool>,
    /// The master name that Sentinel clients ask for [default: that of the cluster; mymaster in a
    /// new one].
    #[arg(long, value_name = "NAME", env = "FLOTILLA_SENTINEL_MASTER_NAME", help_heading = CLIENTS)]
    pub sentinel_master_name: Option<String>,
    /// Whether the Sentinel lists the other nodes as replicas. Turn it off if a proxy hides the
    /// addresses of its clients [default: that of the cluster; true in a new one].
    #[arg(long, env = "FLOTILLA_SENTINEL_REPLICAS", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true", value_parser = BoolishValueParser::new())]
    #[arg(help_heading = CLIENTS)]
    pub sentinel_replicas: Option<bool>,
    /// Log level: error, warn, info, debug, trace or off, optionally per module, such as
    /// info,flotilla_server::peer=debug [default: warn].
    #[arg(long, value_name = "FILTER", env = "FLOTILLA_LOG_LEVEL", help_heading = LOGS)]
    pub log_level: Option<String>,
    /// Log format [default: text].
    #[arg(long, value_enum, env = "FLOTILLA_LOG_FORMAT", help_heading = LOGS)]
    pub log_format: Option<LogFormat>,
    /// File of the audit log; - means standard output [default: audit.log in the data directory].
    #[arg(long, value_name = "FILE", env = "FLOTILLA_AUDIT_LOG", help_heading = LOGS)]
    pub audit_log: Option<PathBuf>,
    /// Memory that the node divides among its caches and queues, at least 96MiB [default: 60% of
    /// the cgroup's limit, or 25% of the machine].
    #[arg(long, value_name = "SIZE", env = "FLOTILLA_MEMORY_BYTES", help_heading = LIMITS)]
    pub memory_bytes: Option<ByteSize>,
    /// Number of threads that serve connections [default: half of the cores, at most 8].
    #[arg(long, value_name = "COUNT", env = "FLOTILLA_THREADS", help_heading = LIMITS)]
    pub threads: Option<usize>,
    /// Maximum size of a value [default: 8MiB].
    #[arg(long, value_name = "SIZE", env = "FLOTILLA_VALUE_BYTES_MAX", help_heading = LIMITS)]
    pub value_bytes_max: Option<ByteSize>,
    /// Maximum number of requests in flight [default: 16384].
    #[arg(long, value_name = "COUNT", env = "FLOTILLA_REQUESTS_MAX", help_heading = LIMITS)]
    pub requests_max: Option<usize>,
    /// Maximum bytes of requests in flight [default: from --memory-bytes].
    #[arg(long, value_name = "SIZE", env = "FLOTILLA_REQUEST_BYTES_MAX", help_heading = LIMITS)]
    pub request_bytes_max: Option<ByteSize>,
    /// Maximum number of HTTP and Redis connections [default: from --memory-bytes].
    #[arg(long, value_name = "COUNT", env = "FLOTILLA_HTTP_CONNECTIONS_MAX", help_heading = LIMITS)]
    pub http_connections_max: Option<usize>,
    /// Maximum committed bytes that are not applied yet [default: from --memory-bytes].
    #[arg(long, value_name = "SIZE", env = "FLOTILLA_UNAPPLIED_BYTES_MAX", help_heading = LIMITS)]
    pub unapplied_bytes_max: Option<ByteSize>,
    /// Size of the Raft log at which old entries are purged [default: 512MiB, or more while a node
    /// is away].
    #[arg(long, value_name = "SIZE", env = "FLOTILLA_LOG_BYTES_MAX", help_heading = LIMITS)]
    pub log_bytes_max: Option<ByteSize>,
    /// Maximum bytes queued for all other nodes [default: from --memory-bytes].
    #[arg(long, value_name = "SIZE", env = "FLOTILLA_LINK_BYTES_MAX", help_heading = LIMITS)]
    pub link_bytes_max: Option<ByteSize>,
    /// Size of the cache for stored rows and blocks [default: from --memory-bytes].
    #[arg(long, value_name = "SIZE", env = "FLOTILLA_STORE_CACHE_BYTES", help_heading = LIMITS)]
    pub store_cache_bytes: Option<ByteSize>,
    /// Bytes per second that the scrub reads to compare replicas; 0 turns it off [default: 8MiB].
    #[arg(long, value_name = "SIZE", env = "FLOTILLA_SCRUB_BYTES_PER_SECOND")]
    #[arg(help_heading = LIMITS)]
    pub scrub_bytes_per_second: Option<ByteSize>,
    /// Memory for recent changes. Watches, backups and splits that fall further behind start over
    /// [default: from --memory-bytes].
    #[arg(long, value_name = "SIZE", env = "FLOTILLA_WATCH_HISTORY_BYTES", help_heading = LIMITS)]
    pub watch_history_bytes: Option<ByteSize>,
    /// An empty variable whose value would have kept this node from creating a cluster.
    #[arg(skip)]
    #[serde(skip)]
    pub empty_join_variable: Option<&'static str>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    #[default]
    Text,
    Json,
}

/// The values of `--scripts`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Scripts {
    #[default]
    All,
    Admin,
    Off,
}

impl Settings {
    /// Adds the settings of the file of `--config`. `flags` and environment variables override it.
    ///
    /// # Errors
    /// If the file cannot be read or has an invalid setting, or a variable must not be empty.
    pub fn load(mut self, flags: &ArgMatches) -> Result<Settings, ConfigError> {
        if let Some(path) = &self.config {
            self = read_settings(path)?;
            self.update_from_arg_matches(flags).expect("the flags are already parsed");
        }
        self.check_empty_variables()?;
        Ok(self)
    }
}

/// A list, or a text with commas as in the flag.
fn list<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<String>>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a string or a list of strings")]
    enum List {
        Text(String),
        Items(Vec<String>),
    }
    Ok(Some(match List::deserialize(deserializer)? {
        List::Text(text) => text.split(',').map(str::to_owned).collect(),
        List::Items(items) => items,
    }))
}
