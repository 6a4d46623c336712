//! How a node describes itself to the cluster.

use super::access::TokenHash;
use borsh::{BorshDeserialize, BorshSerialize};
use flotilla_types::NodeId;

/// Sent by a node when it joins and after each restart.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    serde::Serialize,
    serde::Deserialize,
    BorshSerialize,
    BorshDeserialize,
)]
pub struct NodeProfile {
    /// Unique among the members.
    pub name: String,
    /// HOST:PORT of the HTTP API.
    pub http: String,
    /// HOST:PORT for other nodes.
    pub peer: String,
    /// HOST:PORT for Redis clients.
    pub resp: Option<String>,
    /// The replicas of a group are spread over zones.
    pub zone: String,
    /// The node's share of replicas, relative to other nodes; 0: no replicas.
    #[serde(default = "default_weight")]
    pub weight: u32,
    pub formats: Formats,
    /// The format level that its data directory is marked with. Releases that do not support it
    /// refuse to start there.
    #[serde(default)]
    pub data_format: u32,
    #[serde(default)]
    pub security: LinkSecurity,
}

impl NodeProfile {
    /// A node in the default zone with the usual share of replicas, without TLS.
    pub fn new(name: &str, http: &str, peer: &str) -> NodeProfile {
        NodeProfile {
            name: name.to_owned(),
            http: http.to_owned(),
            peer: peer.to_owned(),
            resp: None,
            zone: "default".to_owned(),
            weight: default_weight(),
            formats: Formats::SUPPORTED,
            data_format: Formats::SUPPORTED.max,
            security: LinkSecurity::default(),
        }
    }
}

/// How other nodes connect to a node, and how they know that it is the right one.
#[derive(
    Clone,
    Debug,
    Default,
    PartialEq,
    Eq,
    serde::Serialize,
    serde::Deserialize,
    BorshSerialize,
    BorshDeserialize,
)]
pub struct LinkSecurity {
    /// Its public key, as base64. Empty: it has none, as in the simulation.
    pub public_key: String,
    /// Whether it accepts connections without TLS.
    pub accepts_plain: bool,
}

/// The supported format levels, from `min` to `max` inclusive.
#[derive(
    Clone,
    Copy,
    Debug,
    PartialEq,
    Eq,
    serde::Serialize,
    serde::Deserialize,
    BorshSerialize,
    BorshDeserialize,
)]
#[serde(from = "(u32, u32)", into = "(u32, u32)")]
pub struct Formats {
    pub min: u32,
    pub max: u32,
}

impl Formats {
    /// The format levels at which this release runs: that of the previous release, and its own. It
    /// opens the data of all lower ones.
    pub const SUPPORTED: Formats = Formats { min: 6, max: 7 };
}

impl From<(u32, u32)> for Formats {
    fn from((min, max): (u32, u32)) -> Formats {
        Formats { min, max }
    }
}

impl From<Formats> for (u32, u32) {
    fn from(formats: Formats) -> (u32, u32) {
        (formats.min, formats.max)
    }
}

/// Safe to repeat: the id identifies the node.
#[derive(
    Clone,
    Debug,
    PartialEq,
    Eq,
    serde::Serialize,
    serde::Deserialize,
    BorshSerialize,
    BorshDeserialize,
)]
pub struct JoinRequest {
    pub id: NodeId,
    #[serde(flatten)]
    pub profile: NodeProfile,
    /// First remove the dead node with the same name.
    pub replace: bool,
    /// The join token, which the control leader checks too. Set by the node that receives the
    /// request.
    #[serde(skip)]
    pub token: Option<TokenHash>,
}

fn default_weight() -> u32 {
    100
}
