//! Binds the sockets of a node, and derives the addresses and names under which it is known.
//!
//! A port that is given or remembered is bound first, so that an error ends the start at once. The
//! default ports for Redis clients wait until the node knows its cluster, which may be too old for
//! them (decision 128).

use super::ServerError;
use flotilla_config::{Aliases, ClientPort, PortChoice, ServerConfig};
use flotilla_listener::bind::{BindError, Listener, listen, listen_for_clients};
use flotilla_protocol::request::NodeProfile;
use rustls::pki_types::DnsName;
use std::net::SocketAddr;
use tokio::net::TcpListener;

/// How many ports after a default one are tried. The system would choose one that a connection of
/// another program can have at the next start.
const FURTHER_PORTS: u16 = 100;

pub(super) struct Sockets {
    pub(super) http: Listener,
    pub(super) peer: TcpListener,
    pub(super) redis: RedisSockets,
    pub(super) bound: BoundAddresses,
}

/// With the actual ports.
#[derive(Clone, Copy)]
pub(super) struct BoundAddresses {
    pub(super) http: SocketAddr,
    pub(super) peer: SocketAddr,
}

pub(super) struct RedisSockets {
    pub(super) data: Option<ClientSocket>,
    pub(super) sentinel: Option<ClientSocket>,
}

pub(super) struct ClientSocket {
    pub(super) listener: Listener,
    /// HOST:PORT.
    pub(super) advertised: String,
    pub(super) requires_tls: bool,
}

impl Sockets {
    pub(super) fn bind(config: &ServerConfig) -> Result<Sockets, ServerError> {
        Sockets::bind_known_ports(config).map_err(|error| {
            if !config.recalled.contains(&error.setting()) {
                return error.into();
            }
            let flag = error.setting();
            ServerError::Mismatch(format!(
                "{error} (the node remembers it from an earlier start, and {flag} replaces it)"
            ))
        })
    }

    fn bind_known_ports(config: &ServerConfig) -> Result<Sockets, BindError> {
        let aliases = &config.aliases;
        let (http, http_address) = listen_for_clients("--http-addr", config.http_addr, aliases)?;
        let (peer, peer_address) = listen("--peer-addr", config.peer_addr)?;
        let bind = |setting, port: Option<&ClientPort>| {
            let known = port.filter(|port| port.choice != PortChoice::Usual);
            known.map(|port| ClientSocket::bind(setting, port, aliases)).transpose()
        };
        let data = bind("--resp-addr", config.redis.as_ref())?;
        let mut sentinel = bind("--sentinel-addr", config.sentinel.as_ref())?;
        if let Some(socket) = &mut sentinel {
            // While the node starts, its clients must ask the next Sentinel.
            let _ = socket.listener.set_open(false);
        }
        let bound = BoundAddresses { http: http_address, peer: peer_address };
        Ok(Sockets { http, peer, redis: RedisSockets { data, sentinel }, bound })
    }

    pub(super) fn profile(&self, config: &ServerConfig) -> NodeProfile {
        let name = config.name.as_deref().unwrap_or_default();
        let http = advertised(config.advertise_http.as_deref(), self.bound.http);
        let peer = advertised(config.advertise_peer.as_deref(), self.bound.peer);
        NodeProfile {
            zone: config.zone.clone(),
            weight: config.weight,
            resp: self.redis.advertised_data(),
            ..NodeProfile::new(name, &http, &peer)
        }
    }
}

impl RedisSockets {
    /// Binds the remaining ports of `config`, and enters their numbers there.
    pub(super) fn bind_defaults(&mut self, config: &mut ServerConfig) -> Result<(), BindError> {
        let ServerConfig { redis, sentinel, remembered, aliases, .. } = config;
        for (setting, port, socket, kept) in [
            ("--resp-addr", redis, &mut self.data, &mut remembered.resp_port),
            ("--sentinel-addr", sentinel, &mut self.sentinel, &mut remembered.sentinel_port),
        ] {
            if let Some(port) = port
                && socket.is_none()
            {
                *socket = Some(ClientSocket::bind_first_free(setting, port, aliases)?);
                *kept = Some(port.address.port());
            }
        }
        Ok(())
    }

    pub(super) fn advertised_data(&self) -> Option<String> {
        self.data.as_ref().map(|socket| socket.advertised.clone())
    }

    pub(super) fn advertised_sentinel(&self) -> Option<String> {
        self.sentinel.as_ref().map(|socket| socket.advertised.clone())
    }
}

impl ClientSocket {
    fn bind(
        setting: &'static str,
        port: &ClientPort,
        aliases: &Aliases,
    ) -> Result<ClientSocket, BindError> {
        let (listener, address) = listen_for_clients(setting, port.address, aliases)?;
        let advertised = advertised(port.advertised.as_deref(), address);
        Ok(ClientSocket { listener, advertised, requires_tls: port.requires_tls })
    }

    fn bind_first_free(
        setting: &'static str,
        port: &mut ClientPort,
        aliases: &Aliases,
    ) -> Result<ClientSocket, BindError> {
        let other_hosts = aliases.get(&port.address).cloned().unwrap_or_default();
        let last = port.address.port() + FURTHER_PORTS;
        loop {
            let aliases = Aliases::from([(port.address, other_hosts.clone())]);
            match ClientSocket::bind(setting, port, &aliases) {
                Err(error) if error.is_in_use() && port.address.port() < last => port.move_up(),
                bound => return bound,
            }
        }
    }
}

fn advertised(given: Option<&str>, bound: SocketAddr) -> String {
    given.map_or_else(|| bound.to_string(), str::to_owned)
}

/// The names and addresses that clients may use for this node.
pub(super) fn certificate_names(config: &ServerConfig, http: SocketAddr) -> Vec<String> {
    let mut names: Vec<String> = ["localhost", "127.0.0.1", "::1"].map(str::to_owned).into();
    let bound = config.client_ports().map(|port| port.address.ip()).chain([http.ip()]);
    names.extend(bound.filter(|ip| !ip.is_unspecified()).map(|ip| ip.to_string()));
    let advertised = config
        .client_ports()
        .flat_map(|port| &port.advertised)
        .chain(&config.advertise_http)
        .filter_map(|address| address.rsplit_once(':'));
    names.extend(advertised.map(|(host, _)| host.trim_matches(['[', ']']).to_owned()));
    names.extend(config.host_names.iter().cloned());
    let machine = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
    names.extend(DnsName::try_from(machine.trim()).map(|name| name.as_ref().to_owned()));
    names.sort_unstable();
    names.dedup();
    names
}
