//! `flotilla cluster finish-upgrade`: gives up the earlier release.

use crate::commands::{CommandError, Target, print_line};
use clap::Args;
use flotilla_client::{Method, Request};
use std::time::Duration;
use tokio::time::{sleep, timeout};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Args, Debug)]
pub(super) struct FinishUpgradeArgs {
    /// Keep the earlier release usable until you run the command again without this flag.
    #[arg(long)]
    hold: bool,
    #[command(flatten)]
    target: Target,
}

impl FinishUpgradeArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let path = format!("/v1/cluster/upgrade?hold={}", self.hold);
        let request = Request::new(Method::POST, path);
        let response = self.target.send_with_retries(&request).await?;
        print_line(match (self.hold, response.status) {
            (true, _) => {
                "nodes can return to the earlier release until you run `flotilla cluster \
                 finish-upgrade`"
            }
            (false, 202) if self.ends_in_time(&request).await => "the upgrade has ended",
            (false, 202) => {
                "the upgrade ends as soon as all nodes have confirmed it: see `flotilla cluster \
                 status`"
            }
            (false, _) => {
                "no upgrade is in progress: all nodes use the formats of the present release"
            }
        })
    }

    /// Waits for up to `--timeout`, so that the user's next command can use the new formats. The
    /// cluster has accepted `request`, so a failed repetition is no error.
    async fn ends_in_time(&self, request: &Request) -> bool {
        let end = async {
            while !self.target.send(request).await.is_ok_and(|response| response.status == 200) {
                sleep(POLL_INTERVAL).await;
            }
        };
        timeout(self.target.timeout, end).await.is_ok()
    }
}
