//! Nodes and commands that use names: slow ones, missing ones, and `localhost`.

use super::{Machines, WAIT_MAX, block_on, name_server, read};
use flotilla_harness::networks::{Cut, Direction};
use flotilla_local_cluster::wait_settled;
use std::fs;
use std::time::{Duration, Instant};

/// The variables of the container image.
pub(super) const IMAGE: &str = "FLOTILLA_HTTP_ADDR=0.0.0.0:7070 FLOTILLA_PEER_ADDR=0.0.0.0:7071";

impl Machines {
    /// Sets the names for [`with_names`]. Machine 0 is the DNS server for all other names.
    pub(super) fn set_hosts(&self, hosts: &str) {
        let server = self.networks.address(0);
        let resolver = format!("nameserver {server}\noptions timeout:30 attempts:5\n");
        for (name, text) in
            [("hosts", hosts), ("resolv.conf", &resolver), ("nsswitch.conf", "hosts: files dns\n")]
        {
            fs::write(self.folder.path().join(name), text).expect("written");
        }
    }

    /// Runs a command to its end. Returns its exit code and output.
    pub(super) fn command(&self, machine: usize, line: &str) -> (Option<i32>, String) {
        let line = with_names(&format!("timeout {} {line} >result 2>&1", WAIT_MAX.as_secs()));
        let status = self.run(machine, &line).0.wait().expect("our child");
        (status.code(), read(&self.directory(machine).join("result")))
    }

    /// Runs a command that must succeed, and returns its output.
    #[track_caller]
    pub(super) fn output(&self, machine: usize, line: &str) -> String {
        let (code, output) = self.command(machine, line);
        assert_eq!(code, Some(0), "{line}: {output}");
        output
    }

    /// Repeats a command until it prints `word`. Returns that output.
    pub(super) fn repeat(&self, machine: usize, line: &str, word: &str) -> String {
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let (_, output) = self.command(machine, line);
            if output.contains(word) {
                return output;
            }
            assert!(Instant::now() < deadline, "{line}: {output}");
            std::thread::sleep(Duration::from_millis(200));
        }
    }
}

/// Runs a command in a private mount namespace, with the files of [`Machines::set_hosts`]. It does
/// not see the nodes of other tests in `/run/flotilla`.
pub(super) fn with_names(line: &str) -> String {
    format!(
        "unshare --mount sh -ec 'for file in hosts resolv.conf nsswitch.conf; do mount --bind \
         ../$file /etc/$file; done; mkdir -p /run/flotilla; mount -t tmpfs tmpfs /run/flotilla; \
         exec env RESOLV_MULTI=on {line}'"
    )
}

#[test]
#[ignore = "needs root and iproute2"]
fn cluster_forms_with_a_slow_resolver() {
    let mut machines = Machines::create(2);
    machines.set_hosts("");
    let addresses = (0..2).map(|machine| machines.networks.address(machine)).collect();
    let socket = name_server::bind(&machines.networks.wrapper(0)[3]);
    name_server::serve(socket, addresses, Duration::from_millis(3500));
    for (machine, join) in ["", "--join m0.test:7070"].into_iter().enumerate() {
        let line = format!(
            "{IMAGE} flotilla serve --insecure --advertise-http m{machine}.test:7070 \
             --advertise-peer m{machine}.test:7071 {join}"
        );
        machines.start(machine, &with_names(&line), "its data is in");
    }
    block_on(wait_settled(&machines.client(), 2, WAIT_MAX)).expect("a link");
}

#[test]
#[ignore = "needs root and iproute2"]
fn link_returns_without_a_resolver_and_the_lookup_is_logged() {
    let mut machines = Machines::create(2);
    let [first, second] = [0, 1].map(|machine| machines.networks.address(machine));
    machines.set_hosts(&format!("{second} m1.test\n"));
    let create = format!("flotilla serve --insecure --http-addr {first}:7070");
    let join =
        format!("flotilla serve --insecure --join {first}:7070 --advertise-peer m1.test:7071");
    machines.start(0, &with_names(&create), "has created");
    machines.start(1, &with_names(&join), "has joined");
    block_on(wait_settled(&machines.client(), 2, WAIT_MAX)).expect("a link");

    machines.set_hosts("");
    machines.stop(1);
    machines.repeat(0, "cat output", "cannot look up m1.test");
    machines.start(1, &with_names(&join), "has restarted");
    block_on(wait_settled(&machines.client_of(1..2), 2, WAIT_MAX)).expect("a link");
}

#[test]
#[ignore = "needs root, iproute2 and curl"]
fn node_answers_probes_and_signals_while_the_resolver_is_silent() {
    let mut machines = Machines::create(3);
    machines.set_hosts("");
    let _silent = name_server::bind(&machines.networks.wrapper(0)[3]);
    for (machine, address) in ["FLOTILLA_HTTP_ADDR=127.0.0.1:7070", IMAGE, ""].iter().enumerate() {
        let line = format!("{address} flotilla serve --insecure --join m9.test:7070");
        let (process, _) = machines.run(machine, &with_names(&line));
        machines.processes.push(process);
        machines.repeat(machine, "curl -si --noproxy 127.0.0.1 127.0.0.1:7070/livez", "200 OK");
        machines.stop(machine);
        assert!(machines.processes[machine].wait().expect("our child").success(), "{line}");
    }
}

#[test]
#[ignore = "needs root, iproute2 and iptables"]
fn commands_pass_an_address_that_drops_packets() {
    let mut machines = Machines::create(3);
    let [dropping, node] = [0, 1].map(|machine| machines.networks.address(machine));
    machines.set_hosts(&format!("{dropping} kv.test\n{node} kv.test\n"));
    let cut = Cut { node: 0, others: vec![2], direction: Direction::In };
    machines.networks.cut(&cut).expect("iptables");
    let line =
        format!("flotilla serve --insecure --http-addr {node}:7070 --advertise-http kv.test:7070");
    machines.start(1, &with_names(&line), "has created");
    for command in ["put k v", "bench put --ops 5 --warmup 0s -c 1 --leader-direct"] {
        let line = format!("flotilla {command} --endpoint kv.test:7070 --timeout 30s");
        let (code, output) = machines.command(2, &line);
        assert_eq!(code, Some(0), "{line}: {output}");
    }
}

#[test]
#[ignore = "needs root and iproute2"]
fn command_works_right_after_the_start_of_a_secure_node() {
    let mut machines = Machines::create(1);
    machines.set_hosts("");
    let line = format!("flotilla serve --http-addr {}:7070", machines.networks.address(0));
    machines.start(0, &line, "has created");
    let (code, output) = machines.command(0, "flotilla user create admin --admin");
    assert_eq!(code, Some(0), "{output}");
}

#[test]
#[ignore = "needs root, iproute2 and IPv6"]
fn node_on_localhost_listens_on_all_its_addresses() {
    let mut machines = Machines::create(1);
    machines.set_hosts("::1 localhost\n127.0.0.1 localhost\n");
    let line = "flotilla serve --http-addr localhost:7070 --resp-addr localhost:6380";
    machines.start(0, &with_names(line), "has created");
    for command in [
        "put k v",
        "get k --endpoint [::1]:7070",
        "bench put --ops 5 --warmup 0s -c 1 --endpoint localhost:7070",
        "bench put --ops 5 --warmup 0s -c 1 --redis 127.0.0.1:6380",
    ] {
        let (code, output) = machines.command(0, &format!("flotilla {command} --timeout 30s"));
        assert_eq!(code, Some(0), "{command}: {output}");
    }
}
