//! Classifies the errors of the engine.

use crate::disk::quota;
use crate::store::StoreError;
use std::io::ErrorKind;

pub(super) fn store_error(attempted: &str, error: lsm_tree::Error) -> StoreError {
    let detail = match &error {
        lsm_tree::Error::ChecksumMismatch { .. } => {
            format!("{attempted}: a block does not match its checksum")
        }
        lsm_tree::Error::Io(source) => format!("{attempted}: {source}"),
        _ => format!("{attempted}: {error:?}"),
    };
    match error {
        _ if is_damage(&error) => StoreError::Damaged(detail),
        lsm_tree::Error::Io(source) if quota::note_if_full(&source) => StoreError::DiskFull(source),
        lsm_tree::Error::Io(source) => StoreError::Io { detail, source: Some(source) },
        _ => StoreError::Format(detail),
    }
}

pub(super) fn disk_full() -> StoreError {
    StoreError::DiskFull(ErrorKind::StorageFull.into())
}

pub(super) fn is_damage(error: &lsm_tree::Error) -> bool {
    match error {
        // The table is too short, has invalid content, or is missing.
        lsm_tree::Error::Io(source) => {
            matches!(
                source.kind(),
                ErrorKind::UnexpectedEof
                    | ErrorKind::InvalidData
                    | ErrorKind::InvalidInput
                    | ErrorKind::NotFound
            )
        }
        error => !matches!(error, lsm_tree::Error::InvalidVersion(_)),
    }
}
