//! The health check that the image declares. It needs no credentials.
//!
//! The same image also runs commands such as `backup --follow`, and its node can have any port. So
//! the check finds the node among the processes of the container, and reads its settings.

use crate::commands::serve;
use anyhow::Context;
use flotilla_client::{Authorities, Client, Endpoint};
use flotilla_config::Settings;
use flotilla_console::{CommandError, block_on};
use flotilla_server::LocalNode;
use std::ffi::{OsStr, OsString};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream, ToSocketAddrs};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

/// Below the timeout that the image declares.
const TIMEOUT: Duration = Duration::from_secs(3);

pub(super) fn run(_: &[OsString]) -> Result<ExitCode, CommandError> {
    let Some(settings) = find_node()? else { return Ok(ExitCode::SUCCESS) };
    let address = reachable_address(&settings)?;
    // Swarm hides a container from the others until it is healthy. If that needed a quorum, the
    // nodes could never find each other.
    if settings.join.is_some() {
        TcpStream::connect_timeout(&address, TIMEOUT).context("the node does not listen")?;
        return Ok(ExitCode::SUCCESS);
    }
    let client = client_of(address)?;
    block_on(async {
        client.get("/readyz").await?;
        Ok(ExitCode::SUCCESS)
    })
}

fn find_node() -> Result<Option<Settings>, CommandError> {
    for process in std::fs::read_dir("/proc")?.flatten() {
        // Most entries are not processes, and a process can end.
        let Ok(line) = std::fs::read(process.path().join("cmdline")) else { continue };
        let line = line.strip_suffix(b"\0").unwrap_or_default();
        let words = Vec::from_iter(line.split(|byte| *byte == 0).map(OsStr::from_bytes));
        if let [program, command, flags @ ..] = &words[..]
            && Path::new(program).ends_with("flotilla")
            && *command == "serve"
        {
            return serve::read_settings(flags).map(Some);
        }
    }
    Ok(None)
}

fn reachable_address(settings: &Settings) -> anyhow::Result<SocketAddr> {
    let text = settings.http_addr.as_deref().context("FLOTILLA_HTTP_ADDR is not set")?;
    let mut address = text.to_socket_addrs()?.next().context("--http-addr has no address")?;
    match address {
        _ if !address.ip().is_unspecified() => {}
        SocketAddr::V4(_) => address.set_ip(Ipv4Addr::LOCALHOST.into()),
        SocketAddr::V6(_) => address.set_ip(Ipv6Addr::LOCALHOST.into()),
    }
    Ok(address)
}

/// A node with TLS has a file for the commands on its machine.
fn client_of(address: SocketAddr) -> anyhow::Result<Client> {
    let Some(node) = LocalNode::all().find(|node| node.is_at(&address.to_string())) else {
        return Ok(Client::new(vec![address.into()], TIMEOUT));
    };
    let endpoint: Endpoint = node.url.parse().map_err(anyhow::Error::msg)?;
    let authorities = node.authorities.and_then(|pem| Authorities::from_pem(pem.as_bytes()).ok());
    let authorities = authorities.map(Authorities::with_cluster_name);
    Ok(Client::new(vec![endpoint], TIMEOUT).with_authorities(authorities))
}
