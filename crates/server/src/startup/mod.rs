//! Starts, runs and stops a node.

pub(crate) mod backend;
pub(crate) mod boot;
mod certificates;
pub(crate) mod early_probes;
pub mod first_access;
pub(crate) mod https_ready;
pub mod join;
pub(crate) mod local_access;
pub(crate) mod loopback;
pub(crate) mod profile;
pub(crate) mod progress;

use crate::config::{ConfigError, ServerConfig, Settings};
use crate::convert::ConvertError;
use crate::error::chain;
use crate::host::clock::Clock;
use crate::host::data_dir::{DataDir, DataDirError};
use crate::host::disk_space::DiskSpace;
use crate::host::file_limit;
use crate::host::random::random;
use crate::host::superseded;
use crate::host::systemd;
use crate::http::{self, Api01, HttpOptions};
use crate::listener::audit::AuditLog;
use crate::listener::bind::{listen, listen_for_clients};
use crate::peer::{self, LinkOptions, Links};
use crate::redis;
use crate::runtime::admission::{Admission, AdmissionLimits};
use crate::runtime::driver::Driver;
use crate::runtime::handle::{DriverStats, NodeHandle, Shared};
use crate::runtime::mailbox::{Inbox, Mailbox};
use crate::runtime::threads::{LogThread, Readers, StoreThread};
use crate::runtime::unread_replies::UnreadReplies;
use crate::tls::{Certificate, TlsError};
use backend::NodeBackend;
use boot::{OpenedNode, start_up};
use first_access::FirstAccess;
use flotilla_node::boot::{BootError, NodeData, StartKind};
use flotilla_node::protocol::access::TokenHash;
use flotilla_node::protocol::request::NodeProfile;
use flotilla_node::turn::event::Event;
use flotilla_node::{Node, NodeConfig, StartError};
use flotilla_storage::disk::DiskError;
use flotilla_storage::log::LogError;
use flotilla_types::{ClusterId, NodeId};
use join::JoinError;
use local_access::LocalAccess;
use progress::StartProgress;
use rustls::pki_types::DnsName;
use std::cell::{Cell, RefCell};
use std::future::Future;
use std::io::{self, IsTerminal};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::sync::oneshot;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

/// Time for a stopping node to transfer its leaderships and answer the requests in flight.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);
/// The part of it in which membership changes can finish before leaderships are transferred.
const CHANGE_TIME_MAX: Duration = Duration::from_secs(2);
/// Time after the transfers in which votes still reach the disk and the other nodes.
const LAST_MESSAGES_TIME: Duration = Duration::from_millis(100);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// How often a node checks whether the replicas of a damaged store are replaced.
const DAMAGE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// A node that has started.
#[derive(Clone, Debug)]
pub struct Started {
    pub name: String,
    pub node: NodeId,
    pub cluster: ClusterId,
    /// The address of the HTTP listener.
    pub http: SocketAddr,
    /// The address of the listener for other nodes.
    pub peer: SocketAddr,
    /// The HTTP address that it advertises, HOST:PORT.
    pub advertised_http: String,
    /// The address for other nodes that it advertises, HOST:PORT.
    pub advertised_peer: String,
    /// The address for Redis clients that it advertises, HOST:PORT.
    pub advertised_resp: Option<String>,
    /// Whether clients must use HTTPS.
    pub requires_tls: bool,
    pub requires_credentials: bool,
    pub data_dir: PathBuf,
    pub kind: StartKind,
    /// For the first start of a cluster that requires credentials.
    pub first_access: Option<FirstAccess>,
}

/// Why a node could not start, or had to stop: one line with the next step.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error("cannot listen on {setting} {address}: {reason}")]
    Bind { setting: &'static str, address: SocketAddr, reason: String },
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The disk of the Raft log failed.
    #[error("{}", chain(.0))]
    Disk(DiskError),
    #[error("the raft log cannot be used: {}", chain(.0))]
    Log(LogError),
    #[error("the state store cannot be used: {0}")]
    Store(String),
    /// Settings and data directory, or settings and cluster, do not match.
    #[error("{0}")]
    Mismatch(String),
    #[error(transparent)]
    Join(#[from] JoinError),
    #[error(transparent)]
    Tls(#[from] TlsError),
    #[error("data directory {path} cannot be used: {reason}")]
    Boot { path: String, reason: BootError },
    #[error("data directory {path} is from release 0.1, and was not converted: {reason}")]
    Convert { path: String, reason: ConvertError },
    #[error("data directory {path} cannot be used: {reason}")]
    Start { path: String, reason: StartError },
    #[error("cannot {attempted}: {source}")]
    System { attempted: &'static str, source: io::Error },
    /// The running node had to stop.
    #[error("{0}")]
    Fatal(String),
}

/// Runs a node until `shutdown` resolves and the node has stopped in order. Calls `on_started` when
/// the node serves requests. The HTTP server answers probes from the beginning, and `shutdown` also
/// stops a node that is still starting.
///
/// It must run on a thread where tasks can be spawned locally, as in [`serve_blocking`].
///
/// # Errors
/// If the node cannot start, or had to stop.
pub async fn run(
    config: ServerConfig,
    on_started: impl FnOnce(&Started),
    shutdown: impl Future<Output = ()>,
) -> Result<(), ServerError> {
    let (http_listener, http_address) =
        listen_for_clients("--http-addr", config.http_addr, &config.aliases)?;
    let (peer_listener, peer_address) = listen("--peer-addr", config.peer_addr)?;
    let redis = config
        .redis
        .as_ref()
        .map(|redis| {
            listen_for_clients("--resp-addr", redis.address, &config.aliases)
                .map(|bound| (redis, bound))
        })
        .transpose()?;
    let advertised = |given: &Option<String>, bound: SocketAddr| {
        given.clone().unwrap_or_else(|| bound.to_string())
    };
    let mut profile = NodeProfile {
        zone: config.zone.clone(),
        weight: config.weight,
        resp: redis.as_ref().map(|(redis, (_, address))| advertised(&redis.advertised, *address)),
        ..NodeProfile::new(
            config.name.as_deref().unwrap_or_default(),
            &advertised(&config.advertise_http, http_address),
            &advertised(&config.advertise_peer, peer_address),
        )
    };
    let mut rng = random()
        .map_err(|source| ServerError::System { attempted: "read /dev/urandom", source })?;
    let clock = Clock::default();

    let progress = StartProgress::default();
    let backend = Rc::new(NodeBackend::new(progress.clone()));
    let (close_http, http_closes) = oneshot::channel::<()>();
    let (close_redis, redis_closes) = oneshot::channel::<()>();
    let admission = Admission::new(AdmissionLimits {
        requests_max: config.limits.requests_max,
        bytes_max: usize_of(config.limits.request_bytes_max.0),
    });
    // Tasks that end with this function.
    let mut tasks = JoinSet::new();
    let http_closed = async { drop(http_closes.await) };
    // Commands find a node on loopback without the file.
    let local_access = (config.require_credentials || !http_address.ip().is_loopback())
        .then(|| LocalAccess::create(http_address, &config));
    let local_access = local_access
        .and_then(|created| created.inspect_err(|error| tracing::warn!("{error}")).ok());
    let certificate = Certificate::new()?;
    config.certificate.as_ref().map_or(Ok(()), |files| certificate.load(files))?;
    let tls = Some(certificate.acceptor()?);
    let audit = AuditLog::start(config.audit_log.clone())
        .inspect_err(|error| tracing::error!("there is no audit log: {error}"))
        .ok();
    let start_lock = DataDir::lock_start(&config.data_dir)?;
    // A new cluster has the highest format. Another one may have an earlier one.
    let new_format = if config.join.is_empty() { config.formats.max } else { config.formats.min };
    let mut data_dir = DataDir::find(&config.data_dir, config.formats, new_format)?;
    superseded::check(&config.data_dir).map_err(ServerError::Mismatch)?;
    let api_01 = Api01::choose(&config, &data_dir);
    let options = HttpOptions {
        api_01: api_01.clone(),
        audit,
        tls,
        requires_tls: config.requires_tls,
        ..http_options(&config, local_access.as_ref())
    };
    let serving = http::serve(
        http_listener,
        Rc::clone(&backend),
        Arc::clone(&admission),
        options.clone(),
        http_closed,
    );
    let mut listeners = vec![tasks.spawn_local(serving)];
    let mut shutdown = pin!(shutdown);

    let OpenedNode { data, key, log, store } = tokio::select! {
        () = &mut shutdown => return Ok(()),
        opened = start_up(&config, &mut data_dir, &mut profile, &peer_listener, &mut rng, &progress) => opened?,
        never = progress.log() => match never {},
    };
    drop(start_lock);
    if let Some(api) = api_01 {
        api.warn();
    }
    let NodeData { identity, recovered, stored, start, .. } = data;
    let cluster = identity.cluster.expect("a node that starts has a cluster");
    if let Some(control) = identity.last_control().ok().flatten() {
        data_dir.raise_format(control.format_level.min(config.formats.max))?;
    }
    let profile =
        NodeProfile { name: identity.name.clone(), data_format: data_dir.format(), ..profile };
    let started = Started {
        name: identity.name.clone(),
        node: identity.node,
        cluster,
        http: http_address,
        peer: peer_address,
        advertised_http: profile.http.clone(),
        advertised_peer: profile.peer.clone(),
        advertised_resp: profile.resp.clone(),
        requires_tls: config.requires_tls,
        requires_credentials: config.require_credentials,
        data_dir: config.data_dir.clone(),
        kind: start,
        first_access: None,
    };
    let node =
        Node::start(node_config(&config), identity, recovered, stored, rng.fork(), clock.now())
            .map_err(|reason| ServerError::Start {
                path: data_dir.path().display().to_string(),
                reason,
            })?;

    let control = node.control();
    for (flag, given, actual) in [
        ("--shards", config.shards, control.shards_min),
        ("--replicas", config.replicas, control.replicas_desired),
    ] {
        if let Some(given) = given.filter(|given| *given != actual) {
            tracing::warn!(
                "{flag} {given} is ignored: the cluster was created with {flag} {actual}"
            );
        }
    }

    let inbox = Rc::new(Inbox::default());
    let mailbox = Arc::new(Mailbox::new(&inbox));
    let link_options = LinkOptions {
        buffer_bytes_max: config.limits.link_bytes_max,
        advertised: Some(profile.peer.clone()),
        accepts_plain: config.accepts_plain_links,
        ..LinkOptions::new(started.node, cluster, key.clone())
    };
    let links = Links::new(link_options, mailbox.event_sink(), rng.fork())?;
    let unread = UnreadReplies::new(usize_of(config.limits.request_bytes_max.0));
    let readers = Readers::start(store.store().clone(), &mailbox, unread.clone());
    let log = LogThread::start(log, clock, Arc::clone(&mailbox));
    let store = StoreThread::start(
        store,
        data_dir.store_failure(),
        unread.clone(),
        clock,
        Arc::clone(&mailbox),
    );
    let handle = NodeHandle(Rc::new(Shared {
        node: RefCell::new(node),
        inbox,
        mailbox,
        tickets: RefCell::default(),
        is_stopped: Cell::new(false),
        clock,
        admission,
        links: links.clone(),
        unread,
        stats: Cell::new(DriverStats::default()),
        log: log.numbers(),
        store: store.numbers(),
        disk_space: Cell::new(None),
        certificate: certificate.clone(),
        since: SystemTime::now(),
        store_cache_bytes_max: config.limits.store_cache_bytes.0,
        unapplied_bytes_max: config.limits.unapplied_bytes_max.0,
    }));
    let driver = Driver::new(&handle, log, store, readers, DiskSpace::of(data_dir.path()));

    tasks.spawn_local(peer::listen(links.clone(), peer_listener));
    backend.set_started(handle.clone());
    if let Some((redis, (listener, address))) = redis {
        let options = HttpOptions {
            requires_tls: redis.requires_tls,
            require_credentials: options.require_credentials || redis.requires_tls,
            ..options
        };
        let (address, closed) =
            (advertised(&redis.advertised, address), async { drop(redis_closes.await) });
        listeners.push(tasks.spawn_local(redis::serve(
            listener,
            address,
            handle.clone(),
            options,
            rng.fork(),
            closed,
        )));
    }
    tasks.spawn_local(remove_damaged_store(handle.clone(), data_dir.clone()));
    tasks.spawn_local(profile::report(handle.clone(), profile, config.clone(), key, data_dir));
    let has_authorities = local_access.as_ref().map(LocalAccess::has_authorities);
    let https_works = https_ready::wait(&handle, certificate.clone(), has_authorities);
    tasks.spawn_local(certificates::maintain(
        handle.clone(),
        certificate,
        certificate_names(&config, http_address),
        config.certificate_lifetime,
        config.certificate.clone(),
        local_access,
    ));
    tracing::info!(node = %started.name, id = %started.node, cluster = %started.cluster, http = %http_address, peer = %peer_address, "serving");
    let announce = async {
        let redis_requires_tls = config.redis.as_ref().is_some_and(|redis| redis.requires_tls);
        if config.require_credentials || redis_requires_tls {
            https_works.await;
        }
        let needs_access = start == StartKind::CreatedCluster
            && config.require_credentials
            && config.prints_secrets;
        let first_access = if needs_access { FirstAccess::create(&handle).await } else { None };
        on_started(&Started { first_access, ..started });
        systemd::notify("READY=1\nSTATUS=serving");
        std::future::pending().await
    };
    let stop = async {
        shutdown.await;
        tracing::info!("stopping: transferring leaders and finishing requests");
        drop((close_http, close_redis));
        drain(&handle, &listeners).await;
        handle.0.stop();
        std::future::pending().await
    };
    // As a task, the loop runs right after the connections that woke it.
    let mut running = JoinSet::new();
    running.spawn_local(driver.run());
    let stopped = tokio::select! {
        stopped = running.join_all() => stopped,
        reason = links.superseded() => vec![Err(superseded::record(&config.data_dir, &reason))],
        never = announce => never,
        never = stop => never,
    };
    links.close();
    // All acknowledged writes are in the log; persisted rows make the next start faster.
    stopped
        .into_iter()
        .try_for_each(|driver| driver.map(Driver::finish))
        .map_err(ServerError::Fatal)
}

/// Runs a node on this thread, with its own runtime, until a signal stops it.
///
/// # Errors
/// If a setting is invalid, and as [`run`].
pub fn serve_blocking(
    settings: Settings,
    on_started: impl FnOnce(&Started),
) -> Result<(), ServerError> {
    crate::host::signals::end_on_panic();
    file_limit::raise();
    let failed = |attempted| move |source| ServerError::System { attempted, source };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build_local(tokio::runtime::LocalOptions::default())
        .map_err(failed("start the runtime"))?;
    let result = runtime.block_on(async {
        let signal = crate::host::signals::signal_received().map_err(failed("catch signals"))?;
        let mut signal = pin!(signal);
        let mut config = tokio::select! {
            () = &mut signal => return Ok(()),
            checked = early_probes::check(settings) => checked?,
        };
        config.prints_secrets = io::stdout().is_terminal();
        run(config, on_started, signal).await
    });
    // A name lookup that hangs must not keep the process alive.
    runtime.shutdown_background();
    result
}

/// Deletes a damaged store that was set aside after all its replicas are replaced. If the cluster
/// was ever recovered, an operator deletes it.
async fn remove_damaged_store(handle: NodeHandle, data_dir: DataDir) {
    while data_dir.has_store_aside() {
        tokio::time::sleep(DAMAGE_POLL_INTERVAL).await;
        let (has_damage, was_recovered) =
            handle.with_node(|node| (node.view().has_damage(), node.view().was_recovered()));
        if has_damage {
            continue;
        }
        let done = if was_recovered {
            data_dir.keep_store_aside().map(|path| {
                tracing::warn!(
                    "the cluster was recovered, so the damaged store may have the last data of a \
                     shard: it is kept in {}",
                    path.display()
                );
            })
        } else {
            data_dir.remove_store_aside().map(|()| {
                tracing::info!("all replicas of the damaged store are replaced: removed it")
            })
        };
        if let Err(error) = done {
            tracing::warn!("cannot move or remove the damaged store: {error}");
        }
    }
}

/// The names and addresses that clients may use for this node.
fn certificate_names(config: &ServerConfig, http: SocketAddr) -> Vec<String> {
    let mut names: Vec<String> = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).into();
    let bound = config.redis.iter().map(|redis| redis.address.ip()).chain([http.ip()]);
    names.extend(bound.filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string()));
    let advertised = config
        .redis
        .iter()
        .flat_map(|redis| &redis.advertised)
        .chain(&config.advertise_http)
        .filter_map(|address| address.rsplit_once(':'));
    names.extend(advertised.map(|(host, _)| host.trim_matches(['[', ']']).to_owned()));
    names.extend(config.host_names.iter().cloned());
    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    names.extend(DnsName::try_from(machine.trim()).map(|name| name.as_ref().to_owned()));
    names.sort_unstable();
    names.dedup();
    names
}

/// Waits until the leaderships are transferred and all requests are answered, or until the time is
/// over.
async fn drain(handle: &NodeHandle, listeners: &[AbortHandle]) {
    let deadline = Instant::now() + DRAIN_TIME_MAX;
    // A group in a joint configuration may need this node's vote to leave it. Without the node it
    // could not elect a leader.
    let changing =
        |node: &mut Node| node.inspect().any(|group| !group.membership.outgoing.is_empty());
    let change_deadline = Instant::now() + CHANGE_TIME_MAX;
    while Instant::now() < change_deadline && handle.with_node(changing) {
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
    handle.0.inbox.push(Event::ShutDown);
    // The loop handles the event in its next turn.
    tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    let done = || {
        handle.admission().requests() == 0 && handle.with_node(|node| node.view().has_handed_over())
    };
    while Instant::now() < deadline && !(done() && listeners.iter().all(AbortHandle::is_finished)) {
        tokio::time::sleep(DRAIN_POLL_INTERVAL).await;
    }
    // The votes for the new leaders may still be in flight to the disk and the other nodes.
    tokio::time::sleep(LAST_MESSAGES_TIME).await;
}

fn node_config(config: &ServerConfig) -> NodeConfig {
    let limits = &config.limits;
    NodeConfig {
        replace_after: config.replace_after,
        unapplied_bytes_max: usize_of(limits.unapplied_bytes_max.0),
        scrub_bytes_per_second: limits.scrub_bytes_per_second.0,
        watch_history_bytes: usize_of(limits.watch_history_bytes.0),
        ..NodeConfig::default()
    }
}

fn http_options(
    ServerConfig { host_names, limits, require_credentials, .. }: &ServerConfig,
    local: Option<&LocalAccess>,
) -> HttpOptions {
    HttpOptions {
        host_names: host_names.clone(),
        require_credentials: *require_credentials,
        local_token: local.map(|local| TokenHash(local.token().sha256())),
        value_bytes_max: usize_of(limits.value_bytes_max.0),
        connections_max: file_limit::for_connections(limits.http_connections_max),
        unread_bytes_max: usize_of(limits.request_bytes_max.0),
        ..HttpOptions::default()
    }
}

fn usize_of(bytes: u64) -> usize {
    usize::try_from(bytes).unwrap_or(usize::MAX)
}
