//! Nodes with the same settings form one cluster from `--cluster-secret`.

use super::{WAIT_MAX, block_on, exit_code, spec, start, start_ready, wait_for};
use flotilla_api::Token;
use flotilla_client::{Client, Method, Request};
use flotilla_local_cluster::{NodeSpec, wait_settled};
use std::fs;
use std::path::Path;

const SECRET: &str = "0123456789abcdef0123456789abcdef";
const WAITS: &str = "waiting until a node of --join has a cluster";

fn token(user: &str) -> String {
    format!("ft_own_{user:0<40}")
}

fn specs<const COUNT: usize>(dir: &Path) -> [NodeSpec; COUNT] {
    let mut specs = std::array::from_fn(|node| spec(&format!("n{node}"), dir, None));
    let all = specs.each_ref().map(|spec: &NodeSpec| spec.http);
    let users = ["admin", "data", "metrics"].map(|role| format!("{role}:{role}:{}", token(role)));
    for spec in &mut specs {
        spec.join = all.to_vec();
        spec.flags
            .extend(["--first-node=n0", "--replace", "--require-credentials"].map(Into::into));
        spec.flags.push(format!("--first-users={}", users.join(",")).into());
        spec.environment.push(("FLOTILLA_CLUSTER_SECRET".into(), SECRET.into()));
    }
    specs
}

fn client(spec: &NodeSpec, user: &str) -> Client {
    let token = Token::parse(&token(user)).expect("a token");
    Client::new(vec![spec.endpoint().with_token(Some(token))], WAIT_MAX)
}

/// Repeats the request while the node is unavailable.
fn status_of(spec: &NodeSpec, user: &str, method: Method, path: &str) -> u16 {
    let request = Request::new(method, path);
    wait_for("an answer", || {
        let status = block_on(client(spec, user).send(&request)).ok()?.status;
        (status < 500).then_some(status)
    })
}

fn wait_for_nodes(spec: &NodeSpec, count: usize) {
    let settled = block_on(wait_settled(&client(spec, "admin"), count, WAIT_MAX));
    assert!(settled.is_ok(), "{settled:?}: {}", spec.output_tail());
}

/// Reads all of it, because further lines can follow the text at once.
fn wait_for_output(spec: &NodeSpec, text: &str) {
    wait_for(text, || fs::read_to_string(&spec.output).ok()?.contains(text).then_some(()));
}

fn wipe(spec: &NodeSpec) {
    fs::remove_dir_all(&spec.data_dir).expect("it exists");
    fs::remove_file(&spec.output).expect("it exists");
}

#[test]
fn first_node_without_its_data_waits_for_silent_members_and_joins_them() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let specs = specs::<3>(dir.path());
    let processes = specs.each_ref().map(start);
    wait_for_nodes(&specs[0], 3);
    assert!(status_of(&specs[0], "data", Method::PUT, "/v1/kv/k") < 300);
    assert_eq!(status_of(&specs[0], "admin", Method::DELETE, "/v1/users/metrics"), 200);
    drop(processes);

    wipe(&specs[0]);
    let _first = start(&specs[0]);
    wait_for_output(&specs[0], WAITS);
    let _others = [&specs[1], &specs[2]].map(start);
    wait_for_output(&specs[0], "has joined cluster");
    assert_eq!(status_of(&specs[0], "data", Method::GET, "/v1/kv/k"), 200);
    assert_eq!(status_of(&specs[0], "metrics", Method::GET, "/metrics"), 401, "it stays deleted");
}

#[test]
fn majority_of_empty_nodes_is_not_enough_to_create_a_cluster() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let specs = specs::<5>(dir.path());
    let _others = [&specs[3], &specs[2], &specs[1]].map(start);
    let _first = start(&specs[0]);
    wait_for("report of only the last node", || {
        let output = specs[0].output_tail();
        let line = output.lines().rfind(|line| line.contains(WAITS))?;
        let is_named = specs.each_ref().map(|spec| line.contains(&spec.http.to_string()));
        (is_named == [false, false, false, false, true]).then_some(())
    });
    let _last = start(&specs[4]);
    for spec in &specs[1..] {
        wait_for_output(spec, "has joined cluster");
    }
}

#[test]
fn node_with_another_secret_is_refused_and_prevents_a_new_cluster() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let [first, mut second] = specs(dir.path());
    let other_secret = SECRET.to_uppercase();
    second.flags.push(format!("--cluster-secret={other_secret}").into());
    let _first = start(&first);
    assert_eq!(exit_code(&mut start(&second)), Some(1));
    assert!(second.output_tail().contains("another --cluster-secret"), "{}", second.output_tail());

    second.join.clear();
    second.flags.retain(|flag| flag != "--first-node=n0");
    let process = start_ready(&second);
    wait_for_output(&first, "another --cluster-secret");
    assert!(!first.data_dir.join("log").exists());
    let arguments = fs::read_to_string(format!("/proc/{}/cmdline", process.id())).expect("it runs");
    assert!(!arguments.contains(&other_secret) && !arguments.contains("ft_own_"), "{arguments}");
}

#[test]
fn first_users_keep_their_roles_and_only_a_new_cluster_needs_their_files() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let [mut node] = specs(dir.path());
    drop(start_ready(&node));
    node.flags.pop().expect("--first-users");
    node.flags.push("--first-users=admin:admin:@deleted-file".into());
    let process = start_ready(&node);
    let paths = ["/metrics", "/v1/kv/absent", "/v1/users"];
    let statuses = |user| paths.map(|path| status_of(&node, user, Method::GET, path));
    assert_eq!(statuses("admin"), [200, 404, 200]);
    assert_eq!(statuses("data"), [200, 404, 403]);
    assert_eq!(statuses("metrics"), [200, 403, 403]);
    assert_eq!(statuses("unknown"), [401, 401, 401]);

    drop(process);
    wipe(&node);
    assert_eq!(exit_code(&mut start(&node)), Some(2));
    assert!(node.output_tail().contains("entry 1: cannot read"), "{}", node.output_tail());
}

#[test]
fn member_that_lost_its_key_returns_with_the_secret() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let specs = specs::<3>(dir.path());
    let mut processes = specs.each_ref().map(start);
    wait_for_nodes(&specs[0], 3);
    processes[2].stop();
    fs::remove_file(specs[2].data_dir.join("node-key")).expect("it exists");
    processes[2] = start(&specs[2]);
    assert!(status_of(&specs[2], "data", Method::PUT, "/v1/kv/k") < 300);
}
