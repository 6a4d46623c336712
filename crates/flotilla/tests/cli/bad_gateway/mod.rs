//! Every long command survives a proxy's 502, whether or not the node has executed the request.

mod data;
mod operations;
mod proxy;

pub(super) use proxy::Loss;

use super::outcome;
use crate::cluster::TestCluster;
use flotilla_local_cluster::spawn_bound;
use proxy::Proxy;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};

/// The first request of most long commands.
const STATUS: &str = "GET /v1/cluster";

impl TestCluster {
    fn prepare_behind(&self, proxy: &Proxy, line: &str) -> Command {
        let mut command = self.prepare(&Vec::from_iter(line.split(' ')));
        command.env("FLOTILLA_ENDPOINT", proxy.endpoint());
        command
    }

    /// Also returns the lines of the output.
    fn spawn_behind(&self, proxy: &Proxy, line: &str) -> (Child, impl Iterator<Item = String>) {
        let mut command = self.prepare_behind(proxy, line);
        command.stdout(Stdio::piped()).stderr(Stdio::null());
        let mut process = spawn_bound(&mut command).expect("the binary runs");
        let output = BufReader::new(process.stdout.take().expect("piped"));
        (process, output.lines().map(|line| line.expect("text")))
    }

    /// Runs a command that must get a 502 on each of `routes`.
    #[track_caller]
    fn run_with_502(&self, loss: Loss, routes: &[&str], line: &str) -> (i32, String, String) {
        let proxy = Proxy::start(self, loss, routes);
        let result = outcome(self.prepare_behind(&proxy, line).output().expect("the binary runs"));
        assert!(proxy.has_failed_each_route(), "{line}: a route got no 502: {}", result.2);
        result
    }

    /// The same, and the command must succeed. Returns its output.
    #[track_caller]
    pub(super) fn survive(&self, loss: Loss, routes: &[&str], line: &str) -> String {
        let (code, out, error) = self.run_with_502(loss, routes, line);
        assert_eq!(code, 0, "{line}, {loss:?} lost: {error}");
        out
    }
}
