//! The commands. Each has its own file: here, or in `flotilla_transfer` or `flotilla_backup` if it
//! loops over data.

mod bench;
mod check;
mod cluster;
mod db;
mod del;
mod demo;
mod doctor;
mod environment;
mod help;
mod incr;
mod index;
mod lock;
mod put;
mod search;
pub(crate) mod serve;
mod txn;
mod user;

pub(crate) use lock::run_if_guard;

use clap::{ArgMatches, Subcommand};
use flotilla_backup::{backup, restore};
use flotilla_config::Settings;
use flotilla_console::output::{print, print_json, print_line, print_text, warn};
use flotilla_console::{CommandError, Database, Target, block_on, key_path};
use flotilla_transfer::commands::{export, get, import, scan, watch};
use std::process::ExitCode;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a local cluster. Ctrl-C stops it.
    Demo(demo::DemoArgs),
    /// Run one node.
    #[command(after_help = "Examples:
  flotilla serve --data-dir n1
  flotilla serve --data-dir n2 --join http://127.0.0.1:7070 \\
    --http-addr 127.0.0.1:7072 --peer-addr 127.0.0.1:7073

A node remembers its addresses, its zone and weight, and its settings for Redis clients.")]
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
    /// Find documents or hashes with an index. Prints a table on a terminal, and JSON in a pipe.
    #[command(after_help = "Examples:
  flotilla search bikes 'fold @kind:{city}' --sort -price
  flotilla search bikes '@price<1000' --columns kind,price
  flotilla search notes --vector 1,0.5 --limit 2 | jq -r '.results[].key'")]
    Search(search::SearchArgs),
    /// Create, list and drop the indexes for searches.
    Index(index::IndexArgs),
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
  flotilla backup --no-record - | zstd > monday.zst
  flotilla backup --follow s3://backups/prod --keep 14d")]
    Backup(backup::BackupArgs),
    /// Load a backup into an empty cluster.
    #[command(after_help = "Examples:
  flotilla restore monday.backup
  flotilla restore s3://backups/prod --at '10m ago'
  flotilla restore --follow s3://backups/prod
If it is interrupted, run it again; for an archive, with the time that it has printed as --at.")]
    Restore(restore::RestoreArgs),
    /// Write keys and values to a file, as JSON lines or as commands for Redis.
    #[command(after_help = "Examples:
  flotilla export keys.ndjson
  flotilla export --format resp | redis-cli --pipe
  flotilla export --from s3://backups/prod --at '10m ago' --prefix cart:42
If a JSON export from a cluster is interrupted, the same command continues.")]
    Export(export::ExportArgs),
    /// Import keys and values from Redis, JSON, CSV, or an export of Flotilla, Consul or etcd.
    #[command(after_help = "Examples:
  flotilla import keys.ndjson.gz
  flotilla import prices.csv --key-field sku --value-field price
  flotilla import bikes.csv --documents --key-field id --key-prefix bike: --number-field price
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
    /// Show the sizes of databases, and set quotas and caches.
    Db(db::DbArgs),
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
            Command::Get(args) => args.run(),
            Command::Put(args) => block_on(args.run()),
            Command::Del(args) => block_on(args.run()),
            Command::Incr(args) => block_on(args.run()),
            Command::Txn(args) => block_on(args.run()),
            Command::Scan(args) => args.run(),
            Command::Search(args) => block_on(args.run()),
            Command::Index(args) => block_on(args.run()),
            Command::Watch(args) => args.run(),
            Command::Lock(args) => block_on(args.run()),
            Command::Backup(args) => args.run(),
            Command::Restore(args) => args.run(),
            Command::Export(args) => args.run(),
            Command::Import(args) => args.run(),
            Command::Cluster(args) => block_on(args.run()),
            Command::Doctor(args) => block_on(args.run()),
            Command::Db(args) => block_on(args.run()),
            Command::User(args) => block_on(args.run()),
            Command::Check(args) => args.run(),
            Command::Bench(args) => block_on(args.run()),
            Command::Help(args) => args.run(),
            Command::Completions(args) => args.run(),
        }
    }
}
