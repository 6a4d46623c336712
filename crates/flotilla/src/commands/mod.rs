//! The commands. Each has its own file.

mod backup;
mod bench;
mod check;
mod cluster;
mod del;
mod demo;
mod doctor;
mod environment;
mod export;
mod failover;
mod gaps;
mod get;
mod help;
mod import;
mod incr;
mod lock;
mod put;
mod restore;
mod resume;
mod scan;
mod serve;
mod txn;
mod user;
mod watch;

use anyhow::Context;
use clap::{ArgMatches, Args, Subcommand};
use flotilla::output::{escape_lines, warn};
use flotilla_api::http::{encode_key, parse_database, parse_duration};
use flotilla_api::{ErrorCode, Token};
use flotilla_client::{Authorities, Client, ClientError, Endpoint, Request, Response, key_files};
use flotilla_node::protocol::status::ClusterStatus;
use flotilla_server::{LocalNode, Settings};
use flotilla_types::{ClusterId, KEY_BYTES_MAX, Space};
use serde::Deserialize;
use std::ffi::OsStr;
use std::io::{ErrorKind, Write};
use std::net::SocketAddr;
use std::os::unix::ffi::OsStrExt;
use std::process::ExitCode;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a local cluster. Ctrl-C stops it.
    Demo(demo::DemoArgs),
    /// Run one node.
    #[command(after_help = "Examples:
  flotilla serve --data-dir n1
  flotilla serve --data-dir n2 --join http://127.0.0.1:7070 \\
    --http-addr 127.0.0.1:7072 --peer-addr 127.0.0.1:7073")]
    Serve(Box<Settings>),
    /// Print the value of a key. Exits with 3 if the key does not exist.
    Get(get::GetArgs),
    /// Write a key.
    #[command(after_help = "Examples:
  flotilla put greeting hello
  flotilla put lock me --if-absent --ttl 30s")]
    Put(put::PutArgs),
    /// Delete a key.
    Del(del::DelArgs),
    /// Add to the integer value of a key and print the sum.
    #[command(after_help = "Example: flotilla incr visits --by 10")]
    Incr(incr::IncrArgs),
    /// Check, write and read several keys atomically.
    #[command(after_help = r#"A condition has a "key" and one of "value", "version" and "exists".
The operations are "get", "put" and "delete". If a condition is false,
"else" runs instead of "then", and the exit code is 1.

Example:
  flotilla txn '{"if": [{"key":"alice","value":"100"}],
    "then": [{"put":{"key":"alice","value":"70"}},
             {"put":{"key":"bob","value":"30"}}],
    "else": [{"get":{"key":"alice"}}]}'"#)]
    Txn(txn::TxnArgs),
    /// Print keys and values in key order.
    #[command(after_help = "Example: flotilla scan --prefix user/ --limit 10")]
    Scan(scan::ScanArgs),
    /// Print the changes of a key, a prefix or all keys.
    #[command(after_help = "Example: flotilla watch --prefix config/ --initial")]
    Watch(watch::WatchArgs),
    /// Run a command while holding a lock.
    #[command(after_help = "Example: flotilla lock locks/report -- ./report.sh
The command gets a fencing token in FLOTILLA_LOCK_TOKEN, and its exit code is passed on.
If the lock is lost, the command is stopped and the exit code is 1.")]
    Lock(lock::LockArgs),
    /// Save all keys as of one moment, while the cluster runs.
    #[command(after_help = "Examples:
  flotilla backup monday.backup
  flotilla backup --no-record - | zstd > monday.zst")]
    Backup(backup::BackupArgs),
    /// Load a backup into an empty cluster.
    #[command(after_help = "Example: flotilla restore monday.backup
If it is interrupted, the same command continues.")]
    Restore(restore::RestoreArgs),
    /// Write keys and values to a file, one JSON object per line.
    #[command(after_help = "Example: flotilla export keys.ndjson
If it is interrupted, the same command continues.")]
    Export(export::ExportArgs),
    /// Import keys and values from Redis, JSON, CSV, or an export of Flotilla, Consul or etcd.
    #[command(after_help = "Examples:
  flotilla import keys.ndjson.gz
  flotilla import prices.csv --key-field sku --value-field price
  consul kv export | flotilla import
  etcdctl get --prefix '' -w json | flotilla import
  flotilla import --from redis://127.0.0.1:6379 --follow
If the import of a file is interrupted, the same command continues.")]
    Import(import::ImportArgs),
    /// Show and manage nodes and shards.
    Cluster(cluster::ClusterArgs),
    /// Find the problems of a running cluster, and print how to fix them. Exits with 1 if there are
    /// any.
    #[command(
        after_help = "Example: flotilla doctor --endpoint http://10.0.0.1:7070,http://10.0.0.2:7070"
    )]
    Doctor(doctor::DoctorArgs),
    /// Manage users and their tokens.
    User(user::UserArgs),
    /// Verify the data directory of a stopped node.
    Check(check::CheckArgs),
    /// Generate load and print throughput and latency.
    ///
    /// Its keys begin with bench/, and stay afterwards.
    #[command(after_help = "Example: flotilla bench mixed --connections 64 --duration 30s")]
    Bench(Box<bench::BenchArgs>),
    /// Print the help of a command, or its manual page.
    Help(help::HelpArgs),
    /// Print a completion script for a shell.
    Completions(help::CompletionsArgs),
}

#[derive(Debug)]
pub(crate) enum CommandError {
    /// Exit code 2.
    Usage(String),
    Failed(anyhow::Error),
}

/// The cluster of a client command.
#[derive(Args, Clone, Debug)]
pub(crate) struct Target {
    /// URLs of one or more nodes. If one does not respond, the next one is tried [default: the node
    /// on this machine, or http://127.0.0.1:7070].
    #[arg(
        long,
        alias = "endpoints",
        value_name = "URL,URL",
        value_delimiter = ',',
        env = "FLOTILLA_ENDPOINT"
    )]
    endpoint: Vec<Endpoint>,
    /// How long to wait for the cluster, over all endpoints.
    #[arg(long, value_name = "TIME", value_parser = parse_duration, default_value = "5s")]
    pub(crate) timeout: Duration,
    /// Token of a user, if the cluster requires credentials. Prefer the variable: other users of
    /// this machine can see flags.
    #[arg(long, value_name = "TOKEN", env = "FLOTILLA_TOKEN", hide_env_values = true)]
    #[arg(value_parser = Token::unchecked)]
    pub(crate) token: Option<Token>,
    /// Certificate authority of the cluster, for https://HOST:PORT. Every node has the file at
    /// /ca.pem.
    #[arg(long, value_name = "FILE", env = "FLOTILLA_CA", value_parser = read_authorities)]
    ca: Option<Authorities>,
}

/// The database of a command for keys.
#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct Database {
    /// The database, from 0 to 15.
    #[arg(long, value_name = "NUMBER", value_parser = parse_database, default_value = "0")]
    db: Space,
}

impl Database {
    pub(crate) fn space(self) -> Space {
        self.db
    }
}

impl Command {
    pub(crate) fn run(self, matches: &ArgMatches) -> Result<ExitCode, CommandError> {
        if !matches!(self, Command::Serve(_)) {
            for name in environment::unknown_variables() {
                warn(environment::unknown_variable(&name));
            }
        }
        match self {
            Command::Demo(args) => block_on(args.run()),
            Command::Serve(settings) => {
                serve::run(*settings, matches.subcommand_matches("serve").expect("this command"))
            }
            Command::Get(args) => block_on(args.run()),
            Command::Put(args) => block_on(args.run()),
            Command::Del(args) => block_on(args.run()),
            Command::Incr(args) => block_on(args.run()),
            Command::Txn(args) => block_on(args.run()),
            Command::Scan(args) => block_on(args.run()),
            Command::Watch(args) => block_on(args.run()),
            Command::Lock(args) => block_on(args.run()),
            Command::Backup(args) => block_on(args.run()),
            Command::Restore(args) => block_on(args.run()),
            Command::Export(args) => block_on(args.run()),
            Command::Import(args) => block_on(args.run()),
            Command::Cluster(args) => block_on(args.run()),
            Command::Doctor(args) => block_on(args.run()),
            Command::User(args) => block_on(args.run()),
            Command::Check(args) => args.run(),
            Command::Bench(args) => block_on(args.run()),
            Command::Help(args) => args.run(),
            Command::Completions(args) => args.run(),
        }
    }
}

impl CommandError {
    pub(crate) fn exit_code(&self) -> ExitCode {
        let CommandError::Failed(error) = self else { return ExitCode::from(2) };
        let problem = match error.downcast_ref() {
            Some(ClientError::Refused(response)) => response.problem(),
            _ => None,
        };
        let code = problem
            .and_then(|problem| ErrorCode::ALL.iter().find(|code| code.as_str() == problem.code));
        code.map_or(ExitCode::FAILURE, |code| ExitCode::from(code.exit_code()))
    }
}

impl<E: Into<anyhow::Error>> From<E> for CommandError {
    fn from(error: E) -> CommandError {
        CommandError::Failed(error.into())
    }
}

impl Target {
    /// The nodes, each with the token that it gets.
    pub(crate) fn endpoints(&self) -> Vec<Endpoint> {
        let local = LocalNode::all();
        let given = match (&*self.endpoint, &*local) {
            ([], [node]) => node.url.parse().into_iter().collect(),
            ([], _) => vec![Endpoint::from(SocketAddr::from(([127, 0, 0, 1], 7070)))],
            (given, _) => given.to_vec(),
        };
        let token_of = |endpoint: &Endpoint| {
            local.iter().find(|node| node.is_at(endpoint.authority()))?.token()
        };
        let with_token = |endpoint: Endpoint| {
            let token = self
                .token
                .clone()
                .filter(|token| !token.as_str().is_empty())
                .or_else(|| token_of(&endpoint));
            endpoint.with_token(token)
        };
        given.into_iter().map(with_token).collect()
    }

    /// The first endpoint that is a node on this machine.
    fn local_node(&self) -> Option<LocalNode> {
        let endpoints = self.endpoints();
        LocalNode::all()
            .into_iter()
            .find(|node| endpoints.iter().any(|endpoint| node.is_at(endpoint.authority())))
    }

    /// For `https` endpoints.
    pub(crate) fn authorities(&self) -> Option<Authorities> {
        self.ca.clone().or_else(|| {
            let pem = self.local_node()?.authorities?;
            Authorities::from_pem(pem.as_bytes()).ok().map(Authorities::with_cluster_name)
        })
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(self.endpoints(), self.timeout).with_authorities(self.authorities())
    }

    /// # Errors
    /// If no endpoint responds, or the response is an error.
    pub(crate) async fn send(&self, request: &Request) -> Result<Response, ClientError> {
        self.client().send(request).await?.into_success()
    }

    pub(crate) async fn cluster_status(&self) -> anyhow::Result<ClusterStatus> {
        let body = self.client().get("/v1/cluster").await?;
        ClusterStatus::from_json(&body).context("invalid response")
    }

    /// Reads no other field of the status, so it works with every release.
    pub(crate) async fn cluster_id(&self) -> anyhow::Result<ClusterId> {
        #[derive(Deserialize)]
        struct Status {
            cluster_id: ClusterId,
        }
        let body = self.client().get("/v1/cluster").await?;
        let status: Status = serde_json::from_slice(&body).context("invalid response")?;
        Ok(status.cluster_id)
    }
}

fn read_authorities(file: &str) -> Result<Authorities, String> {
    Authorities::from_pem(&key_files::read("--ca", file.as_ref())?)
}

/// The path of a key below `route`.
pub(crate) fn key_path(route: &str, key: &OsStr) -> Result<String, CommandError> {
    if key.is_empty() || key.len() > KEY_BYTES_MAX {
        return Err(CommandError::Usage(format!(
            "invalid key of {} bytes: expected 1 to {KEY_BYTES_MAX} bytes",
            key.len()
        )));
    }
    Ok(format!("{route}/{}", encode_key(key.as_bytes())))
}

fn block_on<F: Future<Output = Result<ExitCode, CommandError>>>(future: F) -> F::Output {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    tokio::task::LocalSet::new().block_on(&runtime, future)
}

/// Writes data unchanged. Standard output may be closed, as in `flotilla scan | head`.
pub(crate) fn print(bytes: &[u8]) -> Result<(), CommandError> {
    let mut stdout = std::io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => Err(error.into()),
        _ => Ok(()),
    }
}

/// Prints text for people, with control characters escaped.
pub(crate) fn print_text(text: &str) -> Result<(), CommandError> {
    print(escape_lines(text).as_bytes())
}

pub(crate) fn print_line(line: &str) -> Result<(), CommandError> {
    print_text(&format!("{line}\n"))
}

/// Prints the body of a response as one line.
pub(crate) fn print_json(body: &[u8]) -> Result<(), CommandError> {
    print(&[body.trim_ascii_end(), b"\n"].concat())
}
