//! `flotilla doctor`: asks every node of a running cluster, and prints each problem with its fix.
//!
//! [`Facts`] collects the responses, [`findings`] judges them. It only reads, and needs neither a
//! quorum nor all nodes.

mod databases;
mod facts;
mod findings;
mod layout;
mod settings;
mod slow_nodes;

#[cfg(test)]
mod tests;

use super::{CommandError, Target, print_json, print_line};
use clap::Args;
use facts::Facts;
use findings::{Finding, findings, warnings};
use flotilla_api::printable;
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
        let facts = Facts::collect(&self.target).await?;
        let findings = findings(&facts);
        for finding in &findings {
            self.print(if finding.fix.is_none() { "ok" } else { "fail" }, finding)?;
        }
        for warning in warnings(&facts) {
            self.print("warn", &warning)?;
        }
        let is_healthy = findings.iter().all(|finding| finding.fix.is_none());
        Ok(if is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
    }

    fn print(&self, level: &str, finding: &Finding) -> Result<(), CommandError> {
        let Finding { check, text, fix } = finding;
        if self.json {
            let line = json!({ "check": check, "ok": level != "fail", "text": text, "fix": fix });
            return print_json(line.to_string().as_bytes());
        }
        print_line(&format!("{level:6}{check}: {}", printable::message(text)))?;
        match fix {
            Some(fix) => print_line(&format!("      fix: {}", lay_out(&printable::message(fix)))),
            None => Ok(()),
        }
    }
}

/// Gives each of several cases a line, and each of their commands too.
fn lay_out(fix: &str) -> String {
    if fix.matches("; if ").count() < 2 {
        return fix.to_owned();
    }
    let mut lines = Vec::new();
    for (at, part) in fix.split('`').enumerate() {
        if at % 2 == 1 {
            lines.push(format!("  `{part}`"));
        } else {
            let cases = part.split("; ").map(|case| case.trim_matches([' ', ',']).to_owned());
            lines.extend(cases.filter(|case| !case.is_empty()));
        }
    }
    lines.join("\n           ")
}
