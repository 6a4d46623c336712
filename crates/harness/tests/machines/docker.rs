//! The image and the Compose file, with a Docker daemon that the test starts.

use crate::{DEPLOY, Machines, WAIT_MAX, read};
use flotilla_harness::programs::run;
use flotilla_local_cluster::polling::wait_blocking;
use flotilla_local_cluster::spawn_bound;
use std::fs::{self, File};
use std::process::Command;

/// With its own `/run`, the daemon does not find the containerd of the system.
const DAEMON: &str = r#"mount -t tmpfs tmpfs /run && exec dockerd --config-file daemon.json \
    --host "unix://$PWD/docker.sock" --data-root "$PWD/docker" --storage-driver vfs \
    --cgroup-parent flotilla-test"#;
/// The user's own settings must not lead to another daemon.
const AS_CLIENT: &str = r#"env -i PATH="$PATH" HOME="$PWD" DOCKER_HOST="unix://$PWD/docker.sock""#;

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

#[test]
#[ignore = "needs root, iproute2, iptables, redis-tools, Docker and docker-compose"]
fn docker_loads_the_image_and_runs_a_node_and_the_cluster_of_compose() {
    let machines = start_daemon();
    let image = machines.directory(0).join("image.tar");
    let [binary, image] = [&machines.binary, &image].map(|path| path.to_str().expect("text"));
    run(env!("CARGO"), &["xtask", "image", binary, image]).expect("an image");
    let docker = |line: &str| format!("{AS_CLIENT} docker {line}");
    machines.output(0, &docker("load -i image.tar"));

    // With the restrictions of a pod.
    let limits = "--read-only --cap-drop ALL --security-opt no-new-privileges -v /run/flotilla";
    let version = env!("CARGO_PKG_VERSION");
    machines.output(0, &docker(&format!("run -d --name one {limits} flotilla:{version}")));
    machines.repeat(0, &docker("logs one"), "has created cluster");
    machines.output(0, &docker("exec one /flotilla put k v"));
    machines.output(0, &docker("rm --force one"));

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
