//! `flotilla cluster prefer-leaders`: chooses the nodes or zones that lead the shards.

use crate::commands::{CommandError, Target, print_line};
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use flotilla_api::http::encode_segment;
use flotilla_api::printable::escape_controls;
use flotilla_client::{Method, Request};
use flotilla_protocol::status::ClusterStatus;

#[derive(Args, Debug)]
pub(super) struct PreferLeadersArgs {
    /// Nodes or zones. The first one with a healthy voter of a shard leads it. Without a name, the
    /// command shows the setting.
    #[arg(value_name = "NAME", value_delimiter = ',')]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    names: Vec<String>,
    /// Spread the leaders over all nodes again.
    #[arg(long, conflicts_with = "names")]
    none: bool,
    #[command(flatten)]
    target: Target,
}

impl PreferLeadersArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let line = if self.names.is_empty() && !self.none {
            let status = self.target.cluster_status().await?;
            summary(&status).or_else(|| compact_line(&status))
        } else {
            let names = encode_segment(self.names.join(",").as_bytes());
            let path = format!("/v1/cluster/prefer-leaders?names={names}");
            self.target.send_with_retries(&Request::new(Method::POST, path)).await?;
            match describe(&self.names) {
                None => self.target.cluster_status().await.ok().as_ref().and_then(compact_line),
                line => line,
            }
        };
        print_line(&escape_controls(line.as_deref().unwrap_or("leaders are spread over all nodes")))
    }
}

fn compact_line(status: &ClusterStatus) -> Option<String> {
    status
        .compact
        .then(|| "the cluster is compact, and chooses one node for all leaders".to_owned())
}

fn describe(names: &[String]) -> Option<String> {
    (!names.is_empty()).then(|| format!("leaders prefer {}", names.join(", then ")))
}

/// The setting and its effect, if the cluster has one.
pub(crate) fn summary(status: &ClusterStatus) -> Option<String> {
    let setting = describe(&status.prefer_leaders)?;
    let first = &status.prefer_leaders[0];
    let leaders = status.shards.iter().filter_map(|shard| shard.leader.as_ref());
    let led = leaders.filter(|node| status.leader_rank(node) == Some(0)).count();
    Some(format!("{setting}; {first} leads {led} of {} shards", status.shards.len()))
}
