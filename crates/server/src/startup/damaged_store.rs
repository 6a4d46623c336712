//! Deletes a damaged store that was set aside, once all its replicas are replaced. If the cluster
//! was ever recovered, an operator deletes it.

use flotilla_host::data_dir::DataDir;
use flotilla_runtime::handle::NodeHandle;
use std::time::Duration;

const POLL_INTERVAL: Duration = Duration::from_secs(5);

pub(super) async fn remove_when_replaced(handle: NodeHandle, data_dir: DataDir) {
    while data_dir.has_store_aside() {
        tokio::time::sleep(POLL_INTERVAL).await;
        if handle.has_damage() {
            continue;
        }
        let done = if handle.was_recovered() {
            data_dir.keep_store_aside().map(|path| {
                tracing::warn!(
                    "the cluster was recovered, so the damaged store may have the last data of a \
                     shard: it is kept in {}",
                    path.display()
                );
            })
        } else {
            data_dir.remove_store_aside().map(|()| {
                tracing::info!("all replicas of the damaged store are replaced: removed it")
            })
        };
        if let Err(error) = done {
            tracing::warn!("cannot move or remove the damaged store: {error}");
        }
    }
}
