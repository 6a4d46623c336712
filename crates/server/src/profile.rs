//! Keeps the cluster informed of this node's addresses, key and formats, and finds the cluster again through `--join`.

use crate::config::ServerConfig;
use crate::data_dir::DataDir;
use crate::handle::NodeHandle;
use crate::join::Seeds;
use crate::tls::NodeKey;
use flotilla_node::event::Event;
use flotilla_node::protocol::message::PeerMessage;
use flotilla_node::protocol::request::{JoinRequest, NodeProfile, Reply, Request};
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_TIME_MAX: Duration = Duration::from_secs(5);

/// Runs until the node stops.
pub(crate) async fn report(handle: NodeHandle, mut profile: NodeProfile, config: ServerConfig, key: NodeKey, mut data_dir: DataDir) {
    let id = handle.with_node(|node| node.id());
    let is_lost = || handle.with_node(|node| node.view().is_lost());
    let mut has_warned = false;
    loop {
        // After a return to the earlier release, the cluster may still expect a format that this one cannot read.
        let data_format = handle.with_node(|node| node.view().data_format()).min(config.formats.max);
        if data_dir.format() < data_format {
            let marking = tokio::task::spawn_blocking(move || (data_dir.raise_format(data_format), data_dir));
            let marked;
            (marked, data_dir) = marking.await.expect("it neither panics nor is aborted");
            profile.data_format = data_dir.format();
            if let Err(error) = marked
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::warn!("the upgrade waits for this node: {error}");
            }
        }
        let has_changed = handle.with_node(|node| node.control().nodes.get(&id).is_some_and(|record| record.profile != profile));
        let request = || JoinRequest { id, profile: profile.clone(), replace: false, token: None };
        // All addresses may have changed, or all nodes that this one knows may have been replaced.
        if has_changed || is_lost() {
            let seeds = handle.with_node(|node| Seeds::for_member(&config, &key, node.control()));
            // A link proves more than a certificate, so the state of a seed is the last resort.
            if let Some(state) = seeds.introduce(&request()).await.filter(|_| is_lost())
                && let Some((member, _)) = state.members().find(|(member, _)| *member != id)
            {
                handle.0.inbox.push(Event::Messages { from: member, messages: vec![PeerMessage::ControlCopy(state.encode())] });
            }
        }
        if has_changed {
            match handle.request(Request::Join(request()), None, REPORT_TIME_MAX).await {
                Reply::Joined { .. } => tracing::info!("the cluster has this node's new addresses and formats"),
                Reply::NameTaken { holder, .. } => {
                    return tracing::error!("node {holder} now has the name {}: this node cannot report its new addresses", profile.name);
                }
                other => tracing::debug!(?other, "the cluster does not accept this node's new addresses yet"),
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
