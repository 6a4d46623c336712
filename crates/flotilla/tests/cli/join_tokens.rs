//! How many nodes the tokens of `cluster join-token` and of the first start admit.

use super::{TestCluster, binary, outcome, wait_for};
use flotilla_api::printable::shell_word;
use flotilla_local_cluster::spawn_bound;
use serde_json::{Value, json};
use std::process::{Command, Stdio};

fn on_terminal(arguments: &str) -> Command {
    let program = shell_word(binary().to_str().expect("a path"));
    let mut script = Command::new("script");
    script.args(["-qefc", &format!("exec {program} {arguments}")]).env("SHELL", "/bin/sh");
    script
}

fn nodes_left(list: &str) -> Value {
    let tokens: Vec<Value> = serde_json::from_str(list).expect(list);
    tokens.iter().map(|token| token["nodes_left"].clone()).collect()
}

#[test]
fn token_in_a_printed_command_is_counted_and_one_for_a_file_is_not() {
    let cluster = TestCluster::small();
    for (flags, has_command) in [("", true), ("--nodes 3", true), ("--nodes any", false)] {
        let mut script = on_terminal(&format!("cluster join-token {flags}"));
        script.arg("/dev/null").env("FLOTILLA_ENDPOINT", cluster.endpoints());
        let (code, out, _) = outcome(script.output().expect("`script` of util-linux runs"));
        assert_eq!((code, out.contains("flotilla serve --join")), (0, has_command), "{out}");
    }
    for flags in [&[][..], &["--nodes", "2"]] {
        let token = cluster.command(&[&["join-token"], flags].concat());
        assert!(token.starts_with("fj_") && token.lines().count() == 1, "{token}");
    }
    assert_eq!(
        nodes_left(&cluster.command(&["join-token", "--list"])),
        json!([1, 3, null, null, 2])
    );
    let (code, _, error) = cluster.run(&["cluster", "join-token", "--nodes", "0"]);
    assert!(code == 2 && error.contains("expected 1 or more, or any"), "{error}");
}

#[test]
fn token_of_the_first_start_admits_two_nodes() {
    let cluster = TestCluster::new(1);
    let spec = cluster.spec(0);
    let mut script = on_terminal(&format!(
        "serve --require-credentials --data-dir data --http-addr {} --peer-addr {} \
         --resp-addr none",
        spec.http, spec.peer
    ));
    script.arg("printed").current_dir(&cluster.dir).env("XDG_RUNTIME_DIR", cluster.dir.path());
    // The node ends with its terminal.
    let mut terminal = spawn_bound(script.stdin(Stdio::piped()).stdout(Stdio::null())).unwrap();
    wait_for("the command for the next nodes", || {
        let printed = std::fs::read_to_string(cluster.path("printed")).ok()?;
        printed.contains("--join-token fj_").then_some(())
    });
    let mut list = cluster.prepare(&["cluster", "join-token", "--list"]);
    let (_, list, error) =
        outcome(list.env("XDG_RUNTIME_DIR", cluster.dir.path()).output().unwrap());
    terminal.kill().and_then(|()| terminal.wait()).expect("our child");
    assert_eq!(nodes_left(&(list + &error)), json!([2]));
}
