//! `flotilla del`: deletes a key and prints whether it existed.

use super::{CommandError, Database, Target, key_path, print, print_line};
use anyhow::Context;
use clap::Args;
use flotilla_client::{Method, Request};
use std::ffi::OsString;
use std::process::ExitCode;

#[derive(Args, Debug)]
pub(crate) struct DelArgs {
    /// The key.
    key: OsString,
    /// Delete only if the key has this version.
    #[arg(long, value_name = "VERSION")]
    if_version: Option<u64>,
    /// Print the response as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    database: Database,
    #[command(flatten)]
    target: Target,
}

impl DelArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        let mut request = Request::new(Method::DELETE, key_path("/v1/kv", &self.key)?);
        if let Some(version) = self.if_version {
            request = request.header("if-match", format!("\"{version}\""));
        }
        let request = request.in_database(self.database.space());
        let response = self.target.send(&request).await?;
        if self.json {
            print(&response.body)?;
        } else {
            let result: serde_json::Value =
                serde_json::from_slice(&response.body).context("invalid response")?;
            print_line(if result["deleted"] == true { "deleted" } else { "no such key" })?;
        }
        Ok(ExitCode::SUCCESS)
    }
}
