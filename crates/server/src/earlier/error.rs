//! Why a directory of release 0.1 was not converted.

use flotilla_host::error::chain;
use flotilla_storage::disk::DiskError;
use flotilla_storage::log::LogError;
use flotilla_storage::store::StoreError;
use flotilla_types::wire::DecodeError;

/// The next step after damage.
pub const REPAIR_ADVICE: &str = "let release 0.1 repair it, or upgrade the other nodes and start \
                                 this one with an empty data directory, --join and --replace";

/// After each of these errors, release 0.1 finds its files unchanged.
#[derive(Debug, thiserror::Error)]
pub enum ConvertError {
    #[error("it is in use by another process: stop all nodes of release 0.1 first")]
    InUse,
    #[error("it is damaged ({0}): {REPAIR_ADVICE}")]
    Damaged(String),
    #[error("it has data in an unknown format ({0}): run the release that wrote it")]
    Format(#[from] DecodeError),
    #[error(
        "a start of release 0.2.0 has deleted a part of its log: restore the directory, or \
         upgrade the other nodes and start this one with an empty data directory, --join and \
         --replace"
    )]
    LogReplaced,
    #[error(
        "a start of release 0.2.0 has deleted its log; its store has {keys} keys, but lacks the \
         last writes if the node was killed: restore the directory, or create the file {consent} \
         to continue with these keys"
    )]
    OnlyStoreLeft { keys: u64, consent: String },
    #[error(
        "this needs {needed_mib} MiB of free space, and the disk has {free_mib} MiB: free some \
         space and start again"
    )]
    NoSpace { needed_mib: u64, free_mib: u64 },
    #[error("{0} has the files of an earlier conversion: move or delete it, and start again")]
    KeptFilesExist(String),
    #[error(
        "{0} is a mount point or a link: copy the data directory with `cp -aL`, and start there"
    )]
    MountPoint(String),
    #[error(
        "its nodes need plain links until they have exchanged keys: start all of them once with \
         the flags of release 0.1, and turn on TLS and credentials afterwards"
    )]
    NeedsPlainLinks,
    #[error("{0}")]
    Failed(String),
}

impl From<StoreError> for ConvertError {
    fn from(error: StoreError) -> ConvertError {
        match error {
            StoreError::Damaged(detail) => ConvertError::Damaged(detail),
            error => ConvertError::Failed(chain(&error)),
        }
    }
}

impl From<LogError> for ConvertError {
    fn from(error: LogError) -> ConvertError {
        match error {
            LogError::Disk(DiskError::Locked { .. }) => ConvertError::InUse,
            LogError::UnknownRecord { .. } => ConvertError::LogReplaced,
            error => ConvertError::Failed(chain(&error)),
        }
    }
}
