//! Requests over real sockets while nodes are frozen. Each sleep is the length of a freeze.

use super::members::wait_healthy;
use super::{spec, start_ready, wait_for};
use crate::WAIT_MAX;
use flotilla_local_cluster::{NodeSpec, free_addresses};
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

fn redis_spec(name: &str, dir: &Path, join: Option<&NodeSpec>) -> NodeSpec {
    let resp = free_addresses(1, None).expect("a free port").pop();
    NodeSpec { resp, flags: vec!["--shards=1".into()], ..spec(name, dir, join) }
}

fn send(node: &NodeSpec, line: &str) -> TcpStream {
    let mut socket = TcpStream::connect(node.resp.expect("a listener")).expect("it listens");
    socket.set_read_timeout(Some(WAIT_MAX)).expect("a socket");
    socket.write_all(format!("{line}\r\n").as_bytes()).expect("sent");
    socket
}

fn first_line(socket: TcpStream) -> String {
    BufReader::new(socket).lines().next().expect("a reply").expect("a line")
}

#[test]
fn requests_of_clients_that_came_and_left_during_a_freeze_change_nothing() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let node = redis_spec("n1", dir.path(), None);
    let process = start_ready(&node);
    assert_eq!(first_line(send(&node, "RPUSH q a b c d")), ":4");
    process.signal(libc::SIGSTOP);
    sleep(Duration::from_secs(2));
    let script = "EVAL return(redis.call([[LPOP]],[[q]]))";
    let pops = ["BRPOP q 1", "LPOP q", &format!("{script} 1 q"), &format!("{script} 0")];
    let long_pipeline = "SET k v\r\n".repeat(3_000);
    let writes = ["SET k v", "MSETNX k v", "HSET k f v", "FLUSHALL", &long_pipeline];
    let mut sockets = Vec::from_iter(pops.iter().chain(&writes).map(|line| send(&node, line)));
    // Only the first request is plain. A batch runs its operations in other tasks.
    let batch = r#"{"ops":[{"put":{"key":"k","value":"v"}}]}"#;
    for (line, body) in
        [("PUT /v1/kv/k", "v"), ("PUT /v1/kv/k?ttl=1h", "v"), ("POST /v1/batch", batch)]
    {
        let mut socket = TcpStream::connect(node.http).expect("it listens");
        socket.set_read_timeout(Some(WAIT_MAX)).expect("a socket");
        let headers = format!("Host: localhost\r\nContent-Length: {}", body.len());
        write!(socket, "{line} HTTP/1.1\r\n{headers}\r\n\r\n{body}").expect("sent");
        sockets.push(socket);
    }
    // The timeout of these clients.
    sleep(Duration::from_secs(1));
    for socket in &sockets {
        socket.shutdown(std::net::Shutdown::Write).expect("a socket");
    }
    let open = send(&node, "SET open v");
    process.signal(libc::SIGCONT);
    for socket in sockets {
        let reply = std::io::read_to_string(socket).expect("the node closes it");
        assert!(!reply.starts_with("HTTP") || reply.contains("not-applied"), "{reply}");
    }
    assert_eq!(first_line(open), "+OK");
    assert_eq!(first_line(send(&node, "EXISTS k")), ":0");
    assert_eq!(first_line(send(&node, "LLEN q")), ":4");
}

#[test]
#[ignore = "long"]
fn pop_in_flight_loses_no_job_while_the_majority_is_away_beyond_its_timeout() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let first = redis_spec("n1", dir.path(), None);
    let [second, third] = ["n2", "n3"].map(|name| redis_spec(name, dir.path(), Some(&first)));
    let processes = [&first, &second, &third].map(start_ready);
    wait_healthy(&first);
    assert_eq!(first_line(send(&first, "RPUSH q job")), ":1");
    let signal_others = |signal| processes[1..].iter().for_each(|process| process.signal(signal));
    signal_others(libc::SIGSTOP);
    let pop = send(&first, "LPOP q");
    sleep(Duration::from_secs(17));
    signal_others(libc::SIGCONT);
    let reply = first_line(pop);
    assert!(!reply.contains("unknown"), "{reply}");
    let length = wait_for("a leader", || {
        Some(first_line(send(&first, "LLEN q"))).filter(|line| line.starts_with(':'))
    });
    assert_eq!(length, if reply == "$3" { ":0" } else { ":1" }, "{reply}");
}

/// The first node leads the control group until it is frozen.
#[test]
#[ignore = "long"]
fn password_that_was_removed_during_a_freeze_gives_no_login() {
    for frozen in [0, 2] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let first = redis_spec("n1", dir.path(), None);
        let [second, third] = ["n2", "n3"].map(|name| redis_spec(name, dir.path(), Some(&first)));
        let nodes = [&first, &second, &third];
        let processes = nodes.map(start_ready);
        wait_healthy(&first);
        let succeed = |node, line| {
            wait_for(line, || (first_line(send(node, line)) == "+OK").then_some(()));
        };
        succeed(&first, "ACL SETUSER app on >old ~* +@all");
        succeed(nodes[frozen], "AUTH app old");
        let mut socket = send(nodes[frozen], "PING");
        let mut replies = BufReader::new(socket.try_clone().expect("a socket")).lines();
        let mut next_reply = || replies.next().expect("a reply").expect("a line");
        assert_eq!(next_reply(), "+PONG");

        processes[frozen].signal(libc::SIGSTOP);
        succeed(&second, "ACL SETUSER app resetpass >new");
        socket.write_all(b"AUTH app old\r\n").expect("sent");
        sleep(Duration::from_secs(5));
        processes[frozen].signal(libc::SIGCONT);
        let reply = next_reply();
        assert!(reply.starts_with("-WRONGPASS") || reply.starts_with("-LOADING"), "{reply}");
    }
}
