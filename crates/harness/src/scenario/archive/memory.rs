//! The memory of a primary, its backup and its standby, with much more data than their budget.

use super::Archive;
use crate::check::resources::MemoryWatch;
use crate::options::RunContext;
use crate::progress::log;
use crate::redis_client::RedisClient;
use crate::report::Report;
use crate::workload::document_clients::{DocumentClients, Operation};
use crate::workload::documents::Documents;
use flotilla_local_cluster::cluster::Cluster;
use std::rc::Rc;
use std::time::Instant;

/// The commands have no budget, but must not grow with the data.
const COMMAND_MIB_MAX: u64 = 256;

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let options = &context.options;
    let data_mib = options.data_mib.unwrap_or(10 * options.memory_mib);
    anyhow::ensure!(
        data_mib > options.memory_mib.max(COMMAND_MIB_MAX),
        "{data_mib} MiB would fit into the memory: raise --data-mib"
    );
    let documents = Rc::new(Documents::new(options.key_bytes.into(), options.value_bytes));
    let keys = (data_mib << 20) / documents.bytes_each();
    let clients = |cluster: &Cluster| {
        DocumentClients::new(cluster.redis_addresses()[0], options.clients, Rc::clone(&documents))
    };
    report.figure("data, MiB", data_mib);
    log(format!("loading {keys} keys"));
    let mut primary = start_with_budget(context, "primary").await?;
    let loading = MemoryWatch::start(primary.process_ids());
    clients(&primary).load(0..keys).await?;
    report.figure("largest memory of the primary before its backup, MiB", loading.stop().await);

    log("copying them to the standby");
    let mut standby = start_with_budget(context, "standby").await?;
    let archive = Archive::new(context);
    let began = Instant::now();
    let mut backup = archive.start_backup(&primary, "--interval 1s")?;
    let mut loader = archive.start_standby(&standby)?;
    let watches = [
        ("the primary", MemoryWatch::start(primary.process_ids()), options.memory_mib),
        ("the standby", MemoryWatch::start(standby.process_ids()), options.memory_mib),
        ("backup --follow", MemoryWatch::start(vec![backup.id()]), COMMAND_MIB_MAX),
        ("restore --follow", MemoryWatch::start(vec![loader.id()]), COMMAND_MIB_MAX),
    ];
    clients(&primary).random(Operation::Put, keys, options.duration).await?;
    backup.catch_up(options.settle_time_max).await?;
    report.figure("time until the archive has all keys, s", began.elapsed().as_secs());
    loader.catch_up(options.settle_time_max).await?;
    report.figure("time until the standby has all keys, s", began.elapsed().as_secs());
    backup.stop().await?;
    archive.promote(&standby, &mut loader).await?;
    for (name, watch, mib_max) in watches {
        let mib = watch.stop().await.into_iter().max().unwrap_or(0);
        report.figure(format!("largest memory of {name}, MiB"), mib);
        report.require(mib <= mib_max, format!("{name} used {mib} MiB, more than {mib_max}"));
    }

    clients(&standby).random(Operation::Get, keys, options.duration).await?;
    let found = RedisClient::new(standby.redis_addresses()[0]).integer(&["DBSIZE"]).await?;
    report.require(found as u64 == keys, format!("the standby has {found} of {keys} keys"));
    report.add_faults([primary.stop(), standby.stop()].concat());
    Ok(())
}

async fn start_with_budget(context: &RunContext, name: &str) -> anyhow::Result<Cluster> {
    let mut specs = context.subdirectory(name)?.redis_specs()?;
    for spec in &mut specs {
        spec.flags.push(format!("--memory-bytes={}MiB", context.options.memory_mib).into());
    }
    Cluster::start(&context.binary, specs).await
}
