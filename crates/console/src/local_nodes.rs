//! Chooses the node of a command without `--endpoint`, and explains why that has failed.

use crate::demo_note;
use flotilla_api::{ErrorCode, printable};
use flotilla_client::{ClientError, Endpoint};
use flotilla_server::LocalNode;
use std::io::{self, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::{LazyLock, Once};
use std::time::Duration;

const USUAL_PORT: u16 = 7070;

pub(crate) fn node_at(endpoint: &Endpoint) -> Option<LocalNode> {
    LocalNode::all().find(|node| node.is_at(endpoint.authority()))
}

/// The only node on this machine, or else the usual address and those of a demo.
pub(crate) fn default_endpoints() -> Vec<Endpoint> {
    if let Some(node) = only_node() {
        return node.url.parse().into_iter().collect();
    }
    let ports = (USUAL_PORT..).take(demo_note::read().unwrap_or(1).max(1).into());
    let with_scheme = |endpoint: Endpoint| {
        node_at(&endpoint).and_then(|node| node.url.parse().ok()).unwrap_or(endpoint)
    };
    ports.map(|port| with_scheme(on_loopback(port).into())).collect()
}

fn only_node() -> Option<LocalNode> {
    if let Some(node) = LocalNode::of_named_data_directory() {
        return Some(node);
    }
    match &LocalNode::in_runtime_directories()[..] {
        [] => only_node_elsewhere(),
        [node] => Some(node.clone()),
        _ => None,
    }
}

/// An open node on loopback has no file. Its commands must not move to another cluster while it
/// runs, and not without a word while it is stopped.
fn only_node_elsewhere() -> Option<LocalNode> {
    static IS_USUAL_PORT_OPEN: LazyLock<bool> = LazyLock::new(|| {
        TcpStream::connect_timeout(&on_loopback(USUAL_PORT), Duration::from_secs(1)).is_ok()
    });
    static NOTICE: Once = Once::new();
    let [node] = <[LocalNode; 1]>::try_from(Vec::from_iter(LocalNode::all())).ok()?;
    // A listener on all addresses of IPv6 also accepts IPv4.
    if ["127.0.0.1", "[::1]"].iter().any(|host| node.is_at(&format!("{host}:{USUAL_PORT}"))) {
        return Some(node);
    }
    if *IS_USUAL_PORT_OPEN {
        return None;
    }
    NOTICE.call_once(|| {
        let url = printable::message(&node.url);
        // A closed standard error must not fail the command.
        let _ = writeln!(io::stderr(), "flotilla: using the only node of this user, at {url}");
    });
    Some(node)
}

fn on_loopback(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// The next step for a command without `--endpoint`, if its address was only a guess.
pub fn advice(error: &anyhow::Error) -> Option<String> {
    let is_listening = match error.downcast_ref()? {
        ClientError::Connect { .. } => false,
        ClientError::Refused(response) => {
            let code = response.problem()?.code;
            let codes = [ErrorCode::TlsRequired, ErrorCode::Unauthorized];
            if codes.iter().all(|known| known.as_str() != code) {
                return None;
            }
            true
        }
        _ => return None,
    };
    if default_endpoints().iter().any(|endpoint| node_at(endpoint).is_some()) {
        return None;
    }
    let flags: Vec<_> = LocalNode::all().map(|node| format!("--endpoint {}", node.url)).collect();
    Some(if !flags.is_empty() {
        format!("to choose a node on this machine, pass {}", flags.join(" or "))
    } else if is_listening {
        "this user finds no local token: wait until the node has started, and run this command as \
         the node's user, or with its data directory in FLOTILLA_DATA_DIR; or pass --endpoint, \
         --token and, for https://, --ca"
            .to_owned()
    } else {
        "no node runs on this machine, as far as this user can see: start it, try sudo or the \
         node's user, name its data directory in FLOTILLA_DATA_DIR, run this command on another \
         machine of the cluster, or pass --endpoint"
            .to_owned()
    })
}
