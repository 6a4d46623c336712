//! The table of all runs.

use crate::fault::{
    Fault, churn, clocks, damage, hot_slot, isolate, kill, moves, power, resize, restart, split,
    split_kill,
};
use crate::fault_run::{self, Nodes};
use crate::options::{Options, RunContext};
use crate::report::Report;
use crate::scenario::archive::{cost, growth, memory, points, standby};
use crate::scenario::compare_types::{lasting, sizes};
use crate::scenario::failover::{
    cache, clock_jump, expiry_events, job_queues, locks, sentinel, soak, survivors,
};
use crate::scenario::health::{
    catch_up, distance, healthy_nodes, lossy_leader, moved_workers, one_way, round_trips, sick_node,
};
use crate::scenario::limits::{
    backlogs, commands, linear, returning_node, searches, tag_search, text_search,
};
use crate::scenario::{
    apps, bulk, cold, compare_etcd, compare_redis, compare_types, costs, dashboard, idle,
    large_set, logins, many_keys, mass_expiry, pairs, pressure, redis_pressure, scan, search, size,
    starts, watchers, wide,
};
use anyhow::bail;
use clap::Parser;
use std::pin::Pin;

pub struct Run {
    pub name: &'static str,
    pub about: &'static str,
    /// Defaults of this run. The command line overrides them.
    options: &'static str,
    kind: RunKind,
}

enum RunKind {
    /// Clients write while something happens to the cluster. Then all writes are checked.
    WithFault(Nodes, Fault),
    Custom(Scenario),
}

type Scenario = for<'a> fn(
    &'a RunContext,
    &'a mut Report,
) -> Pin<Box<dyn Future<Output = anyhow::Result<()>> + 'a>>;

use RunKind::{Custom, WithFault};

pub const RUNS: &[Run] = &[
    Run {
        name: "kill",
        about: "nodes stopped and killed: gaps of each shard; increments sent twice",
        options: "--rounds 20 --pause 4s",
        kind: WithFault(Nodes::Plain, |run| Box::pin(kill::inject(run))),
    },
    Run {
        name: "moves",
        about: "SIGKILL to nodes that take part in moves of replicas",
        options: "--rounds 60 --nodes 5 --ballast-keys 24000 --bytes-per-second 8388608 \
                  --settle-time-max 60s --think-time 200ms",
        kind: WithFault(Nodes::Plain, |run| Box::pin(moves::inject(run))),
    },
    Run {
        name: "churn",
        about: "changes of members and shards, kills, pauses and network cuts; linearizable \
                histories (root)",
        options: "--duration 10m --nodes 5 --clients 16 --keys 36 --ballast-keys 20000 --pause 4s",
        kind: WithFault(Nodes::SecureNetworks, |run| Box::pin(churn::inject(run))),
    },
    Run {
        name: "power",
        about: "power cuts of all nodes and of one (root)",
        options: "--rounds 40",
        kind: WithFault(Nodes::Disks, |run| Box::pin(power::inject(run))),
    },
    Run {
        name: "cut-off",
        about: "a node cut off from the others (root)",
        options: "--rounds 10 --pause 10s --duration 60s --value-bytes 16384",
        kind: WithFault(Nodes::Networks, |run| Box::pin(isolate::inject(run))),
    },
    Run {
        name: "resize",
        about: "1 to 3 to 5 to 3 nodes under load with real data (apt)",
        options: "--nodes 1 --keys 100000 --real-data --think-time 0ms --settle-time-max 5m",
        kind: WithFault(Nodes::Plain, |run| Box::pin(resize::inject(run, &[3, 5, 3]))),
    },
    Run {
        name: "grow",
        about: "1 to 3 to 5 to 7 to 3 nodes while gigabytes are loaded (apt)",
        options: "--nodes 1 --load-mib 4096 --ballast-value-bytes 32768 --real-data --clients 24 \
                  --think-time 100ms --bytes-per-second 0 --history-timeout 10s --settle-time-max \
                  20m",
        kind: WithFault(Nodes::Plain, |run| Box::pin(resize::inject(run, &[3, 5, 7, 3]))),
    },
    Run {
        name: "split",
        about: "writes while a shard of almost 1 GiB splits",
        options: "--shards 1 --ballast-keys 980000 --ballast-value-bytes 1024 --keys 10000 \
                  --value-bytes 1024 --think-time 0ms --pause 75s --settle-time-max 9m",
        kind: WithFault(Nodes::Plain, |run| Box::pin(split::inject(run))),
    },
    Run {
        name: "split-kill",
        about: "SIGKILL to leaders that take part in splits and merges",
        options: "--rounds 60 --ballast-keys 6000 --bytes-per-second 4194304 --clients 24 \
                  --think-time 50ms --settle-time-max 60s",
        kind: WithFault(Nodes::Plain, |run| Box::pin(split_kill::inject(run))),
    },
    Run {
        name: "hot-slot",
        about: "most writes go to one slot",
        options: "--duration 150s --think-time 200ms",
        kind: WithFault(Nodes::Plain, |run| Box::pin(hot_slot::inject(run))),
    },
    Run {
        name: "move-cost",
        about: "reads and writes while a gigabyte moves to new nodes",
        options: "--pause 30s --keys 10000 --value-bytes 256 --reads --think-time 0ms \
                  --ballast-keys 250000 --settle-time-max 9m",
        kind: WithFault(Nodes::Plain, |run| Box::pin(resize::inject(run, &[5]))),
    },
    Run {
        name: "damage",
        about: "flipped bits and truncated files in data directories",
        options: "--rounds 100 --keys 2000 --think-time 200ms",
        kind: WithFault(Nodes::Plain, |run| Box::pin(damage::inject(run))),
    },
    Run {
        name: "expiry",
        about: "keys that expire under wrong clocks and kills (cc)",
        options: "--rounds 13 --pause 3s",
        kind: WithFault(Nodes::Clocks, |run| Box::pin(clocks::inject(run))),
    },
    Run {
        name: "restart",
        about: "restart of one node and of all, with many keys",
        options: "--ballast-keys 1000000 --keys 10000",
        kind: WithFault(Nodes::Plain, |run| Box::pin(restart::inject(run))),
    },
    Run {
        name: "pairs",
        about: "each pair of events, such as a split and a full disk, under clients that use all \
                features (root)",
        options: "--memory-mib 96 --threads 3",
        kind: Custom(|context, report| Box::pin(pairs::run(context, report))),
    },
    Run {
        name: "size",
        about: "stores of many times their memory: full disk, power cuts, slow merges (root)",
        options: "--value-bytes 4000 --rounds 200 --load-mib 20480",
        kind: Custom(|context, report| Box::pin(size::run(context, report))),
    },
    Run {
        name: "mass-expiry",
        about: "many keys that expire at once",
        options: "--keys 1000000 --duration 2m",
        kind: Custom(|context, report| Box::pin(mass_expiry::run(context, report))),
    },
    Run {
        name: "pressure",
        about: "overload, idle and slow connections",
        options: "--duration 2m --clients 2000",
        kind: Custom(|context, report| Box::pin(pressure::run(context, report))),
    },
    Run {
        name: "cold",
        about: "more data than memory, in a cgroup and on a slow disk (root)",
        options: "--value-bytes 1000 --rounds 3 --duration 5s --settle-time-max 10m",
        kind: Custom(|context, report| Box::pin(cold::run(context, report))),
    },
    Run {
        name: "many-keys",
        about: "memory and restart time with a tenth of the keys, and with all",
        options: "--keys 10000000 --rounds 5 --duration 5s",
        kind: Custom(|context, report| Box::pin(many_keys::run(context, report))),
    },
    Run {
        name: "scan",
        about: "a scan of many keys, and a client that stops reading",
        options: "--keys 1000000 --pause 60s",
        kind: Custom(|context, report| Box::pin(scan::run(context, report))),
    },
    Run {
        name: "bulk",
        about: "interrupted import and export of real data (apt)",
        options: "",
        kind: Custom(|context, report| Box::pin(bulk::run(context, report))),
    },
    Run {
        name: "restore-points",
        about: "random points of a continuous backup after kills, a split and a merge \
                (apps/install)",
        options: "--rounds 30 --kills 6 --pause 2s --tellers 8",
        kind: Custom(|context, report| Box::pin(points::run(context, report))),
    },
    Run {
        name: "standby",
        about: "SIGKILL to the backup, the standby and the whole primary; then a promotion",
        options: "--rounds 20 --pause 1s --tellers 8 --ballast-keys 2000",
        kind: Custom(|context, report| Box::pin(standby::run(context, report))),
    },
    Run {
        name: "backup-cost",
        about: "puts with and without a continuous backup, in turns; the lag of a standby",
        options: "--rounds 3 --duration 11s --keys 100000 --value-bytes 256",
        kind: Custom(|context, report| Box::pin(cost::run(context, report))),
    },
    Run {
        name: "backup-growth",
        about: "the size of an archive and the time of a restore, with changes of one collection",
        options: "--nodes 1 --keys 63440 --duration 120s",
        kind: Custom(|context, report| Box::pin(growth::run(context, report))),
    },
    Run {
        name: "backup-memory",
        about: "a continuous backup and a standby with ten times more data than memory",
        options: "--nodes 1 --memory-mib 128 --value-bytes 4000 --clients 16 --duration 5s \
                  --settle-time-max 10m",
        kind: Custom(|context, report| Box::pin(memory::run(context, report))),
    },
    Run {
        name: "starts",
        about: "invalid starts",
        options: "",
        kind: Custom(|context, report| Box::pin(starts::run(context, report))),
    },
    Run {
        name: "disks",
        about: "a full disk and a read-only disk (root)",
        options: "",
        kind: Custom(|context, report| Box::pin(starts::run_on_bad_disks(context, report))),
    },
    Run {
        name: "dashboard",
        about: "the dashboard in a browser (Chromium)",
        options: "",
        kind: Custom(|context, report| Box::pin(dashboard::run(context, report))),
    },
    Run {
        name: "idle",
        about: "CPU time and memory of idle nodes",
        options: "",
        kind: Custom(|context, report| Box::pin(idle::run(context, report))),
    },
    Run {
        name: "watchers",
        about: "the delay of events, and the cost of thousands of watchers",
        options: "--clients 10000 --rounds 10",
        kind: Custom(|context, report| Box::pin(watchers::run(context, report))),
    },
    Run {
        name: "redis-pressure",
        about: "hostile, idle and deaf Redis clients",
        options: "--clients 10000",
        kind: Custom(|context, report| Box::pin(redis_pressure::run(context, report))),
    },
    Run {
        name: "logins",
        about: "logins with a password and with a token, also beside clients that guess",
        options: "--clients 200 --rounds 5 --duration 2s",
        kind: Custom(|context, report| Box::pin(logins::run(context, report))),
    },
    Run {
        name: "compare-redis",
        about: "the same random commands to Flotilla and Valkey 9.1 (valkey-server)",
        options: "--rounds 7000",
        kind: Custom(|context, report| {
            Box::pin(compare_redis::run(compare_redis::VALKEY, context, report))
        }),
    },
    Run {
        name: "compare-redis-8",
        about: "the same for the commands from Redis 8, with Redis 8.8 (redis-server-8.8)",
        options: "--rounds 3000",
        kind: Custom(|context, report| {
            Box::pin(compare_redis::run(compare_redis::REDIS_8, context, report))
        }),
    },
    Run {
        name: "pipelines",
        about: "random pipelines have the replies and events of single commands, in few steps",
        options: "--rounds 500",
        kind: Custom(|context, report| Box::pin(compare_redis::joining::run(context, report))),
    },
    Run {
        name: "compare-etcd",
        about: "the same load on Flotilla, etcd, Redis, Valkey and Kvrocks (their servers)",
        options: "--rounds 5 --duration 10s --keys 10000 --value-bytes 256 \
                  --stores etcd,redis,valkey,kvrocks",
        kind: Custom(|context, report| Box::pin(compare_etcd::run(context, report))),
    },
    Run {
        name: "compare-types",
        about: "Redis commands on Flotilla, Valkey with and without replicas, and Kvrocks (their \
                servers)",
        options: "--rounds 3 --duration 4s --keys 10000 --stores valkey-replicas,kvrocks,valkey",
        kind: Custom(|context, report| Box::pin(compare_types::run(context, report))),
    },
    Run {
        name: "wide",
        about: "the CPU time of every command at two sizes, beside Valkey and Kvrocks (their \
                servers)",
        options: "--nodes 1 --shards 1 --rounds 3 --duration 30ms --members 1000 \
                  --stores valkey,kvrocks",
        kind: Custom(|context, report| Box::pin(wide::run(context, report))),
    },
    Run {
        name: "compare-builds",
        about: "rate and CPU time of this build and of --previous, in turns",
        options: "--rounds 7 --duration 4s --keys 10000 --value-bytes 256",
        kind: Custom(|context, report| Box::pin(compare_types::run(context, report))),
    },
    Run {
        name: "compare-lasting",
        about: "each second of long runs of puts and of a queue, against their early rates",
        options: "--duration 90s --keys 2000000 --clients 63 --value-bytes 256",
        kind: Custom(|context, report| Box::pin(lasting::run(context, report))),
    },
    Run {
        name: "compare-sizes",
        about: "the cost of a request on 3 nodes, on 12, and on four clusters of 3",
        options: "--rounds 3 --duration 2s --keys 10000 --value-bytes 256",
        kind: Custom(|context, report| Box::pin(sizes::run(context, report))),
    },
    Run {
        name: "costs",
        about: "instructions, allocations, copies and messages of commands (valgrind, cc)",
        options: "--rounds 32",
        kind: Custom(|context, report| Box::pin(costs::run(context, report))),
    },
    Run {
        name: "large-set",
        about: "ZRANK and DEL of a sorted set that is larger than memory",
        options: "--members 10000000 --memory-mib 160 --rounds 9 --duration 5m \
                  --settle-time-max 9m",
        kind: Custom(|context, report| Box::pin(large_set::run(context, report))),
    },
    Run {
        name: "large-commands",
        about: "every command that can be large, against more data than memory (root)",
        options: "--nodes 1 --clients 200",
        kind: Custom(|context, report| Box::pin(commands::run(context, report))),
    },
    Run {
        name: "backlogs",
        about: "BullMQ, Celery, scripts and trims with large backlogs (root, apps/install)",
        options: "--memory-mib 1024 --keys 200000 --settle-time-max 5m",
        kind: Custom(|context, report| Box::pin(backlogs::run(context, report))),
    },
    Run {
        name: "linear-work",
        about: "CPU time of six jobs at one size, and at ten times that size (root)",
        options: "--memory-mib 1024 --keys 2000 --clients 60 --disk-delay 2ms --settle-time-max 5m",
        kind: Custom(|context, report| Box::pin(linear::run(context, report))),
    },
    Run {
        name: "returning-node",
        about: "memory in the smallest container under large writes, while a node returns (root)",
        options: "--rounds 10 --memory-mib 160 --clients 4 --keys 2000 --value-bytes 300000 \
                  --pause 25s --duration 15s --settle-time-max 5m",
        kind: Custom(|context, report| Box::pin(returning_node::run(context, report))),
    },
    Run {
        name: "apps",
        about: "real Redis libraries through a load balancer (apps/install)",
        options: "",
        kind: Custom(|context, report| Box::pin(apps::run(context, report))),
    },
    Run {
        name: "search-apps",
        about: "LangGraph, RedisVL and Redis OM, with one shard and with six (apps/install)",
        options: "",
        kind: Custom(|context, report| Box::pin(search::apps::run(context, report))),
    },
    Run {
        name: "busy-index",
        about: "searches for all documents while clients rewrite them, and what writers lose",
        options: "--keys 1000 --clients 24 --duration 20s",
        kind: Custom(|context, report| Box::pin(search::busy::run(context, report))),
    },
    Run {
        name: "large-searches",
        about: "the largest documents and queries, and a million documents, in 256 MiB (root)",
        options: "--nodes 1 --keys 1000000 --clients 8",
        kind: Custom(|context, report| Box::pin(searches::run(context, report))),
    },
    Run {
        name: "tag-search",
        about: "a search for ten of a million documents against JSON.MGET, in 256 MiB (root)",
        options: "--keys 1000000 --rounds 300 --duration 5s --settle-time-max 5m",
        kind: Custom(|context, report| Box::pin(tag_search::run(context, report))),
    },
    Run {
        name: "text-search",
        about: "CPU time of searches in real text against RediSearch and SQLite, in 256 MiB (root, \
                apt, their programs)",
        options: "--nodes 1 --shards 1 --rounds 5 --duration 40ms --settle-time-max 10m",
        kind: Custom(|context, report| Box::pin(text_search::run(context, report))),
    },
    Run {
        name: "indexed-writes",
        about: "writes of new documents with and without an index, and the lag of the indexer",
        options: "--rounds 3 --short-duration 3s --duration 10m --settle-time-max 1m",
        kind: Custom(|context, report| Box::pin(search::writes::run(context, report))),
    },
    Run {
        name: "vector-search",
        about: "CPU time of an exact vector search against Faiss (apps/install --faiss)",
        options: "--nodes 1 --shards 1 --memory-mib 8192 --keys 100000 --rounds 50 --duration 20s \
                  --settle-time-max 5m",
        kind: Custom(|context, report| Box::pin(search::vectors::run(context, report))),
    },
    Run {
        name: "sentinel",
        about: "applications with Sentinel URLs while their own node fails (apps/install, gitea)",
        options: "--rounds 2 --freezes 3 --think-time 200ms",
        kind: Custom(|context, report| Box::pin(sentinel::run(context, report))),
    },
    Run {
        name: "locks",
        about: "a lock and a rate limiter while their leader is killed",
        options: "--rounds 20 --clients 16",
        kind: Custom(|context, report| Box::pin(locks::run(context, report))),
    },
    Run {
        name: "failover",
        about: "no error and no lost job on the other nodes while leaders are killed and frozen",
        options: "--think-time 0ms",
        kind: Custom(|context, report| Box::pin(survivors::run(context, report))),
    },
    Run {
        name: "growing-cluster",
        about: "no error while a compact cluster grows and shrinks, or --previous becomes compact",
        options: "--think-time 0ms --pause 5s --ballast-keys 280000 --settle-time-max 5m",
        kind: Custom(|context, report| Box::pin(survivors::growth::run(context, report))),
    },
    Run {
        name: "clock-jump",
        about: "all clocks jump, and the leader dies during a pop (root, cc)",
        options: "",
        kind: Custom(|context, report| Box::pin(clock_jump::run(context, report))),
    },
    Run {
        name: "expiry-events",
        about: "one event for each expired key while leaders are killed",
        options: "--rounds 10 --keys 10000",
        kind: Custom(|context, report| Box::pin(expiry_events::run(context, report))),
    },
    Run {
        name: "job-queues",
        about: "BullMQ, Celery and a consumer group under faults (root, apps/install)",
        options: "--duration 20m --pause 8s --think-time 100ms",
        kind: Custom(|context, report| Box::pin(job_queues::run(context, report))),
    },
    Run {
        name: "cache",
        about: "a cache overflows on small disks, beside BullMQ and a backup (root, apps/install)",
        options: "--load-mib 3815 --clients 8 --value-bytes 4000 --kills 0 --think-time 50ms",
        kind: Custom(|context, report| Box::pin(cache::run(context, report))),
    },
    Run {
        name: "sick-node",
        about: "one node with a slow disk, processor or link, against that node killed (root, cc)",
        options: "--pause 30s --duration 24s --settle-time-max 0s --clusters 5",
        kind: Custom(|context, report| Box::pin(sick_node::run(context, report))),
    },
    Run {
        name: "moved-workers",
        about: "no lost job when the workers' node is slow, drained or not preferred (root, cc, \
                apps/install)",
        options: "--nodes 4 --jobs 60 --think-time 200ms --settle-time-max 6m",
        kind: Custom(|context, report| Box::pin(moved_workers::run(context, report))),
    },
    Run {
        name: "lossy-leader",
        about: "Celery loses no job at a healthy node while a leader loses packets (root, cc, \
                apps/install)",
        options: "--jobs 250 --think-time 0ms --duration 30s --settle-time-max 3m --clusters 2",
        kind: Custom(|context, report| Box::pin(lossy_leader::run(context, report))),
    },
    Run {
        name: "healthy-nodes",
        about: "no verdict under overload, with a hot key, or on equally slow disks (root, cc)",
        options: "--duration 30m",
        kind: Custom(|context, report| Box::pin(healthy_nodes::run(context, report))),
    },
    Run {
        name: "one-way",
        about: "links that are cut or stuck in one direction (root, cc)",
        options: "--duration 20s --clusters 6",
        kind: Custom(|context, report| Box::pin(one_way::run(context, report))),
    },
    Run {
        name: "distance",
        about: "commands, failover, split, join and backup with long round trips (root, cc)",
        options: "--clusters 3 --settle-time-max 3m",
        kind: Custom(|context, report| Box::pin(distance::run(context, report))),
    },
    Run {
        name: "catch-up",
        about: "missed writes, rates of copies at 70 ms, and rolling restarts (root, cc)",
        options: "--pause 10s --settle-time-max 3m",
        kind: Custom(|context, report| Box::pin(catch_up::run(context, report))),
    },
    Run {
        name: "round-trips",
        about: "round trips and commits that commands, pipelines and queues wait for (root, cc, \
                apps/install)",
        options: "--rounds 5 --clusters 6",
        kind: Custom(|context, report| Box::pin(round_trips::run(context, report))),
    },
    Run {
        name: "soak",
        about: "applications, a backup and a standby on a bad network, while nodes fail (root, \
                apps/install)",
        // With this pause, a round of all faults takes about 10 minutes, so each third has three.
        options: "--duration 90m --nodes 5 --shards 1 --pause 9350ms --tellers 16 \
                  --think-time 100ms --ballast-keys 20000",
        kind: Custom(|context, report| Box::pin(soak::run(context, report))),
    },
];

/// Finds the run that a command line names, and its options.
pub fn parse(words: Vec<String>) -> anyhow::Result<(&'static Run, Options)> {
    let parse = |defaults: &str| {
        let defaults = defaults.split_whitespace().map(str::to_owned);
        let words = ["flotilla-harness".to_owned()]
            .into_iter()
            .chain(defaults)
            .chain(words.iter().cloned());
        Options::try_parse_from(words).unwrap_or_else(|error| error.exit())
    };
    let name = parse("").run;
    let Some(run) = RUNS.iter().find(|run| Some(run.name) == name.as_deref()) else {
        let lines: Vec<String> = RUNS
            .iter()
            .map(|run| format!("  {:22}{}\n{:24}{}", run.name, run.about, "", run.options))
            .collect();
        bail!("expected one of these runs (their default options are below):\n{}", lines.join("\n"))
    };
    Ok((run, parse(run.options)))
}

impl Run {
    /// Must be called inside a `LocalSet`. A violated guarantee is in the report. An error means
    /// that the run was impossible.
    pub async fn execute(&self, context: &RunContext) -> anyhow::Result<Report> {
        let mut report = Report::default();
        match self.kind {
            WithFault(nodes, fault) if context.options.previous.is_some() => {
                for (build, context) in context.builds()? {
                    report.add_build(&build, fault_run::run(&context, nodes, fault).await?);
                }
            }
            WithFault(nodes, fault) => report = fault_run::run(context, nodes, fault).await?,
            Custom(run) => run(context, &mut report).await?,
        }
        Ok(report)
    }
}
