//! The binary `flotilla`: it runs nodes and has the client commands.
//!
//! Results go to standard output, all other text to standard error. Exit codes: 0 success, 1
//! failure, 2 usage error, and 3 if `get` finds no key.
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and processes")]

mod commands;
mod image;
mod panics;
mod usage;

use clap::{ArgMatches, FromArgMatches, Parser};
use commands::Command;
use flotilla_console::output::warn;
use flotilla_console::{CommandError, local_nodes};
use std::process::ExitCode;

/// A key-value store for Redis and HTTP clients that keeps serving while nodes fail.
#[derive(Debug, Parser)]
#[command(name = "flotilla", version, max_term_width = 110, disable_help_subcommand = true)]
struct Flotilla {
    #[command(subcommand)]
    command: Command,
}

fn main() -> ExitCode {
    if let Some(code) = commands::run_if_guard() {
        return code;
    }
    flotilla_host::signals::end_first_process_like_others();
    flotilla_allocator::set_defaults();
    panics::exit_on_panic();
    #[cfg(target_feature = "crt-static")]
    static_binary::use_own_name_lookup();
    if let Some(result) = image::run_other_program() {
        return result.unwrap_or_else(|error| report(&error));
    }
    let command_line = usage::ignore_empty_variables(usage::command());
    let matches = command_line.try_get_matches().unwrap_or_else(|error| usage::exit(&error));
    let Flotilla { command } =
        Flotilla::from_arg_matches(&matches).unwrap_or_else(|error| usage::exit(&error));
    let error = match command.run(&matches) {
        Ok(code) => return code,
        Err(error) => error,
    };
    let code = report(&error);
    if let CommandError::Failed(error) = &error
        && !has_endpoint(&matches)
        && let Some(advice) = local_nodes::advice(error)
    {
        warn(advice);
    }
    code
}

fn report(error: &CommandError) -> ExitCode {
    match error {
        CommandError::Usage(message) => warn(message),
        CommandError::Failed(error) => warn(format!("{error:#}")),
    }
    error.exit_code()
}

/// Whether the command has `--endpoint`, or its variable.
fn has_endpoint(matches: &ArgMatches) -> bool {
    matches.ids().any(|id| id == "endpoint")
        || matches.subcommand().is_some_and(|(_, below)| has_endpoint(below))
}

#[cfg(target_feature = "crt-static")]
mod static_binary {
    #![expect(unsafe_code, reason = "glibc has no safe interface for this")]

    unsafe extern "C" {
        fn __nss_configure_lookup(
            database: *const libc::c_char,
            services: *const libc::c_char,
        ) -> libc::c_int;
    }

    /// A static binary must not load the lookup services of the host's glibc, which may have
    /// another version. `files` and `dns` are part of the binary.
    pub(super) fn use_own_name_lookup() {
        // SAFETY: both arguments end with a zero byte, and no other thread runs yet.
        unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
    }
}
