//! Moves a long command to the next node after a failure.
//!
//! Such a command can run for months. So after each failure it also reads the certificate
//! authorities again, and the token of a local node, which changes when that node restarts.

use crate::Target;
use crate::output::warn;
use anyhow::bail;
use flotilla_api::http::CLUSTER_HEADER;
use flotilla_client::{Client, ClientError, Endpoint, Request, Response, Retry};
use flotilla_protocol::status::ClusterStatus;
use flotilla_types::ClusterId;
use std::collections::BTreeSet;
use std::time::Duration;

/// Watches and backups send something more often.
pub const SILENCE_MAX: Duration = Duration::from_secs(7);
/// Limits the rate of requests if every node ends its stream at once.
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);
/// Some errors have a figure that differs in each attempt.
const WARNINGS_MAX: usize = 64;

pub struct Failover {
    /// Has all nodes as its endpoints, with their last tokens. The first one is in use.
    target: Target,
    /// One for each endpoint, in the same order.
    clients: Vec<Client>,
    cluster: ClusterId,
    retry_for: Duration,
    /// Starts at the first failure after progress.
    retry: Option<Retry>,
    /// The failures that were printed since the last progress.
    warnings: BTreeSet<String>,
}

impl Failover {
    /// Uses the endpoints, then the other members.
    pub async fn new(
        target: &Target,
        timeout: Duration,
        retry_for: Duration,
    ) -> anyhow::Result<Failover> {
        let body = target.get("/v1/cluster?consistency=stale").await?;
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
        all.endpoint = all.endpoints();
        Ok(Failover {
            clients: all.endpoint.iter().cloned().map(client).collect(),
            target: all,
            warnings: BTreeSet::new(),
            cluster: status.cluster_id,
            retry_for,
            retry: None,
        })
    }

    /// The same nodes, for another task.
    pub fn fork(&self) -> Failover {
        Failover {
            target: self.target.clone(),
            warnings: BTreeSet::new(),
            clients: self.clients.clone(),
            retry: None,
            ..*self
        }
    }

    /// An address can come to belong to another cluster. Its nodes then refuse this request, if it
    /// is for a backup, a restore or users.
    pub fn pin(&self, request: Request) -> Request {
        request.header(CLUSTER_HEADER, self.cluster.to_string())
    }

    pub async fn send_once(&self, request: &Request) -> Result<Response, ClientError> {
        let client = self.client().with_timeout(SILENCE_MAX);
        client.send(&self.pin(request.clone())).await?.into_success()
    }

    /// Repeats a request that is safe to repeat, until it succeeds.
    pub async fn send(&mut self, request: &Request) -> anyhow::Result<Response> {
        loop {
            match self.send_once(request).await {
                Ok(response) => return Ok(response),
                Err(error) => self.handle(error.into()).await?,
            }
        }
    }

    pub fn client(&self) -> &Client {
        &self.clients[0]
    }

    pub fn note_progress(&mut self) {
        self.retry = None;
        self.warnings.clear();
    }

    /// Changes the node, or returns the error if that cannot help.
    pub async fn handle(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        let has_new_token = self.reload_credentials();
        let cause = match error.downcast_ref::<ClientError>() {
            Some(cause) if cause.is_temporary() => cause,
            Some(cause @ ClientError::Refused(refusal))
                if refusal.status == 401 && has_new_token =>
            {
                cause
            }
            _ => return Err(error),
        };
        let warning = match cause {
            ClientError::Disconnected { .. } => format!("{cause}; retrying"),
            _ => format!("{error:#}; retrying"),
        };
        if self.warnings.len() < WARNINGS_MAX && self.warnings.insert(warning.clone()) {
            warn(warning);
        }
        self.rotate();
        let retry = self.retry.get_or_insert_with(|| Retry::new(self.retry_for));
        if !retry.pause().await {
            bail!("no progress for {} s: {error:#}", self.retry_for.as_secs());
        }
        // The node may have restarted during the pause.
        self.reload_credentials();
        Ok(())
    }

    /// Returns whether the node in use has another token now. A node that is down has no local
    /// file, and keeps its last credentials.
    fn reload_credentials(&mut self) -> bool {
        let current = self.target.endpoints().swap_remove(0);
        let has_new_token = current.token().is_some() && current != self.target.endpoint[0];
        let client = &mut self.clients[0];
        if has_new_token {
            *client = client.clone().with_endpoint(current.clone());
            self.target.endpoint[0] = current;
        }
        if let Some(authorities) = self.target.authorities() {
            *client = client.clone().with_authorities(Some(authorities));
        }
        has_new_token
    }

    fn rotate(&mut self) {
        self.target.endpoint.rotate_left(1);
        self.clients.rotate_left(1);
    }

    /// For a stream that has ended without an error.
    pub async fn change_node(&mut self) {
        self.rotate();
        tokio::time::sleep(RECONNECT_INTERVAL).await;
    }
}
