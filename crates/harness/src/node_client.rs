//! Single requests to one node, and its metrics.

use anyhow::Context;
pub use flotilla_client::{NodeClient, WriteError, lacks_headers};
use std::net::SocketAddr;
use std::time::Duration;

/// The metrics of one node at one time.
pub struct Metrics(String);

impl Metrics {
    pub async fn fetch(address: SocketAddr) -> anyhow::Result<Metrics> {
        let mut client = NodeClient::new(address, Duration::from_secs(5));
        let response = client.exchange("GET", "/metrics", b"").await?;
        Ok(Metrics(std::str::from_utf8(&response.body)?.to_owned()))
    }

    /// The sum over all labels, if the metric exists.
    pub fn sum(&self, name: &str) -> Option<f64> {
        let value = |line: &str| {
            let rest = line.strip_prefix(name).filter(|rest| rest.starts_with([' ', '{']))?;
            rest.rsplit(' ').next()?.parse::<f64>().ok()
        };
        self.0.lines().filter_map(value).reduce(|sum, value| sum + value)
    }
}

/// The value of a metric, summed over its labels.
pub async fn metric(address: SocketAddr, name: &str) -> anyhow::Result<u64> {
    let value = Metrics::fetch(address).await?.sum(name);
    Ok(value.with_context(|| format!("{address} has no metric {name}"))? as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sum_covers_all_labels_of_one_metric() {
        let lines = ["# HELP a 1", r#"a{peer="n 1"} 2"#, r#"a{peer="n2"} 3"#, "a_sum 0.5"];
        let metrics = Metrics(lines.join("\n"));
        assert_eq!(metrics.sum("a"), Some(5.0));
        assert_eq!(metrics.sum("a_sum"), Some(0.5));
        assert_eq!(metrics.sum("b"), None);
    }
}
