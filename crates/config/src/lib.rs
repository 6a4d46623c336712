//! The settings of `flotilla serve`: [`Settings`] come from flags, environment variables and a
//! file. [`Settings::check`] turns them into a [`ServerConfig`], with those that the node has
//! [`Remembered`].
//!
//! `config/flotilla.toml` documents all settings. A test compares it with [`Settings`].
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and threads")]

mod addresses;
mod cluster_secret;
mod empty_variables;
pub mod executor;
mod file;
mod first_users;
mod limits;
#[cfg(test)]
mod limits_page;
pub mod loopback;
mod memory;
mod remembered;
mod settings;
mod shared;

pub use addresses::Aliases;
pub use cluster_secret::ClusterSecret;
pub use first_users::FirstUsers;
pub use limits::Limits;
pub use memory::default_memory_bytes;
pub use remembered::Remembered;
pub use settings::{LogFormat, Scripts, Settings};
pub use shared::{SHARED_SETTINGS, named_values, shared_flags};

use addresses::{Addresses, join_target};
use file::read_token;
use flotilla_api::Token;
use flotilla_api::secret::{self, Secret};
use flotilla_client::Endpoint;
use flotilla_host::data_dir::DataDir;
use flotilla_protocol::request::Formats;
use flotilla_types::ByteSize;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

const NAME_BYTES_MAX: usize = 63;
pub const HTTP_PORT: u16 = 7070;
pub const PEER_PORT: u16 = 7071;
pub const REDIS_PORT: u16 = 6379;
pub const SENTINEL_PORT: u16 = 26379;
/// In place of the address of the Redis port or the Sentinel.
const CLOSED: &str = "none";
/// Shards of a new cluster.
pub const SHARDS_DEFAULT: u32 = 1;
/// Replicas of each shard of a new cluster.
pub const REPLICAS_DEFAULT: u32 = 3;
/// The name for which Sentinel clients ask.
pub const MASTER_NAME_DEFAULT: &str = "mymaster";
const THREADS_MAX: usize = 64;
/// The loop of the node cannot keep more threads busy.
const THREADS_DEFAULT_MAX: usize = 8;
/// Each thread has its own heap, so a small container on a large machine gets few of them.
const BUDGET_BYTES_PER_THREAD: usize = 64 << 20;
const WEIGHT_MAX: u32 = 1_000_000;
/// Long enough to restart a node.
const REPLACE_AFTER_MIN: Duration = Duration::from_secs(10);
const REPLACE_AFTER_MAX: Duration = Duration::from_secs(365 * 86_400);

/// Checked settings, with defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerConfig {
    pub data_dir: PathBuf,
    /// The default is the name stored in the data directory, or a new one.
    pub name: Option<String>,
    pub http_addr: SocketAddr,
    pub peer_addr: SocketAddr,
    pub aliases: Aliases,
    /// The default is the address of the listener.
    pub advertise_http: Option<String>,
    /// The default is the address of the listener.
    pub advertise_peer: Option<String>,
    /// Whether neither a route nor a setting has decided the host of an advertised address.
    pub has_guessed_host: bool,
    pub redis: Option<ClientPort>,
    /// Only with `redis`.
    pub sentinel: Option<ClientPort>,
    pub has_parallel_pipelines: bool,
    /// For the next start. It includes the flags that override the settings of the cluster.
    pub remembered: Remembered,
    /// The flags of those listeners whose addresses come from an earlier start.
    pub recalled: Vec<&'static str>,
    /// Includes the advertised names.
    pub host_names: Vec<String>,
    pub scripts: Scripts,
    /// HTTP addresses of members.
    pub join: Vec<Endpoint>,
    /// The name of the only node that may create a cluster. By default, any node may.
    pub first_node: Option<String>,
    /// See [`Settings::empty_join_variable`].
    pub empty_join_variable: Option<&'static str>,
    pub cluster_secret: Option<ClusterSecret>,
    /// Only for a new cluster.
    pub first_users: FirstUsers,
    pub join_token: Option<Token>,
    /// Set if the token file is unusable. A member can still restart, but a new node must not join.
    pub join_token_error: Option<ConfigError>,
    pub require_credentials: bool,
    /// Whether a port without TLS trusts everyone, and not only root and the node's own user.
    pub is_insecure: bool,
    /// Whether clients must use HTTPS.
    pub requires_tls: bool,
    /// Whether other nodes may connect without TLS.
    pub accepts_plain_links: bool,
    /// Whether the first tokens of a new cluster are printed. Other output than a terminal would
    /// keep them.
    pub prints_secrets: bool,
    /// The default is a certificate of the cluster's authority.
    pub certificate: Option<CertificateFiles>,
    pub audit_log: AuditTarget,
    pub replace: bool,
    /// Only for a new cluster; the default is [`SHARDS_DEFAULT`].
    pub shards: Option<u32>,
    /// Only for a new cluster; the default is [`REPLICAS_DEFAULT`].
    pub replicas: Option<u32>,
    pub zone: String,
    pub weight: u32,
    /// `None` means never.
    pub replace_after: Option<Duration>,
    /// The supported format levels. Tests simulate other releases with it.
    pub formats: Formats,
    /// How long the certificates of the cluster's authority are valid. Shorter in tests.
    pub certificate_lifetime: Duration,
    /// Threads that serve connections. With 1, the loop of the node serves them.
    pub threads: usize,
    pub limits: Limits,
}

/// The listener for Redis clients, or that of the Sentinel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientPort {
    pub address: SocketAddr,
    /// The default is the address of the listener.
    pub advertised: Option<String>,
    pub requires_tls: bool,
    pub choice: PortChoice,
}

/// Where the number of a [`ClientPort`] comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PortChoice {
    /// From its flag, at this start or an earlier one.
    Given,
    /// The node has chosen it at an earlier start, or an advertised address depends on it.
    Kept,
    /// The default, which may be in use.
    Usual,
    /// The default was in use.
    Moved,
}

impl ClientPort {
    /// Chooses the next number.
    pub fn move_up(&mut self) {
        let port = self.address.port() + 1;
        self.address.set_port(port);
        self.advertised = self.advertised_host().map(|host| format!("{host}:{port}"));
        self.choice = PortChoice::Moved;
    }

    fn advertised_host(&self) -> Option<&str> {
        self.advertised.as_deref().and_then(addresses::host_of)
    }
}

/// Where the audit log goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuditTarget {
    File(PathBuf),
    StandardOutput,
}

/// A certificate of the user, in PEM or DER files.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateFiles {
    pub certificate: PathBuf,
    pub private_key: PathBuf,
}

/// Why settings cannot be used, in one line.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    #[error("{0}")]
    File(String),
    #[error("invalid {setting} {value:?}: expected {expected}")]
    Invalid { setting: &'static str, value: String, expected: String },
    #[error("{given} needs {missing}: set both or neither, as flags, variables or in the file")]
    Incomplete { given: &'static str, missing: &'static str },
    #[error("{name} is empty: give it a value, or remove it if this node should {risk}")]
    EmptyVariable { name: &'static str, risk: &'static str },
    #[error(
        "--insecure would give all rights to everyone who reaches {address}, which this node \
         remembers from a start with credentials: to confirm that, add {setting} {address}"
    )]
    OpensRemembered { setting: &'static str, address: SocketAddr },
    #[error("invalid --join-token: {0}")]
    JoinToken(String),
    /// Unlike `Invalid`, it does not quote the value.
    #[error("invalid {setting}: {reason}")]
    Secret { setting: &'static str, reason: String },
    #[error(
        "--join with https:// needs --join-token: run `flotilla cluster join-token` on a machine \
         of the cluster"
    )]
    NoJoinToken,
    #[error(
        "only {0} may create the cluster (--first-node): start this node with --join, and with a \
         token from `flotilla cluster join-token`"
    )]
    NotFirstNode(String),
    #[error(
        "the memory limit of this container or service is {limit}: raise it to at least \
         {needed}, or set --memory-bytes 96MiB and keep the load low"
    )]
    LowMemory { limit: ByteSize, needed: ByteSize },
}

impl ServerConfig {
    /// Whether clients on other machines may connect without TLS.
    pub fn has_plain_network_listener(&self) -> bool {
        let mut listeners = vec![(self.http_addr, self.requires_tls)];
        listeners.extend(self.client_ports().map(|port| (port.address, port.requires_tls)));
        listeners.iter().any(|(address, requires_tls)| !requires_tls && !address.ip().is_loopback())
    }

    pub fn client_ports(&self) -> impl Iterator<Item = &ClientPort> {
        self.redis.iter().chain(&self.sentinel)
    }

    /// For a cluster whose nodes have no default ports for Redis clients.
    pub fn close_default_ports(&mut self) {
        let is_default = |port: &mut ClientPort| port.choice == PortChoice::Usual;
        self.sentinel.take_if(is_default);
        // A Sentinel that is given needs a Redis port.
        if self.sentinel.is_none() {
            self.redis.take_if(is_default);
        }
    }

    /// `--insecure` must name each address that it opens to other machines for the first time.
    fn check_recalled_stay_guarded(&self) -> Result<(), ConfigError> {
        let mut listeners = vec![("--http-addr", self.http_addr), ("--peer-addr", self.peer_addr)];
        listeners.extend(self.redis.as_ref().map(|port| ("--resp-addr", port.address)));
        listeners.extend(self.sentinel.as_ref().map(|port| ("--sentinel-addr", port.address)));
        for (setting, address) in listeners {
            if self.recalled.contains(&setting) && !address.ip().is_loopback() {
                return Err(ConfigError::OpensRemembered { setting, address });
            }
        }
        Ok(())
    }

    /// Whether a node without a cluster and without `--join` may create one.
    pub fn check_may_create(&self) -> Result<(), ConfigError> {
        if let Some(name) = self.empty_join_variable
            && self.join.is_empty()
        {
            return Err(ConfigError::EmptyVariable { name, risk: "create a new cluster" });
        }
        if let Some(first) = &self.first_node
            && self.name.as_ref() != Some(first)
        {
            return Err(ConfigError::NotFirstNode(first.clone()));
        }
        // A token shows that the cluster exists already.
        if self.join_token.is_some() {
            return Err(ConfigError::Incomplete { given: "--join-token", missing: "--join" });
        }
        Ok(())
    }
}

impl Settings {
    /// Checks all settings and sets the defaults. Blocks while it looks up names.
    ///
    /// # Errors
    /// At the first invalid setting.
    pub fn check(mut self) -> Result<ServerConfig, ConfigError> {
        // Kubernetes passes a missing label as an empty variable.
        self.zone.take_if(|zone| zone.is_empty());
        let data_dir = self.data_dir_or_default();
        let has_data = DataDir::marker(&data_dir).exists();
        let mut remembered =
            if has_data { Remembered::recall(&data_dir, &self)? } else { Remembered::default() };
        let recalled = remembered.listeners_missing_in(&self);
        remembered.merge(&mut self);
        self.check_names()?;
        let join = self.join_targets()?;
        let addresses = Addresses::check(&self, &join, &remembered)?;
        remembered.route_to.clone_from(&addresses.route_to);
        let was_guarded = remembered.is_guarded;
        remembered.is_guarded =
            !self.insecure.unwrap_or(false) || self.require_credentials.unwrap_or(false);
        let (join_token, join_token_error) = self.read_join_token(has_data)?;
        let cluster_secret = self.cluster_secret.as_deref().map(ClusterSecret::read).transpose()?;
        let needs_token =
            !has_data && cluster_secret.is_none() && join.iter().any(Endpoint::is_tls);
        if needs_token && !join_token.as_ref().is_some_and(Token::is_for_join) {
            return Err(ConfigError::NoJoinToken);
        }
        self.check_new_cluster()?;
        let requires_tls = !self.allows_plain(addresses.http);
        let require_credentials = requires_tls || self.require_credentials.unwrap_or(false);
        let limits = Limits::check(&self)?;
        let threads = self.threads.unwrap_or_else(|| default_threads(&limits));
        let lifetime = self.certificate_lifetime.as_deref().unwrap_or("30d");

        let config = ServerConfig {
            limits,
            threads: in_range("--threads", threads, 1, THREADS_MAX)?,
            audit_log: self.audit_target(&data_dir),
            host_names: addresses.host_names(&self)?,
            accepts_plain_links: self.allows_plain(addresses.peer) && !require_credentials,
            data_dir,
            name: self.name,
            http_addr: addresses.http,
            peer_addr: addresses.peer,
            aliases: addresses.aliases,
            advertise_http: addresses.advertised_http,
            advertise_peer: addresses.advertised_peer,
            has_guessed_host: addresses.has_guessed_host,
            redis: addresses.redis,
            sentinel: addresses.sentinel,
            has_parallel_pipelines: self.parallel_pipelines.unwrap_or(false),
            remembered,
            recalled,
            scripts: self.scripts.unwrap_or_default(),
            join,
            first_node: self.first_node,
            empty_join_variable: self.empty_join_variable,
            cluster_secret,
            first_users: first_users::read(self.first_users.as_deref().unwrap_or_default())?,
            join_token,
            join_token_error,
            certificate: certificate_files(self.tls_cert, self.tls_key)?,
            require_credentials,
            is_insecure: self.insecure.unwrap_or(false),
            requires_tls,
            prints_secrets: false,
            replace: self.replace.unwrap_or(false),
            shards: self.shards,
            replicas: self.replicas,
            zone: self.zone.unwrap_or_else(|| "default".to_owned()),
            weight: in_range("--weight", self.weight.unwrap_or(100), 1, WEIGHT_MAX)?,
            replace_after: replace_after(self.replace_after.as_deref().unwrap_or("5m"))?,
            formats: Formats::SUPPORTED,
            certificate_lifetime: certificate_lifetime(lifetime)?,
        };
        if was_guarded && !config.remembered.is_guarded {
            config.check_recalled_stay_guarded()?;
        }
        if config.join.is_empty() && !has_data {
            config.check_may_create()?;
        }
        Ok(config)
    }

    fn data_dir_or_default(&self) -> PathBuf {
        match &self.data_dir {
            Some(dir) if !dir.as_os_str().is_empty() => dir.clone(),
            _ => default_data_dir(),
        }
    }

    fn check_names(&self) -> Result<(), ConfigError> {
        let names = [
            ("--name", &self.name),
            ("--first-node", &self.first_node),
            ("--zone", &self.zone),
            ("--sentinel-master-name", &self.sentinel_master_name),
        ];
        for (setting, name) in names {
            if let Some(name) = name {
                check_name(setting, name)?;
            }
        }
        Ok(())
    }

    fn join_targets(&self) -> Result<Vec<Endpoint>, ConfigError> {
        self.join.iter().flatten().map(|url| join_target(url)).collect()
    }

    /// Returns the token, or an error that only matters if the node has to join.
    fn read_join_token(
        &self,
        has_data: bool,
    ) -> Result<(Option<Token>, Option<ConfigError>), ConfigError> {
        let Some(given) = &self.join_token else { return Ok((None, None)) };
        match read_token(given).map_err(ConfigError::JoinToken) {
            Ok(token) => Ok((Some(token), None)),
            // The file may be deleted after the join.
            Err(error) if has_data && given.starts_with('@') => Ok((None, Some(error))),
            Err(error) => Err(error),
        }
    }

    fn check_new_cluster(&self) -> Result<(), ConfigError> {
        in_range("--shards", self.shards.unwrap_or(SHARDS_DEFAULT), 1, 16_384)?;
        let replicas = in_range("--replicas", self.replicas.unwrap_or(REPLICAS_DEFAULT), 1, 7)?;
        if replicas.is_multiple_of(2) {
            let expected = "an odd number, because an even one does not survive more failures";
            return invalid("--replicas", replicas, expected);
        }
        Ok(())
    }

    /// Whether a listener at `address` may accept connections without TLS.
    fn allows_plain(&self, address: SocketAddr) -> bool {
        self.insecure.unwrap_or(false) || address.ip().is_loopback()
    }

    fn audit_target(&self, data_dir: &Path) -> AuditTarget {
        match &self.audit_log {
            Some(file) if file.as_os_str() == "-" => AuditTarget::StandardOutput,
            Some(file) => AuditTarget::File(file.clone()),
            None => AuditTarget::File(data_dir.join("audit.log")),
        }
    }
}

fn invalid<T>(
    setting: &'static str,
    value: impl ToString,
    expected: impl Into<String>,
) -> Result<T, ConfigError> {
    let value = value.to_string();
    let mut expected = expected.into();
    if matches!(secret::find(&value), Some(Secret::Token | Secret::Password)) {
        expected.push_str("; a token belongs in --join-token");
    }
    Err(ConfigError::Invalid { setting, value: secret::hide(&value).into_owned(), expected })
}

/// Names are parts of URLs and file names.
fn check_name(setting: &'static str, name: &str) -> Result<(), ConfigError> {
    let is_valid = (1..=NAME_BYTES_MAX).contains(&name.len())
        && name.bytes().all(|b| b.is_ascii_alphanumeric() || b"-_.".contains(&b))
        && name.as_bytes()[0].is_ascii_alphanumeric();
    let expected = || {
        format!(
            "1 to {NAME_BYTES_MAX} letters, digits, '-', '_' or '.', beginning with a letter or \
             digit"
        )
    };
    if is_valid { Ok(()) } else { invalid(setting, name, expected()) }
}

fn certificate_files(
    certificate: Option<PathBuf>,
    private_key: Option<PathBuf>,
) -> Result<Option<CertificateFiles>, ConfigError> {
    match (certificate, private_key) {
        (Some(certificate), Some(private_key)) => {
            Ok(Some(CertificateFiles { certificate, private_key }))
        }
        (Some(_), None) => {
            Err(ConfigError::Incomplete { given: "--tls-cert", missing: "--tls-key" })
        }
        (None, Some(_)) => {
            Err(ConfigError::Incomplete { given: "--tls-key", missing: "--tls-cert" })
        }
        (None, None) => Ok(None),
    }
}

fn default_data_dir() -> PathBuf {
    let is_root = std::fs::metadata("/proc/self").is_ok_and(|process| process.uid() == 0);
    match std::env::var_os("HOME") {
        Some(home) if !is_root => PathBuf::from(home).join(".local/share/flotilla"),
        _ => PathBuf::from("/var/lib/flotilla"),
    }
}

fn default_threads(limits: &Limits) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let affordable = limits.memory.total_bytes / BUDGET_BYTES_PER_THREAD;
    (cores / 2).min(affordable).clamp(1, THREADS_DEFAULT_MAX)
}

fn replace_after(text: &str) -> Result<Option<Duration>, ConfigError> {
    match flotilla_api::http::parse_duration(text) {
        Ok(Duration::ZERO) => Ok(None),
        Ok(time) if (REPLACE_AFTER_MIN..=REPLACE_AFTER_MAX).contains(&time) => Ok(Some(time)),
        _ => {
            invalid("--replace-after", text, "a time from 10s to 365d, such as 5m, or 0s for never")
        }
    }
}

fn certificate_lifetime(text: &str) -> Result<Duration, ConfigError> {
    match flotilla_api::http::parse_duration(text) {
        Ok(time) if (Duration::from_mins(1)..=Duration::from_hours(365 * 24)).contains(&time) => {
            Ok(time)
        }
        _ => invalid("--certificate-lifetime", text, "a time from 1m to 365d"),
    }
}

fn in_range<T: PartialOrd + ToString + Copy>(
    setting: &'static str,
    value: T,
    min: T,
    max: T,
) -> Result<T, ConfigError> {
    let expected = || format!("a number from {} to {}", min.to_string(), max.to_string());
    if value < min || value > max { invalid(setting, value, expected()) } else { Ok(value) }
}

#[cfg(test)]
mod tests;
