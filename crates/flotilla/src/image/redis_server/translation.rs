//! Decides on each setting of Redis: it is translated, needs nothing, or is refused with Flotilla's
//! way to do it. A setting that would change a result is never ignored.

use super::directives::Directive;
use super::setup::Setup;
use flotilla_config::REDIS_PORT;
use flotilla_protocol::databases::Limit;
use flotilla_types::{EventClasses, Space, VALUE_BYTES_CEILING};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::path::PathBuf;

/// These tune the files, the memory layout, the process and the logs of Redis, or a feature that
/// needs one of the refused settings. A `*` stands for any text at that end.
const WITHOUT_EFFECT: &str = "\
    appendonly appendfsync save aof* auto-aof-* no-appendfsync-on-rewrite rdb* \
    stop-writes-on-bgsave-error sanitize-dump-payload shutdown-* \
    hash-max-* list-max-* list-compress-depth set-max-* zset-max-* stream-node-* stream-idmp-* \
    hll-sparse-max-bytes array-* activerehashing activedefrag active-defrag-* \
    active-expire-effort lazyfree-* lfu-* maxmemory-samples maxmemory-eviction-tenacity \
    maxmemory-clients jemalloc-bg-thread key-memory-histograms tracking-table-max-keys \
    daemonize supervised pidfile hz dynamic-hz io-threads* lookahead *cpulist disable-thp \
    oom-score-* set-proc-title proc-title-template always-show-logo ignore-warnings \
    tcp-* timeout max-new-* client-output-buffer-limit client-query-buffer-limit \
    lua-time-limit busy-reply-threshold enable-* unixsocketperm bind-source-addr \
    logfile syslog-* crash-* hide-user-data-from-log acllog-max-len slowlog-* latency-* \
    repl-* replica-* slave-* masterauth masteruser min-replicas-max-lag min-slaves-max-lag \
    propagation-error-behavior cluster-* tls-*";

/// The names of a setting, the only value that needs nothing, and the advice for the others.
const REFUSED: [(&str, Option<&str>, &str); 11] = [
    (
        "replicaof slaveof",
        Some("no one"),
        "a node is never the replica of a Redis: form a cluster with `serve --join`, or copy a \
         Redis with `flotilla import --from redis://HOST --follow`",
    ),
    (
        "min-replicas-to-write min-slaves-to-write",
        Some("0"),
        "this starts a single node: form a cluster with `serve --join`, which acknowledges each \
         write on a majority",
    ),
    (
        "cluster-enabled",
        Some("no"),
        "form a cluster with `serve --join`, and admit cluster clients with --resp-cluster",
    ),
    ("sentinel", None, "each node of `serve` has a Sentinel of its own, at --sentinel-addr"),
    (
        "tls-port",
        Some("0"),
        "this starts a node without TLS: use `serve`, with --tls-cert and --tls-key",
    ),
    ("unixsocket", Some(""), "a node listens only on TCP: remove it, and connect to its port"),
    (
        "rename-command",
        None,
        "deny the command to the user instead, as in `user default on >PASSWORD ~* &* +@all \
         -flushall`",
    ),
    ("acl-pubsub-default", Some("resetchannels"), "add `&*` to the rules of each user instead"),
    ("locale-collate", Some(""), "strings are always sorted by their bytes: remove it"),
    ("data-dir resp-addr", None, "use --dir, --bind and --port, or the command `serve`"),
    ("loadmodule", None, "JSON and search are built in, and no other module can be loaded"),
];

/// The settings of Redis that matter to a node.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Translation {
    pub(super) port: u16,
    /// `None` means all addresses, also those of IPv6.
    pub(super) host: Option<IpAddr>,
    pub(super) directory: PathBuf,
    pub(super) is_protected: bool,
    pub(super) dump_name: Option<String>,
    /// Of the append-only file, or of its directory.
    pub(super) log_names: Vec<String>,
    /// For `serve`, without hyphens.
    pub(super) flags: Vec<(String, Option<String>)>,
    pub(super) setup: Setup,
    /// Until all settings are read.
    policy: Option<String>,
}

impl Translation {
    /// `own_flags` are the names of the flags of `serve`. They are passed on.
    pub(super) fn of(directives: &[Directive], own_flags: &[&str]) -> Result<Translation, String> {
        let mut translation = Translation {
            port: REDIS_PORT,
            host: None,
            directory: PathBuf::new(),
            is_protected: true,
            dump_name: None,
            log_names: Vec::new(),
            flags: Vec::new(),
            setup: Setup::default(),
            policy: None,
        };
        for Directive { name, values, place } in directives {
            let added = translation.add(name, values, own_flags);
            added.map_err(|reason| format!("{place}: {name}: {reason}"))?;
        }
        translation.choose_eviction()?;
        Ok(translation)
    }

    fn add(&mut self, name: &str, values: &[String], own_flags: &[&str]) -> Result<(), String> {
        let value = || match values {
            [value] => Ok(value.clone()),
            _ => Err("expected one value"),
        };
        match name {
            "port" => {
                let port = value()?.parse().ok().filter(|port| *port != 0);
                self.port = port.ok_or("expected a number from 1 to 65535")?;
            }
            "bind" => self.host = choose_host(&values.join(" "))?,
            "dir" => self.directory.push(value()?),
            "protected-mode" => self.is_protected = is_yes(&value()?)?,
            "requirepass" => self.setup.password = Some(value()?).filter(|text| !text.is_empty()),
            "aclfile" => {
                self.setup.acl_file =
                    Some(value()?).filter(|path| !path.is_empty()).map(Into::into);
            }
            "user" => self.setup.users.push(values.to_vec()),
            "maxmemory" => {
                let bytes = parse_bytes(&value()?)?;
                self.setup.bytes_max = (bytes > 0).then_some(bytes.max(Limit::BYTES_MIN));
            }
            "maxmemory-policy" => self.policy = Some(value()?.to_ascii_lowercase()),
            "notify-keyspace-events" => {
                EventClasses::parse(value()?.as_bytes())?;
                self.setup.events = Some(value()?);
            }
            "maxclients" => self.set_flag("http-connections-max", Some(value()?)),
            "proto-max-bulk-len" => {
                let bytes = parse_bytes(&value()?)?;
                if bytes > VALUE_BYTES_CEILING as u64 {
                    let mib = VALUE_BYTES_CEILING >> 20;
                    return Err(format!("a value can have at most {mib}mb: lower this setting"));
                }
                self.set_flag("value-bytes-max", Some(bytes.to_string()));
            }
            "loglevel" => match &*value()?.to_ascii_lowercase() {
                "debug" | "verbose" => self.set_flag("log-level", Some("info".to_owned())),
                "nothing" => self.set_flag("log-level", Some("off".to_owned())),
                "notice" | "warning" => self.flags.retain(|(flag, _)| flag != "log-level"),
                _ => return Err("expected debug, verbose, notice, warning or nothing".to_owned()),
            },
            "databases" => {
                let count = value()?.parse().ok().filter(|n| (1..=Space::DATABASES).contains(n));
                let advice = "expected 1 to 16: separate more applications by prefixes";
                self.setup.databases = Some(count.ok_or(advice)?);
            }
            "dbfilename" => self.dump_name = Some(value()?),
            "appendfilename" | "appenddirname" => self.log_names.push(value()?),
            "loadmodule" if values.first().is_some_and(|path| is_built_in(path)) => {}
            _ if let Some((_, harmless, advice)) = find_refused(name) => {
                if !harmless.is_some_and(|only| values.join(" ").eq_ignore_ascii_case(only)) {
                    return Err(advice.to_owned());
                }
            }
            _ if own_flags.contains(&name) => {
                self.set_flag(name, if values.is_empty() { None } else { Some(value()?) });
            }
            _ if is_without_effect(name) => {}
            _ => {
                let advice = "unknown setting: check its spelling, or see `redis-server --help`";
                return Err(advice.to_owned());
            }
        }
        Ok(())
    }

    /// The last value counts, as in Redis.
    pub(super) fn set_flag(&mut self, name: &str, value: Option<String>) {
        self.flags.retain(|(flag, _)| flag != name);
        self.flags.push((name.to_owned(), value));
    }

    /// No program can rely on which of all keys is evicted. But it does rely on keeping those
    /// without a TTL, which a cache cannot promise.
    fn choose_eviction(&mut self) -> Result<(), String> {
        let Some(policy) = self.policy.take() else { return Ok(()) };
        match policy.split_once('-') {
            None if policy == "noeviction" => {}
            Some(("allkeys", "lru" | "lfu" | "lrm" | "random")) => self.setup.is_cache = true,
            Some(("volatile", _)) if self.setup.bytes_max.is_none() => {}
            Some(("volatile", _)) => {
                return Err(
                    "maxmemory-policy: a cache may evict any key, also one without a TTL. \
                            Use allkeys-lru if that is fine. Otherwise remove maxmemory, because \
                            the data is on disk, and give the cache a database of its own: \
                            `flotilla db set 1 --cache --bytes-max SIZE`"
                        .to_owned(),
                );
            }
            _ => return Err("maxmemory-policy: expected noeviction or allkeys-lru".to_owned()),
        }
        Ok(())
    }
}

fn find_refused(name: &str) -> Option<(&'static str, Option<&'static str>, &'static str)> {
    REFUSED.into_iter().find(|(names, ..)| names.split(' ').any(|own| own == name))
}

fn is_without_effect(name: &str) -> bool {
    WITHOUT_EFFECT.split(' ').any(|pattern| {
        pattern == name
            || pattern.strip_suffix('*').is_some_and(|start| name.starts_with(start))
            || pattern.strip_prefix('*').is_some_and(|end| name.ends_with(end))
    })
}

fn is_built_in(module: &str) -> bool {
    ["rejson.so", "redisearch.so"].iter().any(|file| module.ends_with(file))
}

fn is_yes(value: &str) -> Result<bool, &'static str> {
    match &*value.to_ascii_lowercase() {
        "yes" => Ok(true),
        "no" => Ok(false),
        _ => Err("expected yes or no"),
    }
}

/// With the units of Redis, where `1k` is 1,000 and `1kb` is 1,024.
fn parse_bytes(text: &str) -> Result<u64, &'static str> {
    const EXPECTED: &str = "expected a size, such as 256mb";
    let number = text.trim_end_matches(|character: char| character.is_ascii_alphabetic());
    let factor: u64 = match &*text[number.len()..].to_ascii_lowercase() {
        "" | "b" => 1,
        "k" => 1_000,
        "kb" => 1 << 10,
        "m" => 1_000_000,
        "mb" => 1 << 20,
        "g" => 1_000_000_000,
        "gb" => 1 << 30,
        _ => return Err(EXPECTED),
    };
    let bytes = number.parse::<u64>().ok().and_then(|number| number.checked_mul(factor));
    bytes.filter(|bytes| i64::try_from(*bytes).is_ok()).ok_or(EXPECTED)
}

/// A node has one Redis listener. It is never wider than the list, and only narrower by addresses
/// of loopback, of IPv6, or with the `-` that makes them optional.
fn choose_host(list: &str) -> Result<Option<IpAddr>, &'static str> {
    let mut listed = Vec::new();
    for word in list.split_whitespace() {
        let address: IpAddr = match word.trim_start_matches('-') {
            "*" => Ipv4Addr::UNSPECIFIED.into(),
            "::*" => Ipv6Addr::UNSPECIFIED.into(),
            "localhost" => Ipv4Addr::LOCALHOST.into(),
            other => other.parse().map_err(|_| "expected IP addresses")?,
        };
        listed.push((address, word.starts_with('-')));
    }
    let has_all = |is_family: fn(&IpAddr) -> bool| {
        listed.iter().any(|(address, _)| address.is_unspecified() && is_family(address))
    };
    match (has_all(IpAddr::is_ipv4), has_all(IpAddr::is_ipv6)) {
        (true, true) => return Ok(None),
        (true, false) => return Ok(Some(Ipv4Addr::UNSPECIFIED.into())),
        (false, true) => return Err("all addresses of IPv6 include those of IPv4: write `* ::*`"),
        (false, false) => {}
    }
    let (first, _) = *listed.first().ok_or("expected IP addresses")?;
    let is_served = |(address, is_optional): &(IpAddr, bool)| {
        *is_optional || *address == first || (address.is_loopback() && first.is_loopback())
    };
    if !listed.iter().all(is_served) {
        return Err("a node listens on one address, or on all: give one, or 0.0.0.0");
    }
    Ok(Some(first))
}
