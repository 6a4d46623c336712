//! Real job queues at a full quota. Their workers run all jobs, each with one retry, while their
//! producers stay refused.

use crate::options::RunContext;
use crate::redis_client::RedisClient;
use crate::report::Report;
use crate::workload::app::App;
use anyhow::{Context, ensure};
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::polling::wait_for;
use futures_util::future::join_all;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Worker {
    /// It has `--beyond-quota`, and starts at the full quota.
    Named,
    /// It runs before the quota is full, and the server recognizes the jobs that it puts back.
    Recognized,
}

/// Each has its own database.
const CASES: [(&str, &str, Worker); 7] = [
    ("sidekiq", "quota/sidekiq_jobs.rb", Worker::Named),
    ("sidekiq", "quota/sidekiq_jobs.rb", Worker::Recognized),
    ("celery", "quota/celery_tasks.py", Worker::Named),
    ("celery", "quota/celery_tasks.py", Worker::Recognized),
    ("dramatiq", "quota/dramatiq_actors.py", Worker::Named),
    ("huey", "quota/huey_tasks.py", Worker::Named),
    ("bullmq", "quota/bullmq_jobs.js", Worker::Named),
];
const FIRST_DATABASE: u8 = 8;

struct Tenant<'a> {
    context: RunContext,
    cluster: &'a Cluster,
    database: String,
    file: &'a str,
}

pub(super) async fn run(
    context: &RunContext,
    cluster: &Cluster,
    libraries: &[&str],
    report: &mut Report,
) -> anyhow::Result<()> {
    let create = ["user", "create", "worker", "--read=", "--write=", "--beyond-quota"];
    let login = &format!("worker:{}@", String::from_utf8(cluster.run(&create).await?)?.trim());
    let mut runs = Vec::new();
    for (number, (library, file, worker)) in (FIRST_DATABASE..).zip(CASES) {
        if libraries.contains(&library) {
            let name = format!("{library}-quota-{worker:?}").to_lowercase();
            let context = context.subdirectory(&name)?;
            let tenant = Tenant { context, cluster, database: number.to_string(), file };
            runs.push(async move { (name, tenant.run(worker, login).await) });
        }
    }
    for (name, result) in join_all(runs).await {
        report.case(&name, result);
    }
    Ok(())
}

impl Tenant<'_> {
    async fn run(&self, kind: Worker, login: &str) -> anyhow::Result<String> {
        self.set_limit("--bytes-max=1MiB").await?;
        let jobs = self.produce().await?;
        ensure!(jobs >= 10, "only {jobs} jobs fit");
        self.set_limit("--none").await?;
        self.add_ballast().await?;
        let worker = if kind == Worker::Named {
            self.close().await?;
            self.start("work", login)?
        } else {
            let worker = self.start("work", "")?;
            self.wait_for_line(&worker, "began").await?;
            self.close().await?;
            worker
        };
        std::fs::write(self.context.directory.join("gate"), "")?;
        ensure!(self.produce().await? == 0, "a producer has passed the quota");
        for number in 0..jobs {
            self.wait_for_line(&worker, &format!("done {number}")).await?;
        }
        Ok(format!("{jobs} jobs, each with a retry"))
    }

    fn start(&self, role: &str, login: &str) -> anyhow::Result<App> {
        let url = format!("redis://{login}{}/{}", self.cluster.redis_addresses()[0], self.database);
        App::start_with(&self.context, &format!("{} {role}", self.file), &[("REDIS_URL", url)])
    }

    /// Returns the number of jobs before the first refusal.
    async fn produce(&self) -> anyhow::Result<u64> {
        Ok(self
            .start("produce", "")?
            .finish(self.context.options.settle_time_max)
            .await?
            .parse()?)
    }

    async fn set_limit(&self, flag: &str) -> anyhow::Result<()> {
        self.cluster.run(&["db", "set", &self.database, flag, "--timeout=60s"]).await.map(drop)
    }

    /// Keeps the quota full while the jobs leave.
    async fn add_ballast(&self) -> anyhow::Result<()> {
        self.push_to_all_shards(&"x".repeat(50_000), false).await
    }

    /// Sets the quota again, and waits until it holds everywhere.
    async fn close(&self) -> anyhow::Result<()> {
        self.set_limit("--bytes-max=1MiB").await?;
        self.push_to_all_shards("x", true).await
    }

    async fn push_to_all_shards(&self, item: &str, is_refused: bool) -> anyhow::Result<()> {
        for key in (0..32).map(|number| format!("ballast:{number}")) {
            let has_result = async || {
                let mut client = RedisClient::new(self.cluster.redis_addresses()[0]);
                client.call(&["SELECT", &self.database]).await.is_ok()
                    && client.call(&["RPUSH", &key, item]).await.is_err() == is_refused
            };
            wait_for("the new limit", self.context.options.settle_time_max, has_result).await?;
        }
        Ok(())
    }

    async fn wait_for_line(&self, worker: &App, expected: &str) -> anyhow::Result<()> {
        let has_line =
            async || worker.output().is_ok_and(|all| all.lines().any(|line| line == expected));
        wait_for(expected, self.context.options.settle_time_max, has_line)
            .await
            .with_context(|| worker.last_errors())
    }
}
