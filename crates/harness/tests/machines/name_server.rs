//! A slow DNS server on one of the machines.

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use std::fs::File;
use std::net::{Ipv4Addr, UdpSocket};
use std::os::fd::AsFd;
use std::thread;
use std::time::Duration;

const HEADER_BYTES: usize = 12;
const TYPE_A: [u8; 2] = [0, 1];
/// The server ends after this time without a query.
const IDLE_TIME_MAX: Duration = Duration::from_secs(60);

/// A DNS port in a network namespace. It is silent without [`serve`].
pub(crate) fn bind(namespace: &str) -> UdpSocket {
    let namespace = File::open(format!("/run/netns/{namespace}")).expect("it exists");
    let binding = thread::spawn(move || {
        // It affects only this thread.
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))
            .expect("the rights of root");
        UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 53)).expect("a free port")
    });
    binding.join().expect("no panic")
}

/// Answers each query after `delay`. The names `m0.test`, `m1.test` and so on have `addresses`.
pub(crate) fn serve(socket: UdpSocket, addresses: Vec<Ipv4Addr>, delay: Duration) {
    socket.set_read_timeout(Some(IDLE_TIME_MAX)).expect("a timeout");
    thread::spawn(move || {
        let mut query = [0; 512];
        while let Ok((length, from)) = socket.recv_from(&mut query) {
            let answer = answer(&query[..length], &addresses);
            let socket = socket.try_clone().expect("a descriptor");
            thread::spawn(move || {
                thread::sleep(delay);
                let _ = socket.send_to(&answer, from);
            });
        }
    });
}

/// RFC 1035, section 4.1.
fn answer(query: &[u8], addresses: &[Ipv4Addr]) -> Vec<u8> {
    let mut answer = query.to_vec();
    // A response of a recursive server, without an error.
    answer[2..4].copy_from_slice(&[0x81, 0x80]);
    if let [2, b'm', digit, .., high, low, _, _] = query[HEADER_BYTES..]
        && [high, low] == TYPE_A
    {
        // One record: the name of the question, type A, class IN, no caching, four bytes.
        answer[7] = 1;
        answer.extend([0xc0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4]);
        answer.extend(addresses[usize::from(digit - b'0')].octets());
    }
    answer
}
