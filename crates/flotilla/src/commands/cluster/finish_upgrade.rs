//! `flotilla cluster finish-upgrade`: gives up the earlier release.

use crate::commands::{CommandError, Target, print_line};
use clap::Args;
use flotilla_client::{Method, Request};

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
        let response = self.target.send(&Request::new(Method::POST, path)).await?;
        print_line(match (self.hold, response.status) {
            (true, _) => {
                "nodes can return to the earlier release until you run `flotilla cluster \
                 finish-upgrade`"
            }
            (false, 202) => {
                "the upgrade ends as soon as all nodes have confirmed it: see `flotilla cluster \
                 status`"
            }
            (false, _) => {
                "no upgrade is in progress: all nodes use the formats of the present release"
            }
        })
    }
}
