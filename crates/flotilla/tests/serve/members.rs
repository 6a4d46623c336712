//! Nodes that join, move, or run twice.

use super::{WAIT_MAX, block_on, client, exit_code, spec, start, start_ready, wait_for};
use flotilla_client::{Method, Request};
use flotilla_local_cluster::{NodeProcess, NodeSpec, wait_settled};
use std::path::Path;
use std::process::Command;

fn three_specs(dir: &Path) -> [NodeSpec; 3] {
    let first = spec("n1", dir, None);
    let [second, third] = ["n2", "n3"].map(|name| spec(name, dir, Some(&first)));
    [first, second, third]
}

fn start_three(dir: &Path) -> ([NodeSpec; 3], [NodeProcess; 3]) {
    let specs = three_specs(dir);
    let processes = specs.each_ref().map(start_ready);
    wait_healthy(&specs[0]);
    (specs, processes)
}

pub(super) fn wait_healthy(spec: &NodeSpec) {
    block_on(wait_settled(&client(spec), 3, WAIT_MAX)).expect("settled");
}

fn put(spec: &NodeSpec) {
    let request = Request::new(Method::PUT, "/v1/kv/k").body("v");
    wait_for("write", || block_on(client(spec).send(&request)).ok()?.into_success().ok());
}

/// The same node at other addresses, on a copy of its data directory.
pub(super) fn copy_of(original: &NodeSpec, dir: &Path) -> NodeSpec {
    let copy = NodeSpec { name: original.name.clone(), ..spec("copy", dir, None) };
    let copied = Command::new("cp").arg("-a").arg(&original.data_dir).arg(&copy.data_dir).status();
    assert!(copied.expect("cp runs").success());
    copy
}

fn assert_yields(process: &mut NodeProcess, own: &NodeSpec, other: &NodeSpec) {
    assert_eq!(exit_code(process), Some(1));
    let output = own.output_tail();
    let last = output.lines().last().expect("a reason");
    assert!(last.contains("another process runs with this node's id"), "{output}");
    assert!(last.contains(&other.peer.to_string()), "{output}");
    wait_healthy(other);
    put(other);
}

#[test]
fn original_exits_for_good_if_it_starts_after_its_copy() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let ([first, _, mut original], mut processes) = start_three(dir.path());
    processes[2].stop();
    let copy = copy_of(&original, dir.path());
    let mut running_copy = start_ready(&copy);
    wait_healthy(&copy);
    original.join.clear();
    let mut refused = start(&original);
    wait_for("problem in the health", || {
        let status = block_on(client(&first).get("/v1/cluster?consistency=stale")).ok()?;
        String::from_utf8_lossy(&status).contains("n3 runs twice").then_some(())
    });
    assert_yields(&mut refused, &original, &copy);

    // A supervisor keeps restarting it, also while the copy is stopped.
    running_copy.stop();
    assert_eq!(exit_code(&mut start(&original)), Some(1));
    assert!(original.output_tail().contains("is outdated"), "{}", original.output_tail());
    let _copy = start_ready(&copy);
}

#[test]
fn original_exits_if_it_was_frozen_while_its_copy_started() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let ([_, _, original], mut processes) = start_three(dir.path());
    processes[2].signal(libc::SIGSTOP);
    let copy = copy_of(&original, dir.path());
    let _copy = start_ready(&copy);
    put(&copy);
    wait_healthy(&copy);
    processes[2].signal(libc::SIGCONT);
    assert_yields(&mut processes[2], &original, &copy);
}

#[test]
fn cluster_forms_at_new_addresses_if_the_seed_starts_last() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    drop(start_three(dir.path()));
    let specs = three_specs(dir.path());
    let mut processes = Vec::new();
    for spec in specs.iter().rev() {
        processes.push(start(spec));
        wait_for("start", || block_on(client(spec).get("/v1/locate/k")).ok());
    }
    wait_healthy(&specs[0]);
    put(&specs[2]);
}

#[test]
fn join_may_list_this_node_but_not_only_this_node() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let [first, mut second, _] = three_specs(dir.path());
    second.join = vec![second.http];
    assert_eq!(exit_code(&mut start(&second)), Some(1));
    assert!(second.output_tail().contains("is this node itself"), "{}", second.output_tail());

    second.join.push(first.http);
    let _nodes = [&first, &second].map(start_ready);
}

#[test]
fn other_node_creates_no_cluster_after_a_failed_join() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut node = spec("n2", dir.path(), None);
    node.environment.push(("FLOTILLA_FIRST_NODE".into(), "n1".into()));
    node.join = vec![node.http];
    assert_eq!(exit_code(&mut start(&node)), Some(1));
    node.join.clear();
    assert_eq!(exit_code(&mut start(&node)), Some(2));
    assert!(node.output_tail().contains("only n1 may create"), "{}", node.output_tail());
}
