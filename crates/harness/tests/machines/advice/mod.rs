//! Makes mistakes on the README's three machines, and runs the commands that `doctor`,
//! `cluster status` and refused starts print, word for word.

mod upkeep;

use super::{Machines, WAIT_MAX, read, readme_commands};
use flotilla_harness::networks::{Cut, Direction};
use flotilla_local_cluster::polling::wait_blocking;
use std::fs;

const DOCTOR: &str = "flotilla doctor --timeout 3s";
const STATUS: &str = "flotilla cluster status";

struct Site {
    machines: Machines,
    /// The commands with which the nodes were last started.
    lines: Vec<String>,
}

/// The text in backticks that begins with `start`.
#[track_caller]
fn quoted(text: &str, start: &str) -> String {
    let found = text.split('`').skip(1).step_by(2).find(|part| part.starts_with(start));
    found.unwrap_or_else(|| panic!("no `{start}` in {text}")).to_owned()
}

impl Site {
    fn start(flags: &str) -> Site {
        let mut machines = Machines::create(3);
        let address = machines.networks.address(0).to_string();
        let first = format!("{} {flags}", readme_commands("Three machines")[0]);
        let line = first.replace("sudo ", "").replace("10.0.0.1", &address);
        let printed = machines.start(0, &line, "--join");
        let next = printed.lines().find_map(|line| line.strip_prefix("  ")).expect("a command");
        let mut site = Site { machines, lines: vec![line] };
        for machine in [1, 2] {
            site.lines.push(site.with_token(0, next));
            site.machines.start(machine, &site.lines[machine], "has joined");
        }
        site.wait_healthy();
        // These tests kill one node again and again, and would wait for the end of its verdict.
        site.succeed(0, "flotilla cluster avoid-slow-nodes off");
        site
    }

    #[track_caller]
    fn succeed(&self, machine: usize, line: &str) {
        self.wait_for(machine, &format!("sh -c '{line} && echo succeeded'"), "succeeded");
    }

    /// Runs a command to its end, and returns what it has printed.
    fn run(&self, machine: usize, line: &str) -> String {
        let (mut process, _) = self.machines.run(machine, &format!("timeout 60 {line} >last 2>&1"));
        process.wait().expect("our child");
        read(&self.machines.directory(machine).join("last"))
    }

    #[track_caller]
    fn wait_for(&self, machine: usize, line: &str, part: &str) -> String {
        let mut last = String::new();
        let found = wait_blocking(part, WAIT_MAX, || {
            last = self.run(machine, line);
            last.find(part)
        });
        assert!(found.is_ok(), "no {part:?} from {line}: {last}");
        last
    }

    #[track_caller]
    fn wait_healthy(&self) {
        for machine in 0..3 {
            self.wait_for(machine, STATUS, "ok: 3 nodes, 1 shard: can lose any 1 node");
        }
    }

    fn with_token(&self, member: usize, line: &str) -> String {
        if !line.contains("TOKEN") {
            return line.to_owned();
        }
        let printed = self.wait_for(member, "flotilla cluster join-token", "fj_");
        let token = printed.split_whitespace().find(|word| word.starts_with("fj_"));
        line.replace("TOKEN", token.expect("a token"))
    }

    fn kill(&mut self, machine: usize) {
        let process = &mut self.machines.processes[machine];
        process.kill().and_then(|()| process.wait()).expect("our child");
    }

    fn lose_disk(&mut self, machine: usize) {
        self.kill(machine);
        fs::remove_dir_all(self.machines.directory(machine).join("data")).expect("a directory");
    }

    fn launch(&mut self, machine: usize, line: &str) {
        self.kill(machine);
        self.lines[machine] = self.with_token((machine + 1) % 3, line);
        (self.machines.processes[machine], _) = self.machines.run(machine, &self.lines[machine]);
    }

    #[track_caller]
    fn heal(&mut self, machine: usize, line: &str) {
        self.launch(machine, line);
        self.wait_healthy();
    }
}

fn replace_each_node(flags: &str) {
    let mut site = Site::start(flags);
    site.succeed(0, "flotilla put key precious");

    site.lose_disk(0);
    let refusal = site.run(0, &site.lines[0]);
    assert!(!refusal.contains("has created"), "{refusal}");
    site.heal(0, &quoted(&refusal, "flotilla serve"));

    site.lose_disk(1);
    let refusal = site.wait_for(1, &site.lines[1], "is the address of the member");
    site.heal(1, &format!("{} {}", site.lines[1], quoted(&refusal, "--name")));

    site.lose_disk(2);
    for line in [DOCTOR, "flotilla get key --timeout 1s", "flotilla put key other --timeout 1s"] {
        site.wait_for(2, line, "no node runs on this machine");
    }
    let advice = site.wait_for(0, DOCTOR, "`flotilla serve");
    site.heal(2, &quoted(&advice, "flotilla serve"));

    site.wait_for(2, "flotilla get key", "precious");
    let report = site.wait_for(0, DOCTOR, "3 of 3 responding");
    assert!(report.matches(":26379").count() == 3 && !report.contains("settings"), "{report}");
}

#[test]
#[ignore = "needs root and iproute2"]
fn lost_disks_with_tls() {
    replace_each_node(
        "--resp-cluster --sentinel-master-name shop --scripts admin --value-bytes-max 1MiB",
    );
}

#[test]
#[ignore = "needs root and iproute2"]
fn lost_disks_without_tls() {
    replace_each_node("--insecure --resp-addr 10.0.0.1:6380 --sentinel-addr 10.0.0.1:26379");
}

#[test]
#[ignore = "needs root and iproute2"]
fn wrong_settings() {
    let token = |digit: &str| format!("ft_own_{}", digit.repeat(20));
    let mut site = Site::start(&format!("--first-users app:data:{}", token("a1")));
    let usual = site.lines[2].clone();
    site.heal(2, &format!("{usual} --sentinel-master-name mymastr"));
    let advice = site.wait_for(0, DOCTOR, "warn  settings");
    site.heal(2, &format!("{usual} {}", quoted(&advice, "--sentinel-master-name")));

    let without = format!("{usual} --sentinel-addr none");
    site.heal(1, &without);
    site.heal(2, &without);
    let advice = site.wait_for(0, DOCTOR, "warn  listeners");
    site.heal(1, &format!("{usual} {}", quoted(&advice, "--sentinel-addr")));

    site.heal(0, &site.lines[0].replace(&token("a1"), &token("b2")));
    let advice = site.wait_for(1, DOCTOR, "warn  users");
    let printed = site.wait_for(1, &quoted(&advice, "flotilla user"), "ft_");
    let new = printed.split_whitespace().find(|word| word.starts_with("ft_")).expect("a token");
    site.heal(0, &site.lines[0].replace(&token("b2"), new));

    site.run(0, "flotilla cluster rebalance pause");
    let advice = site.wait_for(0, DOCTOR, "paused");
    site.run(0, &quoted(&advice, "flotilla cluster rebalance"));
    let report = site.wait_for(0, DOCTOR, "rebalancing: on");
    assert!(!report.contains("warn"), "{report}");

    site.kill(2);
    let refusal = site.run(2, &format!("{usual} --name other"));
    let (_, name) = refusal.split_once("start it with --name ").expect("advice");
    site.heal(2, &format!("{usual} --name {}", name.split(' ').next().expect("a name")));
}

#[test]
#[ignore = "needs root, iproute2 and iptables"]
fn failed_links_files_and_machines() {
    let mut site = Site::start("");
    site.succeed(0, "flotilla put key precious");
    let cut = Cut { node: 0, others: vec![2], direction: Direction::Both };
    site.machines.networks.cut(&cut).expect("iptables");
    site.wait_for(1, STATUS, "cannot reach each other");
    site.wait_for(1, STATUS, "degraded: ");
    for machine in [0, 1] {
        let report = site.run(machine, DOCTOR);
        assert!(!report.contains("do not serve"), "{report}{}", site.run(machine, STATUS));
    }
    site.machines.networks.heal(&cut).expect("iptables");
    site.wait_healthy();

    let usual = site.lines[2].clone();
    site.kill(2);
    site.wait_for(0, DOCTOR, "start it again with the same flags");
    site.heal(2, &usual);

    site.kill(2);
    site.run(2, "rm data/node-key");
    site.wait_for(2, "flotilla check --data-dir data", "--join and, with TLS, --join-token");
    site.heal(2, &usual);

    site.kill(2);
    site.run(2, "rm -r data/log");
    site.wait_for(2, &usual, "an empty data directory, --join and --replace");
    site.lose_disk(2);
    site.heal(2, &format!("{usual} --replace"));

    site.lose_disk(2);
    let advice = site.wait_for(0, STATUS, "--force");
    let printed = site.run(0, &quoted(&advice, "flotilla cluster remove"));
    assert!(!printed.contains("flotilla: "), "{printed}");
    site.wait_for(0, STATUS, "with --join");
    site.heal(2, &usual);

    site.lose_disk(1);
    site.lose_disk(2);
    let advice = site.wait_for(0, DOCTOR, "cluster recover");
    let recover = quoted(&advice, "flotilla cluster recover");
    let plan = site.wait_for(0, &recover, "to carry this out: ");
    let (_, command) = plan.split_once("to carry this out: ").expect("a command");
    site.wait_for(0, command.trim(), "start new nodes with --join");
    site.launch(1, &usual);
    site.heal(2, &usual);
    site.wait_for(2, "flotilla get key", "precious");
}

#[test]
#[ignore = "needs root and iproute2"]
fn commands_find_a_demo_whose_first_node_is_gone() {
    let mut site = Site { machines: Machines::create(1), lines: Vec::new() };
    site.machines.start(0, "env TMPDIR=. flotilla demo --shards 6 --dir demo", "127.0.0.1:7072");
    site.run(0, "iptables -A INPUT -p tcp --dport 7070 -j REJECT --reject-with tcp-reset");
    site.wait_for(0, &format!("env TMPDIR=. {STATUS}"), "3 nodes");
}
