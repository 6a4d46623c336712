//! Clients that leave, with and without TLS, in both protocols (decisions 97, 104).
//!
//! Each sleep is the length of a freeze, or of a client's wait.

use super::{binary, connect_with_tls, wait_for};
use crate::redis::Redis;
use crate::{WAIT_MAX, block_on};
use flotilla_api::redis::Value;
use flotilla_local_cluster::cluster::{Cluster, redis_specs};
use rustls::{ClientConnection, StreamOwned};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::path::Path;
use std::thread::sleep;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Protocol {
    Redis,
    Http,
}

/// The protocol, and whether the client uses TLS.
const KINDS: [(Protocol, bool); 4] = [
    (Protocol::Redis, false),
    (Protocol::Redis, true),
    (Protocol::Http, false),
    (Protocol::Http, true),
];

enum Stream {
    Plain(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, TcpStream>>),
}

struct Client {
    protocol: Protocol,
    stream: Stream,
}

impl Client {
    fn connect(cluster: &Cluster, node: usize, (protocol, has_tls): (Protocol, bool)) -> Client {
        let address = match protocol {
            Protocol::Redis => cluster.redis_addresses()[node],
            Protocol::Http => cluster.addresses()[node],
        };
        let stream = if has_tls {
            Stream::Tls(Box::new(connect_with_tls(cluster, address)))
        } else {
            Stream::Plain(Redis::at(address).into_socket())
        };
        Client { protocol, stream }
    }

    fn send(&mut self, text: &str) {
        let stream: &mut dyn Write = match &mut self.stream {
            Stream::Plain(stream) => stream,
            Stream::Tls(stream) => stream,
        };
        stream.write_all(text.as_bytes()).and_then(|()| stream.flush()).expect("sent");
    }

    fn send_puts(&mut self, keys: impl Iterator<Item = String>) {
        let put = |key| match self.protocol {
            Protocol::Redis => format!("SET {key} v\r\n"),
            Protocol::Http => {
                format!(
                    "PUT /v1/kv/{key} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1\r\n\r\nv"
                )
            }
        };
        let text = String::from_iter(keys.map(put));
        self.send(&text);
    }

    /// With TLS, it sends only the alert, and keeps TCP open. So does Python's asyncio.
    fn close_side(&mut self) {
        match &mut self.stream {
            Stream::Plain(stream) => stream.shutdown(Shutdown::Write).expect("a socket"),
            Stream::Tls(stream) => {
                stream.conn.send_close_notify();
                stream.flush().expect("sent");
            }
        }
    }

    fn reader(&mut self) -> &mut dyn Read {
        match &mut self.stream {
            Stream::Plain(stream) => stream,
            Stream::Tls(stream) => stream,
        }
    }

    fn read_line(&mut self) -> String {
        BufReader::new(self.reader()).lines().next().expect("a reply").expect("a line")
    }

    fn has_reply(&self) -> bool {
        let Stream::Plain(stream) = &self.stream else { panic!("TLS has bytes besides replies") };
        stream.set_nonblocking(true).expect("a socket");
        let has_reply = stream.peek(&mut [0]).is_ok();
        stream.set_nonblocking(false).expect("a socket");
        has_reply
    }

    /// Returns all replies once the node has closed the connection.
    fn read_all(mut self) -> String {
        let mut bytes = Vec::new();
        // A node that drops requests does not read them, which resets the connection.
        let _ = self.reader().read_to_end(&mut bytes);
        String::from_utf8(bytes).expect("text")
    }
}

fn start(dir: &Path, count: usize, shards: usize) -> Cluster {
    let mut specs = redis_specs(dir, count).expect("free ports");
    specs[0].flags.push(format!("--shards={shards}").into());
    block_on(Cluster::start(&binary(), specs)).expect("a cluster")
}

fn count_successes(replies: &str) -> usize {
    replies.matches("+OK").count() + replies.matches("HTTP/1.1 20").count()
}

fn count_keys(cluster: &Cluster, node: usize) -> Value {
    Redis::at(cluster.redis_addresses()[node]).run("DBSIZE")
}

#[test]
fn writes_that_were_given_up_during_a_freeze_are_not_applied() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = start(dir.path(), 1, 1);
    let connect = |kind| Client::connect(&cluster, 0, kind);
    let mut leaving = Vec::from_iter([1, 3_000].into_iter().flat_map(|count| {
        // The requests of HTTP are larger, and must fit into the buffers too.
        KINDS.map(|kind| {
            (connect(kind), if kind.0 == Protocol::Http { count / 10 + 1 } else { count })
        })
    }));
    let mut staying = KINDS.map(connect);
    cluster.signal(0, libc::SIGSTOP);
    sleep(Duration::from_millis(300));
    for (client, count) in &mut leaving {
        client.send_puts((0..*count).map(|number| format!("abandoned{number}")));
    }
    for (number, client) in staying.iter_mut().enumerate() {
        client.send_puts([format!("wanted{number}")].into_iter());
    }
    sleep(Duration::from_secs(1));
    leaving.iter_mut().for_each(|(client, _)| client.close_side());
    cluster.signal(0, libc::SIGCONT);
    for (client, _) in leaving {
        let replies = client.read_all();
        assert_eq!(count_successes(&replies), 0, "{replies:.200}");
    }
    for mut client in staying {
        let reply = client.read_line();
        assert_eq!(count_successes(&reply), 1, "{reply}");
    }
    assert_eq!(count_keys(&cluster, 0), Value::Integer(KINDS.len() as i64));
}

/// A busy machine can pause a node or move a leader. That is a fault of its own, which may cost
/// these clients their writes, or spoil the case. A failed assertion is never tried again.
fn expect_an_undisturbed_run(run: impl Fn(&Path) -> Result<(), String>) {
    let mut disturbances = Vec::new();
    for _ in 0..3 {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let Err(disturbance) = run(dir.path()) else { return };
        disturbances.push(disturbance);
    }
    panic!("{disturbances:#?}");
}

fn expect_successes(replies: &str, count: usize) -> Result<(), String> {
    match count_successes(replies) {
        found if found == count => Ok(()),
        found => Err(format!("{found} of {count} writes: {:?}", replies.lines().last())),
    }
}

#[test]
fn clients_that_send_and_close_after_a_freeze_lose_no_write() {
    expect_an_undisturbed_run(|dir| {
        let cluster = start(dir, 3, 3);
        let pooled = KINDS.map(|kind| Client::connect(&cluster, 0, kind));
        cluster.signal(0, libc::SIGSTOP);
        sleep(Duration::from_secs(1));
        cluster.signal(0, libc::SIGCONT);
        Redis::at(cluster.redis_addresses()[0]).run("SET awake 1");
        sleep(Duration::from_millis(200));
        let new = KINDS.into_iter().cycle().take(40).map(|kind| Client::connect(&cluster, 0, kind));
        let send_and_close = |(number, mut client): (usize, Client)| {
            client.send_puts([format!("k{number}")].into_iter());
            client.close_side();
            client
        };
        let clients = Vec::from_iter(pooled.into_iter().chain(new).enumerate().map(send_and_close));
        let count = clients.len();
        clients.into_iter().try_for_each(|client| expect_successes(&client.read_all(), 1))?;
        assert_eq!(count_keys(&cluster, 0), Value::Integer(1 + count as i64));
        Ok(())
    });
}

#[test]
fn long_loads_of_closed_sides_outlast_the_planned_stop_of_another_node() {
    const WRITES: usize = 600;
    expect_an_undisturbed_run(|dir| {
        let mut cluster = start(dir, 3, 6);
        let mut readers = Vec::new();
        for (number, kind) in KINDS.into_iter().enumerate() {
            let mut client = Client::connect(&cluster, 0, kind);
            let keys = (0..WRITES).map(|key| format!("k{number}-{key}"));
            // Each `DBSIZE` waits for the write before it, so the load takes seconds.
            let with_count = |key| format!("SET {key} v\r\nDBSIZE\r\n");
            match kind.0 {
                Protocol::Redis => client.send(&String::from_iter(keys.map(with_count))),
                Protocol::Http => client.send_puts(keys),
            }
            client.close_side();
            readers.push(std::thread::spawn(move || client.read_all()));
        }
        cluster.stop_cleanly(2);
        for reader in readers {
            expect_successes(&reader.join().expect("no panic"), WRITES)?;
        }
        assert_eq!(count_keys(&cluster, 0), Value::Integer((KINDS.len() * WRITES) as i64));
        Ok(())
    });
}

fn count_waiting_calls(cluster: &Cluster, node: usize) -> Option<usize> {
    let client = flotilla_client::Client::new(vec![cluster.endpoint(node)], WAIT_MAX);
    let metrics = String::from_utf8(block_on(client.get("/metrics")).ok()?.to_vec()).ok()?;
    metrics.lines().find_map(|line| line.strip_prefix("flotilla_calls_waiting ")?.parse().ok())
}

/// Waits until `count` calls wait at the leader, including the script of `blocker`. On a busy
/// machine, the leader can move or the script can end first. Then the run has not set up its case.
fn wait_for_calls(
    cluster: &Cluster,
    leader: usize,
    count: usize,
    blocker: &mut Client,
) -> Result<(), String> {
    wait_for("waiting calls", || {
        let waiting = count_waiting_calls(cluster, leader)?;
        if blocker.has_reply() {
            return Some(Err(format!("{waiting} of {count} calls at {}", blocker.read_line())));
        }
        (waiting == count).then_some(Ok(()))
    })
}

/// Only the Redis protocol has calls. The node of an HTTP client runs its transactions itself.
#[test]
fn waiting_calls_end_with_the_node_of_their_clients() {
    const CLIENTS: usize = 8;
    for signal in [libc::SIGKILL, libc::SIGSTOP] {
        expect_an_undisturbed_run(|dir| {
            let mut cluster = start(dir, 3, 1);
            let leader = block_on(cluster.leader_of("shared")).expect("a leader");
            let victim = (leader + 1) % 3;
            let connect =
                |node, has_tls| Client::connect(&cluster, node, (Protocol::Redis, has_tls));
            let mut operator = Redis::at(cluster.redis_addresses()[leader]);
            let mut clients = Vec::from_iter((0..CLIENTS).map(|at| connect(victim, at % 2 == 0)));

            // This script keeps the shared key until its time limit.
            let mut blocker = connect(leader, false);
            blocker.send("EVAL \"redis.call('INCR', KEYS[1]) while true do end\" 1 shared\r\n");
            wait_for_calls(&cluster, leader, 1, &mut blocker)?;
            for (number, client) in clients.iter_mut().enumerate() {
                let script = "redis.call('INCR', KEYS[1]) redis.call('SET', KEYS[2], 'old')";
                client.send(&format!("EVAL \"{script}\" 2 shared own{number}\r\n"));
            }
            wait_for_calls(&cluster, leader, 1 + CLIENTS, &mut blocker)?;
            if signal == libc::SIGKILL {
                cluster.kill(&[victim]);
            } else {
                cluster.signal(victim, signal);
                sleep(Duration::from_secs(1));
            }
            drop(clients);
            for number in 0..CLIENTS {
                operator.run(&format!("SET own{number} new"));
            }
            assert!(blocker.read_line().starts_with('-'));
            // It runs behind all calls that have waited.
            assert_eq!(
                operator.run("EVAL return(redis.call('INCR',KEYS[1])) 1 shared"),
                Value::Integer(1)
            );
            for number in 0..CLIENTS {
                assert_eq!(operator.run(&format!("GET own{number}")), Value::bulk("new"));
            }
            cluster.kill(&[victim]);
            Ok(())
        });
    }
}

/// A script keeps the shared key until its time limit, and nothing fails.
#[test]
fn writes_that_have_timed_out_behind_a_slow_script_undo_no_later_one() {
    let forms = [
        "EVAL \"redis.call('INCR', KEYS[1]) redis.call('SET', KEYS[2], 'old')\" 2 shared %\r\n",
        "MULTI\r\nINCR shared\r\nHSET {shared}log f v\r\nSET % old\r\nEXEC\r\n",
        "EVAL \"redis.call('INCR', KEYS[1])\" 1 shared\r\nDBSIZE\r\nSET % old\r\n",
    ];
    for (nodes, shards) in [(1, 1), (3, 6)] {
        expect_an_undisturbed_run(|dir| {
            let cluster = start(dir, nodes, shards);
            block_on(cluster.operator().wait_balanced(nodes, WAIT_MAX)).expect("leaders stay");
            let leader = block_on(cluster.leader_of("shared")).expect("a leader");
            let connect =
                |node, has_tls| Client::connect(&cluster, node, (Protocol::Redis, has_tls));
            let mut clients = Vec::new();
            for (node, has_tls) in (0..nodes).flat_map(|node| [(node, false), (node, true)]) {
                clients.extend(forms.map(|form| (connect(node, has_tls), form)));
            }
            let mut blocker = connect(leader, false);
            blocker.send("EVAL \"redis.call('INCR', KEYS[1]) while true do end\" 1 shared\r\n");
            wait_for_calls(&cluster, leader, 1, &mut blocker)?;
            for (number, (client, form)) in clients.iter_mut().enumerate() {
                client.send(&form.replace('%', &format!("own{number}")));
            }
            wait_for_calls(&cluster, leader, 1 + clients.len(), &mut blocker)?;
            sleep(Duration::from_secs(1));
            let mut writer = Redis::at(cluster.redis_addresses()[leader]);
            for (number, (client, _)) in clients.iter_mut().enumerate() {
                // Its other tasks still use the connection.
                if number % 2 == 0 {
                    client.send("PING\r\n");
                }
                client.close_side();
                writer.run(&format!("SET own{number} new"));
            }
            assert!(blocker.read_line().starts_with('-'));
            for (number, (client, form)) in clients.into_iter().enumerate() {
                client.read_all();
                assert_eq!(writer.run(&format!("GET own{number}")), Value::bulk("new"), "{form}");
            }
            Ok(())
        });
    }
}

#[test]
fn new_clients_that_send_and_close_during_a_freeze_lose_no_write() {
    expect_an_undisturbed_run(|dir| {
        let cluster = start(dir, 1, 1);
        cluster.signal(0, libc::SIGSTOP);
        let send_and_close = |(number, protocol)| {
            let mut client = Client::connect(&cluster, 0, (protocol, false));
            client.send_puts([format!("k{number}")].into_iter());
            client.close_side();
            client
        };
        let protocols = [Protocol::Redis, Protocol::Http].into_iter().cycle();
        let clients = Vec::from_iter(protocols.take(20).enumerate().map(send_and_close));
        sleep(Duration::from_secs(1));
        cluster.signal(0, libc::SIGCONT);
        clients.into_iter().try_for_each(|client| expect_successes(&client.read_all(), 1))?;
        assert_eq!(count_keys(&cluster, 0), Value::Integer(20));
        Ok(())
    });
}

#[test]
fn records_of_popped_jobs_outlast_a_timeout_during_a_freeze() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let cluster = start(dir.path(), 1, 6);
    let mut workers = [false, true].map(|tls| Client::connect(&cluster, 0, (Protocol::Redis, tls)));
    cluster.signal(0, libc::SIGSTOP);
    for (tag, worker) in workers.iter_mut().enumerate() {
        let record = format!("ZADD unacked_index 1 {tag}\r\nHSET unacked {tag} job");
        worker.send(&format!("MULTI\r\n{record}\r\nEXEC\r\n"));
    }
    sleep(Duration::from_secs(1));
    workers.iter_mut().for_each(Client::close_side);
    cluster.signal(0, libc::SIGCONT);
    for worker in workers {
        worker.read_all();
    }
    assert_eq!(Redis::at(cluster.redis_addresses()[0]).run("HLEN unacked"), Value::Integer(2));
}

#[test]
fn time_of_an_upload_is_no_wait_for_its_reply() {
    expect_an_undisturbed_run(|dir| {
        let cluster = start(dir, 1, 1);
        let mut clients = Vec::new();
        for (number, has_tls) in [false, true].into_iter().enumerate() {
            let put = (format!("PUT /v1/kv/put{number}"), "v".to_owned());
            let batch = format!(r#"{{"ops":[{{"put":{{"key":"batch{number}","value":"v"}}}}]}}"#);
            for (request, body) in [put, ("POST /v1/batch".to_owned(), batch)] {
                let mut client = Client::connect(&cluster, 0, (Protocol::Http, has_tls));
                let fields = format!("Host: localhost\r\nContent-Length: {}", body.len());
                client.send(&format!("{request} HTTP/1.1\r\n{fields}\r\n\r\n"));
                clients.push((client, body));
            }
        }
        sleep(Duration::from_secs(1));
        for (client, body) in &mut clients {
            client.send(body);
            client.close_side();
        }
        clients.into_iter().try_for_each(|(client, _)| expect_successes(&client.read_all(), 1))?;
        assert_eq!(count_keys(&cluster, 0), Value::Integer(4));
        Ok(())
    });
}
