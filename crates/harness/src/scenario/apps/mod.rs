//! Real Redis libraries, unchanged, through a load balancer. Each program checks its own results.

mod quota;

use crate::balancer::Balancer;
use crate::options::RunContext;
use crate::progress::log;
use crate::report::Report;
use crate::servers::Servers;
use crate::workload::app::App;
use flotilla_local_cluster::cluster::Cluster;
use std::net::SocketAddr;

const PROGRAMS: &[(&str, &str)] = &[
    ("django", "libraries/django_cache.py"),
    ("express-session", "libraries/express_session.js"),
    ("keyv", "libraries/keyv_cache.js"),
    ("redis-py", "libraries/redis_lock.py"),
    ("rate-limiter-flexible", "libraries/rate_limiter.js"),
    ("flask-limiter", "libraries/flask_limits.py"),
    ("huey", "libraries/huey_tasks.py"),
    ("dramatiq", "libraries/dramatiq_actors.py"),
    ("sidekiq", "libraries/sidekiq_jobs.rb"),
    ("celery", "libraries/celery_tasks.py"),
    ("bullmq", "libraries/bullmq_jobs.js"),
    ("faststream", "libraries/faststream_messages.py"),
];

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    if context.options.valkey {
        let valkey = Servers::redis("valkey-server", &context.directory).await?;
        return run_programs(context, valkey.addresses.clone(), report).await;
    }
    let mut cluster = Cluster::start(&context.binary, context.redis_specs()?).await?;
    run_programs(context, cluster.redis_addresses(), report).await?;
    let selected = context.options.select(PROGRAMS, |(name, _)| name)?;
    let names = Vec::from_iter(selected.into_iter().map(|(name, _)| *name));
    quota::run(context, &cluster, &names, report).await?;
    report.add_faults(cluster.stop());
    Ok(())
}

async fn run_programs(
    context: &RunContext,
    servers: Vec<SocketAddr>,
    report: &mut Report,
) -> anyhow::Result<()> {
    let balancer = Balancer::start(servers).await?;
    for (name, file) in context.options.select(PROGRAMS, |(name, _)| name)? {
        log(name);
        let app = App::start(context, file, &[balancer.address()])?;
        report.case(name, app.finish(context.options.settle_time_max).await);
    }
    Ok(())
}
