//! `flotilla serve`: runs one node.
//!
//! Flags override `FLOTILLA_*` variables, which override the file of `--config`. The server checks
//! all settings.

mod logging;

use super::CommandError;
use super::environment::{unknown_variable, unknown_variables};
use clap::ArgMatches;
use flotilla_api::printable;
use flotilla_config::loopback::is_loopback;
use flotilla_config::{ConfigError, LogFormat, Settings, default_memory_bytes};
use flotilla_host::{output, signals};
use flotilla_local_cluster::free_addresses;
use flotilla_node::boot::StartKind;
use flotilla_server::ServerError;
use flotilla_server::startup::first_access::FirstAccess;
use flotilla_server::startup::{Started, serve_blocking};
use flotilla_types::ByteSize;
use logging::log_to_stderr;
use std::ffi::OsString;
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

fn serve(settings: Settings, flags: &ArgMatches) -> Result<ExitCode, CommandError> {
    hide_argument("--join-token", "FLOTILLA_JOIN_TOKEN")?;
    hide_argument("--cluster-secret", "FLOTILLA_CLUSTER_SECRET")?;
    hide_argument("--first-users", "FLOTILLA_FIRST_USERS")?;
    let settings = settings.load(flags).map_err(|error| usage(&error))?;
    if let Some(budget) = settings.memory_bytes.or_else(|| default_memory_bytes(1).ok()) {
        flotilla_allocator::adapt_to(budget);
    }
    let format = settings.log_format.unwrap_or_default();
    log_to_stderr(settings.log_level.as_deref().unwrap_or("warn"), format)?;
    for name in unknown_variables() {
        tracing::warn!("{}", unknown_variable(&name));
    }
    match serve_blocking(settings, announce) {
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
    let value = match flag.to_string_lossy().split_once('=') {
        Some((_, value)) => value.into(),
        None => arguments.remove(place),
    };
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
    let http = &started.advertised_http;
    let peer = &started.advertised_peer;
    let data_dir = printable::message(&started.data_dir.to_string_lossy());
    let scheme = if started.requires_tls { "https" } else { "http" };
    let mut lines = vec![
        format!("node {} {how} {}; its data is in {data_dir}", started.name, started.cluster),
        format!("{scheme}://{http}  (other nodes reach it at {peer})"),
    ];
    if let Some(address) = &started.advertised_resp {
        lines.push(format!("Redis clients reach it at {address}"));
    }
    if let Some(address) = &started.advertised_sentinel {
        lines.push(format!("its Sentinel is at {address}"));
    }
    lines.push(format!("its memory budget is {}", ByteSize(started.memory_bytes as u64)));
    if let Some(FirstAccess { admin, .. }) = &started.first_access {
        lines.push(format!("admin token, shown only once: {}", admin.as_str()));
    }
    if started.kind == StartKind::CreatedCluster && !started.has_cluster_secret {
        lines.push(next_node(started, &data_dir));
        if started.advertised_resp.is_some() {
            lines.push("For Redis clients, give each node its own --resp-addr.".to_owned());
        }
    }
    output::STDOUT.push(lines.join("\n") + "\n");
}

const MORE_NODES: &str = "Start two more nodes to survive the loss of one.";
const JOIN_ADVICE: &str = "On this machine, `flotilla cluster join-token` lets other nodes join, \
                           and `flotilla user create` adds users.";

/// How to start the second node: a command that works as printed.
fn next_node(started: &Started, data_dir: &str) -> String {
    let http = &started.advertised_http;
    let peer = &started.advertised_peer;
    // The default data directory depends on the user.
    let sudo = if std::env::var_os("SUDO_USER").is_some() { "sudo " } else { "" };
    let http_port = started.http.port();
    let peer_port = started.peer.port();
    let token = match &started.first_access {
        Some(access) => format!(" --require-credentials --join-token {}", access.join.as_str()),
        None if started.requires_credentials => return JOIN_ADVICE.to_owned(),
        None => String::new(),
    };
    match (is_loopback(http), is_loopback(peer)) {
        (true, true) => {
            let free = free_addresses(2, http_port.checked_add(2)).unwrap_or_default();
            let port = |at: usize, usual: u16| free.get(at).map_or(usual, |address| address.port());
            format!(
                "{MORE_NODES} The next one, on this machine:\n  \
                 flotilla serve --data-dir {data_dir}-2 --http-addr 127.0.0.1:{} \
                 --peer-addr 127.0.0.1:{} --join http://{http}{token}",
                port(0, http_port.saturating_add(2)),
                port(1, peer_port.saturating_add(2))
            )
        }
        (false, false) if started.requires_tls => match &started.first_access {
            Some(FirstAccess { join, .. }) => format!(
                "{MORE_NODES} Within 24 hours, on each of two other machines:\n  \
                 {sudo}flotilla serve --join https://{http} --join-token {}",
                join.as_str()
            ),
            None => JOIN_ADVICE.to_owned(),
        },
        (false, false) => {
            let any = if started.http.is_ipv6() { "[::]" } else { "0.0.0.0" };
            format!(
                "{MORE_NODES} On each of two other machines:\n  \
                 flotilla serve --data-dir {data_dir} --http-addr {any}:{http_port} \
                 --peer-addr {any}:{peer_port} --insecure --join http://{http}{token}"
            )
        }
        (http_is_local, _) => {
            let (flag, other) = if http_is_local {
                ("--http-addr", "--peer-addr")
            } else {
                ("--peer-addr", "--http-addr")
            };
            format!(
                "Nodes on other machines cannot join: {flag} is on loopback and {other} is not. \
                 Start this node with both on the same address."
            )
        }
    }
}
