//! Sends the clients away before the node is removed, while its peers still answer it (decision
//! 103). Unlike a stop, this can be undone, because the operator can still cancel the removal.

use flotilla_listener::accept::AcceptLoop;
use flotilla_listener::clients::Clients;
use flotilla_runtime::handle::NodeHandle;
use std::time::Duration;
use tokio::sync::watch;

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The HTTP port and the Redis port. A Sentinel owes no results, so its port stays open.
#[derive(Clone)]
pub(super) struct ClientPorts {
    is_open: watch::Sender<bool>,
    clients: Vec<Clients>,
}

impl ClientPorts {
    pub(super) fn new() -> ClientPorts {
        ClientPorts { is_open: watch::Sender::new(true), clients: Vec::new() }
    }

    pub(super) fn add(&mut self, accept: &mut AcceptLoop) {
        accept.listen_while(self.is_open.subscribe());
        self.clients.push(accept.clients());
    }

    /// Keeps the ports closed while the node awaits its removal, and notifies the node when the
    /// last connection has ended. It runs until it is dropped.
    pub(super) async fn close_before_removal(self, node: NodeHandle) {
        loop {
            let was_open = *self.is_open.borrow();
            let is_open = !node.awaits_removal();
            if is_open != was_open {
                self.is_open.send_replace(is_open);
                if is_open {
                    tracing::info!("the removal is cancelled: accepting clients again");
                } else {
                    tracing::info!("about to be removed: refusing clients and finishing requests");
                }
            }
            // A port that closes only now can still admit a connection.
            let may_admit = is_open || was_open;
            node.set_has_clients(may_admit || !self.clients.iter().all(Clients::is_empty));
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }
}
