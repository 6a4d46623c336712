//! `flotilla watch`: prints one line for each event, and resumes after failures.

use super::scan;
use crate::item::Item;
use anyhow::Context;
use clap::Args;
use flotilla_api::http::encode_segment;
use flotilla_api::printable::{escape_controls, escape_json};
use flotilla_client::{Method, Request};
use flotilla_console::failover::{Failover, SILENCE_MAX};
use flotilla_console::output::warn;
use flotilla_console::{CommandError, Database, Target, block_on};
use serde_json::{Map, Value};
use std::ffi::OsString;
use std::io::{self, ErrorKind, IsTerminal, Write, stdout};
use std::os::unix::ffi::OsStrExt;
use std::process::ExitCode;
use std::time::Duration;

#[derive(Args, Debug)]
pub struct WatchArgs {
    /// Only this key.
    #[arg(conflicts_with = "prefix")]
    key: Option<OsString>,
    /// Only keys with this prefix.
    #[arg(long)]
    prefix: Option<OsString>,
    /// First print the present keys, between the events "reset" and "synced".
    #[arg(long)]
    initial: bool,
    /// Omit the values.
    #[arg(long)]
    keys_only: bool,
    /// Print each event as JSON, with its id.
    #[arg(long)]
    json: bool,
    /// Continue after the event with this id.
    #[arg(long, value_name = "ID")]
    from: Option<String>,
    #[command(flatten)]
    database: Database,
    #[command(flatten)]
    target: Target,
}

impl WatchArgs {
    pub fn run(self) -> Result<ExitCode, CommandError> {
        block_on(self.execute())
    }

    async fn execute(mut self) -> Result<ExitCode, CommandError> {
        let mut nodes = Failover::new(&self.target, SILENCE_MAX, Duration::MAX).await?;
        loop {
            match self.follow(&mut nodes).await {
                Ok(()) => nodes.change_node().await,
                Err(error)
                    if error.downcast_ref().map(io::Error::kind) == Some(ErrorKind::BrokenPipe) =>
                {
                    return Ok(ExitCode::SUCCESS);
                }
                Err(error) => nodes.handle(error).await?,
            }
        }
    }

    /// Prints the events of one connection.
    async fn follow(&mut self, nodes: &mut Failover) -> anyhow::Result<()> {
        let (name, keys) = self
            .key
            .clone()
            .map_or(("prefix", self.prefix.clone().unwrap_or_default()), |key| ("key", key));
        let path = format!(
            "/v1/watch?{name}={}&initial={}&keys_only={}",
            encode_segment(keys.as_bytes()),
            self.initial,
            self.keys_only
        );
        let request = Request::new(Method::GET, path)
            .header("last-event-id", self.from.clone().unwrap_or_default())
            .endless();
        let mut stream = nodes.client().stream(&request.in_database(self.database.space())).await?;
        let mut received = Vec::new();
        while let Some(part) = stream.next().await? {
            let searched = received.len().saturating_sub(1);
            received.extend_from_slice(&part);
            let Some(end) = memchr::memmem::rfind(&received[searched..], b"\n\n") else { continue };
            let events = String::from_utf8(received.drain(..searched + end + 2).collect())?;
            let mut lines = String::new();
            let mut is_degraded = false;
            for event in events.split_terminator("\n\n").filter(|event| !event.starts_with(':')) {
                let field = |name| {
                    event.lines().find_map(|line| line.strip_prefix(name)).context("invalid event")
                };
                let name = field("event: ")?;
                let data = field("data: ")?;
                let id = field("id: ")?;
                if let Some(line) = self.line(name, data, id)? {
                    lines.push_str(line.trim_end_matches('\n'));
                    lines.push('\n');
                }
                self.from = Some(id.to_owned());
                is_degraded |= name == "progress" && data != "{}";
            }
            stdout().write_all(lines.as_bytes())?;
            nodes.note_progress();
            if is_degraded {
                warn(
                    "some shards are down, cut off or being restored, so their changes are \
                     delayed; trying the next node",
                );
                break;
            }
        }
        Ok(())
    }

    fn line(&self, name: &str, data: &str, id: &str) -> anyhow::Result<Option<String>> {
        Ok(match name {
            _ if self.json => {
                let mut fields: Map<String, Value> = serde_json::from_str(data)?;
                fields.extend([("event".to_owned(), name.into()), ("id".to_owned(), id.into())]);
                Some(String::from_utf8(escape_json(&serde_json::to_vec(&fields)?).into_owned())?)
            }
            "progress" => None,
            "reset" | "synced" => Some(name.to_owned()),
            _ => Some(format!(
                "{}\t{}",
                escape_controls(name),
                scan::line(&Item::parse(data.into())?, stdout().is_terminal())
            )),
        })
    }
}
