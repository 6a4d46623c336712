//! Reports the state of the node to systemd, for a service with `Type=notify`.

use crate::output::Output;
use std::ffi::OsStr;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::LazyLock;

/// Sending blocks while the service manager does not read its socket.
static MANAGER: LazyLock<Option<Output>> = LazyLock::new(|| {
    let path = std::env::var_os("NOTIFY_SOCKET")?;
    Some(Output::start("systemd", move |state| {
        send(&path, state).inspect_err(|error| {
            tracing::warn!("cannot notify systemd at {}: {error}", path.display());
        })
    }))
});

pub fn notify(state: &str) {
    if let Some(manager) = &*MANAGER {
        manager.push(state.to_owned());
    }
}

fn send(path: &OsStr, state: &str) -> io::Result<()> {
    let address = match path.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(path)?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address)?;
    Ok(())
}
