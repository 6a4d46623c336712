//! Waits until clients and commands on this machine can use HTTPS.

use flotilla_network::tls::Certificate;
use flotilla_runtime::handle::NodeHandle;
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// After this time the start counts as complete, so that a failure does not block systemd.
const WAIT_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// `has_authorities` belongs to the file for local commands, if there is one.
///
/// It never waits for other nodes: after an outage, they may be started one by one.
pub(crate) async fn wait(
    handle: &NodeHandle,
    certificate: Certificate,
    has_authorities: Option<Rc<Cell<bool>>>,
) {
    let deadline = Instant::now() + WAIT_MAX;
    while Instant::now() < deadline {
        let has_certificate = certificate.remaining().is_some();
        let commands_work = has_authorities.as_deref().is_none_or(Cell::get);
        let needs_quorum = handle.read_control(|control| {
            control.authorities.is_empty() && control.members().count() > 1
        });
        if (has_certificate && commands_work) || needs_quorum {
            return;
        }
        sleep(POLL_INTERVAL).await;
    }
    tracing::warn!("HTTPS does not work yet: this node has not issued its certificate");
}
