//! Moves a long command to the next node after a failure.

use crate::Target;
use crate::output::warn;
use anyhow::bail;
use flotilla_client::{Client, ClientError, Endpoint};
use flotilla_node::protocol::status::ClusterStatus;
use std::time::{Duration, Instant};

/// Watches and backups send something more often.
pub const SILENCE_MAX: Duration = Duration::from_secs(7);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

pub struct Failover {
    /// The first one is in use.
    clients: Vec<Client>,
    retry_for: Duration,
    failing_since: Option<Instant>,
}

impl Failover {
    /// Uses the endpoints, then the other members.
    pub async fn new(
        target: &Target,
        timeout: Duration,
        retry_for: Duration,
    ) -> anyhow::Result<Failover> {
        let body = target.client().get("/v1/cluster?consistency=stale").await?;
        let status = ClusterStatus::from_json(&body)?;
        let mut all = Target { endpoint: target.endpoints(), ..target.clone() };
        let scheme = if all.endpoint[0].is_tls() { "https" } else { "http" };
        let members = status.members().filter_map(|node| {
            format!("{scheme}://{}", node.http.as_ref()?).parse::<Endpoint>().ok()
        });
        // The token of the local node works only there.
        for member in members.filter(|member| !member.is_tls() || target.token.is_some()) {
            if all.endpoint.iter().all(|known| known.authority() != member.authority()) {
                all.endpoint.push(member);
            }
        }
        let client = |endpoint| {
            Client::new(vec![endpoint], timeout.max(target.timeout))
                .with_authorities(target.authorities())
        };
        Ok(Failover {
            clients: all.endpoints().into_iter().map(client).collect(),
            retry_for,
            failing_since: None,
        })
    }

    pub fn client(&self) -> &Client {
        &self.clients[0]
    }

    pub fn note_progress(&mut self) {
        self.failing_since = None;
    }

    /// Changes the node, or returns the error if that cannot help.
    pub async fn handle(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        match error.downcast_ref() {
            Some(ClientError::Refused(response)) if !matches!(response.status, 408 | 502..=504) => {
                return Err(error);
            }
            None => return Err(error),
            Some(lost @ ClientError::Disconnected { .. }) if self.failing_since.is_none() => {
                warn(format!("{lost}; retrying"))
            }
            Some(_) if self.failing_since.is_none() => warn(format!("{error:#}; retrying")),
            Some(_) => {}
        }
        if self.failing_since.get_or_insert_with(Instant::now).elapsed() > self.retry_for {
            bail!("no progress for {} s: {error:#}", self.retry_for.as_secs());
        }
        self.change_node().await;
        Ok(())
    }

    pub async fn change_node(&mut self) {
        self.clients.rotate_left(1);
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}
