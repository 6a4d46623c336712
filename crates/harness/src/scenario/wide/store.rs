//! One store of the wide benchmark, and the CPU time that it needs for a case.

use super::cases::{Case, Exchange, Section, Texts};
use crate::node_client::NodeClient;
use crate::options::RunContext;
use crate::redis_client::{REPLY_TIME_MAX, RedisClient};
use crate::servers::{OtherStore, Servers};
use anyhow::{bail, ensure};
use flotilla_load::process_cpu::thread_times;
use flotilla_local_cluster::cluster::Cluster;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

pub(super) struct Store {
    pub(super) name: String,
    processes: Processes,
    redis: RedisClient,
    http: Option<NodeClient>,
    /// It rises through all cases, because the ids of a stream must.
    cycles: u64,
}

enum Processes {
    Flotilla(Cluster),
    Other(Servers),
}

impl Store {
    pub(super) async fn of_build(name: String, context: &RunContext) -> anyhow::Result<Store> {
        let options = &context.options;
        let cluster = Cluster::start(&context.binary, context.redis_specs()?).await?;
        cluster.operator().wait_balanced(options.nodes, options.settle_time_max).await?;
        Ok(Store {
            name,
            redis: RedisClient::new(cluster.redis_addresses()[0]),
            http: None,
            processes: Processes::Flotilla(cluster),
            cycles: 0,
        })
    }

    pub(super) async fn of_other(other: OtherStore, context: &RunContext) -> anyhow::Result<Store> {
        let servers = other.start(context).await?;
        Ok(Store {
            name: other.name().to_owned(),
            redis: RedisClient::new(servers.addresses[0]),
            http: None,
            processes: Processes::Other(servers),
            cycles: 0,
        })
    }

    pub(super) fn is_flotilla(&self) -> bool {
        matches!(self.processes, Processes::Flotilla(_))
    }

    pub(super) fn process_ids(&self) -> BTreeSet<u32> {
        match &self.processes {
            Processes::Flotilla(cluster) => cluster.process_ids().into_iter().collect(),
            Processes::Other(servers) => servers.process_ids(),
        }
    }

    /// Returns the faults of the nodes.
    pub(super) fn stop(self) -> Vec<String> {
        match self.processes {
            Processes::Flotilla(mut cluster) => cluster.stop(),
            Processes::Other(_) => Vec::new(),
        }
    }

    /// Another store may lack a command. The cases that need its data then fail too.
    pub(super) async fn load(&mut self, section: &Section, texts: &Texts) -> anyhow::Result<()> {
        self.redis.call(&["FLUSHALL"]).await?;
        for commands in section.load(texts) {
            let sent = self.send(Exchange::Redis(commands)).await;
            if self.is_flotilla() {
                sent?;
            }
        }
        Ok(())
    }

    /// Repeats the case for this time, and returns the CPU time of one cycle in microseconds.
    pub(super) async fn measure(
        &mut self,
        case: &Case,
        texts: &Texts,
        time: Duration,
    ) -> anyhow::Result<f64> {
        if let (Processes::Flotilla(cluster), true) = (&self.processes, case.uses_http()) {
            // The node has closed an idle connection by now.
            let http = self.http.insert(NodeClient::new(cluster.addresses()[0], REPLY_TIME_MAX));
            http.exchange("GET", "/v1/kv/absent", &[]).await?;
        }
        let before = thread_times(&self.process_ids());
        let first_cycle = self.cycles;
        let began = Instant::now();
        while self.cycles == first_cycle || began.elapsed() < time {
            self.cycles += 1;
            for exchange in case.cycle(self.cycles, texts, self.http.is_some()) {
                self.send(exchange).await?;
            }
        }
        // A thread may have ended, so the sum of all can shrink.
        let after = thread_times(&self.process_ids());
        let used_by = |(thread, time): (_, &Duration)| {
            time.saturating_sub(before.get(thread).copied().unwrap_or_default())
        };
        let used: Duration = after.iter().map(used_by).sum();
        Ok(used.as_secs_f64() * 1e6 / (self.cycles - first_cycle) as f64)
    }

    async fn send(&mut self, exchange: Exchange) -> anyhow::Result<()> {
        match (exchange, &mut self.http) {
            (Exchange::Redis(commands), _) => {
                let replies = self.redis.raw_replies(&commands).await?;
                if let Some(error) = replies.iter().find(|reply| reply.starts_with(b"-")) {
                    bail!("{}", String::from_utf8_lossy(error).trim_end());
                }
            }
            (Exchange::Http { method, path, body }, Some(http)) => {
                let status = http.exchange(&method, &path, body.as_bytes()).await?.status;
                ensure!((200..300).contains(&status), "the status is {status}");
            }
            (Exchange::Http { .. }, None) => unreachable!("{} gets no HTTP", self.name),
        }
        Ok(())
    }
}
