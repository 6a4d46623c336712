//! Keeps the cluster informed of this node's addresses, key and formats, and finds the cluster
//! again through `--join`.

use crate::config::ServerConfig;
use crate::host::data_dir::DataDir;
use crate::runtime::handle::NodeHandle;
use crate::startup::join::Seeds;
use crate::tls::NodeKey;
use flotilla_api::Token;
use flotilla_node::control::ControlState;
use flotilla_node::protocol::message::PeerMessage;
use flotilla_node::protocol::request::{JoinRequest, NodeProfile, Reply, Request};
use flotilla_node::turn::event::Event;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const REPORT_TIME_MAX: Duration = Duration::from_secs(5);

/// Runs until the node stops.
pub(crate) async fn report(
    handle: NodeHandle,
    mut profile: NodeProfile,
    config: ServerConfig,
    key: NodeKey,
    mut data_dir: DataDir,
) {
    let id = handle.with_node(|node| node.id());
    let is_lost = || handle.with_node(|node| node.view().is_lost());
    let (mut has_warned, mut has_asked_for_token) = (false, false);
    loop {
        // After a return to the earlier release, the cluster may still expect a format that this
        // one cannot read.
        let data_format =
            handle.with_node(|node| node.view().data_format()).min(config.formats.max);
        if data_dir.format() < data_format {
            let marking =
                tokio::task::spawn_blocking(move || (data_dir.raise_format(data_format), data_dir));
            let marked;
            (marked, data_dir) = marking.await.expect("it neither panics nor is aborted");
            profile.data_format = data_dir.format();
            if let Err(error) = marked
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::warn!("the upgrade waits for this node: {error}");
            }
        }
        let has_changed = handle.with_node(|node| {
            node.control().nodes.get(&id).is_some_and(|record| record.profile != profile)
        });
        let request = || JoinRequest { id, profile: profile.clone(), replace: false, token: None };
        // All addresses may have changed, or all nodes that this one knows may have been replaced.
        if has_changed || is_lost() {
            let seeds = handle.with_node(|node| Seeds::for_member(&config, &key, node.control()));
            let states = seeds.introduce(&request()).await;
            let epoch = handle.with_node(|node| node.control().epoch);
            let is_genuine = |state: &&ControlState| {
                !seeds.use_tls()
                    || config
                        .join_token
                        .as_ref()
                        .is_some_and(|token| is_trusted_state(token, state, epoch))
            };
            let is_unknown =
                |(member, _)| handle.with_node(|node| !node.control().nodes.contains_key(&member));
            // A link proves more, so the state of a seed is the last resort.
            if let Some(state) = states
                .iter()
                .filter(is_genuine)
                .max_by_key(|state| state.epoch)
                .filter(|_| is_lost())
                && let Some((member, _)) = state.members().find(|(member, _)| *member != id)
            {
                handle.0.inbox.push(Event::Messages {
                    from: member,
                    messages: vec![PeerMessage::ControlCopy(state.encode())],
                });
            } else if is_lost()
                && states.iter().flat_map(ControlState::members).any(is_unknown)
                && !std::mem::replace(&mut has_asked_for_token, true)
            {
                tracing::warn!(
                    "--join reports members that this node does not know: if it stays cut off, \
                     restart it with a new --join-token from `flotilla cluster join-token`"
                );
            }
        }
        if has_changed {
            match handle.request(Request::Join(request()), None, REPORT_TIME_MAX).await {
                Reply::Joined { .. } => {
                    tracing::info!("the cluster has this node's new addresses and formats")
                }
                Reply::NameTaken { holder, .. } => {
                    return tracing::error!(
                        "node {holder} now has the name {}: this node cannot report its new \
                         addresses",
                        profile.name
                    );
                }
                other => tracing::debug!(
                    ?other,
                    "the cluster does not accept this node's new addresses yet"
                ),
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Whether the control state of a seed may replace that of `epoch`. The seed's certificate proves
/// too little: the disk of a removed node has the authority's key. But it lacks the hash of a join
/// token that was created later.
fn is_trusted_state(token: &Token, state: &ControlState, epoch: u64) -> bool {
    token.is_newer_than(epoch)
        && state.join_tokens.iter().any(|listed| listed.hash.0 == token.sha256())
}
