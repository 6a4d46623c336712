//! What the clients beside the transfers share: the nodes that they may use, and their errors.

use super::outages::FailedCommand;
use crate::redis_client::{Credentials, RedisClient};
use flotilla_local_cluster::follower::now_ms;
use std::cell::RefCell;
use std::net::SocketAddr;

/// A command with one of these errors has had no effect.
pub(super) const REFUSALS: [&str; 3] = ["CLUSTERDOWN", "TRYAGAIN", "LOADING"];

#[derive(Default)]
pub(super) struct Clients {
    pub(super) addresses: RefCell<Vec<SocketAddr>>,
    pub(super) errors: RefCell<Vec<FailedCommand>>,
}

impl Clients {
    /// Each turn has the next node.
    pub(super) fn client(
        &self,
        turn: u64,
        credentials: Option<&Credentials>,
    ) -> (SocketAddr, RedisClient) {
        let addresses = self.addresses.borrow();
        let node = addresses[turn as usize % addresses.len()];
        (node, RedisClient::new(node).with_credentials(credentials.cloned()))
    }

    pub(super) fn note_error(&self, node: SocketAddr, sent_ms: u64, error: &anyhow::Error) {
        let failed = FailedCommand { node, time_ms: sent_ms..now_ms(), error: error.to_string() };
        self.errors.borrow_mut().push(failed);
    }
}
