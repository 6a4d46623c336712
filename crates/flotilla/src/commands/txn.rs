//! `flotilla txn`: runs a transaction and prints its results as JSON.

use anyhow::{Context, anyhow, ensure};
use clap::Args;
use flotilla_api::text;
use flotilla_client::{Method, Request};
use flotilla_console::output::print_json;
use flotilla_console::{CommandError, Database, Target};
use flotilla_input::{decompress, json_syntax};
use flotilla_types::ByteSize;
use std::io::{IsTerminal, Read, stdin};
use std::path::Path;
use std::process::ExitCode;

/// Above the limit of any cluster. It bounds the memory for compressed input.
const INPUT_MAX: ByteSize = ByteSize(512 << 20);

#[derive(Args, Debug)]
pub(crate) struct TxnArgs {
    /// Conditions in "if", operations in "then" and "else" [default: standard input].
    json: Option<String>,
    /// Within 15 minutes, a transaction with this key takes effect once, however often it is sent.
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
    #[command(flatten)]
    database: Database,
    #[command(flatten)]
    target: Target,
}

impl TxnArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        let json = match self.json {
            Some(file) if Path::new(&file).is_file() => {
                return Err(CommandError::Usage(format!(
                    "to read a file, use `flotilla txn < {file}`"
                )));
            }
            Some(json) if json != "-" => json.trim_start_matches(text::BYTE_ORDER_MARK).to_owned(),
            None if stdin().is_terminal() => {
                return Err(CommandError::Usage(
                    "the transaction is missing: see `flotilla txn --help`".to_owned(),
                ));
            }
            _ => read_standard_input().context("cannot read standard input")?,
        };
        check_syntax(&json)?;
        let mut request = Request::new(Method::POST, "/v1/txn").body(json);
        if let Some(key) = self.idempotency_key {
            request = request.header("idempotency-key", key);
        }
        let request = request.in_database(self.database.space());
        let response = self.target.send(&request).await?;
        print_json(&response.body)?;
        let result: serde_json::Value =
            serde_json::from_slice(&response.body).context("invalid response")?;
        if result["succeeded"] == true {
            Ok(ExitCode::SUCCESS)
        } else {
            Err(anyhow!("a condition is false, so \"then\" did not run").into())
        }
    }
}

/// The server reports all other errors.
fn check_syntax(json: &str) -> Result<(), CommandError> {
    match serde_json::from_str::<serde_json::Value>(json) {
        Err(error) if error.is_syntax() => Err(CommandError::Usage(format!(
            "invalid transaction: line {}, column {}: {}",
            error.line(),
            error.column(),
            json_syntax::advice(json, &error)
        ))),
        _ => Ok(()),
    }
}

fn read_standard_input() -> anyhow::Result<String> {
    let mut bytes = Vec::new();
    let length = decompress(Box::new(stdin()))?.take(INPUT_MAX.0 + 1).read_to_end(&mut bytes)?;
    ensure!(length as u64 <= INPUT_MAX.0, "it is larger than {INPUT_MAX}: use `flotilla import`");
    Ok(text::decode(&bytes)?.into_owned())
}
