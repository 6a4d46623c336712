//! Connects the HTTP server of one thread with the node, also while the node starts.

use crate::{Backend, join_tokens_json};
use bytes::Bytes;
use flotilla_api::{ErrorCode, Problem, Token};
use flotilla_config::loopback::LoopbackConflict;
use flotilla_control::{NodeRecord, Refusal, User};
use flotilla_gateway::Gateway;
use flotilla_host::process::resident_bytes;
use flotilla_host::progress::{STARTING, StartProgress};
use flotilla_host::random::random_bytes;
use flotilla_listener::Users;
use flotilla_network::tls;
use flotilla_protocol::access::{Authority, Rights, TokenHash};
use flotilla_protocol::databases::DatabaseStatus;
use flotilla_protocol::request::{Failure, JoinRequest};
use flotilla_protocol::status::{Figures, IndexReport, Location};
use flotilla_runtime::handle::NodeHandle;
use flotilla_types::{DatabaseSet, Key, NodeId, Timestamp};
use futures_util::future::LocalBoxFuture;
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

const AUTHORITY_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Answers only probes until the node has started.
pub struct NodeBackend {
    node: OnceCell<Rc<NodeHandle>>,
    progress: StartProgress,
}

impl NodeBackend {
    pub fn new(progress: StartProgress) -> NodeBackend {
        NodeBackend { node: OnceCell::new(), progress }
    }

    /// Serves requests from now on.
    pub fn set_started(&self, node: NodeHandle) {
        assert!(self.node.set(Rc::new(node)).is_ok(), "a node starts once");
    }

    fn node(&self) -> &Rc<NodeHandle> {
        self.node.get().expect("the HTTP server calls `starting` first")
    }
}

impl Users for NodeBackend {
    fn user_of(&self, token: TokenHash) -> Option<(String, Rights)> {
        // Metrics are also served while the node starts.
        self.node.get()?.user_of(token)
    }

    fn epoch(&self) -> u64 {
        self.node.get().map_or(0, |node| node.epoch())
    }

    fn users(&self) -> Arc<BTreeMap<String, User>> {
        self.node.get().map(|node| node.users()).unwrap_or_default()
    }

    fn may_lack_users(&self) -> bool {
        self.node.get().is_none_or(|node| node.may_lack_users())
    }
}

impl Backend for NodeBackend {
    fn starting(&self) -> Option<String> {
        if self.node.get().is_some() {
            return None;
        }
        // An error of another node may quote this text.
        let step = self.progress.step();
        let step = step
            .split_once(STARTING)
            .map_or(step.as_str(), |(first, _)| first.trim_end_matches(": "));
        Some(format!("{STARTING}: {step}"))
    }

    fn gateway(&self) -> Rc<dyn Gateway> {
        self.node().clone()
    }

    fn is_old_token(&self, token: TokenHash) -> bool {
        self.node.get().is_some_and(|node| node.is_old_token(token))
    }

    fn member_of(&self, key: TokenHash) -> Option<NodeId> {
        let has_key = |record: &NodeRecord| {
            tls::hash_of_node_key(&record.profile.security.public_key) == Some(key)
        };
        self.node.get()?.read_control(|control| {
            control.members().find(|(_, record)| has_key(record)).map(|(id, _)| id)
        })
    }

    fn is_join_token(&self, token: TokenHash) -> Result<bool, Problem> {
        let Some(node) = self.node.get() else { return Ok(false) };
        if self.nodes_left_for(token) == Some(0) {
            return Err(Problem::new(ErrorCode::Unauthorized, Refusal::JoinTokenSpent.to_string()));
        }
        // The time comes first: the node may learn it between the two calls.
        let time = node.cluster_time();
        match (node.accepts_join_token(token), time) {
            (Some(false), Timestamp(0)) => Err(Problem::new(
                ErrorCode::NotReady,
                "this node does not know the time yet: try again shortly",
            )),
            (Some(false), _) => Err(Problem::new(
                ErrorCode::Unauthorized,
                "the join token has expired: create one with `flotilla cluster join-token`",
            )),
            (accepts, _) => Ok(accepts.is_some()),
        }
    }

    fn nodes_left_for(&self, token: TokenHash) -> Option<u32> {
        self.node.get()?.read_control(|control| control.nodes_left_for(token))
    }

    fn new_join_token(&self) -> LocalBoxFuture<'_, io::Result<Token>> {
        Box::pin(async move { new_join_token(self.node()).await })
    }

    fn join_tokens(&self) -> Bytes {
        self.node().read_control(join_tokens_json)
    }

    fn authorities(&self) -> Option<String> {
        let authorities = self.node.get()?.read_control(|control| control.authorities.clone());
        (!authorities.is_empty()).then(|| tls::to_pem(&authorities))
    }

    fn new_authority(&self) -> Result<Authority, String> {
        tls::new_authority(self.node().read_control(|control| control.cluster))
            .map_err(|error| error.to_string())
    }

    fn databases(&self, visible: DatabaseSet) -> Vec<DatabaseStatus> {
        self.node().databases(visible)
    }

    fn indexes(&self, visible: DatabaseSet) -> IndexReport {
        self.node().indexes(visible)
    }

    fn refusal_of_put(&self, key: &Key) -> Option<Failure> {
        self.node().refusal_of_put(key)
    }

    fn reach(&self, join: JoinRequest) -> LocalBoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let is_member =
                self.node().read_control(|control| control.nodes.contains_key(&join.id));
            // All nodes may have new addresses at once. Without TLS, there is nothing to verify.
            if is_member && join.profile.security.accepts_plain {
                return Ok(());
            }
            let joiner = &join.profile;
            let conflict = self.node().read_control(|control| {
                let others = control
                    .members()
                    .map(|(_, record)| &record.profile)
                    .filter(|other| other.name != joiner.name);
                LoopbackConflict::find(joiner, others).map(|conflict| conflict.to_string())
            });
            if let Some(conflict) = conflict {
                return Err(conflict);
            }
            let found = self.node().reach(join.id, joiner.clone()).await;
            found.map_err(|found| {
                format!(
                    "{} cannot reach {} at {found}; use an address that all other nodes can reach",
                    Backend::name(self),
                    joiner.name
                )
            })
        })
    }

    fn name(&self) -> String {
        self.node().name()
    }

    fn cluster_view(&self) -> Bytes {
        self.node().cluster_status().to_json()
    }

    fn locate(&self, key: &Key) -> Location {
        self.node().locate(key)
    }

    fn ready(&self) -> Result<(), String> {
        if self.node().is_ready() {
            return Ok(());
        }
        Err("this node does not know the leaders of its shards, or its replicas are catching up: \
             it has just started, is shutting down, or is cut off"
            .to_owned())
    }

    fn set_figures(&self, figures: Figures) {
        let Some(node) = self.node.get() else { return };
        let memory_bytes = resident_bytes().unwrap_or_default();
        let figures =
            Figures { version: env!("CARGO_PKG_VERSION").to_owned(), memory_bytes, ..figures };
        node.set_figures(figures);
    }

    fn metrics(&self) -> LocalBoxFuture<'_, String> {
        Box::pin(async move {
            match self.node.get() {
                Some(node) => node.metrics().await,
                None => String::new(),
            }
        })
    }
}

/// A join token that the cluster does not accept yet. A new cluster needs a moment to create its
/// authority.
pub async fn new_join_token(handle: &NodeHandle) -> io::Result<Token> {
    loop {
        let authority = handle.read_control(|control| control.authorities.first().cloned());
        if let Some(authority) = authority {
            return Ok(Token::for_join(&authority.certificate, handle.epoch(), random_bytes()?));
        }
        tokio::time::sleep(AUTHORITY_POLL_INTERVAL).await;
    }
}
