//! `flotilla cluster locate`: shows where a key is stored.

use super::ShowArgs;
use crate::commands::{CommandError, key_path, print_json, print_line};
use anyhow::Context;
use clap::Args;
use flotilla_protocol::status::Location;
use std::ffi::OsString;

#[derive(Args, Debug)]
pub(super) struct LocateArgs {
    /// The key.
    key: OsString,
    #[command(flatten)]
    show: ShowArgs,
}

impl LocateArgs {
    pub(super) async fn run(self) -> Result<(), CommandError> {
        let body = self.show.target.client().get(&key_path("/v1/locate", &self.key)?).await?;
        if self.show.json {
            return print_json(&body);
        }
        let Location { slot, shard, leader, replicas } =
            serde_json::from_slice(&body).context("invalid response")?;
        let leader = leader.unwrap_or_else(|| "unknown".to_owned());
        print_line(&format!(
            "slot {slot}, shard {shard}, leader {leader}, replicas on {}",
            replicas.join(", ")
        ))
    }
}
