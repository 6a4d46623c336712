//! Help and usage errors. Clap repeats arguments and variables in both, and those may be secrets.

use clap::builder::StyledStr;
use clap::error::{ContextValue, ErrorKind};
use clap::{Arg, Command, CommandFactory};
use flotilla_api::printable;
use flotilla_api::secret::{self, Secret};
use flotilla_console::output::escape_lines;
use std::io::Write;

/// The command line. Its help shows the value of a variable only if that is safe.
pub(crate) fn command() -> Command {
    hide_variables(crate::Flotilla::command())
}

fn hide_variables(command: Command) -> Command {
    let hide = |argument: Arg| match argument.get_env().and_then(std::env::var_os) {
        Some(value) if !is_printable(&value.to_string_lossy()) => argument.hide_env_values(true),
        _ => argument,
    };
    command.mut_args(hide).mut_subcommands(hide_variables)
}

fn is_printable(text: &str) -> bool {
    printable::message(text) == text
}

/// Prints the error or the help, and ends the process.
pub(crate) fn exit(error: &clap::Error) -> ! {
    let unprintable = error.context().find_map(|(_, value)| match value {
        ContextValue::String(value) if !is_printable(value) => Some(value),
        _ => None,
    });
    let Some(value) = unprintable else { error.exit() };
    let styled = error.render().ansi().to_string().replace(value, &printable::message(value));
    let plain = StyledStr::from(styled).to_string();
    let mut text = escape_lines(&secret::hide(&plain));
    match secret::find(value) {
        // A PEM block starts with hyphens, so clap takes it for a flag.
        Some(Secret::Pem) if error.kind() == ErrorKind::UnknownArgument => {
            text += "A flag such as --tls-key needs the path of a file, not the key itself.\n";
        }
        Some(Secret::Token | Secret::Password) => {
            text += "A token belongs in FLOTILLA_TOKEN, --token or --join-token.\n";
        }
        _ => {}
    }
    let _ = std::io::stderr().write_all(text.as_bytes());
    std::process::exit(error.exit_code())
}
