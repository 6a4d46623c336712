//! Makes applied rows durable, beside later jobs.

use super::{StoreWorker, failed};
use crate::turn::event::StoreEvent;
use flotilla_state_machine::ApplyError;
use flotilla_storage::store::{Persist, StateStore, StoreError};
use flotilla_types::{IdMap, LogIndex, ReplicaKey};

/// Makes the rows durable that were applied before it began.
pub struct Checkpoint<S> {
    store: S,
    applied: IdMap<ReplicaKey, LogIndex>,
    /// `None` if it is repeated.
    write: Option<Result<Persist, ApplyError>>,
}

impl<S: StateStore> Checkpoint<S> {
    /// The last applied entry of each replica.
    pub fn applied(&self) -> &IdMap<ReplicaKey, LogIndex> {
        &self.applied
    }

    /// Returns the result, or `None` if the disk is full. Then it may be repeated.
    pub fn run(&mut self) -> Option<StoreEvent> {
        let written = match self.write.take() {
            Some(Ok(write)) => write(),
            Some(Err(ApplyError::Store(error))) => Err(error),
            Some(Err(error)) => return Some(failed(&error)),
            None => self.store.persist(),
        };
        match written {
            Ok(()) => Some(StoreEvent::Persisted(self.applied.clone())),
            Err(StoreError::DiskFull(_)) => None,
            Err(error) => Some(failed(&error.into())),
        }
    }
}

impl<S: StateStore> StoreWorker<S> {
    /// Begins a [`crate::StoreJob::Persist`]. The rest may run on another thread, beside later
    /// jobs.
    pub fn begin_checkpoint(&self) -> Checkpoint<S> {
        let (applied, write) = match self.applier.applied() {
            Ok(applied) => (applied, self.store().begin_persist().map_err(ApplyError::from)),
            Err(error) => (IdMap::new(), Err(error)),
        };
        Checkpoint { store: self.store().clone(), applied, write: Some(write) }
    }
}
