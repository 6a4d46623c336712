//! Continues with the store alone, after release 0.2.0 has deleted the log of a node of 0.1.
//!
//! The last writes may have been only in that log, so an operator must agree. The votes are lost
//! too, so the node must be the only member of its cluster.

use super::{ConvertError, ConvertedStore, log};
use flotilla_host::data_dir::DataDir;
use flotilla_storage::disk::FileDisk;
use flotilla_storage::log::{ClosedLog, LogOptions, Recovered, RecoveredReplica};
use flotilla_types::HardState;

const CONSENT: &str = "accept-lost-log";

/// A log without entries that matches the store.
pub(super) fn rebuild(
    data_dir: &DataDir,
    store: &mut ConvertedStore,
) -> Result<Recovered, ConvertError> {
    // The segment of 0.2.0 repeats the old identity.
    let (_, remains) = ClosedLog::read(FileDisk::read_only(data_dir.log()), LogOptions::default())?;
    let (identity, _) = log::decode_identity(remains.identity.ok_or(ConvertError::LogReplaced)?)?;
    let states = store.states();
    let stored = states.values().flatten().find_map(|state| state.control.as_deref());
    let copy = identity.last_control()?;
    let control = stored.into_iter().chain(&copy).max_by_key(|control| control.epoch);
    let control = control.ok_or(ConvertError::LogReplaced)?;

    let mut rebuilt = Recovered { identity: Some(identity.encode()), ..Recovered::default() };
    for (key, state) in &states {
        let Ok(state) = state else { continue };
        if control.is_desired(*key) {
            let (commit, term) = state.applied;
            let hard_state = HardState { term, vote: None, commit };
            let replica =
                RecoveredReplica { hard_state, start: state.applied, ..Default::default() };
            rebuilt.replicas.insert(*key, replica);
        }
    }
    if control.members().count() > 1 || rebuilt.replicas.len() != control.groups.len() {
        return Err(ConvertError::LogReplaced);
    }
    let consent = data_dir.path().join(CONSENT);
    if !consent.exists() {
        let consent = consent.display().to_string();
        return Err(ConvertError::OnlyStoreLeft { keys: store.keys(), consent });
    }
    store.skip_lost_versions();
    Ok(rebuilt)
}
