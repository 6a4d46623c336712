//! Checks the addresses in the settings, and finds the defaults of the others.

use crate::{
    CLOSED, ClientPort, ConfigError, HTTP_PORT, PEER_PORT, PortChoice, REDIS_PORT, Remembered,
    SENTINEL_PORT, Settings, invalid,
};
use flotilla_api::secret;
use flotilla_client::{Endpoint, look_up};
use flotilla_host::route::{address_in_first_network, source_address};
use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

/// The addresses where a node listens, and those that it advertises.
pub(super) struct Addresses {
    pub(super) http: SocketAddr,
    pub(super) peer: SocketAddr,
    pub(super) advertised_http: Option<String>,
    pub(super) advertised_peer: Option<String>,
    pub(super) has_guessed_host: bool,
    pub(super) redis: Option<ClientPort>,
    pub(super) sentinel: Option<ClientPort>,
    /// See [`Remembered`].
    pub(super) route_to: Vec<SocketAddr>,
    pub(super) aliases: Aliases,
}

impl Addresses {
    pub(super) fn check(
        settings: &Settings,
        join: &[Endpoint],
        remembered: &Remembered,
    ) -> Result<Addresses, ConfigError> {
        let routes = Routes { join, remembered: &remembered.route_to, targets: OnceCell::new() };
        let mut aliases = Aliases::new();
        let http = match &settings.http_addr {
            Some(text) => address("--http-addr", text, &mut aliases)?,
            None => SocketAddr::new(routes.default_host(), HTTP_PORT),
        };
        let peer = match &settings.peer_addr {
            Some(text) => address("--peer-addr", text, &mut aliases)?,
            None => SocketAddr::new(http.ip(), PEER_PORT),
        };
        if http == peer && http.port() != 0 {
            return invalid("--peer-addr", peer, "an address other than --http-addr");
        }
        let hosts = Hosts::new(settings, routes, &[http, peer])?;
        let given = settings.advertise_http.clone();
        let advertised_http = advertised("--advertise-http", given, "--http-addr", http, &hosts)?;
        let given = settings.advertise_peer.clone();
        let advertised_peer = advertised("--advertise-peer", given, "--peer-addr", peer, &hosts)?;

        // The route would show an address that is private to a container.
        let follows_http =
            settings.resp_addr.is_none() && http.ip().is_unspecified() && hosts.given.is_none();
        let host = advertised_http.as_deref().and_then(host_of);
        let model = Model { address: http, advertised_host: host.filter(|_| follows_http) };
        let redis = redis_settings(settings, remembered);
        let redis = redis.check(settings, &model, &[http, peer], &hosts, &mut aliases)?;

        let sentinel = sentinel_settings(settings, remembered);
        let sentinel = match (&redis, sentinel.address) {
            (Some(redis), _) => {
                let address = redis.address;
                let model = Model { address, advertised_host: redis.advertised_host() };
                sentinel.check(settings, &model, &[http, peer, address], &hosts, &mut aliases)?
            }
            (None, None | Some(CLOSED)) => sentinel.check_closed()?,
            (None, Some(text)) => return invalid(sentinel.flag, text, "--resp-addr too"),
        };
        let route_to = hosts.routes.targets.get().unwrap_or(&remembered.route_to).clone();
        let has_guessed_host = hosts.guessed.get().is_some();
        Ok(Addresses {
            http,
            peer,
            advertised_http,
            advertised_peer,
            has_guessed_host,
            redis,
            sentinel,
            route_to,
            aliases,
        })
    }

    /// The names of `--host-names`, and those in the addresses.
    pub(super) fn host_names(&self, settings: &Settings) -> Result<Vec<String>, ConfigError> {
        let mut names = settings.host_names.clone().unwrap_or_default();
        if let Some(name) = names.iter().find(|name| !is_host_name(name)) {
            let expected = "host names without a port, such as kv.example.com, separated by commas";
            return invalid("--host-names", name, expected);
        }
        let addresses = [&settings.http_addr, &self.advertised_http, &self.advertised_peer];
        for address in addresses.into_iter().flatten() {
            let has_name = address.parse::<SocketAddr>().is_err();
            if has_name && let Some((host, _)) = address.rsplit_once(':') {
                names.push(host.to_owned());
            }
        }
        Ok(names)
    }
}

/// The settings of the Redis port or of the Sentinel.
struct PortSettings<'a> {
    flag: &'static str,
    address: Option<&'a str>,
    advertise_flag: &'static str,
    advertised: Option<&'a str>,
    usual_port: u16,
    kept_port: Option<u16>,
}

/// The listener whose host another one has by default.
struct Model<'a> {
    address: SocketAddr,
    advertised_host: Option<&'a str>,
}

impl PortSettings<'_> {
    /// `taken` has the addresses of the listeners that are checked already.
    fn check(
        &self,
        settings: &Settings,
        model: &Model,
        taken: &[SocketAddr],
        hosts: &Hosts,
        aliases: &mut Aliases,
    ) -> Result<Option<ClientPort>, ConfigError> {
        // A port without TLS on a network is always an explicit choice.
        let is_plain_network =
            settings.allows_plain(model.address) && !model.address.ip().is_loopback();
        let (address, choice) = match self.address {
            Some(CLOSED) => return self.check_closed(),
            None if is_plain_network => return self.check_closed(),
            None => self.choose_beside(model, aliases),
            Some(text) => (address(self.flag, text, aliases)?, PortChoice::Given),
        };
        let has_port = address.port() != 0;
        if choice == PortChoice::Given && has_port && taken.contains(&address) {
            return invalid(self.flag, address, "an address other than those of the other ports");
        }
        let mut given = self.advertised.map(str::to_owned);
        if given.is_none() && has_port && address.ip() == model.address.ip() {
            given = model.advertised_host.map(|host| format!("{host}:{}", address.port()));
        }
        Ok(Some(ClientPort {
            address,
            advertised: advertised(self.advertise_flag, given, self.flag, address, hosts)?,
            requires_tls: !settings.allows_plain(address),
            choice,
        }))
    }

    fn check_closed(&self) -> Result<Option<ClientPort>, ConfigError> {
        match self.advertised {
            Some(given) => invalid(self.advertise_flag, given, format!("{} too", self.flag)),
            None => Ok(None),
        }
    }

    fn choose_beside(&self, model: &Model, aliases: &mut Aliases) -> (SocketAddr, PortChoice) {
        let mut address = model.address;
        address.set_port(self.kept_port.unwrap_or(self.usual_port));
        if let Some(other_hosts) = aliases.get(&model.address) {
            aliases.insert(address, other_hosts.clone());
        }
        let is_fixed = self.kept_port.is_some() || self.advertised.is_some();
        (address, if is_fixed { PortChoice::Kept } else { PortChoice::Usual })
    }
}

fn redis_settings<'a>(settings: &'a Settings, remembered: &Remembered) -> PortSettings<'a> {
    PortSettings {
        flag: "--resp-addr",
        address: settings.resp_addr.as_deref(),
        advertise_flag: "--advertise-resp",
        advertised: settings.advertise_resp.as_deref(),
        usual_port: REDIS_PORT,
        kept_port: remembered.resp_port,
    }
}

fn sentinel_settings<'a>(settings: &'a Settings, remembered: &Remembered) -> PortSettings<'a> {
    PortSettings {
        flag: "--sentinel-addr",
        address: settings.sentinel_addr.as_deref(),
        advertise_flag: "--advertise-sentinel",
        advertised: settings.advertise_sentinel.as_deref(),
        usual_port: SENTINEL_PORT,
        kept_port: remembered.sentinel_port,
    }
}

pub(super) fn host_of(address: &str) -> Option<&str> {
    address.rsplit_once(':').map(|(host, _)| host)
}

/// Chooses the host of a listener that has no advertised address of its own.
struct Hosts<'a> {
    /// That of `--advertise-host`.
    given: Option<String>,
    routes: Routes<'a>,
    /// The first host under which another listener is known.
    known: Option<String>,
    /// Set when a listener has no route.
    guessed: OnceCell<Option<String>>,
}

impl<'a> Hosts<'a> {
    fn new(
        settings: &Settings,
        routes: Routes<'a>,
        bound: &[SocketAddr],
    ) -> Result<Hosts<'a>, ConfigError> {
        let given = settings.advertise_host.as_deref().map(check_host).transpose()?;
        let advertised = [
            &settings.advertise_peer,
            &settings.advertise_http,
            &settings.advertise_resp,
            &settings.advertise_sentinel,
        ];
        let advertised = advertised.into_iter().flatten().filter_map(|text| text.rsplit_once(':'));
        let bound = bound.iter().map(SocketAddr::ip);
        let bound = bound.filter(|ip| !ip.is_unspecified() && !ip.is_loopback());
        let known = advertised.map(|(host, _)| host.to_owned()).chain(bound.map(as_host)).next();
        Ok(Hosts { given, routes, known, guessed: OnceCell::new() })
    }

    /// For a listener on all addresses. It is the address that routes to the members of `--join`,
    /// or to other networks. A container may have no such route.
    fn choose(&self, bound: SocketAddr) -> Option<String> {
        let routed = self.routes.reachable_host(bound).map(as_host);
        routed.or_else(|| self.guessed.get_or_init(|| self.guess()).clone())
    }

    fn guess(&self) -> Option<String> {
        // The name of a member may resolve later, and then shows the right address.
        if self.known.is_some() || !self.routes.join.is_empty() {
            return self.known.clone();
        }
        let address = address_in_first_network().unwrap_or(Ipv4Addr::LOCALHOST.into());
        tracing::warn!(
            "this machine has no default route, so this node advertises {address}: if others \
             cannot reach it there, set --advertise-host"
        );
        Some(as_host(address))
    }
}

/// Returns the value of `--advertise-host` as it is written before a port.
fn check_host(text: &str) -> Result<String, ConfigError> {
    let host = text.parse().map_or_else(|_| text.to_owned(), as_host);
    if !is_host_and_port(&format!("{host}:{HTTP_PORT}")) {
        let expected = "a name or an IP address that others can reach, without a port";
        return invalid("--advertise-host", text, expected);
    }
    Ok(host)
}

fn as_host(address: IpAddr) -> String {
    if address.is_ipv6() { format!("[{address}]") } else { address.to_string() }
}

/// This machine's addresses on the routes to the members of `--join`. Names are looked up at most
/// once, and only if a default depends on them.
struct Routes<'a> {
    join: &'a [Endpoint],
    /// The `targets` of an earlier start.
    remembered: &'a [SocketAddr],
    /// The addresses of the first member that has a route.
    targets: OnceCell<Vec<SocketAddr>>,
}

impl Routes<'_> {
    /// Where a node listens by default.
    fn default_host(&self) -> IpAddr {
        let usual = Ipv4Addr::LOCALHOST.into();
        let sources = self.sources();
        match sources.first() {
            // Commands look for a node on the usual loopback address.
            Some(first) if first.is_loopback() && sources.contains(&usual) => usual,
            Some(first) => *first,
            None => usual,
        }
    }

    /// Where others reach a node that listens on all addresses.
    fn reachable_host(&self, bound: SocketAddr) -> Option<IpAddr> {
        let is_bound = |ip: &IpAddr| ip.is_ipv4() || bound.is_ipv6();
        // Any address outside shows the default route.
        let outside = ([192, 0, 2, 1], 9).into();
        self.sources().into_iter().find(is_bound).or_else(|| source_address(outside))
    }

    fn sources(&self) -> Vec<IpAddr> {
        let targets = self.targets.get_or_init(|| {
            let mut all = self.join.iter().map(routed_addresses);
            all.find(|targets| !targets.is_empty()).unwrap_or_else(|| self.remembered.to_vec())
        });
        targets.iter().copied().filter_map(source_address).collect()
    }
}

fn routed_addresses(target: &Endpoint) -> Vec<SocketAddr> {
    match look_up(target.authority()) {
        Ok(all) => all.into_iter().filter(|address| source_address(*address).is_some()).collect(),
        Err(error) => {
            tracing::warn!("this node cannot choose its address by the route to --join: {error}");
            Vec::new()
        }
    }
}

/// For the address of a listener on loopback, the other loopback addresses of its name.
pub type Aliases = BTreeMap<SocketAddr, Vec<IpAddr>>;

/// The address of a listener. Adds its aliases.
fn address(
    setting: &'static str,
    text: &str,
    aliases: &mut Aliases,
) -> Result<SocketAddr, ConfigError> {
    const EXPECTED: &str = "HOST:PORT with a name or address of this machine, such as 127.0.0.1";
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    let has_port = text.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if !has_port || secret::find(text).is_some() {
        return invalid(setting, text, EXPECTED);
    }
    let all =
        look_up(text).or_else(|error| invalid(setting, text, format!("{EXPECTED} ({error})")))?;
    let mut own = all.iter().filter(|address| UdpSocket::bind((address.ip(), 0)).is_ok());
    let first = *own.next().unwrap_or(&all[0]);
    if first.ip().is_loopback() {
        aliases.insert(first, own.map(SocketAddr::ip).filter(IpAddr::is_loopback).collect());
    }
    Ok(first)
}

/// The advertised HOST:PORT. `None` means the address of the listener.
fn advertised(
    setting: &'static str,
    given: Option<String>,
    bound_setting: &'static str,
    bound: SocketAddr,
    hosts: &Hosts,
) -> Result<Option<String>, ConfigError> {
    let host = match given {
        Some(text) if is_host_and_port(&text) => return Ok(Some(text)),
        Some(text) => return invalid(setting, text, "HOST:PORT that other machines can reach"),
        None if hosts.given.is_some() && !bound.ip().is_loopback() => hosts.given.clone(),
        None if bound.ip().is_unspecified() => hosts.choose(bound),
        None => return Ok(None),
    };
    let missing = match (host, bound.port()) {
        (_, 0) => format!("{setting} HOST:PORT"),
        (None, _) => format!("--advertise-host HOST or {setting} HOST:PORT"),
        (Some(host), port) => return Ok(Some(format!("{host}:{port}"))),
    };
    let expected = format!("also {missing}, the address where other nodes reach this one");
    invalid(bound_setting, bound, expected)
}

pub(super) fn join_target(url: &str) -> Result<Endpoint, ConfigError> {
    const EXPECTED: &str = "URLs of members, such as https://HOST:PORT, separated by commas";
    match url.trim().parse::<Endpoint>() {
        Ok(endpoint) if is_host_and_port(endpoint.authority()) => Ok(endpoint),
        _ => invalid("--join", url, EXPECTED),
    }
}

fn is_host_and_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let has_host = match text.parse::<SocketAddr>() {
        Ok(address) => !address.ip().is_unspecified(),
        Err(_) => is_host_name(host),
    };
    has_host && port.parse().is_ok_and(|port: u16| port != 0)
}

/// A token is not a name: a lookup would send it to the resolver.
fn is_host_name(name: &str) -> bool {
    let is_invalid = |c: char| c.is_control() || ":/@ ".contains(c);
    !name.is_empty() && !name.contains(is_invalid) && secret::find(name).is_none()
}
