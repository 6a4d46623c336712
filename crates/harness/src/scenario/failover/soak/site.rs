//! The primary of the long run, and its faults. Each node has a *machine*: a network namespace and
//! a memory cgroup. At least one more machine is vacant, for the next node that joins.

use super::faults::{FLAP_TIME, Fault};
use super::outages::{Outages, VERDICT_MS_MAX};
use crate::cgroup::{Cgroup, OwnCgroup};
use crate::networks::router::{Router, Shape};
use crate::networks::{Link, Networks};
use crate::options::RunContext;
use crate::progress::log;
use crate::redis_client::{Credentials, RedisClient};
use crate::scenario::archive::{CA_FILE, kill_all};
use crate::slow_disk::calls::{Call, SlowCalls};
use anyhow::{Context, bail, ensure};
use flotilla_client::Authorities;
use flotilla_local_cluster::NodeSpec;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::follower::now_ms;
use flotilla_local_cluster::operator::POLL_INTERVAL;
use flotilla_local_cluster::polling::{poll, wait_for};
use flotilla_protocol::status::ClusterStatus;
use flotilla_types::Rng;
use serde_json::json;
use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::sleep;

const SENTINEL_PORT: u16 = 26379;
const FIRST_NODES: usize = 3;
/// Each split has four phases, and each move five.
const GROWTH_STEPS_MAX: usize = 500;
const BETWEEN_ZONES: Shape = Shape::round_trip_ms(1);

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
    /// The next node takes the first.
    vacant: VecDeque<usize>,
    names_used: usize,
    rng: Rng,
    disks: Vec<SlowCalls>,
    router: Router,
    networks: Rc<Networks>,
    cgroups: Vec<Cgroup>,
    _parent: OwnCgroup,
}

impl<'a> Site<'a> {
    pub(super) async fn start(context: &'a RunContext) -> anyhow::Result<Site<'a>> {
        let options = &context.options;
        ensure!(options.nodes >= FIRST_NODES, "--nodes must be at least {FIRST_NODES}");
        let parent = OwnCgroup::find()?;
        let networks = Rc::new(Networks::create(options.nodes + 1)?);
        let router = Router::create(&networks, options.seed)?;
        router.shape_all(BETWEEN_ZONES)?;
        let mut machines = networks.specs(&context.subdirectory("primary")?.directory);
        let mut cgroups = Vec::new();
        let mut disks = Vec::new();
        for (machine, spec) in machines.iter_mut().enumerate() {
            // Alone in its zone, the first node keeps all shards, so its disk space is comparable.
            let zone = if machine == 0 { 0 } else { 1 + machine % 2 };
            spec.flags.push(format!("--zone=zone{zone}").into());
            let disk = SlowCalls::create(&context.directory, &format!("disk{machine}"))?;
            spec.environment.extend(disk.environment());
            disks.push(disk);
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
        let mut cluster = Cluster::start(&context.binary, machines[..FIRST_NODES].into()).await?;
        cluster.secure().await?;
        let user = json!({"name": "app", "read": [""], "write": [""], "databases": [0]});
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
            vacant: (FIRST_NODES..=options.nodes).collect(),
            names_used: FIRST_NODES,
            rng: Rng::new(options.seed),
            disks,
            router,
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

    /// Returns when the cluster has recovered, and whether the applications were at the victim.
    pub(super) async fn inject(
        &mut self,
        fault: Fault,
        set_addresses: impl Fn(Vec<SocketAddr>),
    ) -> anyhow::Result<bool> {
        let node = self.choose_victim(fault).await?;
        let address = self.cluster.redis_addresses()[node];
        let machine = self.machine_of(node);
        let began_ms = now_ms();
        log(format!("{fault:?} {} at {began_ms} ms", self.cluster.name(node)));
        if let Fault::Replace = fault {
            self.add_node(None).await?;
            set_addresses(self.cluster.redis_addresses());
        }
        let was_named = self.named_host().await? == address.ip().to_string();
        self.faults_of_named_node += usize::from(was_named);
        if fault != Fault::OneWay {
            self.outages.begin(address, now_ms());
        }
        let verdict_by_ms = now_ms() + VERDICT_MS_MAX;
        let inflicted = self.inflict(fault, node).await;
        self.outages.note_fault(fault, began_ms..now_ms());
        inflicted?;
        set_addresses(self.cluster.redis_addresses());
        self.cluster.launch_missing().await?;
        self.processes.replace(self.cluster.process_ids());
        if fault != Fault::OneWay && !self.vacant.contains(&machine) {
            // A verdict closes connections, also just after the end of its cause.
            let is_sick = fault.is_sickness() || self.nodes_with_verdicts().await?.contains(&node);
            self.outages.end(address, now_ms().max(if is_sick { verdict_by_ms } else { 0 }));
        }
        Ok(was_named)
    }

    /// Adds the nodes up to `--nodes`. That is not a fault, so it excuses no error.
    pub(super) async fn grow(
        &mut self,
        set_addresses: impl Fn(Vec<SocketAddr>),
    ) -> anyhow::Result<()> {
        let options = &self.context.options;
        for _ in FIRST_NODES..options.nodes {
            let address = self.start_node().await?;
            self.outages.end(address, now_ms());
            set_addresses(self.cluster.redis_addresses());
        }
        self.processes.replace(self.cluster.process_ids());
        let is_spread = |status: &ClusterStatus| {
            status.is_settled() && status.members().all(|node| node.replicas > 0)
        };
        // A node sends one shard at a time, so the time limit is that of each step.
        let mut operator = self.cluster.operator();
        let mut step = String::new();
        for _ in 0..GROWTH_STEPS_MAX {
            let has_advanced = |status: &_| is_spread(status) || growth_step(status) != step;
            let status = operator.wait_until(options.settle_time_max, has_advanced).await?;
            step = growth_step(&status);
            log(format!("{} nodes have {step}", options.nodes));
            if is_spread(&status) {
                return Ok(());
            }
        }
        bail!("the cluster has not spread after {GROWTH_STEPS_MAX} steps: {step}")
    }

    async fn choose_victim(&mut self, fault: Fault) -> anyhow::Result<usize> {
        let spared = match fault {
            // The first node never restarts, so a leak shows in its memory.
            Fault::Kill | Fault::Replace | Fault::Lose => vec![0],
            // They lead no shard, so chance would give some parts of the run milder faults.
            _ if fault.is_sickness() => self.nodes_with_verdicts().await?,
            _ => Vec::new(),
        };
        let nodes = Vec::from_iter((0..self.cluster.size()).filter(|node| !spared.contains(node)));
        self.rng.pick(&nodes).copied().context("all nodes have a verdict")
    }

    async fn nodes_with_verdicts(&self) -> anyhow::Result<Vec<usize>> {
        let status = self.cluster.wait_settled().await?;
        let has_verdict = |node: &usize| {
            let name = self.cluster.name(*node);
            status.members().any(|member| member.name == name && member.verdict.is_some())
        };
        Ok((0..self.cluster.size()).filter(has_verdict).collect())
    }

    fn machine_of(&self, node: usize) -> usize {
        let address = self.cluster.spec(node).http;
        self.machines.iter().position(|spec| spec.http == address).expect("each node has a machine")
    }

    async fn inflict(&mut self, fault: Fault, node: usize) -> anyhow::Result<()> {
        let time = fault.duration(self.context.options.pause);
        let machine = self.machine_of(node);
        match fault {
            Fault::Kill => {
                self.cluster.kill(&[node]);
                sleep(time).await;
            }
            Fault::Freeze => {
                self.cluster.signal(node, libc::SIGSTOP);
                sleep(time).await;
                self.cluster.signal(node, libc::SIGCONT);
            }
            Fault::SlowSyncs => {
                self.disks[machine].set(Call::Sync, Duration::from_millis(300))?;
                sleep(time).await;
                self.disks[machine].set(Call::Sync, Duration::ZERO)?;
            }
            Fault::CutOff => self.cut_off(machine, time).await?,
            Fault::Flapping => {
                for _ in 0..fault.interruptions(self.context.options.pause) {
                    sleep(FLAP_TIME * 5 / 8).await;
                    self.cut_off(machine, FLAP_TIME * 3 / 8).await?;
                }
            }
            Fault::OneWay => {
                let link =
                    Link { from: self.machine_of((node + 1) % self.cluster.size()), to: machine };
                self.networks.block(link)?;
                sleep(time).await;
                self.networks.unblock(link)?;
            }
            Fault::Distance => self.shape(machine, Shape::round_trip_ms(300), time).await?,
            Fault::PacketLoss => {
                self.shape(machine, Shape { loss_percent: 20, ..BETWEEN_ZONES }, time).await?
            }
            Fault::Replace => {
                self.remove_node(node).await?;
                self.vacant.push_back(machine);
            }
            Fault::Lose => {
                let lost = self.cluster.spec(node).clone();
                self.cluster.kill(&[node]);
                self.cluster.remove(node);
                fs::remove_dir_all(lost.data_dir)?;
                sleep(time).await;
                self.add_node(Some(&lost.name)).await?;
                self.vacant.push_back(machine);
            }
        }
        Ok(())
    }

    async fn cut_off(&self, machine: usize, time: Duration) -> anyhow::Result<()> {
        let cut = self.networks.isolation(machine);
        self.networks.cut(&cut)?;
        sleep(time).await;
        self.networks.heal(&cut)
    }

    async fn shape(&self, machine: usize, shape: Shape, time: Duration) -> anyhow::Result<()> {
        self.router.shape(machine, shape)?;
        sleep(time).await;
        self.router.shape(machine, BETWEEN_ZONES)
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

    /// Returns its Redis address when it is ready, perhaps without any replica.
    async fn start_node(&mut self) -> anyhow::Result<SocketAddr> {
        self.names_used += 1;
        let machine = self.vacant.pop_front().expect("one machine is vacant");
        let mut spec = self.machines[machine].clone();
        spec.name = format!("n{}", self.names_used);
        spec.data_dir.set_file_name(&spec.name);
        spec.output = spec.data_dir.with_extension("output");
        spec.flags.extend(self.cluster.secure_flags().await?);
        let address = spec.resp.expect("each machine has a Redis address");
        self.cluster.add(spec)?;
        self.cluster.wait_all_ready().await?;
        Ok(address)
    }

    async fn add_node(&mut self, dead_node: Option<&str>) -> anyhow::Result<()> {
        // A compact cluster gives the node no replica until another one leaves or joins.
        let stays_empty = dead_node.is_none() && self.cluster.operator().view().await?.compact;
        let address = self.start_node().await?;
        if let Some(name) = dead_node {
            self.request_removal(name, "?force=true").await?;
        }
        if !stays_empty {
            self.cluster.wait_settled().await?;
        }
        self.outages.end(address, now_ms());
        Ok(())
    }

    async fn request_removal(&self, name: &str, query: &str) -> anyhow::Result<()> {
        let path = format!("/v1/cluster/nodes/{name}{query}");
        let time_max = self.context.options.settle_time_max;
        self.cluster.operator().send_until("DELETE", &path, &[200], time_max).await.map(drop)
    }

    async fn remove_node(&mut self, node: usize) -> anyhow::Result<()> {
        let time_max = self.context.options.settle_time_max;
        let spec = self.cluster.spec(node).clone();
        self.request_removal(&spec.name, "").await?;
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
        self.outages.note_fault(Fault::Kill, now_ms()..u64::MAX);
        kill_all(&mut self.cluster);
    }

    pub(super) fn memory_kills(&self) -> anyhow::Result<u64> {
        self.cgroups.iter().map(Cgroup::kills).sum()
    }
}

/// Changes whenever a split or a move reaches its next phase.
fn growth_step(status: &ClusterStatus) -> String {
    let splits = Vec::from_iter(status.migrations.iter().map(|split| &split.phase));
    let moves = Vec::from_iter(status.moves.iter().map(|one| &one.phase));
    format!("{} shards, the splits {splits:?} and the moves {moves:?}", status.shards_total)
}
