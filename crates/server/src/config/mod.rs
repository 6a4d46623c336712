//! The settings of `flotilla serve`: [`Settings`] come from flags, environment variables and a
//! file. [`Settings::check`] turns them into a [`ServerConfig`].
//!
//! `config/flotilla.toml` documents all settings. A test compares it with [`Settings`].

mod addresses;
mod file;
mod settings;

pub use addresses::Aliases;
pub use settings::{Api, LogFormat, Settings};

use crate::host::data_dir::DataDir;
use addresses::{Routes, address, advertised, is_host_name, join_target};
use file::read_token;
use flotilla_api::Token;
use flotilla_api::secret::{self, Secret};
use flotilla_client::Endpoint;
use flotilla_node::protocol::request::Formats;
use flotilla_types::ByteSize;
use std::net::SocketAddr;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::time::Duration;

/// The log and the connections between nodes support values up to this size.
const VALUE_BYTES_CEILING: u64 = 64 << 20;
/// Some segments.
const LOG_BYTES_MIN: u64 = 256 << 20;
const SCRUB_BYTES_CEILING: u64 = 1 << 40;
const NAME_BYTES_MAX: usize = 63;
pub(crate) const HTTP_PORT: u16 = 7070;
const PEER_PORT: u16 = 7071;
/// Shards of a new cluster.
pub const SHARDS_DEFAULT: u32 = 6;
/// Replicas of each shard of a new cluster.
pub const REPLICAS_DEFAULT: u32 = 3;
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
    pub redis: Option<RedisConfig>,
    /// Includes the advertised names.
    pub host_names: Vec<String>,
    /// Whether the operator has listed names, besides those in the node's addresses.
    pub sets_host_names: bool,
    /// `None`: the data directory decides.
    pub api: Option<Api>,
    /// HTTP addresses of members.
    pub join: Vec<Endpoint>,
    /// The name of the only node that may create a cluster. By default, any node may.
    pub first_node: Option<String>,
    pub join_token: Option<Token>,
    /// Set if the token file is unusable. A member can still restart, but a new node must not join.
    pub join_token_error: Option<ConfigError>,
    pub require_credentials: bool,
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
    pub limits: Limits,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limits {
    pub value_bytes_max: ByteSize,
    pub requests_max: usize,
    pub request_bytes_max: ByteSize,
    pub http_connections_max: usize,
    /// Above this limit, writes are refused.
    pub unapplied_bytes_max: ByteSize,
    /// At this size, old entries are compacted.
    pub log_bytes_max: ByteSize,
    pub link_bytes_max: ByteSize,
    pub store_cache_bytes: ByteSize,
    /// 0 turns scrubs off.
    pub scrub_bytes_per_second: ByteSize,
    pub watch_history_bytes: ByteSize,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RedisConfig {
    pub address: SocketAddr,
    /// The default is the address of the listener.
    pub advertised: Option<String>,
    pub requires_tls: bool,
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
    #[error("invalid --join-token: {0}")]
    JoinToken(String),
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
}

impl ServerConfig {
    /// Whether a node without a cluster and without `--join` may create one.
    pub(crate) fn check_may_create(&self) -> Result<(), ConfigError> {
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
    pub fn check(self) -> Result<ServerConfig, ConfigError> {
        let data_dir = self
            .data_dir
            .filter(|dir| !dir.as_os_str().is_empty())
            .unwrap_or_else(default_data_dir);
        if let Some(name) = &self.name {
            check_name("--name", name)?;
        }
        if let Some(name) = &self.first_node {
            check_name("--first-node", name)?;
        }
        let zone = self.zone.unwrap_or_else(|| "default".to_owned());
        check_name("--zone", &zone)?;
        let join = self
            .join
            .unwrap_or_default()
            .iter()
            .map(|url| join_target(url))
            .collect::<Result<Vec<Endpoint>, _>>()?;
        let routes = Routes::to(&join);
        let mut aliases = Aliases::new();
        let http_addr = match &self.http_addr {
            Some(text) => address("--http-addr", text, &mut aliases)?,
            None => SocketAddr::new(routes.default_host(), HTTP_PORT),
        };
        let peer_addr = match &self.peer_addr {
            Some(text) => address("--peer-addr", text, &mut aliases)?,
            None => SocketAddr::new(http_addr.ip(), PEER_PORT),
        };
        if http_addr == peer_addr && http_addr.port() != 0 {
            return invalid("--peer-addr", peer_addr, "an address other than --http-addr");
        }
        let is_insecure = self.insecure.unwrap_or(false);
        let is_open = |address: SocketAddr| is_insecure || address.ip().is_loopback();
        let require_credentials = self.require_credentials.unwrap_or(false) || !is_open(http_addr);
        let has_data = DataDir::marker(&data_dir).exists();
        let token = self.join_token.as_deref();
        let (join_token, join_token_error) =
            match token.map(read_token).transpose().map_err(ConfigError::JoinToken) {
                // The file may be deleted after the join.
                Err(error) if has_data && token.is_some_and(|text| text.starts_with('@')) => {
                    (None, Some(error))
                }
                token => (token?, None),
            };
        if join.iter().any(Endpoint::is_tls)
            && !join_token.as_ref().is_some_and(Token::is_for_join)
            && !has_data
        {
            return Err(ConfigError::NoJoinToken);
        }
        let advertise_http =
            advertised("--advertise-http", self.advertise_http, "--http-addr", http_addr, &routes)?;
        let advertise_peer =
            advertised("--advertise-peer", self.advertise_peer, "--peer-addr", peer_addr, &routes)?;
        let redis = match (
            self.resp_addr
                .as_deref()
                .map(|text| address("--resp-addr", text, &mut aliases))
                .transpose()?,
            self.advertise_resp,
        ) {
            (Some(address), _)
                if address.port() != 0 && [http_addr, peer_addr].contains(&address) =>
            {
                return invalid(
                    "--resp-addr",
                    address,
                    "an address other than --http-addr and --peer-addr",
                );
            }
            (Some(address), given) => {
                let advertised =
                    advertised("--advertise-resp", given, "--resp-addr", address, &routes)?;
                Some(RedisConfig { address, advertised, requires_tls: !is_open(address) })
            }
            (None, Some(given)) => return invalid("--advertise-resp", given, "--resp-addr too"),
            (None, None) => None,
        };
        let mut host_names = self.host_names.unwrap_or_default();
        let sets_host_names = !host_names.is_empty();
        if let Some(name) = host_names.iter().find(|name| !is_host_name(name)) {
            return invalid(
                "--host-names",
                name,
                "host names without a port, such as kv.example.com, separated by commas",
            );
        }
        let addresses = [&self.http_addr, &advertise_http, &advertise_peer].into_iter().flatten();
        let names = addresses
            .filter(|address| address.parse::<SocketAddr>().is_err())
            .filter_map(|address| address.rsplit_once(':'));
        host_names.extend(names.map(|(host, _)| host.to_owned()));
        let shards =
            self.shards.map(|shards| in_range("--shards", shards, 1, 16_384)).transpose()?;
        let replicas =
            self.replicas.map(|replicas| in_range("--replicas", replicas, 1, 7)).transpose()?;
        if let Some(replicas) = replicas.filter(|replicas| replicas % 2 == 0) {
            return invalid(
                "--replicas",
                replicas,
                "an odd number, because an even one does not survive more failures",
            );
        }
        let audit_log = match self.audit_log {
            Some(file) if file.as_os_str() == "-" => AuditTarget::StandardOutput,
            file => AuditTarget::File(file.unwrap_or_else(|| data_dir.join("audit.log"))),
        };
        let value_bytes_max =
            size("--value-bytes-max", self.value_bytes_max, 8 << 20, 1, VALUE_BYTES_CEILING)?;
        // Otherwise, each large value would make watches and migrations start over.
        let history_bytes_min = (2 * value_bytes_max.0).max(1 << 20);
        let config = ServerConfig {
            audit_log,
            data_dir,
            name: self.name,
            http_addr,
            peer_addr,
            aliases,
            advertise_http,
            advertise_peer,
            redis,
            host_names,
            sets_host_names,
            api: self.api,
            join,
            first_node: self.first_node,
            join_token,
            join_token_error,
            certificate: certificate_files(self.tls_cert, self.tls_key)?,
            require_credentials,
            requires_tls: !is_open(http_addr),
            accepts_plain_links: is_open(peer_addr) && !require_credentials,
            prints_secrets: false,
            replace: self.replace.unwrap_or(false),
            shards,
            replicas,
            zone,
            weight: in_range("--weight", self.weight.unwrap_or(100), 1, WEIGHT_MAX)?,
            replace_after: replace_after(self.replace_after.as_deref().unwrap_or("5m"))?,
            formats: Formats::SUPPORTED,
            certificate_lifetime: certificate_lifetime(
                self.certificate_lifetime.as_deref().unwrap_or("30d"),
            )?,
            limits: Limits {
                value_bytes_max,
                requests_max: in_range(
                    "--requests-max",
                    self.requests_max.unwrap_or(16_384),
                    1,
                    1 << 20,
                )?,
                request_bytes_max: size(
                    "--request-bytes-max",
                    self.request_bytes_max,
                    256 << 20,
                    1 << 20,
                    u64::MAX,
                )?,
                http_connections_max: in_range(
                    "--http-connections-max",
                    self.http_connections_max.unwrap_or(16_384),
                    1,
                    1 << 20,
                )?,
                unapplied_bytes_max: size(
                    "--unapplied-bytes-max",
                    self.unapplied_bytes_max,
                    64 << 20,
                    1 << 20,
                    u64::MAX,
                )?,
                log_bytes_max: size(
                    "--log-bytes-max",
                    self.log_bytes_max,
                    512 << 20,
                    LOG_BYTES_MIN,
                    u64::MAX,
                )?,
                link_bytes_max: size(
                    "--link-bytes-max",
                    self.link_bytes_max,
                    64 << 20,
                    1 << 20,
                    u64::MAX,
                )?,
                store_cache_bytes: size(
                    "--store-cache-bytes",
                    self.store_cache_bytes,
                    128 << 20,
                    1 << 20,
                    u64::MAX,
                )?,
                scrub_bytes_per_second: size(
                    "--scrub-bytes-per-second",
                    self.scrub_bytes_per_second,
                    8 << 20,
                    0,
                    SCRUB_BYTES_CEILING,
                )?,
                watch_history_bytes: size(
                    "--watch-history-bytes",
                    self.watch_history_bytes,
                    128 << 20,
                    history_bytes_min,
                    u64::MAX,
                )?,
            },
        };
        if config.join.is_empty() && !has_data {
            config.check_may_create()?;
        }
        Ok(config)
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
    let home = std::env::var_os("HOME").filter(|_| !is_root);
    home.map_or_else(
        || "/var/lib/flotilla".into(),
        |home| PathBuf::from(home).join(".local/share/flotilla"),
    )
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

fn size(
    setting: &'static str,
    given: Option<ByteSize>,
    default: u64,
    min: u64,
    max: u64,
) -> Result<ByteSize, ConfigError> {
    let size = given.unwrap_or(ByteSize(default));
    if size.0 < min {
        return invalid(setting, size, format!("at least {}", ByteSize(min)));
    }
    if size.0 > max {
        return invalid(setting, size, format!("at most {}", ByteSize(max)));
    }
    Ok(size)
}

#[cfg(test)]
mod tests;
