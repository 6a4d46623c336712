//! `flotilla cluster avoid-slow-nodes`: switches verdicts on or off.

use crate::commands::{CommandError, Target, print_line};
use clap::Args;
use flotilla_client::{Method, Request};

#[derive(Args, Debug)]
pub(super) struct AvoidSlowNodesArgs {
    /// A new cluster has `on`. Without a value, the command shows the setting.
    #[arg(value_parser = ["on", "off"])]
    setting: Option<String>,
    #[command(flatten)]
    target: Target,
}

impl AvoidSlowNodesArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let is_on = match self.setting {
            Some(setting) => {
                let is_on = setting == "on";
                let path = format!("/v1/cluster/avoid-slow-nodes?on={is_on}");
                self.target.send_with_retries(&Request::new(Method::POST, path)).await?;
                is_on
            }
            None => self.target.cluster_status().await?.avoid_slow_nodes,
        };
        print_line(if is_on {
            "on: leaders and Sentinel clients leave sick and distant nodes"
        } else {
            "off: sick and distant nodes lead shards like all others"
        })
    }
}
