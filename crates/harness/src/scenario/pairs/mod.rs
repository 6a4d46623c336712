//! Two events at the same time, on a cluster with TLS and users, while a witness uses all features
//! of clients (docs/internals/testing.md).
//!
//! Each pair gets a new cluster. The first event begins, the second one begins, and they end in
//! reverse order.

mod events;
mod site;

pub use events::Event;

use crate::options::RunContext;
use crate::progress::log;
use crate::report::Report;
use crate::workload::ballast;
use crate::workload::witness::Witness;
use anyhow::{Context, ensure};
use clap::ValueEnum;
use flotilla_local_cluster::cluster::START_TIME_MAX;
use site::{BALLAST_KEYS, BALLAST_VALUE_BYTES, Site};

/// Parses a pair such as `split+damage`.
pub fn parse(text: &str) -> Result<[Event; 2], String> {
    let (first, second) =
        text.split_once('+').ok_or("expected two events, such as split+damage")?;
    let mut pair = [Event::from_str(first, false)?, Event::from_str(second, false)?];
    pair.sort_unstable();
    Ok(pair)
}

fn all() -> Vec<[Event; 2]> {
    let events = Event::value_variants();
    let pairs = events.iter().flat_map(|first| events.iter().map(|second| [*first, *second]));
    // A split waits for the end of a restore, and a restore does not survive a lost quorum.
    pairs
        .filter(|pair| {
            pair[0] < pair[1] && !matches!(pair, [Event::Restore, Event::Split | Event::LostQuorum])
        })
        .collect()
}

pub async fn run(context: &RunContext, report: &mut Report) -> anyhow::Result<()> {
    let pairs =
        if context.options.pairs.is_empty() { all() } else { context.options.pairs.clone() };
    for pair in pairs {
        let name = pair
            .map(|event| event.to_possible_value().expect("none is hidden").get_name().to_owned())
            .join("+");
        let directory = context.directory.join(&name);
        std::fs::create_dir(&directory)
            .with_context(|| format!("creating {}", directory.display()))?;
        let result =
            async { test(&mut Site::start(context, &directory, pair).await?, pair).await }.await;
        log(format!(
            "{name}: {}",
            result.as_ref().map_or_else(|error| format!("FAILED: {error:#}"), Clone::clone)
        ));
        if result.is_ok() {
            std::fs::remove_dir_all(&directory)?;
        }
        report.case(&name, result);
    }
    Ok(())
}

async fn test(site: &mut Site, pair: [Event; 2]) -> anyhow::Result<String> {
    let is_from_earlier_release = site.previous != site.current;
    let mut witness = site.witness(pair[0] != Event::Restore)?;
    let events = async {
        // A cluster serves no client during its restore.
        if pair[0] == Event::Restore {
            overlap(site, pair, None).await?;
        }
        if !is_from_earlier_release {
            witness.open_queue().await?;
        }
        let observers = witness.begin().await?;
        if pair[0] != Event::Restore {
            overlap(site, pair, Some(&witness)).await?;
        }
        anyhow::Ok(observers)
    };
    let observers = witness.during(events).await?;
    let mut seen = witness.end(observers, BALLAST_KEYS, BALLAST_VALUE_BYTES).await?;
    // A backup that began before the end of the upgrade cannot store collections.
    if is_from_earlier_release {
        witness.set_binary(site.current.clone());
        witness.open_queue().await?;
        let observers = witness.begin().await?;
        seen += "; after the upgrade: ";
        seen += &witness.end(observers, BALLAST_KEYS, BALLAST_VALUE_BYTES).await?;
    }
    ballast::verify(&site.cluster, BALLAST_KEYS, BALLAST_VALUE_BYTES).await?;
    let ends = site.cluster.stop();
    ensure!(ends.is_empty(), "{ends:?}");
    // Events restart nodes that have ended.
    for spec in (0..site.cluster.size()).map(|node| site.cluster.spec(node)) {
        ensure!(
            !std::fs::read_to_string(&spec.output)?.contains("panicked"),
            "{} panicked",
            spec.name
        );
    }
    Ok(seen)
}

async fn overlap(
    site: &mut Site,
    pair: [Event; 2],
    witness: Option<&Witness>,
) -> anyhow::Result<()> {
    for event in pair {
        event.begin(site, witness).await.with_context(|| format!("beginning {event:?}"))?;
        if let Some(witness) = witness.filter(|_| event < Event::LostQuorum) {
            witness.next_round().await?;
        }
        // Otherwise a shard could lose all three replicas.
        if event == Event::Damage && pair[1] == Event::LostQuorum {
            site.settle().await?;
        }
        if event == pair[0] && event.copies_data() {
            ensure!(
                site.operator.wait_until(START_TIME_MAX, events::is_copying).await.is_ok(),
                "{event:?} ended before the other event began"
            );
        }
    }
    for event in pair.into_iter().rev() {
        event.end(site).await.with_context(|| format!("ending {event:?}"))?;
    }
    site.settle().await
}
