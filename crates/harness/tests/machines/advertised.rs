//! The host that a node on all addresses advertises, on machines without a default route.

use super::Machines;
use super::names::IMAGE;

const SERVE: &str = "flotilla serve --insecure --shards 1 --resp-addr 0.0.0.0:6380";

#[test]
#[ignore = "needs root and iproute2"]
fn node_guesses_its_host_but_a_member_does_not_move_to_a_guess() {
    let mut machines = Machines::create(2);
    machines.set_hosts("");
    let [first, second] = [0, 1].map(|machine| machines.networks.address(machine));
    let create = format!("env {IMAGE} {SERVE}");
    machines.start(0, &create, &format!("redis://{first}:6380"));
    let join = format!("env {IMAGE} {SERVE} --join {first}:7070");
    machines.start(1, &join, &format!("redis://{second}:6380"));
    machines.repeat(
        0,
        &format!("flotilla cluster nodes --endpoint {first}:7070"),
        &second.to_string(),
    );

    machines.stop(0);
    machines.output(0, "ip address add 10.0.0.1/24 dev eth0");
    let (code, output) = machines.command(0, &create);
    assert!(code == Some(1) && output.contains(&format!("know this one at {first}:")), "{output}");
    // The address for the other nodes stays, but that for HTTP would be a guess.
    let flags = format!("--peer-addr {first}:7071 --advertise-resp db1.test:6380");
    let (code, output) = machines.command(0, &format!("{create} {flags}"));
    assert!(code == Some(1) && output.contains(&format!("one at {first}:7070")), "{output}");
    machines.start(0, &format!("{create} --advertise-host {first}"), "has restarted");
}

#[test]
#[ignore = "needs root and iproute2"]
fn host_of_one_port_serves_the_others() {
    let mut machines = Machines::create(1);
    let line = format!("env {IMAGE} {SERVE} --advertise-http db1.test:80");
    let output = machines.start(0, &line, "its memory budget");
    assert!(output.contains("db1.test:7071") && output.contains("db1.test:6380"), "{output}");
}
