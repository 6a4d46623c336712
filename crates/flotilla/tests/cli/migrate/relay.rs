//! TCP relays that change or delay the requests of an import.

use super::{Outcome, finish, spawn};
use crate::cluster::TestCluster;
use crate::wait_for;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, OnceLock};
use std::thread;

enum Verdict {
    Forward,
    Disconnect,
}

/// The URL of a Redis that gets `new` for each `old`, which has the same length.
pub(super) fn rewriting(redis: SocketAddr, old: &'static str, new: &'static str) -> String {
    let address = relay(redis, move |bytes| {
        while let Some(start) = find(bytes, old) {
            bytes[start..start + old.len()].copy_from_slice(new.as_bytes());
        }
        Verdict::Forward
    });
    format!("redis://{address}")
}

/// Runs `event` while the first write of an import is held back. Until then, the import can read
/// about 2,000 keys.
pub(super) fn import_around(cluster: &TestCluster, url: &str, event: impl FnOnce()) -> Outcome {
    let reached = Arc::new(OnceLock::new());
    let released = Arc::new(OnceLock::new());
    let gate = relay(cluster.spec(0).http, {
        let reached = Arc::clone(&reached);
        let released = Arc::clone(&released);
        move |bytes| {
            if find(bytes, "\"put\"").is_some() {
                let _ = reached.set(());
                released.wait();
            }
            Verdict::Forward
        }
    });
    let line = format!("{url} --endpoint http://{gate} --jobs 1 --timeout 60s");
    let mut import = spawn(cluster, &line);
    wait_for("the first write", || {
        (reached.get().is_some() || import.try_wait().expect("a process").is_some()).then_some(())
    });
    event();
    released.set(()).expect("released once");
    finish(import)
}

/// An endpoint of the cluster that never answers the first write.
pub(super) fn swallowing_first_write(cluster: &TestCluster) -> String {
    let swallowed = Arc::new(OnceLock::new());
    let address = relay(cluster.spec(0).http, move |bytes| {
        if find(bytes, "\"put\"").is_some() && swallowed.set(()).is_ok() {
            return Verdict::Disconnect;
        }
        Verdict::Forward
    });
    format!("http://{address}")
}

fn relay(
    server: SocketAddr,
    edit: impl Fn(&mut [u8]) -> Verdict + Clone + Send + 'static,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("bound");
    thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let Ok(server) = TcpStream::connect(server) else { return };
            forward(&client, &server, edit.clone());
            forward(&server, &client, |_| Verdict::Forward);
        }
    });
    address
}

fn forward(from: &TcpStream, to: &TcpStream, edit: impl Fn(&mut [u8]) -> Verdict + Send + 'static) {
    let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().expect("a socket"));
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(count @ 1..) = from.read(&mut buffer) {
            if let Verdict::Disconnect = edit(&mut buffer[..count]) {
                let _ = from.shutdown(Shutdown::Both);
                break;
            }
            if to.write_all(&buffer[..count]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

fn find(bytes: &[u8], text: &str) -> Option<usize> {
    bytes.windows(text.len()).position(|window| window == text.as_bytes())
}
