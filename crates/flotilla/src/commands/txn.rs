//! `flotilla txn`: runs a transaction and prints its results as JSON.

use super::{CommandError, Target, print};
use anyhow::{Context, anyhow};
use clap::Args;
use flotilla_client::{Method, Request};
use std::io::{IsTerminal, read_to_string, stdin};
use std::path::Path;
use std::process::ExitCode;

#[derive(Args, Debug)]
pub(crate) struct TxnArgs {
    /// Conditions in "if", operations in "then" and "else" [default: standard input].
    json: Option<String>,
    /// Within 15 minutes, a transaction with this key takes effect once, however often it is sent.
    #[arg(long, value_name = "KEY")]
    idempotency_key: Option<String>,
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
            Some(json) if json != "-" => json,
            None if stdin().is_terminal() => {
                return Err(CommandError::Usage(
                    "the transaction is missing: see `flotilla txn --help`".to_owned(),
                ));
            }
            _ => read_to_string(stdin()).context("cannot read standard input")?,
        };
        let mut request = Request::new(Method::POST, "/v1/txn").body(json);
        if let Some(key) = self.idempotency_key {
            request = request.header("idempotency-key", key);
        }
        let response = self.target.send(&request).await?;
        print(&response.body)?;
        let result: serde_json::Value =
            serde_json::from_slice(&response.body).context("invalid response")?;
        if result["succeeded"] == true {
            Ok(ExitCode::SUCCESS)
        } else {
            Err(anyhow!("a condition is false, so \"then\" did not run").into())
        }
    }
}
