//! The administration of the node behind the HTTP server, and the time before the node has started.
//! Tests implement it with a fake node.
//!
//! Each thread has its own backend, so nothing is `Send`.

use bytes::Bytes;
use flotilla_api::{Problem, Token};
use flotilla_gateway::Gateway;
use flotilla_listener::access::Users;
use flotilla_protocol::access::{Authority, TokenHash};
use flotilla_protocol::databases::DatabaseStatus;
use flotilla_protocol::request::{Failure, JoinRequest};
use flotilla_protocol::status::{Figures, IndexReport, Location};
use flotilla_types::{DatabaseSet, Key, NodeId};
use futures_util::future::LocalBoxFuture;
use std::io;
use std::rc::Rc;

pub trait Backend: Users + 'static {
    /// The current step of a starting node; `None` once it has started. Until then, the server
    /// answers only probes.
    fn starting(&self) -> Option<String>;

    /// The way for all requests. The node must have started.
    fn gateway(&self) -> Rc<dyn Gateway>;

    /// Whether a rotation has replaced the token. It may still work.
    fn is_old_token(&self, _token: TokenHash) -> bool {
        false
    }

    /// The member whose public key has this hash.
    fn member_of(&self, key: TokenHash) -> Option<NodeId>;

    /// Whether nodes may join with this token.
    ///
    /// # Errors
    /// If it has expired or is spent, or the time is not known yet.
    fn is_join_token(&self, token: TokenHash) -> Result<bool, Problem>;

    /// How many more nodes a join token admits, if it has a limit.
    fn nodes_left_for(&self, _token: TokenHash) -> Option<u32> {
        None
    }

    /// A join token that the cluster does not accept yet. A new cluster needs a moment for it.
    ///
    /// # Errors
    /// If there are no random numbers.
    fn new_join_token(&self) -> LocalBoxFuture<'_, io::Result<Token>>;

    /// The join tokens, as JSON.
    fn join_tokens(&self) -> Bytes;

    /// The certificates of the cluster's authorities, as PEM; `None` if there are none yet.
    fn authorities(&self) -> Option<String>;

    /// A certificate authority that the cluster does not have yet.
    ///
    /// # Errors
    /// If there are no random numbers.
    fn new_authority(&self) -> Result<Authority, String>;

    /// Those of the databases that have keys or a limit.
    fn databases(&self, visible: DatabaseSet) -> Vec<DatabaseStatus>;

    /// The indexes of these databases, in the shards that this node leads.
    fn indexes(&self, visible: DatabaseSet) -> IndexReport;

    /// Why a put of the key would fail now, if this is known without its value. Clients with
    /// `Expect: 100-continue` then do not send the value.
    fn refusal_of_put(&self, key: &Key) -> Option<Failure>;

    /// Connects to the addresses of a joining node. Members may have new addresses, which are not
    /// checked.
    ///
    /// # Errors
    /// With the reason if a connection fails.
    fn reach(&self, join: JoinRequest) -> LocalBoxFuture<'_, Result<(), String>>;

    /// The node's name.
    fn name(&self) -> String;

    /// The status document from this node's own data.
    fn cluster_view(&self) -> Bytes;

    /// The replicas of a key, from this node's own data.
    fn locate(&self, key: &Key) -> Location;

    /// Whether the node can serve requests (`/readyz`).
    ///
    /// # Errors
    /// With the reason if it cannot.
    fn ready(&self) -> Result<(), String>;

    /// Sets what the cluster's status says about the requests to this node.
    fn set_figures(&self, figures: Figures);

    /// The metrics of the node, as text. The server adds its own.
    fn metrics(&self) -> LocalBoxFuture<'_, String>;
}
