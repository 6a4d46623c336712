//! Nodes are removed, drained and forced out, and shards split and merge, while other nodes are
//! killed, paused and cut off. Clients need tokens, and nodes use TLS with certificates that last a
//! minute. When the faults end, the cluster must become balanced.

mod nodes;
mod operators;
mod world;

use crate::fault_run::FaultRun;
use crate::progress::log;
use crate::workload::witness::{Witness, create_user};
use anyhow::{Context, ensure};
use flotilla_local_cluster::polling::wait_for;
use std::time::{Duration, Instant};
use world::World;

const WATCH_INTERVAL: Duration = Duration::from_millis(500);
/// A run of this length must have each kind of change.
const LONG_RUN: Duration = Duration::from_mins(10);

pub async fn inject(run: &mut FaultRun) -> anyhow::Result<()> {
    let FaultRun { options, cluster, networks, rng, report, .. } = run;
    ensure!(
        cluster.size() > operators::NODES_MIN,
        "expected more than {} nodes",
        operators::NODES_MIN
    );
    std::fs::write(cluster.directory().join("ca.pem"), cluster.client().get("/ca.pem").await?)?;
    let witness = Witness::new(cluster, create_user(cluster).await?, true)?;
    witness.open_queue().await?;
    let observers = witness.begin().await?;
    let world =
        World::new(cluster, networks.as_ref().context("the nodes need their own networks")?);
    let pause_ms_max = options.pause.as_millis() as u64;
    let [rng1, rng2, rng3, rng4, rng5] = std::array::from_fn(|_| rng.fork());

    let watch = async {
        let end = Instant::now() + options.duration;
        while Instant::now() < end {
            tokio::time::sleep(WATCH_INTERVAL).await;
            world.restart_ended_nodes()?;
        }
        world.stop_faults.set(true);
        anyhow::Ok(())
    };
    // The operators need a healthy cluster to complete their last change.
    let faults = async {
        tokio::try_join!(
            nodes::inject(&world, pause_ms_max, rng1),
            nodes::inject(&world, pause_ms_max, rng2)
        )?;
        log("the last fault is over");
        // A short run may have had a fault during each attempt. The report names what is still
        // missing.
        let has_all = async || {
            world.has_counted(&operators::CHANGES) && world.has_counted(&[operators::SPLIT])
        };
        let _ =
            wait_for("a split and a change of the members", options.settle_time_max, has_all).await;
        world.stop_operators.set(true);
        anyhow::Ok(Instant::now())
    };
    let operators = async {
        tokio::try_join!(
            operators::run(&world, pause_ms_max, rng3),
            operators::run(&world, pause_ms_max, rng4)
        )
    };
    let all = async {
        tokio::try_join!(watch, faults, operators, operators::reshard(&world, pause_ms_max, rng5))
    };
    let ((), healed, ..) = witness.during(all).await?;
    wait_balanced(&world, healed + options.settle_time_max).await?;
    report.figure("balanced after the last fault, s", healed.elapsed().as_secs_f64());
    report.case(
        "witness",
        witness.end(observers, options.ballast_keys, options.ballast_value_bytes).await,
    );

    let events = world.events.take();
    let changes = operators::CHANGES
        .into_iter()
        .chain([operators::MERGED])
        .filter(|_| options.duration >= LONG_RUN);
    for name in nodes::EVENTS.into_iter().chain(changes) {
        report.require(events.contains_key(name), format!("no {name} happened"));
    }
    report.require(
        operators::CHANGES.iter().any(|name| events.contains_key(name)),
        "no change of the members happened",
    );
    report.require(events.contains_key(operators::SPLIT), "no split happened");
    report.figure("events", events);
    report.add_faults(world.faults.take());
    Ok(())
}

async fn wait_balanced(world: &World<'_>, deadline: Instant) -> anyhow::Result<()> {
    let mut operator = world.cluster.borrow().operator();
    loop {
        world.restart_ended_nodes()?;
        match operator.wait_balanced(world.nodes.len(), WATCH_INTERVAL).await {
            Err(error) if Instant::now() > deadline => return Err(error),
            Err(_) => {}
            Ok(_) => return Ok(()),
        }
    }
}
