//! What a Redis client gets when its node sends it away (decision 103).

use super::{binary, wait_for};
use crate::redis::Redis;
use crate::{WAIT_MAX, block_on};
use flotilla_api::redis::Value;
use flotilla_local_cluster::cluster::{Cluster, redis_specs};
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::time::{Duration, Instant};

/// A dismissed connection may wait for 10 s. One that need not wait closes well before that.
const QUICK_CLOSE_TIME: Duration = Duration::from_secs(7);

fn start(dir: &Path, count: usize) -> (Cluster, SocketAddr) {
    let mut specs = redis_specs(dir, count).expect("free ports");
    specs[0].flags.push("--shards=2".into());
    let cluster = block_on(Cluster::start(&binary(), specs)).expect("a cluster");
    let address = cluster.redis_addresses()[0];
    (cluster, address)
}

fn integer(reply: Value) -> usize {
    let Value::Integer(number) = reply else { panic!("not a number: {reply:?}") };
    number as usize
}

/// Returns the connection, and the command that kills it.
fn connect(address: SocketAddr) -> (TcpStream, String) {
    let mut client = Redis::at(address);
    let id = integer(client.run("CLIENT ID"));
    (client.into_socket(), format!("CLIENT KILL ID {id}"))
}

fn wait_until_listed(operator: &mut Redis, part: &str) {
    wait_for(part, || format!("{:?}", operator.run("CLIENT LIST")).find(part));
}

/// Repeats the commands until the node closes the connection. Returns how many jobs have arrived.
fn work(mut socket: TcpStream, commands: &str) -> usize {
    let lines = BufReader::new(socket.try_clone().expect("a socket")).lines();
    let mut jobs = 0;
    let _ = socket.write_all(commands.as_bytes());
    for _ in lines.map_while(Result::ok).filter(|line| line == "job") {
        jobs += 1;
        let _ = socket.write_all(commands.as_bytes());
    }
    jobs
}

#[test]
fn killed_workers_get_each_job_that_they_have_taken() {
    const JOBS: usize = 5_000;
    const POPS: [&str; 4] = [
        "BRPOP jobs 0\r\n",
        "RPOP jobs\r\nRPOP jobs\r\nBRPOP jobs 0\r\n",
        "MULTI\r\nRPOP jobs\r\nINCR pops\r\nEXEC\r\n",
        "EVAL \"return redis.call('RPOP', KEYS[1])\" 1 jobs\r\n",
    ];
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (_cluster, address) = start(dir.path(), 1);
    let mut operator = Redis::at(address);
    for _ in 0..5 {
        let before = integer(operator.run(&format!("LPUSH jobs{}", " job".repeat(JOBS))));
        let workers = POPS.map(|commands| {
            let (socket, _) = connect(address);
            std::thread::spawn(move || work(socket, commands))
        });
        wait_for("pops", || (integer(operator.run("LLEN jobs")) < before - 20).then_some(()));
        assert_eq!(integer(operator.run("CLIENT KILL TYPE normal")), POPS.len());
        let delivered: usize = workers.map(|worker| worker.join().expect("no panic")).iter().sum();
        assert_eq!(delivered + integer(operator.run("LLEN jobs")), before);
    }
}

#[test]
fn killed_client_that_keeps_sending_gets_each_reply_and_no_reset() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (_cluster, address) = start(dir.path(), 1);
    let mut operator = Redis::at(address);
    let (socket, kill) = connect(address);
    let mut sender = socket.try_clone().expect("a socket");
    sender.set_write_timeout(Some(WAIT_MAX)).expect("a timeout");
    let sending = std::thread::spawn(move || {
        let commands = "INCR n\r\n".repeat(1_000);
        (0..100_000).try_for_each(|_| sender.write_all(commands.as_bytes()))
    });
    let reading = std::thread::spawn(move || std::io::read_to_string(socket));
    wait_for("a write", || (integer(operator.run("EXISTS n")) == 1).then_some(()));
    operator.run(&kill);
    let replies = reading.join().expect("no panic").expect("an orderly close");
    assert!(sending.join().expect("no panic").is_err());
    assert_eq!(replies.lines().count(), integer(operator.run("INCRBY n 0")));
}

#[test]
fn killed_client_that_does_not_read_is_closed_quickly() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (_cluster, address) = start(dir.path(), 1);
    let mut operator = Redis::at(address);
    operator.run("SETRANGE large 1000000 x");
    let (mut socket, kill) = connect(address);
    socket.write_all("GET large\r\n".repeat(100).as_bytes()).expect("sent");
    wait_until_listed(&mut operator, "events=rw");
    operator.run(&kill);
    let killed = Instant::now();
    let is_alone = || format!("{:?}", operator.run("INFO clients")).find("connected_clients:1\\");
    wait_for("the close", is_alone);
    assert!(killed.elapsed() < QUICK_CLOSE_TIME);
}

#[test]
fn killed_client_of_a_node_that_is_cut_off_is_closed_quickly() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (mut cluster, address) = start(dir.path(), 3);
    let mut operator = Redis::at(address);
    let (mut socket, kill) = connect(address);
    cluster.kill(&[1, 2]);
    socket.write_all(b"LPOP jobs\r\n").expect("sent");
    let sent = Instant::now();
    wait_until_listed(&mut operator, "cmd=lpop");
    operator.run(&kill);
    assert_eq!(socket.read(&mut [0]).expect("an orderly close"), 0);
    assert!(sent.elapsed() < QUICK_CLOSE_TIME);
}
