//! Nodes on several machines, started by the commands that the program prints. Each machine is a
//! network namespace.
#![allow(clippy::disallowed_methods, reason = "real processes and files")]

mod advertised;
mod advice;
mod defaults;
mod docker;
mod hangup;
mod kubernetes;
mod load_balancer;
mod local_token;
mod monitoring;
mod name_server;
mod names;
mod redis;
mod units;

use flotilla_api::Token;
use flotilla_client::{Authorities, Client, Endpoint, Method, Request};
use flotilla_harness::networks::{Cut, Direction, Networks};
use flotilla_harness::programs::flotilla_binary;
use flotilla_local_cluster::{spawn_bound, wait_settled};
use std::fs::{self, File};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy");
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Machines with a working directory each, where `flotilla` is a program in the path.
struct Machines {
    networks: Networks,
    folder: tempfile::TempDir,
    binary: PathBuf,
    processes: Vec<Child>,
}

impl Machines {
    fn create(count: usize) -> Machines {
        let networks = Networks::create(count).expect("network namespaces");
        let binary = flotilla_binary().expect("the binary");
        Machines {
            networks,
            folder: tempfile::tempdir().expect("a temporary directory"),
            binary,
            processes: Vec::new(),
        }
    }

    fn directory(&self, machine: usize) -> PathBuf {
        self.folder.path().join(format!("machine{machine}"))
    }

    /// Runs a shell command on a machine, its output in a file there. Returns the process and the
    /// file.
    fn run(&self, machine: usize, line: &str) -> (Child, PathBuf) {
        let directory = self.directory(machine);
        fs::create_dir_all(&directory).expect("created");
        let path = directory.join("output");
        let output = File::options().create(true).append(true).open(&path).expect("created");
        let [program, arguments @ ..] = self.networks.wrapper(machine);
        let search = format!(
            "{}:{}",
            self.binary.parent().expect("a directory").display(),
            std::env::var("PATH").expect("a path")
        );
        let mut command = Command::new(program);
        command
            .args(arguments)
            .args(["sh", "-c", &format!("exec {line}")])
            .env("PATH", search)
            .env_remove("SUDO_USER");
        command
            .env("XDG_RUNTIME_DIR", &directory)
            .env("FLOTILLA_DATA_DIR", "data")
            .current_dir(directory);
        command.stdin(Stdio::null()).stdout(output.try_clone().expect("a file")).stderr(output);
        (spawn_bound(&mut command).expect("it starts"), path)
    }

    /// Starts a node, and waits until it prints `word`.
    fn start(&mut self, machine: usize, line: &str, word: &str) -> String {
        let (mut process, output) = self.run(machine, line);
        let deadline = Instant::now() + WAIT_MAX;
        loop {
            let text = read(&output);
            if text.contains(word) {
                self.processes.push(process);
                return text;
            }
            assert!(process.try_wait().expect("our child").is_none(), "{line}: {text}");
            assert!(Instant::now() < deadline, "{line}: {text}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }

    /// Stops a node. If it runs on a terminal, that ends too.
    fn stop(&mut self, machine: usize) {
        let namespace = self.networks.wrapper(machine)[3].clone();
        let processes = Command::new("ip")
            .args(["netns", "pids", &namespace])
            .output()
            .expect("iproute2")
            .stdout;
        let processes = String::from_utf8(processes).expect("numbers");
        let is_node = |process: &&str| {
            fs::read_to_string(format!("/proc/{process}/comm"))
                .is_ok_and(|name| name == "flotilla\n")
        };
        let node = processes.split_whitespace().find(is_node).expect("it runs");
        assert!(Command::new("kill").arg(node).status().expect("a command").success());
        self.processes[machine].wait().expect("our child");
    }

    fn client(&self) -> Client {
        self.client_of(0..self.processes.len())
    }

    fn client_of(&self, machines: Range<usize>) -> Client {
        let endpoint = |machine: usize| {
            format!("{}:7070", self.networks.address(machine))
                .parse::<Endpoint>()
                .expect("an address")
        };
        Client::new(machines.map(endpoint).collect(), Duration::from_secs(5))
    }
}

impl Drop for Machines {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}

fn read(path: &Path) -> String {
    fs::read_to_string(path).expect("it is there")
}

fn block_on<F: Future>(future: F) -> F::Output {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime")
        .block_on(future)
}

fn put(key: usize) -> Request {
    Request::new(Method::PUT, format!("/v1/kv/{key}")).body("v")
}

/// The commands in a section of the README.
fn readme_commands(section: &str) -> Vec<String> {
    let (_, text) = include_str!("../../../../README.md")
        .split_once(&format!("\n## {section}\n"))
        .expect("the section");
    let mut commands: Vec<String> = Vec::new();
    for line in text
        .lines()
        .take_while(|line| !line.starts_with("## "))
        .filter_map(|line| line.strip_prefix("    "))
    {
        match commands.last_mut() {
            Some(command) if line.starts_with(' ') => command.push_str(line),
            _ => commands.push(line.to_owned()),
        }
    }
    commands
}

#[test]
#[ignore = "needs root, iproute2, curl and redis-tools"]
fn first_five_minutes_of_the_readme_work() {
    let mut machines = Machines::create(1);
    machines.start(0, r#"env TMPDIR="$PWD" flotilla demo"#, "Ctrl-C");
    for line in readme_commands("First five minutes") {
        let (command, comment) = line.split_once("  # ").unwrap_or((&line, ""));
        let (command, code) = match command.split_whitespace().take(2).collect::<Vec<_>>()[..] {
            // The path is set, and Python needs a library.
            ["export" | "python3", _] => continue,
            [_, "watch"] => (format!("timeout 1 {command}"), 124),
            [_, "bench"] => (format!("{command} --duration 3s --warmup 0s"), 0),
            ["curl", _] if comment.is_empty() => (format!("{command} --fail --retry 3"), 0),
            _ => (command.to_owned(), 0),
        };
        let start = read(&machines.directory(0).join("output")).len();
        let (mut process, output) = machines.run(0, &command);
        let (status, output) = (process.wait().expect("our child"), read(&output).split_off(start));
        let shows_comment =
            !command.starts_with("curl") || output.to_lowercase().contains(&comment.to_lowercase());
        assert!(
            status.code() == Some(code) && shows_comment && !output.contains("ERR "),
            "{line}: {status}: {output}"
        );
    }
}

#[test]
#[ignore = "needs root, iproute2 and iptables"]
fn printed_command_adds_nodes_to_secure_cluster() {
    let mut machines = Machines::create(3);
    // Only a terminal shows the tokens.
    let on_terminal = |line: &str| format!("script -qefc '{line}' /dev/null");
    let create =
        format!("flotilla serve --shards 4 --http-addr {}:7070", machines.networks.address(0));
    let printed = machines.start(0, &on_terminal(&create), "--join-token");
    let word = |prefix: &str| {
        printed
            .split_whitespace()
            .find(|word| word.starts_with(prefix))
            .expect("it is printed")
            .to_owned()
    };
    let (admin, join) = (
        Token::unchecked(&word("ft_")).expect("text"),
        Token::parse(&word("fj_")).expect("a token"),
    );
    let next = printed
        .lines()
        .find_map(|line| line.strip_prefix("  "))
        .expect("a command")
        .trim()
        .to_owned();
    for machine in 1..3 {
        machines.start(machine, &next, "has joined cluster");
    }
    let authorities = Authorities::of_cluster(join).expect("TLS");
    let client = |machine: usize, token: Option<Token>| {
        let url = format!("https://{}:7070", machines.networks.address(machine));
        let endpoint = url.parse::<Endpoint>().expect("a URL").with_token(token);
        Client::new(vec![endpoint], Duration::from_secs(5))
            .with_authorities(Some(authorities.clone()))
    };
    let [first, second, third] = [0, 1, 2].map(|machine| client(machine, Some(admin.clone())));
    block_on(async {
        wait_settled(&first, 3, WAIT_MAX).await.expect("three replicas of every shard");
        assert!(second.send(&put(1)).await.expect("a response").is_success());
        assert_eq!(third.get("/v1/kv/1").await.expect("a value"), "v");
        assert_eq!(client(2, None).send(&put(2)).await.expect("a response").status, 401);
        assert_eq!(
            machines.client_of(2..3).send(&put(2)).await.expect("a response").status,
            400,
            "only HTTPS is accepted"
        );
        // The nodes know each other by their keys, so their tokens may end.
        let rotate = Request::new(Method::POST, "/v1/cluster/join-tokens?rotate=true");
        assert!(first.send(&rotate).await.expect("a response").is_success());
    });
    for machine in 0..3 {
        machines.stop(machine);
    }
    for (machine, line) in [&create, &next, &next].into_iter().enumerate() {
        machines.start(machine, line, "has restarted");
    }
    block_on(async {
        wait_settled(&first, 3, WAIT_MAX).await.expect("all nodes find each other");
        assert_eq!(second.get("/v1/kv/1").await.expect("a value"), "v");
    });
}

#[test]
#[ignore = "needs root, iproute2 and iptables"]
fn printed_command_starts_nodes_on_other_machines() {
    let mut machines = Machines::create(3);
    let first = machines.networks.address(0);
    let line = format!(
        "flotilla serve --data-dir data --insecure --shards 6 --http-addr {first}:7070 \
         --peer-addr {first}:7071"
    );
    let printed = machines.start(0, &line, "--join");
    let next =
        printed.lines().find_map(|line| line.strip_prefix("  ")).expect("a command").to_owned();

    // On loopback, only nodes of its own machine reach a node.
    let local = format!(
        "flotilla serve --data-dir local --name local --http-addr 127.0.0.1:7072 \
         --peer-addr 127.0.0.1:7073 --join http://{first}:7070"
    );
    let (mut process, output) = machines.run(0, &local);
    assert_eq!(process.wait().expect("our child").code(), Some(1), "{}", read(&output));
    assert!(read(&output).contains("start local with --http-addr IP:PORT"), "{}", read(&output));

    for machine in 1..3 {
        machines.start(machine, &next, "has joined cluster");
    }
    block_on(async {
        wait_settled(&machines.client(), 3, WAIT_MAX).await.expect("three replicas of every shard");
        // With a broken link between two nodes, both still serve every key.
        let broken = Cut { node: 0, others: vec![1], direction: Direction::Both };
        machines.networks.cut(&broken).expect("iptables");
        for machine in 0..3 {
            let (client, deadline) =
                (machines.client_of(machine..machine + 1), Instant::now() + WAIT_MAX);
            for key in 0..100 {
                while !client.send(&put(key)).await.is_ok_and(|answer| answer.is_success()) {
                    assert!(
                        Instant::now() < deadline,
                        "machine {machine} does not serve key {key}"
                    );
                }
            }
            // Requests get through before the leaders have moved and reported. Until then, the
            // status counts their shards as down.
            loop {
                let status = client.get("/v1/cluster").await.expect("a status");
                let status: serde_json::Value = serde_json::from_slice(&status).expect("JSON");
                let health = &status["health"];
                assert_eq!(health["can_lose_nodes"], 0, "{health}");
                if health["level"] == "degraded" {
                    break;
                }
                assert!(Instant::now() < deadline, "{health}");
            }
        }
        machines.networks.heal(&broken).expect("iptables");
        wait_settled(&machines.client(), 3, WAIT_MAX).await.expect("the link is up again");
        // Any node may fail only if the others reach each other.
        for machine in [1, 2, 0] {
            machines.processes[machine].kill().expect("our child");
            machines.processes[machine].wait().expect("our child");
            let deadline = Instant::now() + WAIT_MAX;
            for key in 0..200 {
                while !machines
                    .client()
                    .send(&put(key))
                    .await
                    .is_ok_and(|answer| answer.is_success())
                {
                    assert!(
                        Instant::now() < deadline,
                        "no leader of key {key} without machine {machine}"
                    );
                }
            }
            let (process, _) = machines.run(machine, if machine == 0 { &line } else { &next });
            machines.processes[machine] = process;
            wait_settled(&machines.client(), 3, WAIT_MAX).await.expect("it is back");
        }
    });
}
