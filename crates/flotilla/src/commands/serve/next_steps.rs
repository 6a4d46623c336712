//! The commands that a node prints for its operator. They work as printed.

use flotilla_api::printable::{self, shell_word};
use flotilla_config::PortChoice;
use flotilla_config::loopback::is_loopback;
use flotilla_local_cluster::free_addresses;
use flotilla_node::boot::StartKind;
use flotilla_server::{ServerError, Started};

const MORE_NODES: &str = "Start two more nodes to survive the loss of one.";
const MORE_REPLICAS: &str = "Each key has only one copy. To survive the loss of a node, run \
                             `flotilla cluster set-replicas 3`, and start two more nodes.";
const IN_PLACE_OF_REDIS: &str = "Clients need TLS and a token. To stand in for Redis' image, use \
                                 the command `redis-server --requirepass PASSWORD`.";
const TOKEN_ADVICE: &str = "On this machine, `flotilla cluster join-token --nodes 2` prints a \
                            TOKEN that lets them join, and `flotilla user create` adds users.";

/// The default data directory depends on the user.
pub(crate) fn sudo() -> &'static str {
    if std::env::var_os("SUDO_USER").is_some() { "sudo " } else { "" }
}

/// How to connect, and for a new cluster, how to add a node.
pub(super) fn all(started: &Started) -> Vec<String> {
    let mut lines = Vec::new();
    let awaits_nodes = started.kind == StartKind::CreatedCluster && !started.has_cluster_secret;
    if awaits_nodes && started.requires_tls && crate::image::redis_directory().is_some() {
        lines.push(IN_PLACE_OF_REDIS.to_owned());
    }
    lines.push(first_connection(started));
    if awaits_nodes && !is_single_container(started) {
        lines.push(next_node(started));
    }
    lines
}

/// Whether the node listens on all addresses, but advertises loopback, as behind the published
/// ports of a container. No node outside can join it.
fn is_single_container(started: &Started) -> bool {
    started.http.ip().is_unspecified()
        && is_loopback(&started.advertised_http)
        && is_loopback(&started.advertised_peer)
}

/// The URLs for a Redis client and for a browser.
fn first_connection(started: &Started) -> String {
    let mut lines = Vec::new();
    if started.requires_credentials && is_single_container(started) {
        let advice = "On this machine or in this container, `flotilla user create` prints a TOKEN.";
        lines.push(advice.to_owned());
    }
    if let Some((port, address)) = started.resp.as_ref().zip(started.advertised_resp.as_ref()) {
        let secure = if port.requires_tls { "s" } else { "" };
        let needs_token = started.requires_credentials || port.requires_tls;
        let password = if needs_token { "default:TOKEN@" } else { "" };
        lines.push(format!("Redis URL: redis{secure}://{password}{address}"));
    } else {
        lines.push("it has no Redis port: --resp-addr HOST:PORT opens one".to_owned());
    }
    let secure = if started.requires_tls { "s" } else { "" };
    lines.push(format!("Dashboard: http{secure}://{}", started.advertised_http));
    lines.join("\n")
}

/// How to start a second node with the same listeners and settings.
fn next_node(started: &Started) -> String {
    let http = &started.advertised_http;
    let is_local = is_loopback(http);
    if is_local != is_loopback(&started.advertised_peer) {
        let (flag, other) =
            if is_local { ("--http-addr", "--peer-addr") } else { ("--peer-addr", "--http-addr") };
        return format!(
            "Nodes on other machines cannot join: {flag} is on loopback and {other} is not. Start \
             this node with both on the same address."
        );
    }
    let data_dir = printable::message(&started.data_dir.to_string_lossy());
    let mut words = if is_local {
        vec![format!("flotilla serve --data-dir {}", shell_word(&format!("{data_dir}-2")))]
    } else if started.requires_tls {
        vec![format!("{}flotilla serve", sudo())]
    } else {
        vec![format!("{}flotilla serve --data-dir {}", sudo(), shell_word(&data_dir))]
    };
    words.extend(listener_flags(started));
    words.extend_from_slice(&started.shared_flags);
    let scheme = if started.requires_tls { "https" } else { "http" };
    words.push(format!("--join {}", shell_word(&format!("{scheme}://{http}"))));
    let place = match (is_local, &started.first_access) {
        (true, _) => "The next one, on this machine",
        (false, Some(_)) => "Within 24 hours, on each of two other machines",
        (false, None) => "On each of two other machines",
    };
    match &started.first_access {
        Some(access) => words.push(format!("--join-token {}", access.join.as_str())),
        None if started.requires_credentials => {
            words.push(format!("--join-token TOKEN\n{TOKEN_ADVICE}"))
        }
        None => {}
    }
    let advice = if started.replicas == Some(1) { MORE_REPLICAS } else { MORE_NODES };
    format!("{advice} {place}:\n  {}", words.join(" "))
}

fn listener_flags(started: &Started) -> Vec<String> {
    let is_local = is_loopback(&started.advertised_http);
    let any = if started.http.is_ipv6() { "[::]" } else { "0.0.0.0" };
    let mut listeners = vec![("http", started.http), ("peer", started.peer)];
    if started.requires_tls && (started.http.port(), started.peer.port()) == (7070, 7071) {
        listeners.clear();
    }
    let mut closed = None;
    for (name, port) in [("resp", &started.resp), ("sentinel", &started.sentinel)] {
        match port {
            Some(port) if port.choice == PortChoice::Given => listeners.push((name, port.address)),
            // The next node chooses its own.
            Some(_) => {}
            None => closed = closed.or(Some(name)),
        }
    }
    let first = started.http.port().checked_add(2).filter(|port| *port < u16::MAX - 4);
    let free = if is_local {
        free_addresses(listeners.len(), first).unwrap_or_default()
    } else {
        Vec::new()
    };
    let mut flags = Vec::new();
    for (index, (name, own)) in listeners.into_iter().enumerate() {
        let address = match free.get(index) {
            Some(free) => free.to_string(),
            None if own.ip().is_loopback() => own.to_string(),
            None => format!("{any}:{}", own.port()),
        };
        flags.push(format!("--{name}-addr {}", shell_word(&address)));
    }
    let has_default_ports = started.requires_tls || started.http.ip().is_loopback();
    if let Some(name) = closed
        && has_default_ports
    {
        flags.push(format!("--{name}-addr none"));
    }
    flags
}

/// Adds the command that replaces the member, if the node was refused as a second cluster.
pub(super) fn add_command(error: ServerError) -> ServerError {
    let ServerError::Claimed { member, needs_token, .. } = &error else { return error };
    let given = std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned());
    let given = given.filter(|word| word != "--replace" && !word.starts_with("--replace="));
    let added = ["--replace", "--join", member].map(str::to_owned);
    let words: Vec<String> = given.chain(added).map(|word| shell_word(&word)).collect();
    let command = format!("{}flotilla {}", sudo(), words.join(" "));
    let steps = if *needs_token {
        format!(
            "get a TOKEN with `flotilla cluster join-token` on another machine of the cluster, \
             and run `{command} --join-token TOKEN`"
        )
    } else {
        format!("run `{command}`")
    };
    let has_variables =
        std::env::vars_os().any(|(name, _)| name.to_string_lossy().starts_with("FLOTILLA_"));
    let environment = if has_variables { " with the same FLOTILLA_ variables" } else { "" };
    ServerError::Mismatch(format!("{error}. If the data is lost, {steps}{environment}"))
}
