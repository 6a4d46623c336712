//! Carries out the steps of [`Boot`] with real files and connections, after an `inspection` of
//! the data directory.

mod cluster_checks;
mod inspection;
mod storage;

use super::second_cluster;
use crate::earlier;
use crate::startup::ServerError;
use crate::startup::join::{self, JoinError, Seeds};
use cluster_checks::{check_cluster, check_guessed_host, check_join, find_cluster};
use flotilla_config::ClusterSecret;
use flotilla_config::{REPLICAS_DEFAULT, SHARDS_DEFAULT, ServerConfig};
use flotilla_control::ControlState;
use flotilla_host::data_dir::{DataDir, write_durably};
use flotilla_host::error::chain;
use flotilla_host::progress::StartProgress;
use flotilla_network::peer;
use flotilla_network::tls::NodeKey;
use flotilla_node::StoreWorker;
use flotilla_node::boot::{Boot, BootOptions, BootStep, NewNode, NodeData};
use flotilla_protocol::request::{JoinRequest, LinkSecurity, NodeProfile};
use flotilla_storage::disk::FileDisk;
use flotilla_storage::log::{ClosedLog, RaftLog, Recovered};
use flotilla_storage::store::{EngineStore, RecentStore, StoreError};
use flotilla_types::{ClusterId, NodeId, Rng};
use inspection::Inspection;
use std::collections::BTreeMap;
use storage::{open_log, open_store, purge_left_out, write};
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
    let seeds = &Seeds::for_new_node(config).map_err(ServerError::Mismatch)?;
    let mut creates = config.join.is_empty() && config.check_may_create().is_ok();
    let options = boot_options(config, creates, profile, rng);
    let inspection = inspect(config, data_dir, options, progress).await?;
    let key_file = DataDir::key_file(data_dir.path());
    let mut lowest_mark = config.formats.min;
    if let Some(identity) = &inspection.member {
        if config.has_guessed_host {
            check_guessed_host(identity, profile)?;
        }
        progress.set("looking for the cluster");
        // A new key is not stored yet, because the start may still be refused.
        let key = NodeKey::load(&key_file, |_| Ok(()))?;
        if earlier::skips_levels(identity, data_dir) {
            if let Some(member) = earlier::find_earlier_member(config, &key, identity).await {
                return Err(ServerError::MixedCluster { member });
            }
            lowest_mark = config.formats.max;
        }
        let seen = find_cluster(config, &key, seeds, identity).await;
        check_cluster(seen, data_dir, identity, profile).await?;
    } else if asks_before_creating(config) {
        creates = !seeds.have_cluster(&profile.http, progress).await;
    }
    let is_new_cluster = creates && inspection.member.is_none() && !data_dir.store().exists();
    let first_users =
        if is_new_cluster { config.first_users.for_new_cluster()? } else { BTreeMap::new() };

    if let Some(Err(error)) = config.cluster_secret.as_ref().map(ClusterSecret::check_random) {
        if is_new_cluster {
            return Err(error.into());
        }
        tracing::warn!("anyone who guesses the secret can join: {error}");
    }
    // With several nodes in `--join`, all have answered that they have no cluster.
    if is_new_cluster && config.join.len() < 2 {
        second_cluster::check_before_creating(config, peer_listener, progress).await?;
    }
    let read = accept(inspection, config, data_dir, progress).await?;
    // No release that cannot read the next writes may start here again.
    data_dir.raise_format(if is_new_cluster { config.formats.max } else { lowest_mark })?;
    let key =
        &NodeKey::load(&key_file, |private| write_durably(data_dir.path(), &key_file, private))?;
    profile.security = LinkSecurity {
        public_key: key.public().to_owned(),
        accepts_plain: config.accepts_plain_links,
    };
    profile.formats = config.formats;
    profile.data_format = data_dir.format();
    let (mut log, mut recovered) = open_log(read, &config.limits, data_dir, progress).await?;
    let options = boot_options(config, creates, profile, rng);
    let mut boot = Boot::new(options, recovered, data_dir.store().exists())
        .with_first_users(first_users)
        .with_client_settings(config.client_settings_of_new_cluster());
    let mut store = None;
    let mut is_store_intact = true;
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
                let joined = join_cluster(config, &request, seeds, key, peer_listener, progress);
                boot.join_accepted(joined.await?);
            }
            BootStep::OpenStore | BootStep::OpenDamagedStore => {
                let expects_intact = step == BootStep::OpenStore;
                is_store_intact &= expects_intact;
                match open_store(&config.limits, data_dir, expects_intact, progress).await {
                    Ok((worker, states)) => {
                        store = Some(worker);
                        boot.store_opened(states);
                    }
                    Err(error) if !expects_intact => boot.store_damaged(chain(&error)),
                    Err(StoreError::Damaged(damage)) => boot.store_damaged(damage),
                    Err(error) => return Err(ServerError::Store(chain(&error))),
                }
            }
            BootStep::AskMembers(node, control) => {
                progress.set("asking whether the cluster needs the damaged state store");
                let members = Seeds::members(config, key, &control, node);
                boot.members_answered(members.serve_without(node).await);
            }
            BootStep::DiscardStore { damage } => {
                store = None;
                discard_store(data_dir, &damage)?;
                boot.store_discarded();
            }
            BootStep::Run(data) => break *data,
        }
    };
    if is_store_intact {
        purge_left_out(&mut log)?;
    }
    report_findings(config, data_dir, &data);
    let store = store.expect("the last step before `Run` opens it");
    Ok(OpenedNode { data, key: key.clone(), log, store })
}

async fn join_cluster(
    config: &ServerConfig,
    request: &JoinRequest,
    seeds: &Seeds,
    key: &NodeKey,
    peer_listener: &TcpListener,
    progress: &StartProgress,
) -> Result<ControlState, ServerError> {
    // Without its token, the node could join any cluster, in plain text.
    if let Some(error) = &config.join_token_error {
        return Err(ServerError::Mismatch(error.to_string()));
    }
    check_join(config, &request.profile)?;
    let seeds = &seeds.clone().with_key(key);
    let acceptor = key.acceptor()?;
    let answering = peer::answer_while_joining(peer_listener, request.id, &acceptor);
    let joining = async {
        loop {
            match join::join(seeds, request, join::JOIN_TIME_MAX, progress).await {
                // The first node needs all others to run at the same time.
                Err(JoinError::OutOfTime { .. }) if config.cluster_secret.is_some() => {}
                result => return result,
            }
        }
    };
    tokio::select! {
        joined = joining => Ok(joined?),
        () = answering => unreachable!("it answers until it is dropped"),
    }
}

fn discard_store(data_dir: &DataDir, damage: &str) -> Result<(), ServerError> {
    let failed =
        |source| ServerError::System { attempted: "set the damaged state store aside", source };
    data_dir.set_store_aside().and_then(|()| data_dir.store_failure().clear()).map_err(failed)?;
    tracing::error!(
        "the state store is damaged and set aside: {damage}; its replicas are \
         replaced from the log and from other nodes"
    );
    Ok(())
}

/// Logs the problems that an operator must solve. Removes the failure note of an intact store.
fn report_findings(config: &ServerConfig, data_dir: &DataDir, data: &NodeData) {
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

/// Whether this is the first of several nodes with the same `--join` and `--cluster-secret`.
fn asks_before_creating(config: &ServerConfig) -> bool {
    config.cluster_secret.is_some()
        && config.first_node.is_some()
        && config.join_token_error.is_none()
        && config.check_may_create().is_ok()
}

fn boot_options(
    config: &ServerConfig,
    creates: bool,
    profile: &NodeProfile,
    rng: &mut Rng,
) -> BootOptions {
    let new_node = if creates {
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

/// Runs disk work on another thread, so that the node answers probes and signals meanwhile.
async fn off_loop<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("it neither panics nor is aborted")
}
