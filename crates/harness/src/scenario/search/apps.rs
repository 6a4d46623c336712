//! Libraries that need documents and searches, unchanged. Each program checks its own results.

use crate::balancer::Balancer;
use crate::options::RunContext;
use crate::progress::log;
use crate::report::Report;
use crate::workload::app::App;
use anyhow::ensure;
use flotilla_local_cluster::cluster::Cluster;
use flotilla_local_cluster::polling::wait_for;

const SHARDS: [u32; 2] = [1, 6];
const PROGRAMS: [(&str, &str); 6] = [
    ("the guide", "search/guide.py"),
    ("LangGraph's store", "search/langgraph_store.py"),
    ("RedisVL's semantic cache", "search/redisvl_cache.py"),
    ("RedisVL's aggregations", "search/redisvl_aggregations.py"),
    ("Redis OM", "search/redis_om_models.py"),
    ("Valkey GLIDE", "search/glide_search.py"),
];

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let time_max = context.options.settle_time_max;
    for shards in context.options.shards.map_or(SHARDS.to_vec(), |shards| vec![shards]) {
        let mut context = context.subdirectory(&format!("shards {shards}"))?;
        context.options.shards = Some(shards);
        let mut cluster = Cluster::start(&context.binary, context.redis_specs()?).await?;
        let balancer = Balancer::start(cluster.redis_addresses()).await?;
        let mut part = Report::default();
        for (name, file) in PROGRAMS {
            log(name);
            let app = App::start(&context, file, &[balancer.address()])?;
            part.case(name, app.finish(time_max).await);
        }
        part.case("a LangGraph run", resume_after_kill(&context, &mut cluster).await);
        part.add_faults(cluster.stop());
        report.add_part(&format!("--shards {shards}"), part);
    }
    Ok(())
}

/// The run uses a node that leads a shard, and resumes on another one while that node is dead.
async fn resume_after_kill(context: &RunContext, cluster: &mut Cluster) -> anyhow::Result<String> {
    let time_max = context.options.settle_time_max;
    let addresses = cluster.redis_addresses();
    let victim = cluster.leader_of("checkpoint").await?;
    let mut first = App::start(context, "search/langgraph_run.py start", &[addresses[victim]])?;
    let is_midway = |app: &App| app.output().is_ok_and(|output| output.contains("midway"));
    wait_for("the middle of the run", time_max, async || is_midway(&first) || first.has_ended())
        .await?;
    ensure!(is_midway(&first), first.last_errors());
    cluster.kill(&[victim]);
    first.close_input();
    first.finish(time_max).await?;

    let other = addresses[(victim + 1) % addresses.len()];
    App::start(context, "search/langgraph_run.py resume", &[other])?.finish(time_max).await
}
