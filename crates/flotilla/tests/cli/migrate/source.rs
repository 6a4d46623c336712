//! A Redis process to import from.

use crate::cluster::TestCluster;
use crate::redis::Redis;
use crate::wait_for;
use flotilla_api::redis::Value;
use flotilla_local_cluster::{free_addresses, spawn_bound};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};

pub(super) struct Source {
    process: Child,
    pub(super) address: SocketAddr,
    pub(super) redis: Redis,
}

pub(super) fn free_address() -> SocketAddr {
    free_addresses(1, None).expect("a port")[0]
}

impl Source {
    pub(super) fn start(cluster: &TestCluster, flags: &str) -> Source {
        Source::start_at(cluster, free_address(), &format!("redis-server {flags}"))
    }

    /// Runs a command line in the directory of the cluster.
    pub(super) fn start_at(cluster: &TestCluster, address: SocketAddr, line: &str) -> Source {
        let words: Vec<&str> = line.split_whitespace().collect();
        let mut command = Command::new(words[0]);
        command.args(&words[1..]).current_dir(&cluster.dir).stdout(Stdio::null());
        command.args(["--bind", "127.0.0.1", "--save", "", "--port", &address.port().to_string()]);
        let process = spawn_bound(&mut command).expect("the server is installed");
        wait_for("Redis", || TcpStream::connect(address).ok());
        Source { process, address, redis: Redis::at(address) }
    }

    pub(super) fn url(&self) -> String {
        format!("redis://{}", self.address)
    }

    pub(super) fn text(&mut self, line: &str) -> String {
        let Value::Bulk(text) = self.redis.run(line) else { panic!("{line} gives no text") };
        String::from_utf8_lossy(&text).into_owned()
    }

    pub(super) fn wait_for_text(&mut self, line: &str, expected: &str) {
        wait_for(expected, || self.text(line).contains(expected).then_some(()));
    }

    pub(super) fn add_strings(&mut self, prefix: &str, count: usize) {
        let pairs: String = (0..count).map(|n| format!(" {prefix}{n} {n}")).collect();
        self.redis.run(&format!("MSET{pairs}"));
    }

    pub(super) fn assert_copied(&mut self, cluster: &TestCluster) {
        self.redis.assert_equals(&mut Redis::at(cluster.redis_address()));
    }

    /// Calls `write` until the import has finished its first copy.
    pub(super) fn follow(&mut self, cluster: &TestCluster, write: impl FnMut(&mut Redis)) -> Child {
        self.follow_through(cluster, &self.url(), write)
    }

    pub(super) fn follow_through(
        &mut self,
        cluster: &TestCluster,
        url: &str,
        mut write: impl FnMut(&mut Redis),
    ) -> Child {
        let mut import = super::spawn(cluster, &format!("{url} --follow"));
        let mut copy = Redis::at(cluster.redis_address());
        // The scan may find the first value, but not the second.
        for value in ["first", "second"] {
            self.redis.run(&format!("SET marker {value}"));
            wait_for("copy of the marker", || {
                write(&mut self.redis);
                let has_ended = import.try_wait().expect("a process").is_some();
                (has_ended || copy.run("GET marker") == Value::bulk(value)).then_some(())
            });
        }
        import
    }
}

impl Drop for Source {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
