//! `flotilla serve`: runs one node.
//!
//! Flags override `FLOTILLA_*` variables, which override the file of `--config`. The server checks
//! all settings.

mod logging;
pub(super) mod next_steps;

use super::CommandError;
use super::environment::{unknown_variable, unknown_variables};
use crate::image::{self, redis_server};
use anyhow::Context;
use clap::{ArgMatches, FromArgMatches};
use flotilla_api::printable;
use flotilla_config::{
    ClientPort, ConfigError, LogFormat, PortChoice, REDIS_PORT, SENTINEL_PORT, Settings,
    default_memory_bytes,
};
use flotilla_host::{output, signals};
use flotilla_node::boot::StartKind;
use flotilla_server::ServerError;
use flotilla_server::startup::first_access::FirstAccess;
use flotilla_server::startup::{Started, serve_blocking};
use flotilla_types::ByteSize;
use logging::log_to_stderr;
use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::process::{Command, ExitCode};

/// `flags` are those of `settings`. They override the file of `--config`.
pub(super) fn run(settings: Settings, flags: &ArgMatches) -> Result<ExitCode, CommandError> {
    signals::ignore_output_signals();
    // The caller would wait for a blocked standard error, and the process would never end.
    let code = serve(settings, flags).unwrap_or_else(|error| {
        let message = match &error {
            CommandError::Usage(message) => message.clone(),
            CommandError::Failed(error) => format!("{error:#}"),
        };
        output::STDERR.push(format!("flotilla: {}\n", printable::message(&message)));
        error.exit_code()
    });
    output::flush();
    Ok(code)
}

/// The definition of its flags.
pub(crate) fn command() -> clap::Command {
    let program = crate::usage::ignore_empty_variables(crate::usage::command());
    program.find_subcommand("serve").expect("this command").clone()
}

/// The settings that a node would have with these flags, and with the variables of this process.
pub(crate) fn read_settings(flags: &[impl AsRef<OsStr>]) -> Result<Settings, CommandError> {
    let parsed = command().no_binary_name(true).try_get_matches_from(flags);
    let flags = parsed.unwrap_or_else(|error| crate::usage::exit(&error));
    let settings = Settings::from_arg_matches(&flags).context("reading the flags")?;
    settings.load(&flags).map_err(|error| usage(&error))
}

fn serve(settings: Settings, flags: &ArgMatches) -> Result<ExitCode, CommandError> {
    hide_argument("--join-token", "FLOTILLA_JOIN_TOKEN")?;
    hide_argument("--cluster-secret", "FLOTILLA_CLUSTER_SECRET")?;
    hide_argument("--first-users", "FLOTILLA_FIRST_USERS")?;
    let settings = settings.load(flags).map_err(|error| usage(&error))?;
    let declared = redis_server::declared()?;
    if declared.is_none() {
        image::directory::check_for_new_cluster(&settings)?;
    }
    if let Some(budget) = settings.memory_bytes.or_else(|| default_memory_bytes(1).ok()) {
        flotilla_allocator::adapt_to(budget);
        flotilla_allocator::keep_returning_pages(budget, measure_usage)
            .context("starting the thread of the allocator")?;
    }
    let format = settings.log_format.unwrap_or_default();
    log_to_stderr(settings.log_level.as_deref().unwrap_or("warn"), format)?;
    for name in unknown_variables() {
        tracing::warn!("{}", unknown_variable(&name));
    }
    match serve_blocking(settings, declared, announce).map_err(next_steps::add_command) {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(ServerError::Config(error)) => Err(usage(&error)),
        // Programs that read the log also need this error.
        Err(error) if format == LogFormat::Json && tracing::enabled!(tracing::Level::ERROR) => {
            tracing::error!("{error}");
            Ok(ExitCode::FAILURE)
        }
        Err(error) => Err(error.into()),
    }
}

fn measure_usage() -> flotilla_allocator::Usage {
    let (cpu_time, _disk_bytes) = flotilla_host::process::own_usage();
    flotilla_allocator::Usage { resident_bytes: flotilla_host::process::resident_bytes(), cpu_time }
}

/// Other users of the machine can see the arguments of a process, but not its environment. So this
/// process replaces itself.
fn hide_argument(flag: &str, variable: &str) -> Result<(), CommandError> {
    let mut arguments: Vec<OsString> = std::env::args_os().collect();
    let Some(place) =
        arguments.iter().position(|argument| argument.to_string_lossy().starts_with(flag))
    else {
        return Ok(());
    };
    let flag = arguments.remove(place);
    let value: OsString = match flag.to_string_lossy().split_once('=') {
        Some((_, value)) => value.into(),
        None => arguments.remove(place),
    };
    // An empty variable would count as not set.
    if value.is_empty() {
        return Ok(());
    }
    let error = Command::new(std::env::current_exe()?)
        .arg0(&arguments[0])
        .args(&arguments[1..])
        .env(variable, value)
        .exec();
    Err(error.into())
}

fn usage(error: &ConfigError) -> CommandError {
    CommandError::Usage(error.to_string())
}

/// Prints where the node runs and how to start the next one.
fn announce(started: &Started) {
    let how = match started.kind {
        StartKind::CreatedCluster => "has created cluster",
        StartKind::JoinedCluster => "has joined cluster",
        StartKind::Restarted => "has restarted with the data of cluster",
    };
    let data_dir = printable::message(&started.data_dir.to_string_lossy());
    let mut lines = vec![
        format!("node {} {how} {}; its data is in {data_dir}", started.name, started.cluster),
        format!("other nodes reach it at {}", started.advertised_peer),
        format!("its memory budget is {}", ByteSize(started.memory_bytes as u64)),
    ];
    if let Some(address) = &started.advertised_sentinel {
        lines.push(format!("its Sentinel is at {address}"));
    }
    for (port, usual) in [(&started.resp, REDIS_PORT), (&started.sentinel, SENTINEL_PORT)] {
        if let Some(ClientPort { address, choice: PortChoice::Moved, .. }) = port {
            let own = address.port();
            lines.push(format!("port {usual} is in use, so this node takes {own}, and keeps it"));
        }
    }
    if let Some(FirstAccess { admin, .. }) = &started.first_access {
        lines.push(format!("admin token, shown only once: {}", admin.as_str()));
    }
    if redis_server::has_started_this_node() {
        lines.push(format!("Dashboard: http://{}", started.advertised_http));
        lines.push(redis_server::READY.to_owned());
    } else {
        lines.extend(next_steps::all(started));
    }
    output::STDOUT.push(lines.join("\n") + "\n");
}
