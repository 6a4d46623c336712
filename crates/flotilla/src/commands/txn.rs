//! `flotilla txn`: runs a transaction and prints its results as JSON.

use anyhow::{Context, anyhow};
use clap::Args;
use flotilla_api::text;
use flotilla_client::{Method, Request};
use flotilla_console::output::print_json;
use flotilla_console::{CommandError, Database, Target};
use flotilla_input::{decompress, read_at_most};
use flotilla_types::{ByteSize, Transaction, VALUE_BYTES_CEILING};
use serde::de::{Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use std::fmt;
use std::io::{IsTerminal, stdin};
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
    match serde_json::from_str::<Discarded>(json) {
        Err(error) if error.is_syntax() => {
            Err(CommandError::Usage(format!("invalid transaction: {error}")))
        }
        _ => Ok(()),
    }
}

/// Any JSON value. A tree of values would take many times the size of the text. `IgnoredAny` would
/// skip the checks of numbers and strings, and give other errors.
struct Discarded;

impl<'de> Deserialize<'de> for Discarded {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Discarded, D::Error> {
        deserializer.deserialize_any(Discarded)
    }
}

impl<'de> Visitor<'de> for Discarded {
    type Value = Discarded;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("a JSON value")
    }

    fn visit_unit<E>(self) -> Result<Discarded, E> {
        Ok(self)
    }

    fn visit_bool<E>(self, _: bool) -> Result<Discarded, E> {
        Ok(self)
    }

    fn visit_i64<E>(self, _: i64) -> Result<Discarded, E> {
        Ok(self)
    }

    fn visit_u64<E>(self, _: u64) -> Result<Discarded, E> {
        Ok(self)
    }

    fn visit_f64<E>(self, _: f64) -> Result<Discarded, E> {
        Ok(self)
    }

    fn visit_str<E>(self, _: &str) -> Result<Discarded, E> {
        Ok(self)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Discarded, A::Error> {
        while items.next_element::<Discarded>()?.is_some() {}
        Ok(self)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut fields: A) -> Result<Discarded, A::Error> {
        while fields.next_entry::<Discarded, Discarded>()?.is_some() {}
        Ok(self)
    }
}

fn read_standard_input() -> anyhow::Result<String> {
    // No cluster accepts more.
    let bytes_max = Transaction::data_bytes_max(VALUE_BYTES_CEILING);
    let bytes = read_at_most(decompress(Box::new(stdin()))?, bytes_max)?.with_context(|| {
        format!("it is larger than {}: use `flotilla import`", ByteSize(bytes_max as u64))
    })?;
    Ok(text::decode(&bytes)?.into_owned())
}
