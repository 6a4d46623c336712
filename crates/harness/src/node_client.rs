//! Single requests to one node, and its metrics.

use anyhow::Context;
pub use flotilla_client::{NodeClient, WriteError, lacks_headers};
use std::net::SocketAddr;
use std::time::Duration;

/// The value of a metric without labels.
pub async fn metric(address: SocketAddr, name: &str) -> anyhow::Result<u64> {
    let response =
        NodeClient::new(address, Duration::from_secs(5)).exchange("GET", "/metrics", b"").await?;
    let text = std::str::from_utf8(&response.body)?;
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    Ok(value.with_context(|| format!("{address} has no metric {name}"))?.parse::<f64>()? as u64)
}
