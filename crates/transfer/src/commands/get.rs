//! `flotilla get`: prints the bytes of a value, or the items of a collection.

use crate::collection::{KeyReader, Page, collection_type_of, item_of, write_whole};
use anyhow::anyhow;
use clap::Args;
use flotilla_api::ErrorCode;
use flotilla_api::http::{TIMEOUT_MAX, WAIT_MAX, parse_duration, write_item_with};
use flotilla_api::printable::escape_json;
use flotilla_client::{Method, Request, Response, Retry, is_temporary};
use flotilla_console::output::{escape_value, print, print_json, warn};
use flotilla_console::{CommandError, Database, Target, block_on, key_path};
use flotilla_types::Key;
use indicatif::{ProgressBar, ProgressFinish};
use std::ffi::OsString;
use std::io::{ErrorKind, IsTerminal, Write};
use std::os::unix::ffi::OsStringExt;
use std::process::ExitCode;
use std::time::Duration;

#[derive(Args, Debug)]
pub struct GetArgs {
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
    /// UTF-8). A collection has type, length and items; without --json, each item is one line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    database: Database,
    #[command(flatten)]
    target: Target,
}

fn parse_wait(text: &str) -> Result<Duration, String> {
    Some(parse_duration(text)?)
        .filter(|wait| !wait.is_zero() && *wait <= WAIT_MAX)
        .ok_or_else(|| "must be from 1ms to 10m".to_owned())
}

impl GetArgs {
    pub fn run(self) -> Result<ExitCode, CommandError> {
        block_on(self.execute())
    }

    async fn execute(self) -> Result<ExitCode, CommandError> {
        let response = match self.wait {
            Some(wait) => self.wait_for_change(wait).await?,
            None => {
                let request = self.request(if self.stale { "?consistency=stale" } else { "" })?;
                let retry = Retry::first_request(self.target.timeout);
                retry.send(&self.target.client(), &request).await?
            }
        };
        if response.status == 304 {
            return Err(anyhow!("the key has not changed").into());
        }
        if response.problem().is_some_and(|problem| problem.code == ErrorCode::KeyAbsent.as_str()) {
            warn("no such key");
            return Ok(ExitCode::from(ErrorCode::KeyAbsent.exit_code()));
        }
        let response = response.into_success()?;
        let key = Key::in_space(self.database.space(), self.key.clone().into_vec())?;
        if let Some(value_type) = collection_type_of(&response) {
            self.print_collection(&key, value_type.name(), response).await?;
            return Ok(ExitCode::SUCCESS);
        }
        if self.json {
            let mut text = Vec::new();
            write_whole(&mut text, item_of(&key, &response)?, &response);
            print_json(&text)?;
        } else if std::io::stdout().is_terminal() {
            let value = response.body.trim_suffix(b"\n");
            print((escape_value(value) + "\n").as_bytes())?;
        } else {
            print(&response.body)?;
        }
        Ok(ExitCode::SUCCESS)
    }

    fn request(&self, query: &str) -> Result<Request, CommandError> {
        let mut request = Request::new(Method::GET, key_path("/v1/kv", &self.key)? + query);
        if let Some(version) = self.since {
            request = request.header("if-none-match", format!("\"{version}\""));
        }
        Ok(request.in_database(self.database.space()))
    }

    /// Each attempt waits only for the rest of the time.
    async fn wait_for_change(&self, wait: Duration) -> Result<Response, CommandError> {
        let timeout_ms = self.target.timeout.min(TIMEOUT_MAX).as_millis() / 2;
        let mut retry = Retry::new(wait);
        loop {
            let wait = retry.time_left();
            let wait_ms = wait.as_micros().div_ceil(1_000).max(1);
            let request = self.request(&format!("?wait={wait_ms}ms&timeout={timeout_ms}ms"))?;
            // The first endpoint gets half of the time.
            let client = self.target.client().with_timeout(self.target.timeout + 2 * wait);
            let response = client.send(&request).await?;
            if !is_temporary(response.status) || !retry.pause().await {
                return Ok(response);
            }
        }
    }

    /// Prints each page when it arrives, because the whole may not fit into memory.
    async fn print_collection(
        &self,
        key: &Key,
        type_name: &str,
        mut response: Response,
    ) -> Result<(), CommandError> {
        let client = &self.target.client();
        let reader = KeyReader { client, key, limit: None, retry_for: self.target.timeout };
        let length = Page::of(&response)?.length;
        let mut text = Vec::new();
        let mut end = Vec::new();
        if self.json {
            let mut items_at = 0;
            write_item_with(&mut text, &item_of(key, &response)?, |out| {
                out.extend(
                    format!("\"type\":\"{type_name}\",\"length\":{length},\"items\":[").bytes(),
                );
                items_at = out.len();
                out.push(b']');
            });
            end = text.split_off(items_at);
        }
        let mut stdout = std::io::stdout();
        let bar =
            if stdout.is_terminal() { ProgressBar::hidden() } else { ProgressBar::new(length) };
        let bar = bar.with_finish(ProgressFinish::AndClear);
        let mut separator = "";
        while response.is_success() {
            let page = Page::of(&response)?;
            for item in &page.items {
                text.extend_from_slice(separator.as_bytes());
                text.extend_from_slice(item.get().as_bytes());
                separator = if self.json { "," } else { "\n" };
            }
            let Some(cursor) = page.cursor else {
                return print_json(&[text, end].concat());
            };
            match stdout.write_all(&escape_json(&std::mem::take(&mut text))) {
                Err(error) if error.kind() == ErrorKind::BrokenPipe => return Ok(()),
                written => written?,
            }
            bar.inc(page.items.len() as u64);
            response = reader.get(&cursor).await?;
        }
        Err(anyhow!("the key has changed while it was read, so the output is incomplete").into())
    }
}
