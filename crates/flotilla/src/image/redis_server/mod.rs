//! `redis-server`: starts one node with a Redis port without TLS.
//!
//! It translates its settings, and replaces itself with `flotilla serve`. The users go into a
//! variable, because all users of the host can read the arguments of a process in a container.

mod directives;
mod setup;
#[cfg(test)]
mod tests;
mod translation;

use super::directory::{check_for_stand_in, data_dir_in, has_data};
use crate::commands::serve;
use anyhow::{Context, anyhow};
use flotilla_commands::acl;
use flotilla_config::{HTTP_PORT, PEER_PORT, REDIS_PORT, Settings};
use flotilla_console::CommandError::{self, Usage};
use flotilla_console::output::{print_line, warn};
use flotilla_input::RedisFile;
use flotilla_server::Declared;
use setup::Setup;
use std::ffi::OsString;
use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Command, ExitCode};
use translation::Translation;

pub(super) const SETUP_VARIABLE: &str = "FLOTILLA_REDIS_SETUP";
/// Testcontainers waits for this text, in Go with the asterisk.
pub(crate) const READY: &str = "* Ready to accept connections tcp";
/// The image's `FLOTILLA_DATA_DIR`, which is for `serve`.
const USUAL_DATA_DIR: &str = "/var/lib/flotilla";

const HELP: &str = "Starts one node of Flotilla in the place of a Redis server.

Usage: redis-server [FILE.conf] [--SETTING VALUE...]...

  --requirepass PASSWORD   The password of the user `default`
  --aclfile FILE           Users and their rules
  --protected-mode no      Serve clients without a password
  --port PORT              [default: 6379]
  --bind ADDRESS           [default: all addresses]
  --dir DIR                The data goes to DIR/flotilla [default in the image: /data]

It translates or refuses the other settings of Redis, and takes the flags of `flotilla serve`.";

const NOT_OPEN: &str = "refusing to serve without a password: add `--requirepass PASSWORD`, or an \
    --aclfile with the user `default`. If you trust everyone who can reach this node, add \
    `--protected-mode no` or set FLOTILLA_INSECURE=true";

pub(super) fn run(arguments: &[OsString]) -> Result<ExitCode, CommandError> {
    let information = match arguments.first().and_then(|word| word.to_str()) {
        Some("-h" | "--help") => Some(HELP),
        Some("-v" | "--version") => Some(concat!("flotilla ", env!("CARGO_PKG_VERSION"))),
        _ => None,
    };
    if let Some(text) = information {
        return print_line(text).map(|()| ExitCode::SUCCESS);
    }
    let base = super::redis_directory().map_or_else(std::env::current_dir, Ok)?;
    let mut translation = translate(arguments, &base).map_err(Usage)?;
    let settings = serve::read_settings(&flags_of(&translation))?;
    let directory = translation.directory.clone();
    let data_dir = data_dir_in(&directory);
    check_own_settings(&settings, &data_dir).map_err(Usage)?;
    check_for_stand_in(&directory, named_files(&translation))?;
    choose_access(&mut translation, &settings).map_err(Usage)?;
    choose_addresses(&mut translation, &settings)?;

    let setup = serde_json::to_string(&translation.setup).context("passing on the users")?;
    let error = Command::new(std::env::current_exe()?)
        .arg0("flotilla")
        .args(["serve", "--data-dir"])
        .arg(data_dir)
        .args(flags_of(&translation))
        .env(SETUP_VARIABLE, setup)
        .exec();
    Err(error.into())
}

/// For `serve`. `None` unless `redis-server` has started it.
pub(crate) fn declared() -> Result<Option<Declared>, CommandError> {
    let Ok(text) = std::env::var(SETUP_VARIABLE) else { return Ok(None) };
    let invalid = |_| Usage(format!("{SETUP_VARIABLE} is only for `redis-server`: remove it"));
    let setup: Setup = serde_json::from_str(&text).map_err(invalid)?;
    setup.declared().map(Some).map_err(Usage)
}

pub(crate) fn has_started_this_node() -> bool {
    std::env::var_os(SETUP_VARIABLE).is_some()
}

/// `base` is the working directory. As in Redis, the ACL file is relative to `dir`.
fn translate(arguments: &[OsString], base: &Path) -> Result<Translation, String> {
    let serve = serve::command();
    let own_flags = Vec::from_iter(serve.get_arguments().filter_map(clap::Arg::get_long));
    let mut translation = Translation::of(&directives::read(arguments, base)?, &own_flags)?;
    translation.directory = base.join(&translation.directory).components().collect();
    if let Some(path) = &mut translation.setup.acl_file {
        *path = translation.directory.join(&path);
    }
    Ok(translation)
}

fn flags_of(translation: &Translation) -> Vec<String> {
    let word = |(name, value): &(String, Option<String>)| match value {
        Some(value) => format!("--{name}={value}"),
        None => format!("--{name}"),
    };
    translation.flags.iter().map(word).collect()
}

fn named_files(translation: &Translation) -> Vec<RedisFile> {
    let path = |name: &String| translation.directory.join(name);
    let logs = translation.log_names.iter().map(path).map(RedisFile::append_only);
    logs.chain(translation.dump_name.as_ref().map(path).map(RedisFile::dump)).collect()
}

/// Flotilla's flags and variables apply too, except those that contradict `redis-server`.
fn check_own_settings(settings: &Settings, data_dir: &Path) -> Result<(), String> {
    let has_sentinel = settings.sentinel_addr.as_ref().is_some_and(|address| address != "none");
    if settings.join.is_some() || has_sentinel {
        return Err(
            "redis-server starts one node: for --join or a Sentinel, use `serve`".to_owned()
        );
    }
    if settings.resp_addr.is_some() {
        return Err("redis-server takes --bind and --port: remove FLOTILLA_RESP_ADDR".to_owned());
    }
    let Some(other) = settings.data_dir.as_ref().filter(|other| *other != data_dir) else {
        return Ok(());
    };
    let place = format!("redis-server keeps its data in {}", data_dir.display());
    if other != Path::new(USUAL_DATA_DIR) {
        return Err(format!("{place}: remove FLOTILLA_DATA_DIR, and use --dir"));
    }
    if has_data(other) {
        warn(format!("{place}, and does not use that of `serve` in {USUAL_DATA_DIR}"));
    }
    Ok(())
}

/// All ports need credentials, or none does.
fn choose_access(translation: &mut Translation, settings: &Settings) -> Result<(), String> {
    let users = translation.setup.declared()?.users;
    for user in &users {
        let rights = acl::apply(None, &user.rules);
        let lacked = rights.map(|rights| acl::lacked_commands(&rights)).unwrap_or_default();
        if !lacked.is_empty() {
            warn(format!(
                "user {} is not an administrator, so it lacks the admin parts of {}: those \
                 need ~* &* +@all",
                user.name,
                lacked.join(", ")
            ));
        }
    }
    if setup::has_default(&users) || settings.require_credentials == Some(true) {
        translation.set_flag("require-credentials", None);
    } else if translation.is_protected && settings.insecure != Some(true) {
        return Err(NOT_OPEN.to_owned());
    }
    // It allows connections without TLS.
    translation.set_flag("insecure", None);
    Ok(())
}

fn choose_addresses(
    translation: &mut Translation,
    settings: &Settings,
) -> Result<(), CommandError> {
    let host = translation.host.unwrap_or_else(all_addresses);
    let redis = SocketAddr::new(host, translation.port);
    // The error of `serve` would name its own flag.
    if TcpListener::bind(redis).is_err_and(|error| error.kind() == ErrorKind::AddrInUse) {
        return Err(anyhow!("cannot listen on {redis}: it is in use; choose another --port").into());
    }
    translation.set_flag("resp-addr", Some(redis.to_string()));
    translation.set_flag("sentinel-addr", Some("none".to_owned()));
    for (flag, given, usual_port) in [
        ("http-addr", &settings.http_addr, HTTP_PORT),
        ("peer-addr", &settings.peer_addr, PEER_PORT),
    ] {
        let mut address = match given {
            Some(text) => text.parse().map_err(|_| Usage(format!("--{flag}: expected IP:PORT")))?,
            None => SocketAddr::new(Ipv4Addr::LOCALHOST.into(), usual_port),
        };
        // No port is reachable from more places than the Redis port.
        let is_covered = host.is_unspecified() && (host.is_ipv6() || address.is_ipv4());
        if !is_covered && !address.ip().is_loopback() {
            address.set_ip(host);
        }
        // Servers with other Redis ports can share a pod, or the network of their host.
        let is_flag = translation.flags.iter().any(|(name, _)| name == flag);
        if redis.port() != REDIS_PORT && address.port() == usual_port && !is_flag {
            address = TcpListener::bind((address.ip(), 0))?.local_addr()?;
        }
        translation.set_flag(flag, Some(address.to_string()));
    }
    Ok(())
}

/// A listener on all addresses of IPv6 also accepts IPv4, but many containers have no IPv6.
fn all_addresses() -> IpAddr {
    match TcpListener::bind((Ipv6Addr::LOCALHOST, 0)) {
        Ok(_) => Ipv6Addr::UNSPECIFIED.into(),
        Err(_) => Ipv4Addr::UNSPECIFIED.into(),
    }
}
