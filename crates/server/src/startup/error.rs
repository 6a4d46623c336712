//! The errors that end `flotilla serve`.

use super::join::JoinError;
use crate::earlier::ConvertError;
use flotilla_config::ConfigError;
use flotilla_host::data_dir::DataDirError;
use flotilla_host::error::chain;
use flotilla_listener::bind::BindError;
use flotilla_network::tls::TlsError;
use flotilla_node::StartError;
use flotilla_node::boot::BootError;
use flotilla_storage::disk::DiskError;
use flotilla_storage::log::LogError;

use std::io;

/// Why a node could not start, or had to stop: one line with the next step.
#[derive(Debug, thiserror::Error)]
pub enum ServerError {
    #[error(transparent)]
    Config(#[from] ConfigError),
    #[error(transparent)]
    Bind(#[from] BindError),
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
    #[error(
        "{member} runs an earlier release: stop all nodes first, and then start them with this \
         one; or upgrade node by node to 0.7, and finish that upgrade"
    )]
    MixedCluster { member: String },
    #[error("data directory {path} cannot be used: {reason}")]
    Start { path: String, reason: StartError },
    #[error("cannot {attempted}: {source}")]
    System { attempted: &'static str, source: io::Error },
    /// The caller adds the command that joins through `member`.
    #[error(
        "refusing to create a second cluster: a cluster expects a member at this address, but \
         {path} has none of its data. If the data exists, mount its volume or correct --data-dir. \
         For a separate cluster, use other addresses"
    )]
    Claimed { path: String, member: String, needs_token: bool },
    /// The running node had to stop.
    #[error("{0}")]
    Fatal(String),
}

/// For `map_err`.
pub(super) fn failed_to(attempted: &'static str) -> impl FnOnce(io::Error) -> ServerError {
    move |source| ServerError::System { attempted, source }
}
