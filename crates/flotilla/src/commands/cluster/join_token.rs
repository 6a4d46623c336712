//! `flotilla cluster join-token`: lets new nodes join.

use crate::commands::{CommandError, Target, print, print_line};
use anyhow::Context;
use clap::Args;
use flotilla_client::{Method, Request};
use serde_json::Value;
use std::io::IsTerminal;

#[derive(Args, Debug)]
pub(super) struct JoinTokenArgs {
    /// How long new nodes can use it, such as 7d, or never.
    #[arg(long, value_name = "TIME", default_value = "24h")]
    expires: String,
    /// Revoke all earlier join tokens.
    #[arg(long)]
    rotate: bool,
    /// List the join tokens, without their secrets.
    #[arg(long, conflicts_with_all = ["expires", "rotate"])]
    list: bool,
    #[command(flatten)]
    target: Target,
}

impl JoinTokenArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        const PATH: &str = "/v1/cluster/join-tokens";
        if self.list {
            return print(&self.target.client().get(PATH).await?);
        }
        let request = Request::new(
            Method::POST,
            format!("{PATH}?expires={}&rotate={}", self.expires, self.rotate),
        );
        let response: Value = serde_json::from_slice(&self.target.send(&request).await?.body)
            .context("invalid response")?;
        let token = response["token"].as_str().context("the response has no token")?;
        if !std::io::stdout().is_terminal() {
            return print_line(token);
        }
        let status = self.target.cluster_status().await?;
        let urls =
            status.members().filter_map(|node| Some(format!("https://{}", node.http.as_ref()?)));
        print_line(&format!(
            "flotilla serve --join {} --join-token {token}",
            urls.take(3).collect::<Vec<_>>().join(",")
        ))
    }
}
