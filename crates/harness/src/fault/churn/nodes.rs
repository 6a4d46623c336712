//! Kills, pauses and isolates single nodes.

use super::world::World;
use crate::networks::{Cut, Direction};
use crate::progress::log;
use flotilla_types::Rng;
use std::time::Duration;

const KILLED: &str = "kill";
const PAUSED: &str = "pause";
const CUT: &str = "network cut";
pub(super) const EVENTS: [&str; 3] = [KILLED, PAUSED, CUT];
const FAULTS_MAX: usize = 2;

/// Causes one fault after the other, and repairs each one.
pub(super) async fn inject(
    world: &World<'_>,
    pause_ms_max: u64,
    mut rng: Rng,
) -> anyhow::Result<()> {
    while !world.stop_faults.get() {
        tokio::time::sleep(Duration::from_millis(rng.between(200, pause_ms_max))).await;
        if world.stop_faults.get()
            || world.nodes.iter().filter(|node| node.has_fault.get()).count() >= FAULTS_MAX
        {
            continue;
        }
        let free: Vec<usize> = (0..world.nodes.len())
            .filter(|node| {
                !world.nodes[*node].has_fault.get() && world.cluster.borrow().has_process(*node)
            })
            .collect();
        let Some(&node) = rng.pick(&free) else { continue };
        world.nodes[node].has_fault.set(true);
        // Short runs need each event too.
        let event = EVENTS.into_iter().find(|event| !world.events.borrow().contains_key(event));
        let result = match event.unwrap_or_else(|| rng.pick(&EVENTS).expect("not empty")) {
            KILLED => kill(world, node, &mut rng).await,
            PAUSED => pause(world, node, &mut rng).await,
            _ => cut(world, node, &mut rng).await,
        };
        world.nodes[node].has_fault.set(false);
        result?;
    }
    Ok(())
}

async fn kill(world: &World<'_>, node: usize, rng: &mut Rng) -> anyhow::Result<()> {
    let time = Duration::from_millis(rng.between(50, 3_000));
    world.take_end(node);
    world.count(KILLED);
    log(format!("{} is killed and starts after {time:?}", world.name(node)));
    world.cluster.borrow_mut().kill(&[node]);
    tokio::time::sleep(time).await;
    world.launch_member(node)
}

async fn pause(world: &World<'_>, node: usize, rng: &mut Rng) -> anyhow::Result<()> {
    let time = Duration::from_millis(rng.between(300, 6_000));
    world.count(PAUSED);
    log(format!("{} is paused for {time:?}", world.name(node)));
    world.cluster.borrow().signal(node, libc::SIGSTOP);
    tokio::time::sleep(time).await;
    world.cluster.borrow().signal(node, libc::SIGCONT);
    Ok(())
}

async fn cut(world: &World<'_>, node: usize, rng: &mut Rng) -> anyhow::Result<()> {
    let mut others: Vec<usize> = (0..world.nodes.len()).filter(|other| *other != node).collect();
    while others.len() > 1 && rng.chance(2, 5) {
        others.remove(rng.below(others.len() as u64) as usize);
    }
    let directions = [Direction::Both, Direction::Both, Direction::In, Direction::Out];
    let cut = Cut { node, others, direction: *rng.pick(&directions).expect("not empty") };
    let time = Duration::from_millis(rng.between(500, 8_000));
    world.count(CUT);
    let names: Vec<String> = cut.others.iter().map(|other| world.name(*other)).collect();
    log(format!(
        "{} is cut off from {} ({:?}) for {time:?}",
        world.name(node),
        names.join(", "),
        cut.direction
    ));
    world.networks.cut(&cut)?;
    tokio::time::sleep(time).await;
    world.networks.heal(&cut)
}
