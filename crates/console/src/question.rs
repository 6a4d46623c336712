//! Asks the user before a step that can cost data.

use crate::output::warn;
use anyhow::Context;
use std::io::{IsTerminal, stderr, stdin};

/// Whether a person sees a question, and can answer it.
pub fn can_ask() -> bool {
    stdin().is_terminal() && stderr().is_terminal()
}

/// # Errors
/// Unless the user accepts the risk.
pub fn confirm(risk: &str) -> anyhow::Result<()> {
    warn(format!("{risk}: type yes to continue"));
    let mut answer = String::new();
    stdin().read_line(&mut answer).context("cannot read the answer")?;
    anyhow::ensure!(["y", "yes"].contains(&answer.trim()), "nothing was changed");
    Ok(())
}
