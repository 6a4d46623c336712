//! `flotilla put`: writes a key and prints its new version.

use super::{CommandError, Database, Target, key_path, print, print_line};
use anyhow::{Context, anyhow};
use clap::{Args, ValueEnum};
use flotilla_api::http::parse_duration;
use flotilla_client::{Method, Request};
use flotilla_input::read_at_most;
use flotilla_types::{ByteSize, VALUE_BYTES_CEILING, VALUE_BYTES_DEFAULT_MAX};
use std::ffi::OsString;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

#[derive(Args, Debug)]
pub(crate) struct PutArgs {
    /// The key.
    key: OsString,
    /// The value, or `-` to read it from standard input.
    #[arg(required_unless_present = "file", conflicts_with = "file")]
    value: Option<OsString>,
    /// Read the value from a file.
    #[arg(long)]
    file: Option<PathBuf>,
    /// Store the value as a string, or as a JSON document.
    #[arg(long = "type", value_name = "TYPE", default_value = "string")]
    value_type: PutType,
    /// Write only if the key has this version.
    #[arg(long, value_name = "VERSION", conflicts_with = "if_absent")]
    if_version: Option<u64>,
    /// Write only if the key does not exist.
    #[arg(long)]
    if_absent: bool,
    /// Delete the key after this time, such as 30s, 5m, 2h or 7d.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    ttl: Option<Duration>,
    /// Print the response as JSON.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    database: Database,
    #[command(flatten)]
    target: Target,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PutType {
    String,
    Json,
}

impl PutArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        let mut path = key_path("/v1/kv", &self.key)?;
        let mut parameters = Vec::new();
        if let Some(ttl) = self.ttl {
            parameters.push(format!("ttl={}ms", ttl.as_millis()));
        }
        if self.value_type == PutType::Json {
            parameters.push("type=json".to_owned());
        }
        if !parameters.is_empty() {
            path += &format!("?{}", parameters.join("&"));
        }
        let value = match (&self.file, self.value) {
            (Some(file), _) => {
                let value = File::open(file).map_err(Into::into).and_then(read_value);
                value.with_context(|| format!("cannot read {}", file.display()))?
            }
            (None, Some(value)) if value != "-" => value.into_vec(),
            _ => read_value(std::io::stdin()).context("cannot read standard input")?,
        };
        let mut request = Request::new(Method::PUT, path).body(value);
        if let Some(version) = self.if_version {
            request = request.header("if-match", format!("\"{version}\""));
        }
        if self.if_absent {
            request = request.header("if-none-match", "*");
        }
        let request = request.in_database(self.database.space());
        let response = self.target.client().send(&request).await?;
        if response.status == 412 && self.if_absent {
            return Err(anyhow!("the key already exists").into());
        }
        let response = response.into_success()?;
        if self.json {
            print(&response.body)?;
        } else {
            print_line(&response.version().context("the response has no version")?.to_string())?;
        }
        Ok(ExitCode::SUCCESS)
    }
}

/// The node reports its own limit, which may be lower.
fn read_value(input: impl Read) -> anyhow::Result<Vec<u8>> {
    read_at_most(input, VALUE_BYTES_CEILING)?.with_context(|| {
        format!(
            "it is larger than {}, the highest limit for a value (--value-bytes-max, {} by \
             default): divide it among several keys",
            ByteSize(VALUE_BYTES_CEILING as u64),
            ByteSize(VALUE_BYTES_DEFAULT_MAX as u64)
        )
    })
}
