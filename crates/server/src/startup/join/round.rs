//! One pass over the seeds. Each address of a name is a seed of its own: a name may cover a whole
//! cluster, including nodes that are down, nodes that are starting, and this one.

use flotilla_client::{Endpoint, LookupError, Resolver, dial};
use flotilla_host::route::leads_to;
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::task::JoinSet;

const CONNECT_TIME_MAX: Duration = Duration::from_secs(2);

/// One node to ask.
pub(super) struct Seed {
    pub(super) endpoint: Endpoint,
    pub(super) address: SocketAddr,
}

impl fmt::Display for Seed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.endpoint.fmt(f)
    }
}

pub(super) struct Round {
    /// All run at once, so that a slow one does not delay the other seeds.
    lookups: JoinSet<(Endpoint, Result<Vec<SocketAddr>, LookupError>)>,
    /// A name with addresses that were not asked yet.
    current: Option<(Endpoint, Vec<SocketAddr>)>,
    /// This node's HTTP listener.
    listener: SocketAddr,
}

impl Round {
    pub(super) fn start(
        endpoints: &[Endpoint],
        resolver: &Resolver,
        listener: SocketAddr,
    ) -> Round {
        let mut lookups = JoinSet::new();
        for endpoint in endpoints {
            let endpoint = endpoint.clone();
            let resolver = resolver.clone();
            lookups.spawn(async move {
                let resolved = resolver.resolve(endpoint.authority()).await;
                (endpoint, resolved)
            });
        }
        Round { lookups, current: None, listener }
    }

    /// Skips the names that have no seed.
    pub(super) async fn next_usable(&mut self) -> Option<Seed> {
        loop {
            match self.next().await? {
                Ok(seed) => return Some(seed),
                Err(reason) => tracing::debug!("{reason}"),
            }
        }
    }

    /// The next seed, or why a name has no further one. `None` at the end of the round.
    pub(super) async fn next(&mut self) -> Option<Result<Seed, String>> {
        let (endpoint, mut addresses) = match self.current.take() {
            Some(current) => current,
            None => match self.lookups.join_next().await?.ok()? {
                (endpoint, Ok(addresses)) => (endpoint, addresses),
                (_, Err(error)) => return Some(Err(error.to_string())),
            },
        };
        addresses.retain(|address| !leads_to(*address, self.listener));
        let address = match addresses[..] {
            [] => return Some(Err(format!("{endpoint} leads only to this node itself"))),
            [only] => only,
            // Addresses that accept connections come first.
            _ => match dial(&addresses, CONNECT_TIME_MAX).await {
                Ok((_, address)) => address,
                Err(error) => return Some(Err(format!("cannot connect to {endpoint}: {error}"))),
            },
        };
        addresses.retain(|other| *other != address);
        if !addresses.is_empty() {
            self.current = Some((endpoint.clone(), addresses));
        }
        Some(Ok(Seed { endpoint, address }))
    }
}
