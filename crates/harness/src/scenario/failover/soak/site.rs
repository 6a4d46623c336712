//! The primary of the long run, and its faults. Each node has a *machine*: a network namespace and
//! a memory cgroup. One more machine is vacant, for the next node that joins.

use super::outages::Outages;
use crate::cgroup::{Cgroup, OwnCgroup};
use crate::networks::Networks;
use crate::options::RunContext;
use crate::progress::log;
use crate::redis_client::{Credentials, RedisClient};
use crate::scenario::archive::{CA_FILE, kill_all};
use crate::workload::transfers::Transfers;
use anyhow::{Context, ensure};
use flotilla_client::Authorities;
use flotilla_local_cluster::NodeSpec;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::follower::now_ms;
use flotilla_local_cluster::operator::POLL_INTERVAL;
use flotilla_local_cluster::polling::{poll, wait_for};
use flotilla_types::Rng;
use serde_json::json;
use std::cell::RefCell;
use std::fs;
use std::rc::Rc;
use tokio::time::sleep;

const SENTINEL_PORT: u16 = 26379;

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    Kill,
    Freeze,
    CutOff,
    /// A new node joins, and an old one is removed.
    Replace,
}

impl Fault {
    pub(super) const ALL: [Fault; 4] = [Fault::Kill, Fault::Freeze, Fault::CutOff, Fault::Replace];
}

/// The fields are in the order in which they must be dropped.
pub(super) struct Site<'a> {
    pub(super) cluster: Cluster,
    pub(super) credentials: Credentials,
    pub(super) outages: Outages,
    /// How many faults have hit the node that the Sentinels named to the applications.
    pub(super) faults_of_named_node: usize,
    /// Those of the nodes after the last fault.
    pub(super) processes: Rc<RefCell<Vec<u32>>>,
    context: &'a RunContext,
    machines: Vec<NodeSpec>,
    vacant: usize,
    names_used: usize,
    rng: Rng,
    networks: Networks,
    cgroups: Vec<Cgroup>,
    _parent: OwnCgroup,
}

impl<'a> Site<'a> {
    pub(super) async fn start(context: &'a RunContext) -> anyhow::Result<Site<'a>> {
        let options = &context.options;
        ensure!(options.nodes >= 3, "--nodes must be at least 3");
        let parent = OwnCgroup::find()?;
        let networks = Networks::create(options.nodes + 1)?;
        let mut machines = networks.specs(&context.subdirectory("primary")?.directory);
        let mut cgroups = Vec::new();
        for spec in &mut machines {
            let cgroup = parent.limited(&spec.name, options.memory_mib << 20)?;
            spec.wrapper.splice(..0, cgroup.wrapper());
            cgroups.push(cgroup);
            // `ip netns exec` hides the cgroup, so the node cannot derive this default.
            spec.flags.push(format!("--memory-bytes={}MiB", options.memory_mib * 6 / 10).into());
            spec.flags.push("--log-level=info".into());
            spec.sentinel = Some((spec.http.ip(), SENTINEL_PORT).into());
            options.set_threads(spec);
        }
        machines[0].flags.extend(options.shards.map(|count| format!("--shards={count}").into()));
        let mut cluster = Cluster::start(&context.binary, machines[..options.nodes].into()).await?;
        cluster.secure().await?;
        let user = json!({"name": "app", "read": [""], "write": [""]});
        let token = cluster.create_user(&user).await?;
        let pem = cluster.client().get("/ca.pem").await?;
        fs::write(cluster.directory().join(CA_FILE), &pem)?;
        let authorities = Authorities::from_pem(&pem).map_err(anyhow::Error::msg)?;
        Ok(Site {
            processes: Rc::new(cluster.process_ids().into()),
            cluster,
            credentials: Credentials { authorities, token },
            outages: Outages::default(),
            faults_of_named_node: 0,
            context,
            machines,
            vacant: options.nodes,
            names_used: options.nodes,
            rng: Rng::new(options.seed),
            networks,
            cgroups,
            _parent: parent,
        })
    }

    /// For the programs in `apps/sentinel`.
    pub(super) fn variables(&self) -> anyhow::Result<Vec<(&'static str, String)>> {
        let sentinels = self.machines.iter().filter_map(|spec| Some(spec.sentinel?.to_string()));
        let authority = std::path::absolute(self.cluster.directory().join(CA_FILE))?;
        Ok(vec![
            ("SENTINELS", Vec::from_iter(sentinels).join(",")),
            ("REDIS_PASSWORD", self.credentials.token.as_str().to_owned()),
            ("REDIS_CA", authority.display().to_string()),
            ("PYTHONPATH", "queues:sentinel".to_owned()),
        ])
    }

    /// Returns when the cluster has recovered.
    pub(super) async fn inject(&mut self, fault: Fault, clients: &Transfers) -> anyhow::Result<()> {
        let options = &self.context.options;
        // The first node never restarts, so a leak shows in its memory.
        let first = u64::from(matches!(fault, Fault::Kill | Fault::Replace));
        let node = (first + self.rng.below(self.cluster.size() as u64 - first)) as usize;
        let address = self.cluster.redis_addresses()[node];
        let machine = self.machines.iter().position(|spec| spec.resp == Some(address));
        let machine = machine.expect("each node has a machine");
        log(format!("{fault:?} {} at {} ms", self.cluster.name(node), now_ms()));
        if let Fault::Replace = fault {
            self.add_node().await?;
            clients.set_addresses(self.cluster.redis_addresses());
        }
        if self.named_host().await? == address.ip().to_string() {
            self.faults_of_named_node += 1;
        }
        self.outages.begin(address, now_ms());
        match fault {
            Fault::Kill => {
                self.cluster.kill(&[node]);
                sleep(options.pause).await;
            }
            Fault::Freeze => {
                self.cluster.signal(node, libc::SIGSTOP);
                sleep(options.pause).await;
                self.cluster.signal(node, libc::SIGCONT);
            }
            Fault::CutOff => {
                let cut = self.networks.isolation(machine);
                self.networks.cut(&cut)?;
                sleep(options.pause).await;
                self.networks.heal(&cut)?;
            }
            Fault::Replace => {
                self.remove_node(node).await?;
                self.vacant = machine;
                clients.set_addresses(self.cluster.redis_addresses());
            }
        }
        self.cluster.launch_missing().await?;
        self.processes.replace(self.cluster.process_ids());
        if machine != self.vacant {
            self.outages.end(address, now_ms());
        }
        clients.wait_for_progress(options.settle_time_max).await
    }

    /// The applications have the address of the harness, so they get the same answer.
    async fn named_host(&self) -> anyhow::Result<String> {
        let ask = async || {
            let sentinel = RedisClient::new(self.cluster.sentinel_addresses()[0]);
            let mut sentinel = sentinel.with_credentials(Some(self.credentials.clone()));
            let reply =
                sentinel.texts(&["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"]).await?;
            reply.into_iter().next().context("the Sentinel names no node")
        };
        poll(self.context.options.settle_time_max, POLL_INTERVAL, ask).await
    }

    async fn add_node(&mut self) -> anyhow::Result<()> {
        self.names_used += 1;
        let mut spec = self.machines[self.vacant].clone();
        spec.name = format!("n{}", self.names_used);
        spec.data_dir.set_file_name(&spec.name);
        spec.output = spec.data_dir.with_extension("output");
        spec.flags.extend(self.cluster.secure_flags().await?);
        let address = spec.resp.expect("each machine has a Redis address");
        self.cluster.add(spec)?;
        self.cluster.launch_missing().await?;
        self.outages.end(address, now_ms());
        Ok(())
    }

    async fn remove_node(&mut self, node: usize) -> anyhow::Result<()> {
        let time_max = self.context.options.settle_time_max;
        let spec = self.cluster.spec(node).clone();
        let path = format!("/v1/cluster/nodes/{}", spec.name);
        self.cluster.operator().send_until("DELETE", &path, &[200], time_max).await?;
        let has_ended = async || self.cluster.has_ended(node);
        wait_for("the end of the removed node", time_max, has_ended).await?;
        ensure!(self.cluster.reports_removal(node), "{}: {}", spec.name, spec.output_tail());
        self.cluster.remove(node);
        Ok(fs::remove_dir_all(spec.data_dir)?)
    }

    pub(super) fn lose(&mut self) {
        for address in self.cluster.redis_addresses() {
            self.outages.begin(address, now_ms());
        }
        kill_all(&mut self.cluster);
    }

    pub(super) fn memory_kills(&self) -> anyhow::Result<u64> {
        self.cgroups.iter().map(Cgroup::kills).sum()
    }
}
