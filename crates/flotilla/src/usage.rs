//! Help and usage errors. Clap repeats arguments and variables in both, and those may be secrets.

use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, Command, CommandFactory};
use flotilla_api::printable;
use flotilla_api::secret::{self, Secret};
use flotilla_console::output::escape_lines;
use std::io::Write;

/// An empty value of these is valid, and overrides the file of `--config`.
const MAY_BE_EMPTY: [&str; 4] =
    ["FLOTILLA_ZONE", "FLOTILLA_FIRST_USERS", "FLOTILLA_TOKEN", "FLOTILLA_FROM_SENTINEL_PASSWORD"];

/// The command line. Its help shows the value of a variable only if that is safe.
pub(crate) fn command() -> Command {
    hide_variables(crate::Flotilla::command())
}

/// Treats empty variables as not set: templates write them for missing values.
pub(crate) fn ignore_empty_variables(command: Command) -> Command {
    let ignore = |argument: Arg| {
        let Some(name) = argument.get_env() else { return argument };
        let is_empty = std::env::var_os(name).is_some_and(|value| value.is_empty());
        let has_meaning = MAY_BE_EMPTY.iter().any(|other| name == *other);
        if is_empty && !has_meaning && !argument.is_required_set() {
            return argument.env(None);
        }
        argument
    };
    command.mut_args(ignore).mut_subcommands(ignore_empty_variables)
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

/// Clap would propose a flag with a similar name, such as `--require-credentials`.
fn advice_for_flag_of_redis(error: &clap::Error) -> Option<&'static str> {
    let ContextValue::String(flag) = error.get(ContextKind::InvalidArg)? else { return None };
    match flag.as_str() {
        "--requirepass" => Some(
            "--requirepass is a flag of Redis: start the node without it, and then run `flotilla \
             user create default --admin --password`",
        ),
        "--aclfile" => Some(
            "--aclfile is a flag of Redis: start the node without it, and then run `flotilla user \
             import FILE`",
        ),
        _ => None,
    }
}

/// Prints the error or the help, and ends the process.
pub(crate) fn exit(error: &clap::Error) -> ! {
    if let Some(advice) = advice_for_flag_of_redis(error) {
        let _ = writeln!(std::io::stderr(), "error: {advice}");
        std::process::exit(error.exit_code())
    }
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
