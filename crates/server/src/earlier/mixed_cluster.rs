//! Finds the nodes of an earlier release, beside which a cluster of an old level must not start.
//!
//! The refusal is a courtesy: the start would mark the directory, and the two releases would never
//! get a link. So a silent member is no obstacle.

use flotilla_config::ServerConfig;
use flotilla_control::NodeRecord;
use flotilla_host::data_dir::DataDir;
use flotilla_network::peer::{self, LinkOptions};
use flotilla_network::tls::NodeKey;
use flotilla_node::boot::Identity;
use flotilla_node::turn::effect::PeerAddress;
use flotilla_protocol::request::{Formats, NodeProfile};
use flotilla_types::NodeId;
use futures_util::future::join_all;

/// Whether the member's cluster is below the level of the previous release.
pub(crate) fn skips_levels(identity: &Identity, data_dir: &DataDir) -> bool {
    let control = identity.last_control().ok().flatten();
    control.map_or(data_dir.format(), |control| control.format_level) < Formats::SUPPORTED.min
}

/// The name of another member that runs an earlier release. Changes no file.
pub(crate) async fn find_earlier_member(
    config: &ServerConfig,
    key: &NodeKey,
    identity: &Identity,
) -> Option<String> {
    let control = identity.last_control().ok()??;
    let options = LinkOptions {
        accepts_plain: config.accepts_plain_links,
        ..LinkOptions::new(identity.node, control.cluster, key.clone())
    };
    let name_if_earlier = async |(member, record): (NodeId, &NodeRecord)| {
        let NodeProfile { name, peer, security, .. } = record.profile.clone();
        let address = PeerAddress { address: peer, security };
        peer::runs_earlier_release(&options, member, &address).await.then_some(name)
    };
    let others = control.members().filter(|(member, _)| *member != identity.node);
    join_all(others.map(name_if_earlier)).await.into_iter().flatten().next()
}
