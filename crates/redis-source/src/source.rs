//! The servers behind the URL of `--from`, and which of them has a key.

use crate::cluster_nodes::{ClusterNodes, Holdings, Redirect, ServerId, Share, all_slots};
use crate::connection::{Connection, Unavailable};
use crate::reader::Reader;
use crate::release::Product;
use crate::server::Server;
use crate::{Address, Mode, SentinelOptions, users};
use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_client::Retry;
use flotilla_console::output::warn;
use flotilla_types::{ClusterId, Slot};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tokio::time::{Instant, sleep_until};

/// The shortest `timeout` of Redis is a second.
const PING_INTERVAL: Duration = Duration::from_millis(300);
/// After this time without success, a warning names the cause.
const WARN_AFTER: Duration = Duration::from_secs(3);

/// Each method retries temporary failures for `retry_for`, unless it takes or returns a server.
pub struct Source {
    /// From the URL.
    address: Address,
    layout: Layout,
    mode: Mode,
    retry_for: Duration,
    /// Includes former primaries, so that a restart is always noticed.
    servers: BTreeMap<ServerId, Server>,
    /// Each is in `servers`. Together they own all slots.
    primaries: BTreeMap<ServerId, Holdings>,
    next_ping: Instant,
}

enum Layout {
    Single,
    Sentinel { options: SentinelOptions, primary: Box<Address> },
    Cluster,
}

/// Where to read a key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Location {
    pub server: ServerId,
    /// The server is still importing the slot.
    pub(super) needs_asking: bool,
}

/// The failures of one operation.
#[derive(Default)]
pub struct Attempts {
    retry: Option<Retry>,
    has_warned: bool,
}

impl Source {
    /// # Errors
    /// If a server is unreachable, does not have its data, or refuses a command of the import.
    pub async fn open(
        address: Address,
        options: SentinelOptions,
        mode: Mode,
        retry_for: Duration,
    ) -> anyhow::Result<Source> {
        let layout = match options.find_primary(&address).await? {
            Some(primary) => {
                warn(format!("{address} is a Sentinel: copying its primary, {primary}"));
                Layout::Sentinel { options, primary: Box::new(primary) }
            }
            None if has_cluster_mode(&address).await? => Layout::Cluster,
            None => Layout::Single,
        };
        let mut source = Source {
            address,
            layout,
            mode,
            retry_for,
            servers: BTreeMap::new(),
            primaries: BTreeMap::new(),
            next_ping: Instant::now(),
        };
        source.refresh().await?;
        if let Some(replica) = source.replica() {
            let risk = format!("{replica} is a replica, so it may lack the latest writes");
            ensure!(mode == Mode::Once, "{risk}: --follow needs the primary");
            warn(risk);
        }
        let warnings = source.servers.values().filter_map(|server| server.release.warning());
        for warning in BTreeSet::from_iter(warnings) {
            warn(warning);
        }
        source.check_roles().await?;
        if let Some(server) = source.servers.values().next()
            && !source.is_flotilla()
            && let Some(advice) = users::advice(&server.address).await
        {
            warn(advice);
        }
        Ok(source)
    }

    pub fn is_flotilla(&self) -> bool {
        self.servers.values().any(|server| server.release.product == Product::Flotilla)
    }

    /// False also if the node is too old to tell.
    pub fn is_node_of(&self, cluster: ClusterId) -> bool {
        self.servers.values().any(|server| server.cluster_id == Some(cluster.to_string()))
    }

    /// The server that has the keys, if it is a replica.
    pub fn replica(&self) -> Option<&Address> {
        let server = self.servers.get(&ServerId::default())?;
        server.is_replica.then_some(&server.address)
    }

    pub fn address(&self) -> &Address {
        &self.address
    }

    pub fn mode(&self) -> Mode {
        self.mode
    }

    pub(super) fn is_cluster(&self) -> bool {
        matches!(self.layout, Layout::Cluster)
    }

    pub(super) fn primaries(&self) -> &BTreeMap<ServerId, Holdings> {
        &self.primaries
    }

    pub(super) fn server(&mut self, id: &ServerId) -> &mut Server {
        self.servers.get_mut(id).expect("servers are never removed")
    }

    /// Finds the present primaries and their slots.
    pub(super) async fn refresh(&mut self) -> anyhow::Result<()> {
        match self.find_primaries().await {
            Ok(()) => Ok(()),
            Err(error) => self.recover(error, &mut Attempts::default()).await,
        }
    }

    /// Prepares the next attempt. Returns the error if it is permanent, or has lasted too long.
    pub async fn recover(
        &mut self,
        mut error: anyhow::Error,
        attempts: &mut Attempts,
    ) -> anyhow::Result<()> {
        while error.is::<Unavailable>() {
            if let Some(retry) = &mut attempts.retry {
                if !retry.pause().await {
                    break;
                }
                if retry.elapsed() >= WARN_AFTER && !attempts.has_warned {
                    attempts.has_warned = true;
                    warn(format!("retrying for up to {} s: {error:#}", self.retry_for.as_secs()));
                }
            } else {
                attempts.retry = Some(Retry::new(self.retry_for));
            }
            match self.find_primaries().await {
                Ok(()) => return Ok(()),
                Err(next) => error = next,
            }
        }
        Err(error)
    }

    async fn find_primaries(&mut self) -> anyhow::Result<()> {
        let address = match &self.layout {
            Layout::Cluster => return self.find_cluster_primaries().await,
            Layout::Sentinel { primary, .. } => primary,
            Layout::Single => &self.address,
        };
        self.connect(&ServerId::default(), address.clone()).await?;
        self.primaries.insert(ServerId::default(), Holdings::everything());
        Ok(())
    }

    async fn find_cluster_primaries(&mut self) -> anyhow::Result<()> {
        let mut unasked = self.listed_primaries().await?;
        let mut asked = BTreeSet::new();
        let mut primaries = BTreeMap::new();
        let mut failure = None;
        while let Some((id, address)) = unasked.pop_first() {
            if !asked.insert(id.clone()) {
                continue;
            }
            match self.nodes_of(&id, address).await {
                Ok(nodes) => {
                    unasked.extend(nodes.primaries);
                    if let Some(holdings) = nodes.own {
                        primaries.insert(id, holdings);
                    }
                }
                Err(error) if error.is::<Unavailable>() => failure = Some(error),
                Err(error) => return Err(error),
            }
        }
        let has_owner = |slot| primaries.values().any(|holdings| holdings.owns(slot));
        let is_known = !primaries.is_empty() && primaries == self.primaries;
        if !is_known && let Some(Slot(slot)) = all_slots().find(|slot| !has_owner(*slot)) {
            let cause = failure.map_or_default(|error| format!(": {error:#}"));
            bail!(Unavailable(format!("slot {slot} of the Redis Cluster has no primary{cause}")));
        }
        self.primaries = primaries;
        Ok(())
    }

    /// The primaries according to any node that answers.
    async fn listed_primaries(&mut self) -> anyhow::Result<BTreeMap<ServerId, Address>> {
        for id in Vec::from_iter(self.primaries.keys().cloned()) {
            let address = self.server(&id).address.clone();
            if let Ok(nodes) = self.nodes_of(&id, address).await {
                return Ok(nodes.primaries);
            }
        }
        let mut redis = Connection::open(&self.address).await?;
        Ok(ClusterNodes::ask(&mut redis, &self.address).await?.primaries)
    }

    async fn nodes_of(&mut self, id: &ServerId, address: Address) -> anyhow::Result<ClusterNodes> {
        ClusterNodes::ask(self.connect(id, address.clone()).await?, &address).await
    }

    async fn connect(
        &mut self,
        id: &ServerId,
        address: Address,
    ) -> anyhow::Result<&mut Connection> {
        if !self.servers.contains_key(id) {
            self.servers.insert(id.clone(), Server::open(address, self.mode).await?);
        }
        self.server(id).connection().await
    }

    /// `lacking` is a server that has just answered `ASK` for the key.
    pub fn locate(&self, key: &[u8], lacking: Option<&ServerId>) -> Location {
        let slot = Slot::of(key);
        let owners = self.primaries.iter().filter(|(_, holdings)| holdings.owns(slot));
        let (owner, holdings) =
            owners.max_by_key(|(_, holdings)| holdings.epoch).expect("each slot has an owner");
        match holdings.share(slot) {
            Share::MigratingTo(server)
                if lacking == Some(owner) && self.primaries.contains_key(&server) =>
            {
                Location { server, needs_asking: true }
            }
            _ => Location { server: owner.clone(), needs_asking: false },
        }
    }

    /// Prepares the connection for [`Source::reader`].
    pub async fn select(&mut self, at: &Location, database: u32) -> anyhow::Result<()> {
        self.server(&at.server).connection().await?.select(database).await
    }

    pub fn reader(&mut self, at: &Location) -> Reader<'_> {
        let mode = self.mode;
        let server = self.server(&at.server);
        let abilities = server.abilities;
        Reader {
            redis: server.current_connection(),
            abilities,
            mode,
            needs_asking: at.needs_asking,
        }
    }

    /// Runs one command wherever `key` is.
    pub async fn read(
        &mut self,
        database: u32,
        key: &[u8],
        command: &[Bytes],
    ) -> anyhow::Result<Value> {
        let mut attempts = Attempts::default();
        let mut lacking = None;
        loop {
            let location = self.locate(key, lacking.take().as_ref());
            let reply = async {
                self.select(&location, database).await?;
                self.reader(&location).run(command).await
            };
            let error = match reply.await {
                Ok(Value::Error(error)) if Redirect::of(&error).is_some() => {
                    if Redirect::of(&error) == Some(Redirect::Ask) {
                        lacking = Some(location.server);
                    }
                    Unavailable(error).into()
                }
                Ok(reply) => return Ok(reply),
                Err(error) => error,
            };
            self.recover(error, &mut attempts).await?;
        }
    }

    pub(super) async fn on_each_primary<T>(
        &mut self,
        ask: impl AsyncFn(&mut Server) -> anyhow::Result<T>,
    ) -> anyhow::Result<Vec<T>> {
        let mut attempts = Attempts::default();
        'attempt: loop {
            let mut answers = Vec::new();
            for id in Vec::from_iter(self.primaries.keys().cloned()) {
                match ask(self.server(&id)).await {
                    Ok(answer) => answers.push(answer),
                    Err(error) => {
                        self.recover(error, &mut attempts).await?;
                        continue 'attempt;
                    }
                }
            }
            return Ok(answers);
        }
    }

    /// Keeps Redis from closing its connections as idle while `work` runs.
    pub async fn keep_alive_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        tokio::select! {
            biased;
            result = work => result,
            never = self.ping_regularly() => match never {},
        }
    }

    async fn ping_regularly(&mut self) -> ! {
        loop {
            sleep_until(self.next_ping).await;
            self.next_ping = Instant::now() + PING_INTERVAL;
            for id in Vec::from_iter(self.primaries.keys().cloned()) {
                let redis = self.server(&id).current_connection();
                redis.queue_ignoring_reply("PING");
                // The next command notices a failure.
                let _ = redis.flush().await;
            }
        }
    }

    /// # Errors
    /// If the data of a server may be outdated, as after a failover.
    pub async fn check_roles(&mut self) -> anyhow::Result<()> {
        match &self.layout {
            // Its replicas redirect all reads.
            Layout::Cluster => return Ok(()),
            // The old primary keeps its role for some seconds after a failover.
            Layout::Sentinel { options, primary } => {
                let named = options.find_primary(&self.address).await?;
                let named = named.context("the Sentinel was replaced")?.to_string();
                ensure!(named == primary.to_string(), "after a failover, the primary is {named}");
            }
            Layout::Single => {}
        }
        self.on_each_primary(Server::check_role).await.map(drop)
    }
}

async fn has_cluster_mode(address: &Address) -> anyhow::Result<bool> {
    let info = Connection::open(address).await?.info("cluster").await?;
    Ok(info.field("cluster_enabled") == Some("1"))
}
