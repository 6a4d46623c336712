//! `flotilla cluster pre-stop`: the `preStop` hook of a pod. Kubernetes stops the node when this
//! command ends, with any exit code. So errors must not end it early. See decision 83.

mod decision;
mod hooks;
#[cfg(test)]
mod tests;

use crate::commands::{CommandError, Target, print_line};
use clap::Args;
use decision::TerminatingPeers;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// This many checks in a row must allow the stop, because the status shows a failure with a delay.
const CONFIRMATIONS: u32 = 4;
/// The kubelet keeps the output in memory.
const REFUSALS_PER_MESSAGE: u32 = 5;

#[derive(Args, Debug)]
pub(super) struct PreStopArgs {
    /// Name of the node in this pod.
    #[arg(long, value_name = "NAME", env = "FLOTILLA_NAME")]
    name: String,
    /// End the wait in this pod, even if shards then lose their majority.
    #[arg(long)]
    release: bool,
    #[command(flatten)]
    target: Target,
}

impl PreStopArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        if self.release {
            hooks::release().await?;
        } else {
            tokio::select! {
                () = self.wait_while_needed() => {}
                () = hooks::wait_for_release() => {}
                never = hooks::announce() => match never {},
            }
        }
        print_line(&format!("{} can stop", self.name))
    }

    async fn wait_while_needed(&self) {
        let mut confirmations = 0;
        let mut refusals = 0_u32;
        let mut peers = TerminatingPeers::default();
        loop {
            if self.is_needed(&mut peers).await {
                confirmations = 0;
                refusals += 1;
                if refusals.is_multiple_of(REFUSALS_PER_MESSAGE) {
                    let _ = print_line(&format!("the cluster still needs {}", self.name));
                }
            } else {
                confirmations += 1;
                if confirmations == CONFIRMATIONS {
                    return;
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    async fn is_needed(&self, peers: &mut TerminatingPeers) -> bool {
        // A node that hangs or cannot start must get its new settings.
        let Ok(status) = self.target.cluster_status().await else { return false };
        peers.forget_stopped(&status, Instant::now());
        for node in decision::running_peers(&status, &self.name) {
            if hooks::is_terminating(node).await {
                peers.insert(&node.name, Instant::now());
            }
        }
        decision::is_needed(&status, &self.name, &peers.names())
    }
}
