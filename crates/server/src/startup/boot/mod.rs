//! Carries out the steps of [`Boot`] with real files and connections, after an `inspection` of
//! the data directory.

mod inspection;

use crate::config::{Limits, REPLICAS_DEFAULT, SHARDS_DEFAULT, ServerConfig};
use crate::error::chain;
use crate::host::data_dir::{DataDir, DataDirError};
use crate::host::random::random_bytes;
use crate::host::route::leads_to;
use crate::peer;
use crate::startup::ServerError;
use crate::startup::join::{self, ClusterInfo, Seeds};
use crate::startup::loopback::LoopbackConflict;
use crate::startup::progress::StartProgress;
use crate::tls::NodeKey;
use flotilla_client::Endpoint;
use flotilla_node::boot::{Boot, BootOptions, BootStep, Identity, NewNode, NodeData};
use flotilla_node::protocol::request::{LinkSecurity, NodeProfile};
use flotilla_node::state_machine::ApplyError;
use flotilla_node::{StoreWorker, StoredStates};
use flotilla_storage::disk::{DiskError, FileDisk};
use flotilla_storage::log::{ClosedLog, LogBatch, LogError, LogOptions, RaftLog, Recovered};
use flotilla_storage::store::{EngineOptions, EngineStore, RecentStore, StoreError};
use flotilla_storage::verify::Silent;
use flotilla_types::{ClusterId, NodeId, Rng};
use inspection::Inspection;
use tokio::net::TcpListener;

/// A node that can run: its data, log and store.
pub(crate) struct OpenedNode {
    pub(crate) data: NodeData,
    pub(crate) key: NodeKey,
    pub(crate) log: RaftLog<FileDisk>,
    pub(crate) store: StoreWorker<RecentStore<EngineStore>>,
}

/// Starts the node of a data directory. It creates or joins a cluster if the node has none.
pub(crate) async fn start_up(
    config: &ServerConfig,
    data_dir: &mut DataDir,
    profile: &mut NodeProfile,
    peer_listener: &TcpListener,
    rng: &mut Rng,
    progress: &StartProgress,
) -> Result<OpenedNode, ServerError> {
    let seeds = &Seeds::with_token(config).map_err(ServerError::Mismatch)?;
    let inspection =
        inspect(config, data_dir, boot_options(config, profile, rng), progress).await?;
    if let Some(identity) = &inspection.member {
        progress.set("looking for the cluster");
        let seen = find_cluster(config, &data_dir.node_key_or_temporary()?, seeds, identity).await;
        check_cluster(seen, data_dir, identity, profile).await?;
    }

    let read = accept(inspection, config, data_dir, progress).await?;
    let key = &data_dir.node_key()?;
    profile.security = LinkSecurity {
        public_key: key.public().to_owned(),
        accepts_plain: config.accepts_plain_links,
    };
    profile.formats = config.formats;
    profile.data_format = data_dir.format();
    let (mut log, mut recovered) = open_log(read, &config.limits, data_dir, progress).await?;
    let mut boot =
        Boot::new(boot_options(config, profile, rng), recovered, data_dir.store().exists());
    let mut store = None;
    let data = loop {
        let step = boot.next_step().map_err(|reason| ServerError::Boot {
            path: data_dir.path().display().to_string(),
            reason,
        })?;
        match step {
            BootStep::WriteLog(batch) => {
                write(&mut log, &batch)?;
                drop(log);
                (log, recovered) = open_log(None, &config.limits, data_dir, progress).await?;
                boot.log_opened(recovered);
            }
            BootStep::Join(request) => {
                // Without its token, the node could join any cluster, in plain text.
                if let Some(error) = &config.join_token_error {
                    return Err(ServerError::Mismatch(error.to_string()));
                }
                check_join(config, &request.profile)?;
                let acceptor = key.acceptor()?;
                boot.join_accepted(tokio::select! {
                    joined = join::join(seeds, &request, join::JOIN_TIME_MAX, progress) => joined?,
                    () = peer::answer_while_joining(peer_listener, request.id, &acceptor) => unreachable!("it answers until it is dropped"),
                });
            }
            BootStep::OpenStore => match open_store(&config.limits, data_dir, true, progress).await
            {
                Ok((worker, states)) => {
                    store = Some(worker);
                    boot.store_opened(states);
                }
                Err(StoreError::Damaged(damage)) => boot.store_damaged(damage),
                Err(error) => return Err(ServerError::Store(chain(&error))),
            },
            BootStep::OpenDamagedStore => {
                match open_store(&config.limits, data_dir, false, progress).await {
                    Ok((worker, states)) => {
                        store = Some(worker);
                        boot.store_opened(states);
                    }
                    Err(error) => boot.store_damaged(chain(&error)),
                }
            }
            BootStep::AskMembers(node, control) => {
                progress.set("asking whether the cluster needs the damaged state store");
                boot.members_answered(
                    Seeds::members(config, key, &control, node).serve_without(node).await,
                );
            }
            BootStep::DiscardStore { damage } => {
                store = None;
                let failed = |source| ServerError::System {
                    attempted: "set the damaged state store aside",
                    source,
                };
                data_dir
                    .set_store_aside()
                    .and_then(|()| data_dir.store_failure().clear())
                    .map_err(failed)?;
                tracing::error!(
                    "the state store is damaged and set aside: {damage}; its replicas are \
                     replaced from the log and from other nodes"
                );
                boot.store_discarded();
            }
            BootStep::Run(data) => break *data,
        }
    };
    if let Some(damage) = &data.store_damage {
        tracing::error!(
            "the state store is damaged, and stays in use because the cluster needs its data: \
             {damage}; restart this node when all shards serve without it, or restore a backup \
             into a new cluster"
        );
    } else if let Err(error) = data_dir.store_failure().clear() {
        tracing::warn!("cannot remove the note that the store has failed: {error}");
    }
    if let Some(error) = &config.join_token_error {
        tracing::warn!("starting without a token: {error}");
    }
    if let Some(kept) = data_dir.files_of_release_01() {
        tracing::warn!(
            "{} has the data as release 0.1 left it: delete it when all nodes serve",
            kept.display()
        );
    }
    let store = store.expect("the last step before `Run` opens it");
    Ok(OpenedNode { data, key: key.clone(), log, store })
}

async fn inspect(
    config: &ServerConfig,
    data_dir: &DataDir,
    options: BootOptions,
    progress: &StartProgress,
) -> Result<Inspection, ServerError> {
    progress.set("reading the Raft log");
    let config = config.clone();
    let data_dir = data_dir.clone();
    off_loop(move || Inspection::of(&data_dir, &config, options)).await
}

async fn accept(
    inspection: Inspection,
    config: &ServerConfig,
    data_dir: &mut DataDir,
    progress: &StartProgress,
) -> Result<Option<(ClosedLog<FileDisk>, Recovered)>, ServerError> {
    let config = config.clone();
    let mut accepted = data_dir.clone();
    let progress = progress.clone();
    let (read, accepted) = off_loop(move || {
        (inspection.accept(&mut accepted, &config, &|step| progress.set(step)), accepted)
    })
    .await;
    *data_dir = accepted;
    read
}

fn boot_options(config: &ServerConfig, profile: &NodeProfile, rng: &mut Rng) -> BootOptions {
    let new_node = if config.join.is_empty() && config.check_may_create().is_ok() {
        NewNode::CreateCluster {
            shards: config.shards.unwrap_or(SHARDS_DEFAULT),
            replicas: config.replicas.unwrap_or(REPLICAS_DEFAULT),
        }
    } else {
        NewNode::JoinCluster { replace: config.replace }
    };
    let cluster = ClusterId(u128::from(rng.next_u64()) << 64 | u128::from(rng.next_u64()));
    BootOptions {
        name: config.name.clone(),
        profile: profile.clone(),
        new_ids: (NodeId(rng.next_u64()), cluster),
        new_node,
    }
}

/// Refuses a join that cannot succeed. All nodes may have the same `--join`, which includes them.
fn check_join(config: &ServerConfig, profile: &NodeProfile) -> Result<(), ServerError> {
    let Some(first) = config.join.first() else { return Ok(config.check_may_create()?) };
    let is_own = |target: &Endpoint| {
        let address = target.authority();
        address == profile.http
            || address.parse().is_ok_and(|address| leads_to(address, config.http_addr))
    };
    if config.join.iter().all(is_own) {
        return Err(ServerError::Mismatch(format!(
            "{first} of --join is this node itself: give the URL of another node, or leave --join \
             out to create a cluster"
        )));
    }
    Ok(())
}

/// Asks the nodes of `--join` for their cluster. A single node also tries its token: it may have
/// created a cluster by mistake.
async fn find_cluster(
    config: &ServerConfig,
    key: &NodeKey,
    with_token: &Seeds,
    identity: &Identity,
) -> Option<ClusterInfo> {
    let control = identity.last_control().ok()??;
    let seeds = Seeds::for_member(config, key, &control);
    // Another cluster with our authority is a thief, who must not keep this node from starting.
    let found = seeds
        .find_cluster(identity.node)
        .await
        .filter(|found| !seeds.use_tls() || found.cluster == control.cluster);
    let is_foreign = config
        .join_token
        .as_ref()
        .is_some_and(|token| control.join_tokens.iter().all(|own| own.hash.0 != token.sha256()));
    if found.is_none() && is_foreign && control.members().count() == 1 {
        with_token.find_cluster(identity.node).await
    } else {
        found
    }
}

/// Refuses to start a member with the address of another cluster in `--join`, with addresses that
/// the others cannot reach, or from a copy of a data directory whose node runs.
async fn check_cluster(
    seen: Option<ClusterInfo>,
    data_dir: &DataDir,
    identity: &Identity,
    profile: &NodeProfile,
) -> Result<(), ServerError> {
    let path = data_dir.path().display();
    let cluster = identity.cluster.expect("a restarted node has a cluster");
    if let Some(ClusterInfo { target, cluster: other, .. }) =
        seen.as_ref().filter(|seen| seen.cluster != cluster)
    {
        return Err(ServerError::Mismatch(format!(
            "data directory {path} belongs to cluster {cluster}, but {target} of --join belongs \
             to cluster {other}: correct --join, or use an empty data directory to join that \
             cluster"
        )));
    }
    let last_control = identity.last_control().ok().flatten();
    let own = NodeProfile { name: identity.name.clone(), ..profile.clone() };
    let others = last_control
        .iter()
        .flat_map(|state| state.members())
        .filter(|(node, _)| *node != identity.node);
    // If all nodes move to other addresses, the recorded addresses of the others may still be
    // loopback.
    let conflict = LoopbackConflict::find(&own, others.map(|(_, record)| &record.profile));
    if let Some(conflict) = conflict.filter(|conflict| conflict.node() == own.name) {
        return Err(ServerError::Mismatch(conflict.to_string()));
    }
    // Its address when it last ran, and the address that the cluster knows now.
    let last = last_control
        .as_ref()
        .and_then(|state| Some(state.nodes.get(&identity.node)?.profile.peer.clone()));
    for address in last
        .into_iter()
        .chain(seen.and_then(|seen| seen.own_peer))
        .filter(|address| *address != own.peer)
    {
        if peer::runs_at(&address, cluster, identity.node).await {
            return Err(ServerError::Mismatch(format!(
                "data directory {path} is a copy: its node runs at {address}, and two nodes with \
                 one id would lose data; use an empty data directory to join as another node"
            )));
        }
    }
    Ok(())
}

/// Runs disk work on another thread, so that the node answers probes and signals meanwhile.
async fn off_loop<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("it neither panics nor is aborted")
}

/// Opens the log for writing. Reads it first, unless that is done.
async fn open_log(
    read: Option<(ClosedLog<FileDisk>, Recovered)>,
    limits: &Limits,
    data_dir: &DataDir,
    progress: &StartProgress,
) -> Result<(RaftLog<FileDisk>, Recovered), ServerError> {
    progress.set("opening the Raft log");
    let options = log_options(limits)?;
    let directory = data_dir.log();
    let opened = off_loop(move || {
        let (closed, recovered) = match read {
            Some(read) => read,
            None => ClosedLog::read(FileDisk::open(directory).map_err(LogError::Disk)?, options)?,
        };
        let mut log = closed.open()?;
        log.trim_spares(log.free_bytes());
        Ok((log, recovered))
    });
    opened.await.map_err(|error| log_error(data_dir, error))
}

fn log_options(limits: &Limits) -> Result<LogOptions, ServerError> {
    let usual = LogOptions::default();
    let segment_count_max = (limits.log_bytes_max.0 / usual.segment_bytes).max(2);
    let secret = random_bytes()
        .map_err(|source| ServerError::System { attempted: "read random bytes", source })?;
    let first_segment = (u64::from_le_bytes(secret) >> 17 << 16) + 1;
    // A purge frees several segments at once, and writes wait while one is deleted or created. So
    // all are kept while there is space.
    let spare_count_max = segment_count_max as usize;
    Ok(LogOptions { segment_count_max, spare_count_max, first_segment, ..usual })
}

fn log_error(data_dir: &DataDir, error: LogError) -> ServerError {
    match error {
        LogError::Disk(DiskError::Locked { .. }) => {
            DataDirError::InUse(data_dir.path().display().to_string()).into()
        }
        error => ServerError::Log(error),
    }
}

fn write(log: &mut RaftLog<FileDisk>, batch: &LogBatch) -> Result<(), ServerError> {
    log.append(batch).and_then(|()| log.sync()).and_then(|()| log.seal()).map_err(ServerError::Log)
}

async fn open_store(
    limits: &Limits,
    data_dir: &DataDir,
    verify_if_failed: bool,
    progress: &StartProgress,
) -> Result<(StoreWorker<RecentStore<EngineStore>>, StoredStates), StoreError> {
    progress.set("opening the state store");
    let (limits, data_dir) = (*limits, data_dir.clone());
    off_loop(move || open_store_blocking(&limits, &data_dir, verify_if_failed)).await
}

fn open_store_blocking(
    limits: &Limits,
    data_dir: &DataDir,
    verify_if_failed: bool,
) -> Result<(StoreWorker<RecentStore<EngineStore>>, StoredStates), StoreError> {
    let store = EngineStore::open(
        &data_dir.store(),
        EngineOptions { cache_bytes: limits.store_cache_bytes, ..EngineOptions::default() },
    )?;
    if let Some(reason) = data_dir.store_failure().reason().filter(|_| verify_if_failed) {
        tracing::warn!(
            "the store failed when it was last used, so all of it is verified now: {reason}"
        );
        store.verify(&mut Silent)?;
    }
    StoreWorker::open(RecentStore::new(store), None).map_err(|error| match error {
        ApplyError::Store(error) => error,
        ApplyError::FailedBefore => unreachable!("the store has no earlier job"),
    })
}
