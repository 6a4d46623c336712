//! `flotilla get`: prints the bytes of a value.

use super::{CommandError, Target, key_path, print};
use anyhow::{Context, anyhow};
use clap::Args;
use flotilla::output::warn;
use flotilla_api::http::{Item, TIMEOUT_MAX, WAIT_MAX, parse_duration, write_item};
use flotilla_api::{EXPIRES_HEADER, ErrorCode};
use flotilla_client::{Method, Request};
use flotilla_types::{Key, Timestamp, Version};
use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;
use std::time::Duration;

#[derive(Args, Debug)]
pub(crate) struct GetArgs {
    /// The key.
    key: OsString,
    /// Read from any replica, which may be behind.
    #[arg(long)]
    stale: bool,
    /// Wait up to this long (at most 10m) until the key exists, or has changed (see --since).
    #[arg(long, value_name = "TIME", value_parser = parse_wait, conflicts_with = "stale")]
    wait: Option<Duration>,
    /// With --wait: wait until the version differs from this one (see --json). Exits with 1 if it
    /// does not, and 3 if the key is gone.
    #[arg(long, value_name = "VERSION", requires = "wait")]
    since: Option<u64>,
    /// Print a JSON object with key, value, version and expires_at_ms (key_b64 and value_b64 if not
    /// UTF-8).
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

fn parse_wait(text: &str) -> Result<Duration, String> {
    Some(parse_duration(text)?)
        .filter(|wait| !wait.is_zero() && *wait <= WAIT_MAX)
        .ok_or_else(|| "must be from 1ms to 10m".to_owned())
}

impl GetArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        let query = match self.wait {
            Some(wait) => format!(
                "?wait={}ms&timeout={}ms",
                wait.as_millis(),
                self.target.timeout.min(TIMEOUT_MAX).as_millis() / 2
            ),
            None => if self.stale { "?consistency=stale" } else { "" }.to_owned(),
        };
        let mut request = Request::new(Method::GET, key_path("/v1/kv", &self.key)? + &query);
        if let Some(version) = self.since {
            request = request.header("if-none-match", format!("\"{version}\""));
        }
        // The first endpoint gets half of the time.
        let timeout = self.target.timeout + 2 * self.wait.unwrap_or_default();
        let response = self.target.client().with_timeout(timeout).send(&request).await?;
        if response.status == 304 {
            return Err(anyhow!("the key has not changed").into());
        }
        if response.problem().is_some_and(|problem| problem.code == ErrorCode::KeyAbsent.as_str()) {
            warn("no such key");
            return Ok(ExitCode::from(ErrorCode::KeyAbsent.exit_code()));
        }
        let response = response.into_success()?;
        let mut text = response.body.to_vec();
        if self.json {
            let version = Version(response.version().context("the response has no version")?);
            let expires_at =
                response.header(EXPIRES_HEADER).and_then(|ms| ms.parse().ok()).map(Timestamp);
            let key = Key::new(self.key.into_vec())?;
            text.clear();
            write_item(
                &mut text,
                &Item { key: &key, version, value: Some(&response.body), expires_at },
            );
        }
        if self.json || (std::io::stdout().is_terminal() && !text.ends_with(b"\n")) {
            text.push(b'\n');
        }
        print(&text)?;
        Ok(ExitCode::SUCCESS)
    }
}
