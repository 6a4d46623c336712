//! Connections between hooks. Kubernetes does not say why it stops a pod. So each hook listens on a
//! port, and the others learn from that whether one pod stops or all of them.

use anyhow::Context;
use flotilla_protocol::status::NodeStatus;
use std::ffi::CString;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ptr;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

const PORT: u16 = 7072;
/// A connection alone proves nothing, because the proxy of a service mesh accepts any.
const GREETING: &[u8] = b"terminating\n";
const RELEASE_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7073);
const ANSWER_TIME_MAX: Duration = Duration::from_secs(2);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Reports to other hooks that this pod is terminating.
pub(super) async fn announce() -> ! {
    let addresses = [(Ipv6Addr::UNSPECIFIED, PORT).into(), (Ipv4Addr::UNSPECIFIED, PORT).into()];
    let listener = listen(&addresses).await;
    loop {
        let _ = accept(&listener).await.write_all(GREETING).await;
    }
}

/// Whether the node's hook runs, or its Service is deleted, as in `helm uninstall`.
pub(super) async fn is_terminating(node: &NodeStatus) -> bool {
    let address = node.peer.as_deref().unwrap_or_default();
    let Some((host, _)) = address.rsplit_once(':') else { return false };
    let host = host.trim_matches(['[', ']']).to_owned();
    let answer = async {
        let Ok(mut stream) = TcpStream::connect((host.as_str(), PORT)).await else {
            return spawn_blocking(move || is_unknown_name(&host)).await.unwrap_or(false);
        };
        let mut greeting = [0; GREETING.len()];
        stream.read_exact(&mut greeting).await.is_ok() && greeting == GREETING
    };
    timeout(ANSWER_TIME_MAX, answer).await.unwrap_or(false)
}

pub(super) async fn wait_for_release() {
    accept(&listen(&[RELEASE_ADDRESS]).await).await;
}

pub(super) async fn release() -> anyhow::Result<()> {
    let connection = TcpStream::connect(RELEASE_ADDRESS).await;
    connection.context("this pod is not waiting to stop: run the command in a terminating pod")?;
    Ok(())
}

/// A restarted kubelet runs the hook again, while the first one can still own the port.
async fn listen(addresses: &[SocketAddr]) -> TcpListener {
    loop {
        match TcpListener::bind(addresses).await {
            Ok(listener) => return listener,
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(_) => sleep(RETRY_INTERVAL).await,
        }
    }
}

/// False during an outage of DNS. The errors of the standard library do not show that difference.
#[expect(unsafe_code, reason = "only libc has the error code of the resolver")]
fn is_unknown_name(host: &str) -> bool {
    let Ok(host) = CString::new(host) else { return false };
    let mut found = ptr::null_mut();
    // SAFETY: `host` is a C string, the service and the hints may be null, and `found` is writable.
    let code = unsafe { libc::getaddrinfo(host.as_ptr(), ptr::null(), ptr::null(), &mut found) };
    if code == 0 {
        // SAFETY: the successful call has allocated this list.
        unsafe { libc::freeaddrinfo(found) };
    }
    matches!(code, libc::EAI_NONAME | libc::EAI_NODATA)
}
