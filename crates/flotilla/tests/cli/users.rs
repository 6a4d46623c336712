//! Users, their tokens, and nodes that require them.

use super::TestCluster;
use super::{WAIT_MAX, binary, block_on, wait_for};
use flotilla_client::{Client, Method, Request};
use flotilla_local_cluster::{NodeProcess, NodeSpec, free_addresses, wait_ready};
use std::path::Path;
use std::process::Command;

pub(super) fn start(spec: &NodeSpec) -> NodeProcess {
    let mut process = spec.start(binary()).expect("started");
    block_on(wait_ready(spec, &mut process, WAIT_MAX)).expect("ready");
    process
}

#[test]
fn tokens_are_required_except_on_the_machine_of_the_node() {
    let (dir, elsewhere) =
        (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let addresses = free_addresses(4, None).expect("free ports");
    let mut first = NodeSpec::new("n1", dir.path(), addresses[0], addresses[1], Vec::new());
    first.flags = ["--require-credentials", "--shards", "2"].iter().map(Into::into).collect();
    first.environment = vec![("XDG_RUNTIME_DIR".into(), dir.path().into())];
    let mut process = start(&first);
    let url = first.endpoint().to_string();
    let run = |machine: &Path, token: Option<&str>, arguments: &[&str]| {
        let mut command = Command::new(binary());
        command.args(arguments).args(["--endpoint", &url]).env("XDG_RUNTIME_DIR", machine);
        let output = command
            .envs(token.map(|token| ("FLOTILLA_TOKEN", token)))
            .output()
            .expect("the binary runs");
        let text = String::from_utf8([output.stdout, output.stderr].concat()).expect("text");
        (output.status.code().expect("an exit code"), text.trim_end().to_owned())
    };
    let create = |arguments: &[&str]| {
        let (code, token) = run(dir.path(), None, &[&["user", "create"], arguments].concat());
        assert!(code == 0 && token.starts_with("ft_"), "{token}");
        token
    };
    let (admin, shop) = (create(&["me", "--admin"]), create(&["shop", "--write", "shop/"]));
    // Another process may listen there.
    let other_address = format!("http://localhost:{}", first.http.port());
    let output = Command::new(binary())
        .args(["get", "a", "--endpoint", &other_address])
        .env("XDG_RUNTIME_DIR", dir.path())
        .output();
    assert!(
        String::from_utf8_lossy(&output.expect("the binary runs").stderr)
            .contains("credentials are required")
    );
    let remote = |token: Option<&str>, arguments: &[&str]| run(elsewhere.path(), token, arguments);

    let (code, error) = remote(None, &["put", "shop/1", "v"]);
    assert!(code == 1 && error.contains("credentials are required"), "{error}");
    assert_eq!(remote(Some(&shop), &["put", "shop/1", "v"]).0, 0);
    assert!(remote(Some(&shop), &["get", "shop/1"]).1.contains("permission denied"));
    assert_eq!(remote(Some(&admin), &["get", "shop/1"]), (0, "v".to_owned()));
    let listed = remote(Some(&admin), &["user", "list"]);
    assert_eq!(listed, (0, "me: admin\nshop: write shop/".to_owned()));
    assert!(remote(Some(&admin), &["user", "create", "shop"]).1.contains("user shop exists"));

    // The token must not cross the network as plain text.
    let authority = elsewhere.path().join("ca.pem");
    let pem = wait_for("authority", || {
        block_on(Client::new(vec![first.endpoint()], WAIT_MAX).get("/ca.pem")).ok()
    });
    std::fs::write(&authority, pem).expect("a writable directory");
    let https = |arguments: &[&str], ca: bool| {
        let url = format!("https://{}", first.http);
        let mut command = Command::new(binary());
        command
            .args(arguments)
            .args(["--endpoint", &url])
            .env("FLOTILLA_TOKEN", &admin)
            .env("XDG_RUNTIME_DIR", elsewhere.path())
            .current_dir(&elsewhere);
        command.envs(ca.then_some(("FLOTILLA_CA", &authority))).output().expect("the binary runs")
    };
    wait_for("certificate", || (https(&["get", "shop/1"], true).stdout == b"v").then_some(()));
    assert_eq!(https(&["get", "shop/1"], false).stdout, b"", "the authority is unknown");
    // These commands have their own clients.
    for command in [
        "scan",
        "export keys",
        "import keys --retry-for 5s",
        "backup all",
        "bench put -c 1 --keys 10 --duration 3s",
    ] {
        let output = https(&Vec::from_iter(command.split(' ')), true);
        assert!(output.status.success(), "{command}: {}", String::from_utf8_lossy(&output.stderr));
    }

    let (_, rotated) = remote(Some(&admin), &["user", "rotate", "shop"]);
    for token in [&rotated, &shop] {
        assert_eq!(remote(Some(token), &["put", "shop/1", "w"]).0, 0, "both tokens work for a day");
    }
    assert_eq!(remote(Some(&admin), &["user", "delete", "shop"]).0, 0);
    assert!(remote(Some(&admin), &["user", "delete", "shop"]).1.contains("unknown user shop"));
    wait_for("end of the token", || {
        (remote(Some(&rotated), &["put", "shop/1", "x"]).0 != 0).then_some(())
    });

    let mut second = NodeSpec::new("n2", dir.path(), addresses[2], addresses[3], vec![first.http]);
    second.environment = vec![
        ("FLOTILLA_JOIN_TOKEN".into(), admin.into()),
        ("XDG_RUNTIME_DIR".into(), elsewhere.path().into()),
    ];
    second.flags = vec!["--require-credentials".into()];
    let _second = start(&second);
    // The local token works only on its own node, so `doctor` shows that node's key to the other
    // one.
    wait_for("answer of both nodes", || {
        run(dir.path(), None, &["doctor"]).1.contains("nodes: 2 of 2 responding").then_some(())
    });

    // The file of a killed node must not attract commands, or their token.
    process.kill();
    let output = Command::new(binary())
        .args(["get", "a", "--timeout", "1s"])
        .env("XDG_RUNTIME_DIR", dir.path())
        .output();
    assert!(!String::from_utf8_lossy(&output.expect("the binary runs").stderr).contains(&url));
}

#[test]
fn restarted_node_does_not_call_a_token_invalid_before_it_has_caught_up() {
    let mut cluster = super::TestCluster::start(3);
    cluster.kill(2);
    // A request that fails during the election may still create its user.
    let mut names = (0..).map(|number| format!("u{number}"));
    let token = wait_for("token", || {
        let (code, token, _) = super::flotilla(&[
            "user",
            "create",
            &names.next()?,
            "--endpoint",
            &cluster.endpoints(),
        ]);
        (code == 0).then_some(token)
    });
    cluster.nodes.kill(&[0, 1]);
    cluster.restart(2);
    let client = Client::new(vec![cluster.spec(2).endpoint()], WAIT_MAX);
    let request = Request::new(Method::GET, "/v1/cluster")
        .header("authorization", format!("Bearer {}", token.trim()));
    let ask = || {
        block_on(client.send(&request)).ok().inspect(|response| assert_ne!(response.status, 401))
    };
    wait_for("refusal", || {
        ask().filter(|response| response.error_text().contains("cannot verify the credentials"))
    });
    (0..2).for_each(|node| cluster.restart(node));
    wait_for("success", || ask().filter(|response| response.status == 200));
}

#[test]
fn old_token_shows_its_end_and_its_clients() {
    let cluster = TestCluster::small();
    let (_, old, _) = cluster.run(&["user", "create", "shop", "--read="]);
    let mut pool = crate::redis::Redis::at(cluster.redis_address());
    pool.run(&format!("AUTH {}", old.trim()));
    assert_eq!(cluster.run(&["user", "rotate", "shop"]).0, 0);
    assert!(cluster.succeed(&["user", "list"]).contains("earlier tokens work for up to "));
    let is_reported = || cluster.run(&["doctor"]).1.contains("an old token of shop was used");
    wait_for("a warning about the idle connection", || is_reported().then_some(()));
    assert!(format!("{:?}", pool.run("CLIENT INFO")).contains(" old-token=1"));
    cluster.run(&["get", "k", "--token", old.trim()]);
    let metrics = super::block_on(cluster.nodes.client().get("/metrics")).expect("metrics");
    assert!(
        String::from_utf8_lossy(&metrics).contains("old_token_requests_total{user=\"shop\"} 2\n")
    );
    assert_eq!(cluster.run(&["user", "rotate", "shop", "--now"]).0, 0);
    assert!(!cluster.succeed(&["user", "list"]).contains("earlier tokens"));
    assert!(format!("{:?}", pool.try_run("GET k")).contains("was replaced or revoked"));
}
