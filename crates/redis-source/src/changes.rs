//! The names of the keys that change in Redis, from `CLIENT TRACKING`. It names no database.
//!
//! A task for each primary reads them all the time, so they do not fill the memory of Redis. In a
//! Redis Cluster, a primary may come or go while it has no slots.

use crate::cluster_nodes::{CLUSTER_NODES, ClusterNodes, ServerId};
use crate::connection::{Connection, strings};
use crate::{Address, Source};
use anyhow::{Context, anyhow, bail, ensure};
use bytes::Bytes;
use flotilla_api::redis::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::sync::watch;

const PING_INTERVAL: Duration = Duration::from_millis(20);
/// In a Redis Cluster, one of this many pings is `CLUSTER NODES`.
const PINGS_PER_NODE_LIST: u64 = 10;

/// The tasks end when it is dropped.
pub struct Changes {
    state: watch::Sender<State>,
    updates: watch::Receiver<State>,
}

#[derive(Default)]
struct State {
    names: BTreeSet<Bytes>,
    /// Has an entry for each running tracker.
    pongs: BTreeMap<ServerId, u64>,
    failure: Option<String>,
}

struct Tracker {
    state: watch::Sender<State>,
    server: ServerId,
    address: Address,
    is_in_cluster: bool,
    /// Otherwise no change is lost with the connection.
    has_slots: bool,
}

impl Changes {
    /// Must run inside a `LocalSet`.
    ///
    /// # Errors
    /// If a server has no tracking.
    pub async fn track(source: &mut Source) -> anyhow::Result<Changes> {
        let (state, updates) = watch::channel(State::default());
        let mut trackers = Vec::new();
        for server in Vec::from_iter(source.primaries().keys().cloned()) {
            let address = source.server(&server).address.clone();
            let connection = subscribe(&address).await?;
            let is_in_cluster = source.is_cluster();
            let state = state.clone();
            let tracker = Tracker { state, server, address, is_in_cluster, has_slots: true };
            trackers.push((tracker, connection));
        }
        // All at once, so that none takes another primary for a new one.
        for (tracker, connection) in trackers {
            tracker.spawn(Some(connection));
        }
        Ok(Changes { state, updates })
    }

    pub fn backlog(&self) -> usize {
        self.state.borrow().names.len()
    }

    /// The names of all changes before this call. It never returns after a failure.
    pub async fn take(&self) -> Vec<Bytes> {
        let before = self.state.borrow().pongs.clone();
        // One ping may be in flight. Redis answers the next before the changes of the same turn.
        let is_current = |state: &State| {
            let mut pongs = state.pongs.iter();
            pongs.all(|(server, count)| *count >= before.get(server).unwrap_or(&0) + 3)
        };
        let _ = self.updates.clone().wait_for(is_current).await;
        let mut names = Vec::new();
        self.state.send_modify(|state| names.extend(std::mem::take(&mut state.names)));
        names
    }

    /// Waits until changes may have been missed.
    pub async fn failure(&self) -> anyhow::Error {
        let _ = self.updates.clone().wait_for(|state| state.failure.is_some()).await;
        anyhow!(self.state.borrow().failure.clone().unwrap_or_default())
    }

    /// # Errors
    /// If a primary has slots, but its changes are not tracked.
    pub fn check_coverage(&self, source: &mut Source) -> anyhow::Result<()> {
        for (server, holdings) in source.primaries().clone() {
            let is_tracked = self.state.borrow().pongs.get(&server).is_some_and(|count| *count > 0);
            ensure!(is_tracked || holdings.is_empty(), untracked(&source.server(&server).address));
        }
        Ok(())
    }
}

impl Tracker {
    /// A primary that has appeared since the start has no connection yet.
    fn spawn(mut self, connection: Option<Connection>) {
        let state = self.state.clone();
        state.send_modify(|state| {
            state.pongs.insert(self.server.clone(), 0);
        });
        tokio::task::spawn_local(async move {
            let result = tokio::select! {
                result = self.run(connection) => result,
                () = state.closed() => return,
            };
            state.send_modify(|state| match result {
                Err(error) if self.has_slots => {
                    state.failure.get_or_insert(format!("{error:#}"));
                }
                _ => {
                    state.pongs.remove(&self.server);
                }
            });
        });
    }

    /// Returns when the server has become a replica in its Redis Cluster.
    async fn run(&mut self, connection: Option<Connection>) -> anyhow::Result<()> {
        let mut redis = match connection {
            Some(connection) => connection,
            None => self.subscribe_late().await?,
        };
        for number in 0_u64.. {
            let lists_nodes = self.is_in_cluster && number.is_multiple_of(PINGS_PER_NODE_LIST);
            let command: &[&str] = if lists_nodes { &CLUSTER_NODES } else { &["PING"] };
            let Some(reply) = self.call(&mut redis, command).await? else {
                return self.handle_flush().await;
            };
            if lists_nodes && let Ok(nodes) = ClusterNodes::parse(&reply, &self.address) {
                self.track_new(nodes.primaries);
                let Some(holdings) = nodes.own else { break };
                self.has_slots = !holdings.is_empty();
            }
            self.state
                .send_modify(|state| *state.pongs.entry(self.server.clone()).or_default() += 1);
            tokio::time::sleep(PING_INTERVAL).await;
        }
        Ok(())
    }

    async fn subscribe_late(&mut self) -> anyhow::Result<Connection> {
        let redis = subscribe(&self.address).await?;
        self.has_slots = self.nodes().await?.own.is_some_and(|holdings| !holdings.is_empty());
        ensure!(!self.has_slots, untracked(&self.address));
        Ok(redis)
    }

    /// Collects changes until the reply arrives. `None` means that a database was flushed.
    async fn call(
        &self,
        redis: &mut Connection,
        command: &[&str],
    ) -> anyhow::Result<Option<Value>> {
        redis.queue(command);
        loop {
            match redis.receive().await.context("the connection that tracks changes is lost")? {
                Value::Push(message) => match &message[..] {
                    [Value::Bulk(kind), ..] if kind != "invalidate" => {}
                    [_, Value::Array(names)] => {
                        self.state.send_modify(|state| state.names.extend(strings(names)));
                    }
                    _ => return Ok(None),
                },
                reply => return Ok(Some(reply)),
            }
        }
    }

    /// A primary that loses its last slot becomes a replica, which starts with a flush.
    async fn handle_flush(&self) -> anyhow::Result<()> {
        if self.is_in_cluster && self.nodes().await?.own.is_none() {
            return Ok(());
        }
        bail!("a database of Redis was flushed")
    }

    async fn nodes(&self) -> anyhow::Result<ClusterNodes> {
        ClusterNodes::ask(&mut Connection::open(&self.address).await?, &self.address).await
    }

    fn track_new(&self, primaries: BTreeMap<ServerId, Address>) {
        for (server, address) in primaries {
            if !self.state.borrow().pongs.contains_key(&server) {
                let state = self.state.clone();
                Tracker { state, server, address, is_in_cluster: true, has_slots: false }
                    .spawn(None);
            }
        }
    }
}

async fn subscribe(address: &Address) -> anyhow::Result<Connection> {
    let mut redis = Connection::open(address).await?;
    for command in [&["HELLO", "3"][..], &["CLIENT", "TRACKING", "ON", "BCAST"]] {
        redis.call(command).await.context(
            "--follow needs the tracking of Redis 6, or of Redis Cloud or Redis Software 7.4",
        )?;
    }
    Ok(redis)
}

fn untracked(address: &Address) -> String {
    format!("{address} has taken over slots, as in a failover, before its changes were tracked")
}
