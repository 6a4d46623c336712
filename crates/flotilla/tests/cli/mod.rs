//! Runs the binary as users do: commands, and nodes that start, fail and leave.

mod acl;
mod aggregations;
mod archive;
mod backup;
mod bad_gateway;
mod chaos;
mod chart_values;
mod check;
mod collections;
mod commands;
mod confinement;
mod credentials;
mod databases;
mod doctor;
mod documents;
mod dumps;
mod empty_variables;
mod expiry;
mod field_deadlines;
mod finish_upgrade;
mod functions;
mod health;
mod hot_keys;
mod incomplete;
mod indexes;
mod input;
mod join_tokens;
mod key_files;
mod lock;
mod logs;
mod messages;
mod migrate;
mod older_releases;
mod operate;
mod oversized;
mod proxy;
mod quotas;
mod recipes;
mod redis_examples;
mod reference;
mod search;
mod sharding;
mod shrink;
mod start_up;
mod timeouts;
mod two_nodes;
mod usage;
mod users;
mod writer;

use crate::cluster::TestCluster;
use crate::{WAIT_MAX, binary, block_on, wait_for};
use flotilla_protocol::status::ClusterStatus;
use std::net::SocketAddr;
use std::process::{Command, Output};

fn run(arguments: &[&str]) -> Output {
    Command::new(binary())
        .args(arguments)
        .env_remove("FLOTILLA_ENDPOINT")
        .output()
        .expect("the binary runs")
}

/// Runs a command. Returns its exit code, standard output and standard error.
fn flotilla(arguments: &[&str]) -> (i32, String, String) {
    outcome(run(arguments))
}

fn outcome(output: Output) -> (i32, String, String) {
    let text = |bytes: Vec<u8>| String::from_utf8(bytes).expect("text");
    (output.status.code().expect("an exit code"), text(output.stdout), text(output.stderr))
}

impl TestCluster {
    /// A client command for this cluster.
    fn prepare(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(binary());
        command.args(arguments).env("FLOTILLA_ENDPOINT", self.endpoints()).current_dir(&self.dir);
        command
    }

    fn run(&self, arguments: &[&str]) -> (i32, String, String) {
        outcome(self.prepare(arguments).output().expect("the binary runs"))
    }

    /// Runs a command that must succeed without a message.
    fn succeed(&self, arguments: &[&str]) -> String {
        let (code, out, error) = self.run(arguments);
        assert_eq!((code, &*error), (0, ""), "{arguments:?}");
        out
    }

    fn redis_address(&self) -> SocketAddr {
        self.spec(0).resp.expect("a Redis port")
    }

    /// Runs `flotilla cluster` through the first node. It must succeed.
    fn command(&self, arguments: &[&str]) -> String {
        let endpoint = self.spec(0).endpoint().to_string();
        let (code, out, error) =
            flotilla(&[&["cluster"], arguments, &["--endpoint", &endpoint]].concat());
        assert_eq!(code, 0, "{arguments:?}: {error}");
        out
    }

    /// The status that the first node reports.
    fn status(&self) -> ClusterStatus {
        serde_json::from_str(&self.command(&["status", "--json"])).expect("a status")
    }
}
