//! Starts, runs and stops a node. [`run`] lists the steps.

pub(crate) mod boot;
mod certificates;
mod damaged_store;
mod declared;
mod early_probes;
mod error;
pub mod first_access;
mod https_ready;
pub mod join;
mod listeners;
pub(crate) mod local_access;
mod profile;
mod removal;
mod second_cluster;
mod sockets;
mod stop;

pub use declared::Declared;
pub use error::ServerError;

use boot::{OpenedNode, start_up};
use error::failed_to;
use first_access::FirstAccess;
use flotilla_config::executor::executor_options;
use flotilla_config::{ClientPort, ServerConfig, Settings, named_values, shared_flags};
use flotilla_control::ControlState;
use flotilla_gateway::{Admission, AdmissionLimits, UnreadReplies};
use flotilla_host::async_thread::{block_on, local_runtime, spawn_in};
use flotilla_host::clock::Clock;
use flotilla_host::data_dir::DataDir;
use flotilla_host::progress::StartProgress;
use flotilla_host::random::random;
use flotilla_host::{file_limit, signals, superseded, systemd};
use flotilla_listener::ListenerOptions;
use flotilla_listener::audit::AuditLog;
use flotilla_network::peer::{self, LinkOptions};
use flotilla_network::tls::{Certificate, NodeKey};
use flotilla_node::boot::{NodeData, StartKind};
use flotilla_node::config::LogAtStart;
use flotilla_node::{Node, NodeConfig};
use flotilla_protocol::access::TokenHash;
use flotilla_protocol::request::NodeProfile;
use flotilla_redis_listener::UserSource;
use flotilla_runtime::driver::Driver;
use flotilla_runtime::handle::NodeHandle;
use flotilla_runtime::{Parts, Runtime};
use flotilla_types::{ByteSize, ClusterId, NodeId, Pools, Rng};
use futures_util::future::LocalBoxFuture;
use listeners::{Listeners, RedisService};
use local_access::LocalAccess;
use sockets::{BoundAddresses, RedisSockets, Sockets};
use std::future::pending;
use std::io::{self, IsTerminal};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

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
    pub resp: Option<ClientPort>,
    pub sentinel: Option<ClientPort>,
    /// The HTTP address that it advertises, HOST:PORT.
    pub advertised_http: String,
    /// The address for other nodes that it advertises, HOST:PORT.
    pub advertised_peer: String,
    /// The address for Redis clients that it advertises, HOST:PORT.
    pub advertised_resp: Option<String>,
    /// The address of its Sentinel that it advertises, HOST:PORT.
    pub advertised_sentinel: Option<String>,
    /// The flags that give another node the same settings.
    pub shared_flags: Vec<String>,
    /// Whether clients must use HTTPS.
    pub requires_tls: bool,
    pub requires_credentials: bool,
    pub data_dir: PathBuf,
    /// The memory budget.
    pub memory_bytes: usize,
    /// The value of `--replicas`, which counts only for a new cluster.
    pub replicas: Option<u32>,
    pub kind: StartKind,
    /// Whether other nodes join with `--cluster-secret`.
    pub has_cluster_secret: bool,
    /// For the first start of a cluster that requires credentials.
    pub first_access: Option<FirstAccess>,
}

/// The state that the steps of a start share.
struct Start {
    config: ServerConfig,
    bound: BoundAddresses,
    profile: NodeProfile,
    /// See [`Started`]. Empty until the node knows its cluster.
    shared_flags: Vec<String>,
    admission: Arc<Admission>,
    pools: Pools,
    unread: UnreadReplies,
    certificate: Certificate,
    local_access: Option<LocalAccess>,
    progress: StartProgress,
    clock: Clock,
    rng: Rng,
}

/// Runs a node until `shutdown` resolves and the node has stopped in order. Calls `on_started` when
/// the node serves requests. The HTTP server answers probes from the beginning, and `shutdown` also
/// stops a node that is still starting.
///
/// It must run on a thread where tasks can be spawned locally, as in [`serve_blocking`].
///
/// # Errors
/// If the node cannot start, or had to stop.
pub fn run<'a>(
    config: ServerConfig,
    on_started: impl FnOnce(&Started) + 'a,
    shutdown: impl Future<Output = ()> + 'a,
) -> LocalBoxFuture<'a, Result<(), ServerError>> {
    run_boxed(config, None, Box::new(on_started), Box::pin(shutdown))
}

/// A generic or async function would compile the whole server again in each crate that calls it.
fn run_boxed<'a>(
    config: ServerConfig,
    declared: Option<Declared>,
    on_started: Box<dyn FnOnce(&Started) + 'a>,
    shutdown: LocalBoxFuture<'a, ()>,
) -> LocalBoxFuture<'a, Result<(), ServerError>> {
    Box::pin(start_and_serve(config, declared, on_started, shutdown))
}

async fn start_and_serve(
    config: ServerConfig,
    declared: Option<Declared>,
    on_started: impl FnOnce(&Started),
    mut shutdown: LocalBoxFuture<'_, ()>,
) -> Result<(), ServerError> {
    let sockets = Sockets::bind(&config)?;
    let mut start = Start::new(config, &sockets)?;
    let mut listeners = start.create_listeners()?;

    let start_lock = DataDir::lock_start(&start.config.data_dir)?;
    let mut data_dir = find_data_dir(&start.config)?;
    listeners.answer_probes(sockets.http, &start.progress);
    let opened = tokio::select! {
        () = &mut shutdown => return Ok(()),
        opened = start.open_data(&mut data_dir, &sockets.peer) => opened?,
    };
    drop(start_lock);
    if let Some(access) = &mut start.local_access {
        access.fall_back_to(&data_dir);
    }

    let user_source = if declared.is_some() { UserSource::Settings } else { UserSource::Cluster };
    let redis = start.prepare_redis(sockets.redis, &opened.data, &listeners, user_source)?;
    let started = start.describe(&opened.data, redis.sockets.advertised_sentinel());
    let key = opened.key.clone();
    let mut driver = start.start_node(opened, &data_dir, &listeners)?;
    start.remember_settings();
    let relays = listeners.add_relays(&mut driver);
    let runtime = driver.runtime();
    let https_works = start.wait_for_https(runtime.handle());
    let mut tasks = start.spawn_tasks(&runtime, sockets.peer, key, data_dir.clone());
    let mut running = driver.run();
    if let Some(declared) = declared {
        // Redis clients wait in the backlog, so a password of the last start never admits them.
        start.progress.set("applying the users and limits of the settings");
        tokio::select! {
            () = &mut shutdown => return Ok(()),
            stopped = &mut running => return stopped.map(drop).map_err(ServerError::Fatal),
            applied = declared.apply(runtime.handle(), data_dir.path()) => applied?,
        }
    }
    listeners.serve(runtime.handle(), relays, redis, &mut start.rng).await;
    let client_ports = listeners.client_ports();
    spawn_in(&mut tasks, Box::pin(client_ports.close_before_removal(runtime.handle().clone())));

    let mut claim = None;
    let yield_to_claim = async {
        claim = second_cluster::watch(&runtime, &start.config).await;
        if claim.is_some() {
            runtime.stop();
        }
        pending().await
    };

    let announce = async {
        log_serving(&started);
        https_works.await;
        let first_access = start.create_first_access(started.kind, runtime.handle()).await;
        on_started(&Started { first_access, ..started });
        systemd::notify("READY=1\nSTATUS=serving");
        pending().await
    };
    let stop = async {
        shutdown.await;
        stop::drain_and_stop(&runtime, &mut listeners).await;
        pending().await
    };
    let stopped = tokio::select! {
        stopped = running => stopped,
        reason = runtime.links().superseded() => {
            Err(superseded::record(&start.config.data_dir, &reason))
        }
        never = announce => never,
        never = stop => never,
        never = yield_to_claim => never,
    };

    runtime.links().close();
    drop(listeners);
    // All acknowledged writes are in the log. Persisted rows only make the next start faster.
    stopped.map_err(ServerError::Fatal)?.finish();
    match claim {
        Some(claim) => second_cluster::give_up(&claim, runtime.handle(), &start.config, data_dir),
        None => Ok(()),
    }
}

/// Runs a node on this thread, with its own runtime, until a signal stops it.
///
/// # Errors
/// If a setting is invalid, and as [`run`].
pub fn serve_blocking(
    settings: Settings,
    declared: Option<Declared>,
    on_started: fn(&Started),
) -> Result<(), ServerError> {
    signals::end_on_panic();
    file_limit::raise();
    let runtime = local_runtime().map_err(failed_to("start the runtime"))?;
    let result = block_on(&runtime, async {
        let signal = signals::signal_received().map_err(failed_to("catch signals"))?;
        let mut signal = pin!(signal);
        let mut config = tokio::select! {
            () = &mut signal => return Ok(()),
            checked = early_probes::check(settings) => checked?,
        };
        config.prints_secrets = io::stdout().is_terminal() && declared.is_none();
        run_boxed(config, declared, Box::new(on_started), Box::pin(signal)).await
    });
    // A name lookup that hangs must not keep the process alive.
    runtime.shutdown_background();
    result
}

impl Start {
    fn new(config: ServerConfig, sockets: &Sockets) -> Result<Start, ServerError> {
        let certificate = Certificate::new()?;
        if let Some(files) = &config.certificate {
            certificate.load(files)?;
        }
        if let Some(secret) = &config.cluster_secret {
            certificate.set_secret(secret)?;
        }
        let limits = &config.limits;
        let pools = limits.memory.create_pools();
        Ok(Start {
            bound: sockets.bound,
            profile: sockets.profile(&config),
            shared_flags: Vec::new(),
            admission: Admission::new(AdmissionLimits {
                requests_max: limits.requests_max,
                pools: pools.clone(),
            }),
            unread: UnreadReplies::new(&pools),
            pools,
            certificate,
            local_access: create_local_access(&config, sockets.bound.http),
            progress: StartProgress::default(),
            clock: Clock::default(),
            rng: random().map_err(failed_to("read /dev/urandom"))?,
            config,
        })
    }

    fn create_listeners(&self) -> Result<Listeners, ServerError> {
        let config = &self.config;
        let audit = AuditLog::start(config.audit_log.clone())
            .inspect_err(|error| tracing::error!("there is no audit log: {error}"));
        let options = ListenerOptions {
            has_parallel_pipelines: config.has_parallel_pipelines,
            first_users: config.first_users.clone(),
            host_names: config.host_names.clone(),
            require_credentials: config.require_credentials,
            trusts_other_users: config.is_insecure,
            local_token: self.local_access.as_ref().map(LocalAccess::token),
            secret_token: config
                .cluster_secret
                .as_ref()
                .map(|secret| TokenHash(secret.token().sha256())),
            tls: Some(self.certificate.acceptor()?),
            requires_tls: config.requires_tls,
            audit: audit.ok(),
            scripts: config.scripts,
            has_plain_network_listener: config.has_plain_network_listener(),
            memory: config.limits.memory,
            value_bytes_max: config.limits.value_bytes_max.0 as usize,
            connections_max: file_limit::for_connections(config.limits.http_connections_max),
            unread: self.unread.clone(),
            ..ListenerOptions::default()
        };
        Listeners::new(config.threads, Arc::clone(&self.admission), options)
            .map_err(failed_to("start the threads of --threads"))
    }

    /// Opens the log and the store. A new node first creates or joins its cluster.
    async fn open_data(
        &mut self,
        data_dir: &mut DataDir,
        peer: &TcpListener,
    ) -> Result<OpenedNode, ServerError> {
        let Start { config, profile, rng, progress, .. } = self;
        let progress = &*progress;
        let opened = tokio::select! {
            opened = start_up(config, data_dir, profile, peer, rng, progress) => opened?,
            never = progress.log() => match never {},
        };
        let identity = &opened.data.identity;
        if let Ok(Some(control)) = identity.last_control() {
            data_dir.raise_format(control.format_level.min(config.formats.max))?;
        }
        profile.name.clone_from(&identity.name);
        profile.data_format = data_dir.format();
        Ok(opened)
    }

    /// Decides the ports and settings for Redis clients, which depend on the cluster.
    fn prepare_redis(
        &mut self,
        mut sockets: RedisSockets,
        data: &NodeData,
        listeners: &Listeners,
        user_source: UserSource,
    ) -> Result<RedisService, ServerError> {
        let control = data.identity.last_control().ok().flatten();
        let stored = control.and_then(|control| control.client_settings);
        if stored.is_none() {
            self.config.close_default_ports();
        }
        sockets.bind_defaults(&mut self.config)?;
        self.profile.resp = sockets.advertised_data();

        let settings = self.config.client_settings(stored.as_ref());
        let shared = self.config.shared_settings(&settings);
        let stored = Vec::from_iter(stored.iter().flat_map(named_values));
        self.shared_flags = shared_flags(&shared, &stored);
        let sentinel = sockets.advertised_sentinel().map(|address| ("advertise-sentinel", address));
        let own = shared.into_iter().chain(sentinel).map(|(name, value)| (name.to_owned(), value));
        let stored = stored.into_iter().map(|(name, value)| (format!("stored-{name}"), value));
        listeners.report_settings(own.chain(stored).collect());
        Ok(RedisService { sockets, settings, user_source })
    }

    /// Only a start that succeeds counts. A full disk must not keep the node from serving.
    fn remember_settings(&self) {
        if let Err(error) = self.config.remembered.write(&self.config.data_dir) {
            tracing::warn!("the next start needs the same flags: cannot store them: {error}");
        }
    }

    fn describe(&self, data: &NodeData, advertised_sentinel: Option<String>) -> Started {
        Started {
            name: data.identity.name.clone(),
            node: data.identity.node,
            cluster: data.identity.cluster.expect("a node that starts has a cluster"),
            http: self.bound.http,
            peer: self.bound.peer,
            resp: self.config.redis.clone(),
            sentinel: self.config.sentinel.clone(),
            advertised_http: self.profile.http.clone(),
            advertised_peer: self.profile.peer.clone(),
            advertised_resp: self.profile.resp.clone(),
            advertised_sentinel,
            shared_flags: self.shared_flags.clone(),
            requires_tls: self.config.requires_tls,
            requires_credentials: self.config.require_credentials,
            data_dir: self.config.data_dir.clone(),
            memory_bytes: self.config.limits.memory.total_bytes,
            replicas: self.config.replicas,
            kind: data.start,
            has_cluster_secret: self.config.cluster_secret.is_some(),
            first_access: None,
        }
    }

    fn start_node(
        &mut self,
        opened: OpenedNode,
        data_dir: &DataDir,
        listeners: &Listeners,
    ) -> Result<Driver, ServerError> {
        let OpenedNode { data, key, log, store } = opened;
        let NodeData { identity, recovered, stored, .. } = data;
        let cluster = identity.cluster.expect("a node that starts has a cluster");
        let config = &self.config;
        let now = self.clock.now();
        let path = data_dir.path().display().to_string();
        let log_at_start = LogAtStart::of(&log);
        let node = Node::start(
            node_config(config, log_at_start),
            identity,
            recovered,
            stored,
            self.rng.fork(),
            now,
        )
        .map_err(|reason| ServerError::Start { path, reason })?;
        warn_of_ignored_flags(config, node.control());
        let link_options = LinkOptions {
            buffer_bytes_max: ByteSize(config.limits.memory.link_bytes as u64),
            advertised: Some(self.profile.peer.clone()),
            advertised_http: Some(self.profile.http.clone()),
            accepts_plain: config.accepts_plain_links,
            trusts_other_users: config.is_insecure,
            threads: listeners.threads(),
            ..LinkOptions::new(node.id(), cluster, key)
        };
        let parts = Parts {
            node,
            log,
            store,
            data_dir,
            link_options,
            connection_threads: listeners.threads(),
            admission: Arc::clone(&self.admission),
            pools: self.pools.clone(),
            unread: self.unread.clone(),
            certificate: self.certificate.clone(),
            memory: config.limits.memory,
            clock: self.clock,
            rng: self.rng.fork(),
        };
        let mut driver = Runtime::start(parts)?;
        let value_bytes_max = config.limits.value_bytes_max.0 as usize;
        let options = executor_options(&config.limits.memory, value_bytes_max, self.rng.next_u64());
        driver.start_executor(options).map_err(failed_to("start the threads of the executor"))?;
        Ok(driver)
    }

    /// Starts the tasks that run beside the loop. They end when the result is dropped.
    fn spawn_tasks(
        &mut self,
        runtime: &Runtime,
        peer: TcpListener,
        key: NodeKey,
        data_dir: DataDir,
    ) -> JoinSet<()> {
        let config = &self.config;
        let node = runtime.handle();
        let mut tasks = JoinSet::new();
        spawn_in(&mut tasks, peer::listen(runtime.links().clone(), peer));
        spawn_in(
            &mut tasks,
            Box::pin(damaged_store::remove_when_replaced(node.clone(), data_dir.clone())),
        );
        let profile = self.profile.clone();
        spawn_in(
            &mut tasks,
            Box::pin(profile::report(node.clone(), profile, config.clone(), key, data_dir)),
        );
        spawn_in(
            &mut tasks,
            Box::pin(certificates::maintain(
                node.clone(),
                self.certificate.clone(),
                sockets::certificate_names(config, self.bound.http),
                config.certificate_lifetime,
                config.certificate.clone(),
                self.local_access.take(),
            )),
        );
        tasks
    }

    /// Resolves at once if clients need no TLS.
    fn wait_for_https<'a>(&self, node: &'a NodeHandle) -> impl Future<Output = ()> + use<'a> {
        let redis_requires_tls = self.config.redis.as_ref().is_some_and(|redis| redis.requires_tls);
        let is_needed = self.config.require_credentials || redis_requires_tls;
        let certificate = self.certificate.clone();
        let has_authorities = self.local_access.as_ref().map(LocalAccess::has_authorities);
        async move {
            if is_needed {
                https_ready::wait(node, certificate, has_authorities).await;
            }
        }
    }

    async fn create_first_access(&self, kind: StartKind, node: &NodeHandle) -> Option<FirstAccess> {
        let is_needed = kind == StartKind::CreatedCluster
            && self.config.require_credentials
            && self.config.prints_secrets
            && self.config.first_users.is_empty();
        if is_needed { FirstAccess::create(node).await } else { None }
    }
}

fn create_local_access(config: &ServerConfig, http: SocketAddr) -> Option<LocalAccess> {
    // Commands find an open node on loopback without the file.
    if !config.require_credentials && http.ip().is_loopback() {
        return None;
    }
    LocalAccess::create(http, config)
        .inspect_err(|error| tracing::warn!("commands on this machine need a token: {error}"))
        .ok()
}

fn find_data_dir(config: &ServerConfig) -> Result<DataDir, ServerError> {
    // A new cluster has the highest format. An existing one may have an earlier format.
    let new_format = if config.join.is_empty() { config.formats.max } else { config.formats.min };
    let data_dir = DataDir::find(&config.data_dir, config.formats, new_format)?;
    superseded::check(&config.data_dir).map_err(ServerError::Mismatch)?;
    Ok(data_dir)
}

fn node_config(config: &ServerConfig, log_at_start: LogAtStart) -> NodeConfig {
    let limits = &config.limits;
    NodeConfig {
        replace_after: config.replace_after,
        // A start with a damaged store reads all entries into memory.
        kept_log_bytes_max: (limits.log_bytes_max.0 / 4).min(limits.memory.total_bytes as u64),
        may_log_grow: limits.may_log_grow,
        memory: limits.memory,
        scrub_bytes_per_second: limits.scrub_bytes_per_second.0,
        log_at_start: Some(log_at_start),
        ..NodeConfig::default()
    }
}

fn warn_of_ignored_flags(config: &ServerConfig, control: &ControlState) {
    for user in config.first_users.outdated(&control.users) {
        tracing::warn!(
            "the token of {user} in --first-users is not that user's: run `flotilla user rotate \
             {user}`, and store the result in its place"
        );
    }
    let ControlState { shards_min, replicas_desired, .. } = *control;
    let known = [shards_min, control.shard_minimum()];
    if let Some(given) = config.shards.filter(|given| !known.contains(given)) {
        tracing::warn!(
            "--shards {given} is ignored: the cluster was created with --shards {shards_min}; to \
             change its minimum, run `flotilla cluster set-shards {given}`"
        );
    }
    if let Some(given) = config.replicas.filter(|given| *given != replicas_desired) {
        tracing::warn!(
            "--replicas {given} is ignored: the cluster has --replicas {replicas_desired}; to \
             change that, run `flotilla cluster set-replicas {given}`"
        );
    }
}

fn log_serving(started: &Started) {
    let Started { name, node, cluster, http, peer, .. } = started;
    tracing::info!(node = %name, id = %node, %cluster, %http, %peer, "serving");
}
