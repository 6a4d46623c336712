//! The notation that the replies to `INFO`, `CLUSTER` and `SENTINEL` share.

use bytes::Bytes;
use flotilla_types::NodeId;

/// One line for each word.
pub fn lines(fields: &str) -> String {
    fields.split_whitespace().flat_map(|field| [field, "\r\n"]).collect()
}

/// The parts of HOST:PORT. An IPv6 address loses its brackets.
pub fn host_and_port(address: &str) -> (&str, &str) {
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    (host.trim_matches(['[', ']']), port)
}

/// The id of a node in the 40 digits of Redis.
pub fn long_id(node: NodeId) -> String {
    format!("{:040x}", node.0)
}

/// Whether `INFO` has the section among its arguments.
pub fn is_named(section: &str, asked: &[Bytes]) -> bool {
    asked.iter().any(|word| word.eq_ignore_ascii_case(section.as_bytes()))
}

pub fn is_shown(section: &str, asked: &[Bytes]) -> bool {
    let has_defaults = asked.is_empty() || is_named("default", asked);
    (has_defaults && section != "Commandstats")
        || [section, "all", "everything"].into_iter().any(|name| is_named(name, asked))
}
