//! `flotilla cluster rebalance`: pauses, resumes and limits rebalancing.

use super::task::TaskArgs;
use crate::commands::{CommandError, print_json, print_line};
use anyhow::Context;
use clap::Subcommand;
use flotilla_api::http::{MOVE_RATE_MIN, parse_move_rate};
use flotilla_client::Method;
use flotilla_console::output::warn;
use flotilla_protocol::admin::RebalancingTask;
use flotilla_types::ByteSize;

#[derive(Debug, Subcommand)]
pub(super) enum RebalanceCommand {
    /// Stop rebalancing, and automatic splits and merges. Missing replicas are still replaced.
    Pause(TaskArgs),
    /// Start rebalancing again.
    Resume(TaskArgs),
    /// Limit how fast each node sends replicas to other nodes.
    #[command(after_help = "Example: flotilla cluster rebalance limit 64MiB")]
    Limit {
        /// Bytes per second, such as 64MiB or 1048576; 0 means no limit.
        #[arg(value_parser = parse_move_rate)]
        rate: ByteSize,
        #[command(flatten)]
        task: TaskArgs,
    },
    /// Show whether rebalancing is paused or limited.
    Status(TaskArgs),
}

impl RebalanceCommand {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let (task, parameters) = match self {
            RebalanceCommand::Pause(task) => (task, "paused=true".to_owned()),
            RebalanceCommand::Resume(task) => (task, "paused=false".to_owned()),
            RebalanceCommand::Limit { rate, task } => {
                if rate != ByteSize(0) && rate < MOVE_RATE_MIN {
                    warn(format!(
                        "{rate}/s is below {MOVE_RATE_MIN}/s, so replacing a lost node may take \
                         days; a number without a unit means bytes"
                    ));
                }
                (task, format!("bytes_per_second={}B", rate.0))
            }
            RebalanceCommand::Status(task) => (task, String::new()),
        };
        let response =
            task.repeat(Method::POST, "/v1/cluster/rebalance", &parameters, |_| ()).await?;
        if task.json {
            return print_json(&response.body);
        }
        let RebalancingTask { paused, bytes_per_second } =
            serde_json::from_slice(&response.body).context("invalid response")?;
        let state = if paused { "paused" } else { "on" };
        let rate = match bytes_per_second {
            0 => "without a limit".to_owned(),
            rate => format!("at up to {}/s", ByteSize(rate)),
        };
        print_line(&format!("rebalancing is {state}; each node sends replicas {rate}"))
    }
}
