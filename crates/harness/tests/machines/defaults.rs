//! The default ports, and restarts without flags.

use super::names::with_names;
use super::{Machines, readme_commands};
use std::fs;

const SERVE: &str = "flotilla serve";

impl Machines {
    /// Starts a node, and returns only what it prints.
    fn start_node(&mut self, machine: usize, line: &str) -> String {
        let _ = fs::remove_file(self.directory(machine).join("output"));
        self.start(machine, &with_names(line), "Dashboard: ")
    }

    /// Runs a command on the first machine, and returns the token that it prints.
    fn token(&self, line: &str, prefix: &str) -> String {
        let printed = self.repeat(0, line, prefix);
        let token = printed.split_whitespace().find(|word| word.starts_with(prefix));
        token.expect("a token").to_owned()
    }

    fn kill_all(&mut self) {
        for mut process in self.processes.drain(..) {
            process.kill().and_then(|()| process.wait()).expect("our child");
        }
    }
}

#[test]
#[ignore = "needs root, iproute2 and redis-tools"]
fn node_without_flags_serves_redis_and_yields_its_ports_to_other_servers() {
    let mut machines = Machines::create(1);
    machines.set_hosts("");
    let printed = machines.start_node(0, SERVE);
    assert!(printed.contains("Redis URL: redis://127.0.0.1:6379\n"), "{printed}");
    assert_eq!(machines.output(0, "redis-cli set a 1"), "OK\n");
    machines.repeat(0, "redis-cli -p 26379 sentinel get-master-addr-by-name mymaster", "6379");
    machines.repeat(0, "redis-cli cluster info", "--resp-cluster=true");
    machines.repeat(0, "flotilla cluster status", "1 node, 1 shard");

    // To this node, the first one is like the Redis that it replaces.
    let beside = "flotilla serve --data-dir beside";
    let line = format!("{beside} --http-addr 127.0.0.1:7080 --peer-addr 127.0.0.1:7081");
    let printed = machines.start_node(0, &line);
    for part in ["6379 is in use, so this node takes 6380", "takes 26380", "127.0.0.1:6380\n"] {
        assert!(printed.contains(part), "{printed}");
    }
    assert_eq!(machines.output(0, "redis-cli -p 6380 set b 2"), "OK\n");

    machines.kill_all();
    machines.start_node(0, beside);
    machines.repeat(0, "redis-cli -p 6380 get b", "2\n");
    let (code, error) = machines.command(0, &format!("{SERVE} --resp-addr 127.0.0.1:6380"));
    assert!(code == Some(1) && error.contains("in use"), "{error}");
    let printed = machines.start_node(0, SERVE);
    assert!(printed.contains("127.0.0.1:6379\n"), "a refused start is not remembered: {printed}");

    machines.kill_all();
    for line in [&format!("{SERVE} --resp-addr none"), SERVE] {
        assert!(machines.start_node(0, line).contains("no Redis port"));
        let listening = machines.output(0, "ss -Hltn");
        assert!(!listening.contains("6379"), "{listening}");
        machines.kill_all();
    }
}

#[test]
#[ignore = "needs root, iproute2 and redis-tools"]
fn three_machines_need_one_flag_and_restart_without_any() {
    let mut machines = Machines::create(3);
    machines.set_hosts("");
    let hosts = [0, 1, 2].map(|machine| machines.networks.address(machine).to_string());
    let first = readme_commands("Three machines")[0].replace("10.0.0.1", &hosts[0]);
    assert_eq!(first.matches("--").count(), 1, "{first}");
    let printed = machines.start_node(0, &first.replace("sudo ", ""));
    let next = printed.lines().find_map(|line| line.strip_prefix("  ")).expect("a command");
    assert_eq!(next, format!("{SERVE} --join https://{}:7070 --join-token TOKEN", hosts[0]));
    let token = machines.token("flotilla cluster join-token", "fj_");
    for machine in [1, 2] {
        machines.start_node(machine, &next.replace("TOKEN", &token));
    }
    machines.repeat(0, "flotilla cluster status", "ok: 3 nodes, 1 shard: can lose any 1 node");
    let token = machines.token("flotilla user create app --write= --read=", "ft_");
    let authority = machines.output(0, "flotilla cluster ca");
    fs::write(machines.directory(0).join("ca.pem"), authority).expect("written");
    let cli = |host| format!("redis-cli --tls --cacert ca.pem -h {host} -a {token}");
    machines.repeat(0, &format!("{} set key precious", cli(&hosts[2])), "OK");

    machines.kill_all();
    let (code, error) = machines.command(2, &format!("{SERVE} --insecure"));
    assert!(code == Some(2) && error.contains("--http-addr"), "{error}");
    machines.start_node(2, SERVE);
    machines.repeat(0, &format!("{} ping", cli(&hosts[2])), "--strict-ping=false");
    for machine in [0, 1] {
        machines.start_node(machine, SERVE);
    }
    for host in &hosts {
        machines.repeat(0, &format!("{} get key", cli(host)), "precious");
        let sentinel = format!("redis-cli --tls --cacert ca.pem -h {host} -p 26379");
        machines.repeat(
            0,
            &format!("{sentinel} sentinel get-master-addr-by-name mymaster"),
            "6379",
        );
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn derived_host_follows_a_new_address() {
    let mut machines = Machines::create(2);
    machines.set_hosts("");
    let [first, second] = [0, 1].map(|machine| machines.networks.address(machine).to_string());
    machines.start_node(0, &format!("{SERVE} --http-addr {first}:7070"));
    let token = machines.token("flotilla cluster join-token", "fj_");
    let join = format!("{SERVE} --join https://{first}:7070 --join-token {token}");
    machines.start_node(1, &join);
    machines.stop(1);

    let (network, _) = second.rsplit_once('.').expect("IPv4");
    machines.output(1, "ip -4 address flush dev eth0");
    machines.output(1, &format!("ip address add {network}.99/24 dev eth0"));
    let printed = machines.start_node(1, SERVE);
    assert!(printed.contains(&format!("@{network}.99:6379")), "{printed}");
    machines.repeat(0, "flotilla cluster nodes", &format!("{network}.99:7070"));
}
