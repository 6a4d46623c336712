//! `flotilla incr`: adds to an integer value and prints the sum.

use super::{CommandError, Database, Target, key_path, print, print_line};
use anyhow::Context;
use clap::Args;
use flotilla_client::{Method, Request};
use std::ffi::OsString;
use std::process::ExitCode;

#[derive(Args, Debug)]
pub(crate) struct IncrArgs {
    /// The key.
    key: OsString,
    /// The number to add. A missing key counts as 0.
    #[arg(long, value_name = "N", default_value_t = 1, allow_negative_numbers = true)]
    by: i64,
    /// Add only if the key has this version.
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

impl IncrArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        let path = key_path("/v1/kv", &self.key)?;
        let mut request = Request::new(Method::POST, format!("{path}/incr?by={}", self.by));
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
            print_line(
                &result["value"].as_i64().context("the response has no value")?.to_string(),
            )?;
        }
        Ok(ExitCode::SUCCESS)
    }
}
