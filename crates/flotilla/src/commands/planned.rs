//! Planned commands. They fail with one clear line.

use clap::error::{ContextKind, ContextValue};

const PLANNED: &[&str] = &["split", "merge"];

/// The message if the command line has a planned command.
pub(crate) fn message(error: &clap::Error) -> Option<String> {
    match error.get(ContextKind::InvalidSubcommand) {
        Some(ContextValue::String(word)) if PLANNED.contains(&word.as_str()) => Some(format!("the command `{word}` is not built yet")),
        _ => None,
    }
}
