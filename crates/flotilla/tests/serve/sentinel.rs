//! The node that Sentinels name while processes fail.

use super::{binary, wait_for};
use crate::{WAIT_MAX, block_on};
use flotilla_local_cluster::cluster::{Cluster, redis_specs, with_sentinels};
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::Barrier;

const ASK: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME mymaster";

struct Client(BufReader<TcpStream>);

impl Client {
    fn send(address: Option<SocketAddr>, lines: &str) -> Client {
        let mut socket = TcpStream::connect(address.expect("a listener")).expect("it listens");
        socket.set_read_timeout(Some(WAIT_MAX)).expect("a socket");
        socket.write_all(format!("{lines}\r\n").as_bytes()).expect("sent");
        Client(BufReader::new(socket))
    }

    fn subscribe(cluster: &Cluster, node: usize) -> Client {
        let mut client = Client::send(cluster.spec(node).sentinel, "PSUBSCRIBE +s*");
        client.skip_to(":1");
        client
    }

    fn skip_to(&mut self, start: &str) {
        let mut lines = (&mut self.0).lines().map(|line| line.expect("a line in time"));
        assert!(lines.any(|line| line.starts_with(start)), "closed before {start}");
    }

    fn read_until_closed(self) -> String {
        std::io::read_to_string(self.0).expect("the node closes the connection")
    }
}

fn start(dir: &Path, count: usize) -> Cluster {
    let mut specs = redis_specs(dir, count).and_then(with_sentinels).expect("free ports");
    specs[0].flags.push("--shards=2".into());
    block_on(Cluster::start(&binary(), specs)).expect("a cluster")
}

/// Empty if the Sentinel is closed.
fn ask(cluster: &Cluster, node: usize, line: &str) -> String {
    exchange(cluster.sentinel_addresses()[node], line).unwrap_or_default()
}

fn exchange(address: SocketAddr, lines: &str) -> std::io::Result<String> {
    let mut socket = TcpStream::connect(address)?;
    socket.set_read_timeout(Some(WAIT_MAX))?;
    socket.write_all(format!("{lines}\r\nQUIT\r\n").as_bytes())?;
    std::io::read_to_string(socket)
}

/// The nodes whose reply has `word`.
fn nodes_with(cluster: &Cluster, lines: &str, word: &str) -> Vec<usize> {
    let reply = |node: &usize| exchange(cluster.redis_addresses()[*node], lines).expect("a reply");
    (0..cluster.size()).filter(|node| reply(node).contains(word)).collect()
}

/// Waits until the Sentinels of these nodes name the same one of them.
fn agreed_master(cluster: &Cluster, nodes: &[usize]) -> usize {
    wait_for("agreement of the Sentinels", || {
        let replies: Vec<String> = nodes.iter().map(|node| ask(cluster, *node, ASK)).collect();
        nodes.iter().copied().find(|node| {
            let port = cluster.redis_addresses()[*node].port().to_string();
            replies.iter().all(|reply| reply.contains(&port))
        })
    })
}

fn drain(cluster: &mut Cluster, node: usize) {
    block_on(cluster.run(&["cluster", "drain", cluster.name(node)])).expect("it drains");
}

#[test]
fn status_and_doctor_know_each_sentinel_also_that_of_a_dead_node() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = start(dir.path(), 3);
    let sentinels = Vec::from_iter(cluster.sentinel_addresses().iter().map(ToString::to_string));
    wait_for("all Sentinels in the table of nodes", || {
        let table = String::from_utf8(block_on(cluster.run(&["cluster", "nodes"])).ok()?).ok()?;
        sentinels.iter().all(|address| table.contains(address)).then_some(())
    });
    cluster.kill(&[2]);
    let endpoint = format!("http://{}", cluster.addresses()[0]);
    let flag = format!("--sentinel-addr {} ", sentinels[2]);
    wait_for("the command that replaces the node", || {
        let doctor = Command::new(binary()).args(["doctor", "--endpoint", &endpoint]).output();
        String::from_utf8_lossy(&doctor.expect("it runs").stdout).contains(&flag).then_some(())
    });
}

#[test]
fn clients_leave_a_node_that_is_killed_frozen_stopped_or_drained() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = start(dir.path(), 4);
    let all = [0, 1, 2, 3];
    let status = block_on(cluster.run(&["cluster", "status"])).expect("a status");
    assert!(String::from_utf8_lossy(&status).contains(&cluster.redis_addresses()[3].to_string()));
    let faults: [fn(&mut Cluster, usize); _] = [
        |cluster, node| cluster.kill(&[node]),
        |cluster, node| cluster.signal(node, libc::SIGSTOP),
        Cluster::stop_one,
        drain,
    ];
    for fault in faults {
        block_on(cluster.launch_missing()).expect("all nodes run");
        let old = agreed_master(&cluster, &all);
        let others: Vec<usize> = all.into_iter().filter(|node| *node != old).collect();
        wait_for("three other Sentinels", || {
            ask(&cluster, old, "SENTINEL SENTINELS mymaster").starts_with("*3").then_some(())
        });
        let subscribers: Vec<Client> =
            others.iter().map(|node| Client::subscribe(&cluster, *node)).collect();
        fault(&mut cluster, old);
        let port = cluster.redis_addresses()[old].port();
        for mut subscriber in subscribers {
            subscriber.skip_to(&format!("master mymaster 127.0.0.1 {port}"));
            subscriber.skip_to("+switch-master");
            subscriber.skip_to(&format!("mymaster 127.0.0.1 {port} 127.0.0.1 "));
        }
        let new = agreed_master(&cluster, &others);
        Client::send(cluster.spec(new).resp, "INCR faults").skip_to(":");
        cluster.signal(old, libc::SIGCONT);
    }
}

/// Its removal would end their commands in flight.
#[test]
fn drained_node_dismisses_the_clients_of_sentinels() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = start(dir.path(), 4);
    let old = agreed_master(&cluster, &[0, 1, 2, 3]);
    let mut worker = Client::send(cluster.spec(old).resp, "PING\r\nBRPOP jobs 0");
    worker.skip_to("+PONG");
    drain(&mut cluster, old);
    assert_eq!(worker.read_until_closed(), "");
}

#[test]
fn stopping_node_announces_its_successor() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = start(dir.path(), 3);
    let old = agreed_master(&cluster, &[0, 1, 2]);
    let mut subscriber = Client::subscribe(&cluster, old);
    cluster.stop_one(old);
    subscriber.skip_to("+switch-master");
}

/// Celery's workers reconnect after a closed connection, but exit after an error reply.
#[test]
fn stopping_node_completes_the_commands_in_flight() {
    const CLIENTS: usize = 4;
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = start(dir.path(), 3);
    let address = cluster.spec(0).resp;
    let all_have_begun = Barrier::new(CLIENTS + 1);
    let run_client = |number: usize| {
        let multi = format!("MULTI\r\nZINCRBY a{number} 1 x\r\nHSET b{number} f v\r\nEXEC\r\n");
        // The later pipelines take longer than a stopping node serves.
        let pipeline = |round| multi.repeat(if round < 3 { 3 } else { 800 }) + "PING\r\n";
        let mut client = Client::send(address, "PING");
        let mut socket = client.0.get_ref().try_clone().expect("a socket");
        let mut rounds = 0;
        let mut commits = 0;
        let mut errors = Vec::new();
        for line in (&mut client.0).lines().map_while(Result::ok) {
            if line.starts_with('-') {
                errors.push(line);
            } else if line == "+PONG" {
                rounds += 1;
                let _ = socket.write_all(pipeline(rounds).as_bytes());
            } else if line == "*2" {
                commits += 1;
                if commits == 30 {
                    all_have_begun.wait();
                }
            }
        }
        errors
    };
    std::thread::scope(|scope| {
        let clients = Vec::from_iter((0..CLIENTS).map(|at| scope.spawn(move || run_client(at))));
        all_have_begun.wait();
        cluster.stop_one(0);
        for client in clients {
            assert_eq!(client.join().expect("no panic"), Vec::<String>::new());
        }
    });
}

#[test]
fn node_that_is_cut_off_closes_its_sentinel_and_disconnects_its_clients() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = start(dir.path(), 3);
    agreed_master(&cluster, &[0, 1, 2]);
    let subscriber = Client::subscribe(&cluster, 0);
    let mut client = Client::send(cluster.spec(0).resp, "PING");
    client.skip_to("+PONG");
    let signal_others = |signal| [1, 2].map(|node| cluster.signal(node, signal));
    signal_others(libc::SIGSTOP);
    subscriber.read_until_closed();
    assert_eq!(client.read_until_closed(), "");
    assert!(TcpStream::connect(cluster.sentinel_addresses()[0]).is_err());
    signal_others(libc::SIGCONT);
    agreed_master(&cluster, &[0, 1, 2]);
}

#[test]
fn readers_leave_a_replica_that_is_cut_off_before_its_direct_clients() {
    const GREETING: &str = "CLIENT SETINFO lib-name SE.Redis\r\nINFO replication\r\nPING";
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = start(dir.path(), 3);
    let master = agreed_master(&cluster, &[0, 1, 2]);
    let replica = (master + 1) % 3;
    let connect = |lines: &str| {
        let mut client = Client::send(cluster.spec(replica).resp, lines);
        client.skip_to("+PONG");
        client
    };
    let mut direct = connect("PING");
    ask(&cluster, replica, "SENTINEL MASTERS");
    let of_all_nodes = connect(GREETING);
    ask(&cluster, replica, "CLIENT SETINFO lib-name redis-py\r\nSENTINEL SLAVES mymaster");
    let reader = connect("PING");

    for node in [master, (master + 2) % 3] {
        cluster.signal(node, libc::SIGSTOP);
    }
    reader.read_until_closed();
    of_all_nodes.read_until_closed();
    direct.0.get_mut().write_all(b"PING\r\n").expect("sent");
    direct.skip_to("+PONG");
    let replies = exchange(cluster.redis_addresses()[replica], GREETING).unwrap_or_default();
    assert!(!replies.contains("PONG"), "{replies}");
}

/// StackExchange.Redis connects to all nodes, and spreads its commands over the masters.
#[test]
fn client_that_uses_all_masters_has_only_one() {
    const GREETING: &str = "CLIENT SETINFO lib-name SE.Redis\r\nINFO replication";
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = start(dir.path(), 3);
    assert_eq!(
        nodes_with(&cluster, GREETING, "role:master"),
        [0, 1, 2],
        "it has asked no Sentinel"
    );
    let discovery = format!("{GREETING}\r\nCLUSTER NODES");
    assert_eq!(nodes_with(&cluster, &discovery, "cluster support disabled"), [0, 1, 2]);
    let old = agreed_master(&cluster, &[0, 1, 2]);
    for node in 0..3 {
        ask(&cluster, node, "SENTINEL MASTERS");
    }
    assert_eq!(nodes_with(&cluster, GREETING, "role:master"), [old]);
    assert_eq!(nodes_with(&cluster, "SENTINEL MASTERS\r\nINFO replication", "role:master"), [old]);
    let mut clients =
        Vec::from_iter((0..3).map(|node| Client::send(cluster.spec(node).resp, GREETING)));
    for client in &mut clients {
        client.skip_to("role:");
    }

    cluster.signal(old, libc::SIGSTOP);
    let new = agreed_master(&cluster, &[(old + 1) % 3, (old + 2) % 3]);
    cluster.signal(old, libc::SIGCONT);
    // It reads the roles again only on new connections.
    for node in [old.max(new), old.min(new)] {
        clients.remove(node).read_until_closed();
    }
    cluster.kill(&[old]);
    block_on(cluster.launch_missing()).expect("it restarts");
    assert_eq!(nodes_with(&cluster, GREETING, "role:master"), [new]);

    let mut late = Client::send(cluster.spec(old).resp, GREETING);
    late.skip_to("role:slave");
    late.0.get_mut().write_all(b"GET __Booksleeve_TieBreak\r\n").unwrap();
    late.read_until_closed();

    let direct = format!("{GREETING}\r\nGET __Booksleeve_TieBreak");
    for lines in [&direct, "INFO replication", "INFO"] {
        assert_eq!(nodes_with(&cluster, lines, "role:master"), [0, 1, 2], "{lines}");
    }
}

#[test]
fn listed_replicas_have_that_role_for_the_client_that_has_asked() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = start(dir.path(), 3);
    let master = agreed_master(&cluster, &[0, 1, 2]);
    let others = Vec::from_iter((0..3).filter(|node| *node != master));
    for name in ["CLIENT SETINFO lib-name ioredis", "PING"] {
        for check in ["ROLE", "INFO"] {
            let list = wait_for("two replicas", || {
                Some(ask(&cluster, 0, &format!("{name}\r\nSENTINEL SLAVES mymaster")))
                    .filter(|list| list.matches("flags\r\n$5\r\nslave").count() == 2)
            });
            assert!(
                others
                    .iter()
                    .all(|node| list.contains(&cluster.redis_addresses()[*node].to_string()))
            );
            assert_eq!(nodes_with(&cluster, &format!("{name}\r\n{check}"), "slave\r"), others);
        }
        let after_greeting = "CLIENT SETINFO lib-name ioredis\r\nINFO\r\nROLE";
        for direct in [after_greeting, "INFO replication", "CLIENT SETINFO lib-name other\r\nROLE"]
        {
            assert_eq!(nodes_with(&cluster, direct, "master\r"), [0, 1, 2]);
        }
    }
}

#[test]
fn sentinel_of_a_node_that_waits_to_join_refuses_connections() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let specs = redis_specs(dir.path(), 2).and_then(with_sentinels).expect("free ports");
    let _process = super::start(&specs[1]);
    wait_for("a start", || block_on(super::client(&specs[1]).get("/livez")).ok());
    assert!(TcpStream::connect(specs[1].sentinel.expect("an address")).is_err());
}

#[test]
fn command_that_outlasts_its_stopping_node_gets_no_error() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = start(dir.path(), 3);
    cluster.kill(&[1, 2]);
    let commands = ["GET a", "INCR a", "LPOP q", "MSET a 1 b 2", "MULTI\r\nHSET h f v\r\nEXEC"];
    let clients = commands.map(|lines| Client::send(cluster.spec(0).resp, lines));
    // They then time out while the node drains.
    wait_for("old commands", || {
        let list = exchange(cluster.redis_addresses()[0], "CLIENT LIST").ok()?;
        list.find(" age=6").or(list.find(" age=7"))
    });
    cluster.stop_one(0);
    for client in clients {
        let replies = std::io::read_to_string(client.0).unwrap_or_default();
        assert!(!replies.contains('-'), "{replies}");
    }
}

/// Predis 1 sends each command of a pipeline alone, and hangs if it gets only some replies.
#[test]
fn stopping_node_finishes_a_pipeline_that_came_in_pieces() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = start(dir.path(), 1);
    let mut client = Client::send(cluster.spec(0).resp, "EVAL 'for i=1,1e7 do end' 1 k");
    wait_for("the script", || {
        exchange(cluster.redis_addresses()[0], "CLIENT LIST").ok()?.find("cmd=eval")
    });
    client.0.get_mut().write_all(b"INCR n\r\n").unwrap();
    cluster.stop_one(0);
    client.skip_to(":1");
}

/// The `PING` divides the pipeline into two sections, and the stop begins during the first.
#[test]
fn stopping_node_finishes_a_pipeline_that_has_begun() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = start(dir.path(), 1);
    let pipeline = "EVAL 'for i=1,1e7 do end' 1 k\r\nPING\r\nSET a 1";
    let mut client = Client::send(cluster.spec(0).resp, pipeline);
    wait_for("the script", || {
        exchange(cluster.redis_addresses()[0], "CLIENT LIST").ok()?.find("cmd=set")
    });
    client.0.get_mut().write_all(b"INCR n\r\n").unwrap();
    cluster.stop_one(0);
    assert_eq!(client.read_until_closed(), "$-1\r\n+PONG\r\n+OK\r\n:1\r\n");
}

fn start_compact(dir: &Path, flags: &[&str]) -> Cluster {
    let mut specs = redis_specs(dir, 3).and_then(with_sentinels).expect("free ports");
    for spec in &mut specs {
        spec.flags.extend([&["--shards=1"], flags].concat().into_iter().map(Into::into));
    }
    block_on(Cluster::start(&binary(), specs)).expect("a cluster")
}

#[test]
fn cluster_clients_learn_the_successors_of_the_only_leader() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut cluster = start_compact(dir.path(), &[]);
    let addresses = cluster.redis_addresses();
    // The nodes in the order of the reply.
    let listed = |node: usize, command: &str| {
        let reply = exchange(addresses[node], command).expect("a reply");
        let position = |node: usize| {
            let port = addresses[node].port();
            let at = reply.find(&format!(":{port}\r")).or(reply.find(&format!(":{port}@")))?;
            Some((at, node))
        };
        let mut nodes = Vec::from_iter((0..3).filter_map(position));
        nodes.sort_unstable();
        Vec::from_iter(nodes.into_iter().map(|(_, node)| node))
    };
    let old = agreed_master(&cluster, &[0, 1, 2]);
    for node in 0..3 {
        for command in ["CLUSTER SLOTS", "CLUSTER SHARDS", "CLUSTER NODES"] {
            wait_for(command, || {
                let nodes = listed(node, command);
                (nodes.len() == 3 && nodes[0] == old).then_some(())
            });
        }
    }
    cluster.kill(&[old]);
    let others: Vec<usize> = (0..3).filter(|node| *node != old).collect();
    wait_for("one successor", || {
        let new = agreed_master(&cluster, &others);
        let names_it = |node: &usize| {
            let nodes = listed(*node, "CLUSTER SLOTS");
            nodes.len() == 2 && nodes[0] == new
        };
        others.iter().all(names_it).then_some(())
    });
}

#[test]
fn sentinels_name_another_node_before_the_chosen_one_is_full() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = start_compact(dir.path(), &["--http-connections-max=40"]);
    let chosen = block_on(cluster.leader_of("k")).expect("a leader");
    let port = cluster.redis_addresses()[chosen].port().to_string();
    // Each address belongs to one of 64 buckets, of which a third stay.
    let count_named = |hosts: std::ops::Range<u8>| {
        let is_named = |host: &u8| {
            let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
            socket.bind(([127, 0, 0, *host], 0).into()).expect("a loopback address");
            let connected = block_on(async {
                socket.connect(cluster.sentinel_addresses()[(chosen + 1) % 3]).await?.into_std()
            });
            let mut socket = connected.expect("it listens");
            socket.set_nonblocking(false).expect("a socket");
            socket.write_all(format!("{ASK}\r\nQUIT\r\n").as_bytes()).expect("sent");
            std::io::read_to_string(socket).expect("a reply").contains(&port)
        };
        hosts.filter(is_named).count()
    };
    wait_for("all clients at the chosen node", || (count_named(1..30) == 29).then_some(()));
    let _clients = Vec::from_iter((0..32).map(|_| {
        let mut client = Client::send(cluster.spec(chosen).resp, "PING");
        client.skip_to("+PONG");
        client
    }));
    wait_for("clients at other nodes", || (count_named(1..30) < 25).then_some(()));
}
