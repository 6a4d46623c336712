//! Finds misspelled `FLOTILLA_*` variables.

use super::lock;
use clap::CommandFactory;

pub(super) fn unknown_variables() -> Vec<String> {
    let mut known = vec![lock::NAME_VARIABLE.to_owned(), lock::TOKEN_VARIABLE.to_owned()];
    known.extend(crate::image::VARIABLES.map(str::to_owned));
    collect(&crate::Flotilla::command(), &mut known);
    let names = std::env::vars_os().filter_map(|(name, _)| name.into_string().ok());
    names
        .filter(|name| {
            name.starts_with("FLOTILLA_") && !known.contains(name) && !is_service_link(name)
        })
        .collect()
}

pub(super) fn unknown_variable(name: &str) -> String {
    format!("the environment variable {name} is unknown and ignored")
}

fn collect(command: &clap::Command, known: &mut Vec<String>) {
    known.extend(
        command
            .get_arguments()
            .filter_map(|argument| Some(argument.get_env()?.to_string_lossy().into_owned())),
    );
    for subcommand in command.get_subcommands() {
        collect(subcommand, known);
    }
}

/// Kubernetes sets `FLOTILLA_SERVICE_HOST`, `FLOTILLA_PORT` and others in every pod if there is a
/// service named `flotilla`.
fn is_service_link(name: &str) -> bool {
    name.contains("_SERVICE_") || name.contains("_PORT")
}
