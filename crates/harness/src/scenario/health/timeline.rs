//! Records the status, the Sentinels' master and `/readyz` once per second.
//!
//! The status is plain JSON, so that any release can be observed. The file `timeline.jsonl` in the
//! directory of the case keeps all observations.

use crate::node_client::NodeClient;
use crate::redis_client::RedisClient;
use crate::report::Report;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::operator::Operator;
use serde::Serialize;
use serde_json::Value;
use std::cell::{Ref, RefCell};
use std::collections::HashMap;
use std::fs::File;
use std::io::Write;
use std::net::{IpAddr, SocketAddr};
use std::rc::Rc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(1);
const CHANGES_SHOWN_MAX: usize = 16;

#[derive(Serialize)]
pub(super) struct Observation {
    pub(super) second: u64,
    /// The nodes whose Sentinel names the suspect.
    pub(super) named_by: Vec<String>,
    /// The nodes whose Sentinel names another node. A silent Sentinel is in neither list.
    pub(super) left_by: Vec<String>,
    /// Whether the suspect is ready.
    pub(super) is_ready: bool,
    /// Null if no other node has answered.
    pub(super) status: Value,
}

impl Observation {
    pub(super) fn is_left(&self) -> bool {
        self.named_by.is_empty() && !self.left_by.is_empty()
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = &Value> {
        self.status["nodes"].as_array().into_iter().flatten()
    }

    pub(super) fn judged(&self) -> impl Iterator<Item = &Value> {
        self.nodes().filter(|node| !node["verdict"].is_null())
    }
}

pub(super) struct Timeline {
    observations: Rc<RefCell<Vec<Observation>>>,
    task: JoinSet<()>,
}

impl Timeline {
    /// The status comes from other nodes than the suspect.
    pub(super) fn start(cluster: &Cluster, suspect: usize) -> anyhow::Result<Timeline> {
        let mut file = File::create(cluster.directory().join("timeline.jsonl"))?;
        let mut operator = Operator::new(cluster.addresses_without(suspect), None);
        let suspect = cluster.spec(suspect).http;
        let sentinels: Vec<_> =
            cluster.specs().filter_map(|spec| Some((spec.name.clone(), spec.sentinel?))).collect();
        let mut timeline = Timeline { observations: Rc::default(), task: JoinSet::new() };
        let observations = Rc::clone(&timeline.observations);
        let began = Instant::now();
        timeline.task.spawn_local(async move {
            loop {
                let next = sleep(INTERVAL);
                let mut named_by = Vec::new();
                let mut left_by = Vec::new();
                for (name, sentinel) in &sentinels {
                    match named_master(*sentinel).await {
                        Some(master) if master == suspect.ip() => named_by.push(name.clone()),
                        Some(_) => left_by.push(name.clone()),
                        None => {}
                    }
                }
                let status = match operator.send("GET", "/v1/cluster").await {
                    Ok(response) => serde_json::from_slice(&response.body).unwrap_or_default(),
                    Err(_) => Value::Null,
                };
                let second = began.elapsed().as_secs();
                let observation = Observation {
                    second,
                    named_by,
                    left_by,
                    is_ready: is_ready(suspect).await,
                    status,
                };
                let line = serde_json::to_string(&observation).expect("plain data");
                let _ = writeln!(file, "{line}");
                observations.borrow_mut().push(observation);
                next.await;
            }
        });
        Ok(timeline)
    }

    pub(super) fn observations(&self) -> Ref<'_, Vec<Observation>> {
        self.observations.borrow()
    }

    /// Ends the recording, and reports verdicts and leaders.
    pub(super) fn stop(&mut self, report: &mut Report) {
        self.task.abort_all();
        let verdict = |node: &Value| {
            format!("{} {} {}", node["name"], node["verdict"]["kind"], node["verdict"]["cause"])
        };
        report.figure("verdicts", self.changes(|seen| seen.judged().map(verdict).collect()));
        report.figure("changes of leaders", self.leader_changes());
        let has_status = self.observations().iter().any(|seen| !seen.status.is_null());
        report.require(has_status, "no node has returned a status");
    }

    /// Each new value, with its time.
    pub(super) fn changes(&self, value: impl Fn(&Observation) -> Value) -> String {
        let observations = self.observations();
        let answered = observations.iter().filter(|seen| !seen.status.is_null());
        let mut values: Vec<_> = answered.map(|seen| (seen.second, value(seen))).collect();
        values.dedup_by(|later, earlier| later.1 == earlier.1);
        let mut texts: Vec<_> =
            values.iter().map(|(second, value)| format!("{second} s {value}")).collect();
        if texts.len() > CHANGES_SHOWN_MAX {
            texts.truncate(CHANGES_SHOWN_MAX);
            texts.push("and more".to_owned());
        }
        texts.join("; ").replace(['"', '\\'], "")
    }

    /// A leader that leaves and returns between two observations is not counted.
    pub(super) fn leader_changes(&self) -> usize {
        let observations = self.observations();
        let shards = observations.iter().filter_map(|seen| seen.status["shards"].as_array());
        let mut leaders = HashMap::new();
        let mut changes = 0;
        for shard in shards.flatten().filter(|shard| !shard["leader"].is_null()) {
            let earlier = leaders.insert(&shard["id"], &shard["leader"]);
            changes += usize::from(earlier.is_some_and(|earlier| *earlier != shard["leader"]));
        }
        changes
    }

    /// Reports the first node whose verdict is wrong. That is only a missed bar, because any node
    /// can be slow on a busy machine. If the case has failed, this also reports the probes.
    pub(super) fn check_verdicts(&self, report: &mut Report, is_wrong: impl Fn(&Value) -> bool) {
        let observations = self.observations();
        let mut shown = observations.last();
        for seen in observations.iter() {
            if let Some(node) = seen.judged().find(|node| is_wrong(node)) {
                let verdict = &node["verdict"];
                report.missed_bars.push(format!("wrong verdict on {}: {verdict}", node["name"]));
                shown = Some(seen);
                break;
            }
        }
        if let Some(seen) = shown
            && !report.is_fine()
        {
            let probes: Vec<_> = seen.nodes().map(|node| &node["probes"]).collect();
            report.figure(format!("probes at {} s", seen.second), probes);
        }
    }
}

pub(super) async fn named_master(sentinel: SocketAddr) -> Option<IpAddr> {
    let question = ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster"];
    let reply = timeout(INTERVAL, RedisClient::new(sentinel).texts(&question)).await.ok()?.ok()?;
    reply.first()?.parse().ok()
}

pub(super) async fn is_ready(http: SocketAddr) -> bool {
    let response = NodeClient::new(http, INTERVAL).exchange("GET", "/readyz", b"").await;
    response.is_ok_and(|response| response.status == 200)
}
