//! Checks that log and store match: when a node starts, and in `flotilla check`.

use crate::store_worker::StoredStates;
use flotilla_state_machine::ReplicaState;
use flotilla_storage::log::{InstallPhase, Recovered, RecoveredReplica};
use flotilla_types::ReplicaKey;

/// Why a node cannot start with the contents of its data directory.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error("{replica} cannot be restored: {reason}")]
    Replica { replica: ReplicaKey, reason: String },
    /// Log and store contradict each other, or records are damaged, and no other node can replace
    /// them.
    #[error("the data is damaged: {0}")]
    Damaged(String),
    #[error("this data directory has neither created nor joined a cluster")]
    NoCluster,
}

/// Why the stored state cannot be the result of this log, if it cannot.
fn contradiction(recovered: &RecoveredReplica, state: &ReplicaState) -> Option<String> {
    let mut begins = recovered.start.0;
    let mut ends = recovered.entries.last().map_or(begins, |entry| entry.index);
    match recovered.install {
        // The store switched before the crash: the start completes the installation.
        Some((InstallPhase::Installing, install)) if state.generation == install.generation => {
            begins = install.index;
            ends = install.index;
        }
        Some((InstallPhase::Installed, install)) if state.generation < install.generation => {
            return Some(format!(
                "the log recorded generation {} as installed and the store does not have it",
                install.generation
            ));
        }
        _ => {}
    }
    let applied = state.applied.0;
    if applied < begins {
        return Some(format!(
            "the store has applied up to {applied}, and the log begins after {begins}"
        ));
    }
    (applied > ends)
        .then(|| format!("the store has applied up to {applied}, and the log ends at {ends}"))
}

/// Whether the store has applied entries that the log lacks. An unsure replica then continues from
/// its rows, as after a snapshot.
pub(crate) fn is_store_ahead(log: &RecoveredReplica, state: &ReplicaState) -> bool {
    state.applied.0 > log.start.0
        && !log.entries.iter().any(|entry| (entry.index, entry.term) == state.applied)
}

/// Why a replica cannot run on its log and its stored state, if it cannot. Without a readable state
/// it can be built from the log, as long as no entries were purged.
pub fn damage(
    log: &RecoveredReplica,
    stored: Option<&Result<ReplicaState, String>>,
) -> Option<String> {
    match stored {
        _ if log.is_lost => Some("records of it in the log are damaged".to_owned()),
        Some(Ok(state)) => contradiction(log, state),
        _ if !log.first_state.is_empty() => None,
        Some(Err(reason)) => Some(reason.clone()),
        None => Some("the log has this replica, and the store has no rows of it".to_owned()),
    }
}

/// Compares a log with the states in its store. Returns each replica that cannot run on them.
pub fn compare(recovered: &Recovered, stored: &StoredStates) -> Vec<(ReplicaKey, String)> {
    // The next start records a successor in the log.
    let whole = recovered
        .replicas
        .iter()
        .filter(|(key, log)| !log.is_lost && successor(**key, recovered, stored).is_none());
    let follows_store = |key, log| {
        recovered.is_unsure
            && matches!(stored.get(key), Some(Ok(state)) if is_store_ahead(log, state))
    };
    whole
        .filter(|(key, log)| !follows_store(*key, *log))
        .filter_map(|(key, log)| Some((*key, damage(log, stored.get(key))?)))
        .collect()
}

/// The replica that a recovery has made of this one. The store has it, but the log does not yet.
pub(crate) fn successor(
    from: ReplicaKey,
    recovered: &Recovered,
    states: &StoredStates,
) -> Option<ReplicaKey> {
    if states.contains_key(&from) {
        return None;
    }
    let is_new = |key: &ReplicaKey| {
        !recovered.replicas.contains_key(key) && !recovered.tombstones.contains(key)
    };
    let is_filed = |state: &Result<ReplicaState, String>| {
        state.as_ref().is_ok_and(|state| state.filed_under.is_some())
    };
    states
        .iter()
        .find(|(key, state)| key.group == from.group && is_filed(state) && is_new(key))
        .map(|(key, _)| *key)
}
