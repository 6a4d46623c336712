//! The image and the Compose file, with a Docker daemon that the test starts.

use crate::{DEPLOY, Machines, WAIT_MAX, read};
use flotilla_harness::programs::run;
use flotilla_local_cluster::polling::wait_blocking;
use flotilla_local_cluster::spawn_bound;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt, chown};
use std::process::Command;

/// With its own `/run`, the daemon does not find the containerd of the system.
const DAEMON: &str = r#"mount -t tmpfs tmpfs /run && exec dockerd --config-file daemon.json \
    --host "unix://$PWD/docker.sock" --data-root "$PWD/docker" --storage-driver vfs \
    --cgroup-parent flotilla-test"#;
/// The user's own settings must not lead to another daemon.
const AS_CLIENT: &str = r#"env -i PATH="$PATH" HOME="$PWD" DOCKER_HOST="unix://$PWD/docker.sock""#;
const IMAGE: &str = concat!("flotilla:", env!("CARGO_PKG_VERSION"));
const AS_IN_A_POD: &str = "--read-only --cap-drop ALL --security-opt no-new-privileges";

/// The daemon has its own process namespace, so its containers end with it.
fn start_daemon() -> Machines {
    let mut machines = Machines::create(1);
    machines.set_hosts("");
    let directory = machines.directory(0);
    fs::create_dir_all(&directory).expect("created");
    fs::write(directory.join("daemon.json"), "{}").expect("written");
    let log = directory.join("daemon.log");
    // `ip netns exec` would hide the cgroups.
    let mut command = Command::new("nsenter");
    command
        .arg(format!("--net=/run/netns/{}", machines.networks.wrapper(0)[3]))
        .args(["unshare", "--pid", "--mount-proc", "--kill-child", "sh", "-c", DAEMON])
        .current_dir(directory)
        .stderr(File::create(&log).expect("created"));
    machines.processes.push(spawn_bound(&mut command).expect("it starts"));
    let listens = || read(&log).contains("API listen on").then_some(());
    assert!(wait_blocking("Docker", WAIT_MAX, listens).is_ok(), "{}", read(&log));
    machines
}

fn docker(line: &str) -> String {
    format!("{AS_CLIENT} docker {line}")
}

/// One test, because the daemon and the image take most of the time.
#[test]
#[ignore = "needs root, iproute2, iptables, curl, redis-tools, Docker, docker-compose and the apps"]
fn docker_loads_the_image_and_runs_a_node_and_the_cluster_of_compose() {
    let machines = start_daemon();
    let image = machines.directory(0).join("image.tar");
    let [binary, image] = [&machines.binary, &image].map(|path| path.to_str().expect("text"));
    run(env!("CARGO"), &["xtask", "image", binary, image]).expect("an image");
    machines.output(0, &docker("load -i image.tar"));

    for flags in ["", AS_IN_A_POD, "--user 1000"] {
        owner_creates_a_user_for_a_redis_client(&machines, flags);
    }
    default_command_needs_no_network_and_admits_only_the_owner(&machines);
    line_of_the_manual_ends_with_working_urls(&machines);
    each_long_command_ends_at_a_signal(&machines);
    let health = docker("inspect --format ={{.State.Health.Status}} flotilla");
    machines.repeat(0, &health, "=healthy");
    machines.output(0, &docker("stop flotilla"));
    compose_runs_a_cluster(&machines);
    compose_file_for_redis_keeps_data_and_changes_its_password(&machines);
    stand_in_refuses_directories_that_it_cannot_use(&machines);
    testcontainers_starts_it_with_a_password(&machines);
}

fn owner_creates_a_user_for_a_redis_client(machines: &Machines, flags: &str) {
    let redis = "-e FLOTILLA_RESP_ADDR=0.0.0.0:6380 -p 127.0.0.1:6380:6380";
    machines.output(0, &docker(&format!("run -d --name one {flags} {redis} {IMAGE}")));
    machines.repeat(0, &docker("logs one"), "has created cluster");
    machines.output(0, &docker("exec one /flotilla health-check"));
    let token = machines.output(0, &docker("exec one /flotilla user create app --write="));
    let authority = machines.output(0, &docker("exec one /flotilla cluster ca"));
    fs::write(machines.directory(0).join("ca.pem"), authority).expect("written");
    let client = format!("redis-cli -p 6380 --tls --cacert ca.pem -a {}", token.trim());
    machines.repeat(0, &format!("{client} set k v"), "OK");
    assert_eq!(stop(machines, "one"), "0", "{flags}");
}

fn default_command_needs_no_network_and_admits_only_the_owner(machines: &Machines) {
    let flags = "--network none --read-only --user 1000:1000";
    machines.output(0, &docker(&format!("run -d --name one {flags} {IMAGE}")));
    machines.repeat(0, &docker("logs one"), "has created cluster");
    machines.output(0, &docker("exec one /flotilla user create app"));
    machines.output(0, &docker("exec --user 0 one /flotilla user list"));
    let (_, output) = machines.command(0, &docker("exec --user 1001 one /flotilla user list"));
    assert!(output.contains("as the node's user"), "{output}");
    // The volume belongs to another user, so the node cannot make it private as a whole.
    let public = "find docker/volumes -path \"*/_data/*\" -uid 1000 -perm /077";
    assert_eq!(machines.output(0, public), "");
    assert_eq!(stop(machines, "one"), "0");
}

/// Leaves the container `flotilla` running.
fn line_of_the_manual_ends_with_working_urls(machines: &Machines) {
    let manual = include_str!("../../../../docs/operations/install.md").replace("\\\n", "");
    let line = manual.lines().find_map(|line| line.trim().strip_prefix("docker run "));
    machines.output(0, &docker(&format!("run -d {}", line.expect("an example"))));
    let output = machines.repeat(0, &docker("logs flotilla"), "Redis URL: ");
    let url = |label: &str| {
        let line = output.lines().find(|line| line.starts_with(label)).expect("it is printed");
        assert!(manual.contains(line), "{line}");
        &line[label.len()..]
    };
    machines.repeat(0, &format!("redis-cli -u {} set greeting hello", url("Redis URL: ")), "OK");
    let page = machines.output(0, &format!("curl -sfL --noproxy 127.0.0.1 {}", url("Dashboard: ")));
    assert!(page.contains("<html"), "{page}");
}

/// Each command is the first process of its container.
fn each_long_command_ends_at_a_signal(machines: &Machines) {
    // With a part of the output that shows that the command runs, and the exit code.
    let commands = [
        ("TERM", "watch --initial", "greeting", "143"),
        ("INT", "watch --initial", "greeting", "130"),
        ("TERM", "cluster status --watch", "shard", "143"),
        ("TERM", "bench put --rate 10 --duration 1h", "FLOTILLA_STARTED", "143"),
        ("TERM", "put key -", "FLOTILLA_STARTED", "143"),
        ("TERM", "import", "FLOTILLA_STARTED", "143"),
        ("TERM", "lock name -- /flotilla watch --initial", "greeting", "143"),
        ("TERM", "backup --follow /tmp/archive", "stored the point", "0"),
        ("TERM", "demo --nodes 1 --dir /tmp/demo", "Ctrl-C", "0"),
    ];
    for (signal, command, word, code) in commands {
        // An unknown variable causes a warning, also from commands that print nothing else.
        let flags = format!("--stop-signal {signal} --user 1000 -e FLOTILLA_STARTED=1 -i");
        let line = format!("run -d --name one --network container:flotilla {flags} {IMAGE}");
        machines.output(0, &docker(&format!("{line} {command}")));
        machines.repeat(0, &docker("logs one"), word);
        if command == "import" {
            machines.output(0, &docker("exec one /flotilla health-check"));
        }
        assert_eq!(stop(machines, "one"), code, "{command}");
    }
}

/// Stops and removes a container. Returns its exit code, which is 137 if Docker had to kill it.
fn stop(machines: &Machines, name: &str) -> String {
    machines.output(0, &docker(&format!("stop {name}")));
    let code = machines.output(0, &docker(&format!("wait {name}")));
    machines.output(0, &docker(&format!("rm {name}")));
    code.trim().to_owned()
}

fn compose_runs_a_cluster(machines: &Machines) {
    let compose =
        |line: &str| format!("{AS_CLIENT} docker-compose -f {DEPLOY}/compose.yaml {line}");
    let status = "flotilla cluster status --endpoint 127.0.0.1:7072";
    machines.output(0, &compose("up --detach --pull never"));
    machines.repeat(0, status, "can lose any 1 node");
    machines.repeat(0, "redis-cli -p 6380 set k kept", "OK");
    for port in 26379..=26381 {
        let question = format!("redis-cli -p {port} sentinel get-master-addr-by-name mymaster");
        machines.repeat(0, &question, "\n638");
    }

    machines.output(0, &compose("rm --stop --force n1"));
    machines.output(0, &docker("volume rm deploy_n1"));
    machines.output(0, &compose("up --detach --pull never"));
    machines.repeat(0, &compose("logs n1"), "has joined cluster");
    for port in 6380..=6382 {
        machines.repeat(0, &format!("redis-cli -p {port} get k"), "kept");
    }
    machines.output(0, &compose("down --timeout 0"));
}

fn compose_file_for_redis_keeps_data_and_changes_its_password(machines: &Machines) {
    let guide = include_str!("../../../../docs/guides/redis-image.md");
    let file = guide.split("```").find_map(|block| block.strip_prefix("yaml\n"));
    fs::write(machines.directory(0).join("redis.yaml"), file.expect("an example"))
        .expect("written");
    let compose = |password: &str, line: &str| {
        let program = format!("{AS_CLIENT} REDIS_PASSWORD={password} docker-compose");
        machines.output(0, &format!("{program} -p app -f redis.yaml {line}"))
    };
    let from_outside = |line: &str| machines.output(0, &format!("redis-cli {line}"));

    compose("first", "up --wait --pull never");
    assert_eq!(compose("first", "exec -T redis redis-cli -a first set k kept"), "OK\n");
    assert!(from_outside("get k").starts_with("NOAUTH"));
    compose("first", "exec -T redis flotilla health-check");

    // The changed command makes Compose replace the container.
    compose("second", "up --wait --pull never");
    assert!(from_outside("-a first get k").contains("WRONGPASS"));
    assert_eq!(from_outside("--no-auth-warning -a second get k"), "kept\n");
    assert!(compose("second", "exec -T redis flotilla user list").contains("default"));
    compose("second", "down --timeout 0");
}

fn stand_in_refuses_directories_that_it_cannot_use(machines: &Machines) {
    let directory = machines.directory(0).join("of-redis");
    fs::create_dir(&directory).expect("created");
    fs::set_permissions(&directory, Permissions::from_mode(0o755)).expect("changed");
    chown(&directory, Some(999), Some(999)).expect("changed");
    let refusal = |command: &str| {
        let line = format!("run --rm --network none -v $PWD/of-redis:/data {IMAGE} {command}");
        let (code, output) = machines.command(0, &docker(&line));
        assert_eq!(code, Some(1), "{output}");
        output
    };
    assert!(refusal("--requirepass x").contains("`--user 999:999`"));
    fs::write(directory.join("dump.rdb"), "").expect("written");
    for command in ["redis-server --requirepass x", ""] {
        assert!(refusal(command).contains("refusing to start empty beside /data/dump.rdb"));
    }
}

fn testcontainers_starts_it_with_a_password(machines: &Machines) {
    let program = concat!(env!("CARGO_MANIFEST_DIR"), "/apps/image/testcontainers.js");
    // The reaper would come from a registry.
    let settings = "TESTCONTAINERS_RYUK_DISABLED=true TESTCONTAINERS_HOST_OVERRIDE=127.0.0.1";
    // If our daemon failed, the library would try the sockets in `/run`.
    let hide_others = r#"sh -c "mount -t tmpfs tmpfs /run && exec \"\$@\"" sh"#;
    let line = format!("{hide_others} {AS_CLIENT} {settings} node {program} {IMAGE}");
    assert!(machines.output(0, &line).contains("works with a password"));
}
