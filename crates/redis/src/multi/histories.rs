//! Watches absent keys in a cluster before `Feature::RecentRemovals`, by the histories of their
//! shards. It misses a key that comes and goes within one commit, during `EXEC`, or beyond the
//! history (decision 63).

use super::Multi;
use crate::Service;
use crate::error::BatchError;
use flotilla_feed::Histories;
use flotilla_gateway::Gateway;
use flotilla_types::{Key, Operation};
use std::rc::Rc;
use std::time::Duration;

/// How long `WATCH` tries to read the positions of shards, and `EXEC` their histories.
const HISTORY_TIME_MAX: Duration = Duration::from_secs(5);

impl Multi {
    pub(super) async fn watch_histories(
        &mut self,
        absent: Vec<Key>,
        service: &Service,
    ) -> Result<(), BatchError> {
        let histories = Histories::from_now(absent.clone(), &*service.node, HISTORY_TIME_MAX);
        self.histories.append(histories.await);
        // A key may have been created before the position was read.
        self.watched.extend(service.read_versions(Operation::Head, absent.iter()).await?);
        Ok(())
    }

    /// Whether one of the absent keys has existed since `WATCH`.
    pub(super) async fn has_appeared(&self, service: &Service) -> Result<bool, BatchError> {
        // Unlike a read of the history, this one waits until all acknowledged writes are applied.
        let found = service.read_versions(Operation::Head, self.histories.keys()).await?;
        let differs = found.iter().any(|(key, version)| self.watched[key] != *version);
        let node: Rc<dyn Gateway> = service.node.clone();
        Ok(differs || self.histories.any_created(&node, HISTORY_TIME_MAX).await)
    }
}
