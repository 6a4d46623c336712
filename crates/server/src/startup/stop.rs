//! Stops a node without failing its clients: it transfers its leaderships, and answers the requests
//! in flight.

use super::listeners::Listeners;
use flotilla_runtime::Runtime;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Time for a stopping node to transfer its leaderships and answer the requests in flight.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(5);
/// The part of it in which requests and membership changes can finish before leaderships are
/// transferred.
const SERVE_TIME_MAX: Duration = Duration::from_secs(2);
/// Time after the transfers in which votes still reach the disk and the other nodes.
const LAST_MESSAGES_TIME: Duration = Duration::from_millis(100);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Ends the loop when the node has drained, or when the time for that is over.
pub(super) async fn drain_and_stop(runtime: &Runtime, listeners: &mut Listeners) {
    tracing::info!("stopping: transferring leaders and finishing requests");
    let node = runtime.handle();
    listeners.withdraw(node).await;
    let began = Instant::now();
    listeners.close();
    // A command in flight may need further requests, which the node refuses after the next step.
    // Some clients, such as Celery's workers, exit on that error. And a group in a joint
    // configuration may need this node's vote to leave it, or it could not elect a leader.
    let is_idle = || listeners.have_ended() && !node.is_changing_members();
    wait_until(began + SERVE_TIME_MAX, is_idle).await;
    runtime.begin_shutdown();
    sleep(DRAIN_POLL_INTERVAL).await;
    let has_drained =
        || listeners.have_ended() && node.admission().requests() == 0 && node.has_handed_over();
    wait_until(began + DRAIN_TIME_MAX, has_drained).await;
    sleep(LAST_MESSAGES_TIME).await;
    runtime.stop();
}

async fn wait_until(deadline: Instant, mut is_done: impl FnMut() -> bool) {
    while Instant::now() < deadline && !is_done() {
        sleep(DRAIN_POLL_INTERVAL).await;
    }
}
