//! `flotilla doctor`: asks every node of a running cluster, and prints each problem with its fix.
//!
//! [`Facts`] collects the responses, [`findings`] judges them. It only reads, and needs neither a quorum nor all nodes.

mod facts;
mod findings;

#[cfg(test)]
mod tests;

use super::{CommandError, Target, print_line};
use clap::Args;
use facts::Facts;
use findings::{Finding, findings};
use serde_json::json;
use std::process::ExitCode;

#[derive(Args, Debug)]
pub(crate) struct DoctorArgs {
    /// Print one JSON object per line.
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

impl DoctorArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        let findings = findings(&Facts::collect(&self.target).await?);
        for Finding { check, text, fix } in &findings {
            print_line(&match fix {
                _ if self.json => {
                    json!({ "check": check, "ok": fix.is_none(), "text": text, "fix": fix })
                        .to_string()
                }
                None => format!("ok    {check}: {text}"),
                Some(fix) => format!("fail  {check}: {text}\n      fix: {fix}"),
            })?;
        }
        let is_healthy = findings.iter().all(|finding| finding.fix.is_none());
        Ok(if is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }
}
