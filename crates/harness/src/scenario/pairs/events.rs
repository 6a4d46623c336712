//! What operators and faults do to a cluster. Each event lasts from `begin` to `end`, and fails if
//! it has no effect.

use super::site::{BALLAST_KEYS, BALLAST_VALUE_BYTES, NODES, Site};
use crate::programs;
use crate::report::Report;
use crate::workload::ballast;
use crate::workload::witness::{Witness, counter_slot};
use anyhow::{Context, bail, ensure};
use flotilla_client::{Authorities, Connection, Method, Request};
use flotilla_local_cluster::cluster::{Cluster, START_TIME_MAX, loopback_specs};
use flotilla_local_cluster::polling::wait_for;
use flotilla_protocol::status::{ClusterStatus, ShardStatus};
use serde_json::Value;
use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// In the order in which they begin: an event can begin during all earlier ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum Event {
    /// Half of a backup is loaded. The rest follows at the end.
    Restore,
    /// A node joins.
    Growth,
    /// n5 is removed.
    Shrink,
    /// n4 is drained.
    Move,
    /// A counter of the witness moves to a new shard.
    Split,
    /// All nodes switch to certificates of a new authority.
    TlsRenewal,
    /// Two nodes are upgraded, and one of them goes back. The others follow at the end.
    Upgrade,
    /// A bit flips in the log of n1.
    Damage,
    /// The disk of n1 has no free block.
    FullDisk,
    /// Two replicas of a shard are lost. The cluster is recovered at the end.
    LostQuorum,
    /// All nodes are killed.
    Restart,
}

impl Event {
    pub(super) fn copies_data(self) -> bool {
        (Event::Growth..=Event::Split).contains(&self)
    }

    pub(super) async fn begin(
        self,
        site: &mut Site,
        witness: Option<&Witness>,
    ) -> anyhow::Result<()> {
        match self {
            Event::Restore => restore_half(site).await?,
            Event::Growth => site.add_node().await?,
            Event::Shrink => {
                site.leaving.push(4);
                site.send("DELETE", "/v1/cluster/nodes/n5", &[200, 202]).await?;
            }
            Event::Move => {
                site.leaving.push(3);
                site.send("POST", "/v1/cluster/nodes/n4/drain", &[200, 202]).await?;
            }
            Event::Split => split(site).await?,
            Event::TlsRenewal => renew_certificates(site).await?,
            Event::Upgrade => {
                // The other event starts nodes with the last binary, and n1 must stay upgraded.
                for (node, binary) in [
                    (1, site.current.clone()),
                    (1, site.previous.clone()),
                    (0, site.current.clone()),
                ] {
                    site.restart(node, binary).await?;
                }
            }
            Event::Damage => {
                site.cluster.stop_one(0);
                flip_bit(&site.cluster.spec(0).data_dir.join("log"))?;
                site.cluster.launch(0)?;
                wait_for_output(site, " is damaged ").await?;
            }
            Event::FullDisk => {
                // The blocks that it got stay allocated.
                ensure!(
                    programs::run("fallocate", &["-l", "2GiB", &filler(site).to_string_lossy()])
                        .is_err(),
                    "the disk is too large"
                );
                wait_for_output(site, "the disk is ").await?;
            }
            Event::LostQuorum => {
                lose_quorum(site, witness.context("a restore cannot survive this")?).await?
            }
            Event::Restart => site.cluster.kill(&site.members()),
        }
        if self.copies_data() && witness.is_some() {
            site.operator.wait_until(START_TIME_MAX, is_copying).await?;
        }
        Ok(())
    }

    pub(super) async fn end(self, site: &mut Site) -> anyhow::Result<()> {
        match self {
            Event::Restore => {
                _ = site.cluster.run(&["restore", &backup_file(site).to_string_lossy()]).await?
            }
            Event::Growth | Event::TlsRenewal | Event::Damage => {}
            Event::Shrink => {
                site.copy_at_full_speed().await?;
                site.send("DELETE", "/v1/cluster/nodes/n5", &[200]).await?;
                wait_for("the end of n5", START_TIME_MAX, async || site.cluster.has_ended(4))
                    .await?;
                ensure!(
                    site.cluster.reports_removal(4),
                    "n5 ended with: {}",
                    site.cluster.spec(4).output_tail()
                );
                site.cluster.discard(4);
                site.gone.push(4);
            }
            Event::Move => {
                site.copy_at_full_speed().await?;
                site.send("POST", "/v1/cluster/nodes/n4/drain", &[200]).await?;
                site.send("POST", "/v1/cluster/nodes/n4/drain?undo=true", &[200, 202]).await?;
            }
            Event::Split => {
                site.copy_at_full_speed().await?;
                site.operator
                    .wait_until(START_TIME_MAX, |view| {
                        view.shards.iter().any(|shard| shard.slots[0] == counter_slot())
                    })
                    .await?;
            }
            Event::Upgrade => {
                for node in site.members().into_iter().skip(1) {
                    site.restart(node, site.current.clone()).await?;
                }
                site.send("POST", "/v1/cluster/upgrade", &[200]).await?;
            }
            Event::FullDisk => free_disk(site)?,
            Event::LostQuorum => recover(site).await?,
            Event::Restart => {
                site.members().into_iter().try_for_each(|node| site.cluster.launch(node))?;
                for node in site.members() {
                    site.wait_started(node).await?;
                }
            }
        }
        Ok(())
    }
}

pub(super) fn is_copying(view: &ClusterStatus) -> bool {
    !view.moves.is_empty() || !view.migrations.is_empty()
}

fn has_counter(shard: &ShardStatus) -> bool {
    (shard.slots[0]..=shard.slots[1]).contains(&counter_slot())
}

async fn wait_for_output(site: &Site, words: &str) -> anyhow::Result<()> {
    let is_found = async || {
        fs::read_to_string(&site.cluster.spec(0).output).is_ok_and(|text| text.contains(words))
    };
    wait_for(&format!("n1 prints {words:?}"), START_TIME_MAX, is_found).await
}

fn backup_file(site: &Site) -> PathBuf {
    site.cluster.directory().join("ballast.backup")
}

fn filler(site: &Site) -> PathBuf {
    site.cluster.spec(0).data_dir.with_file_name("filler")
}

fn free_disk(site: &mut Site) -> anyhow::Result<()> {
    if filler(site).exists() {
        fs::remove_file(filler(site))?;
    }
    // Without space, the node may have ended.
    if site.cluster.has_ended(0) { site.cluster.launch(0) } else { Ok(()) }
}

/// An automatic split may come first, so each attempt looks for the shard again.
async fn split(site: &mut Site) -> anyhow::Result<()> {
    let has_begun = async || {
        let Some(shard) = site
            .operator
            .view()
            .await
            .ok()
            .and_then(|view| view.shards.into_iter().find(has_counter))
        else {
            return false;
        };
        let path = format!("/v1/shards/{}/split?slot={}", shard.id.0, counter_slot());
        site.operator.send("POST", &path).await.is_ok_and(|response| response.is_success())
    };
    wait_for("the start of the split", START_TIME_MAX, has_begun).await
}

async fn restore_half(site: &mut Site) -> anyhow::Result<()> {
    let directory = site.cluster.directory().join("source");
    fs::create_dir(&directory)?;
    let source = Cluster::start(&site.current, loopback_specs(&directory, 1)?).await?;
    ballast::write(&source, BALLAST_KEYS, BALLAST_VALUE_BYTES, &mut Report::default()).await?;
    source.run(&["backup", &backup_file(site).to_string_lossy()]).await?;
    let mut half = fs::read(backup_file(site))?;
    half.truncate(half.len() / 2);
    let client = site.cluster.client().with_timeout(START_TIME_MAX);
    let response = client.send(&Request::new(Method::POST, "/v1/restore").body(half)).await?;
    ensure!(
        response.problem().is_some_and(|problem| problem.code == "bad_backup"),
        "{}",
        response.error_text()
    );
    Ok(())
}

async fn renew_certificates(site: &mut Site) -> anyhow::Result<()> {
    site.send("POST", "/v1/cluster/authority?finish=true", &[200]).await?;
    let authorities =
        Authorities::from_pem(&site.authorities(1).await?).map_err(anyhow::Error::msg)?;
    for address in site.cluster.addresses() {
        wait_for("a new certificate", START_TIME_MAX, async || {
            Connection::open_with(address, Some(&authorities)).await.is_ok()
        })
        .await?;
    }
    Ok(())
}

/// Damages a value of the ballast.
fn flip_bit(log: &Path) -> anyhow::Result<()> {
    for entry in fs::read_dir(log)? {
        let path = entry?.path();
        let bytes = if path.extension().is_some_and(|extension| extension == "log") {
            fs::read(&path)?
        } else {
            continue;
        };
        if let Some(at) = bytes.as_chunks().0.iter().position(|chunk| *chunk == [b'v'; 64]) {
            return Ok(fs::File::options()
                .write(true)
                .open(path)?
                .write_all_at(b"w", 64 * at as u64)?);
        }
    }
    bail!("the log has no ballast")
}

async fn lose_quorum(site: &mut Site, witness: &Witness) -> anyhow::Result<()> {
    let victims = |shard: &ShardStatus| {
        let votes = |node: &usize| {
            shard
                .replicas
                .iter()
                .any(|replica| replica.node == site.cluster.name(*node) && replica.role == "voter")
        };
        let mut nodes = (1..NODES).filter(|node| !site.leaving.contains(node)).filter(votes);
        Some(vec![nodes.next()?, nodes.next()?])
    };
    let mut shards = site.operator.clone().view().await?.shards;
    shards.sort_by_key(|shard| !has_counter(shard));
    site.gone = shards.iter().find_map(victims).context("no shard has two such voters")?;
    // A recovery loses the writes that only the lost nodes have.
    let _pause = witness.pause_when_replicated(&site.cluster).await?;
    site.cluster.kill(&site.gone);
    Ok(())
}

async fn recover(site: &mut Site) -> anyhow::Result<()> {
    let (mut has_begun, mut last) = (false, Value::Null);
    let is_done = async || {
        if filler(site).exists() && site.cluster.has_ended(0) && free_disk(site).is_err() {
            return false;
        }
        let Ok(response) = site.operator.send("POST", "/v1/cluster/recover?dry_run=true").await
        else {
            return false;
        };
        last = serde_json::from_slice(&response.body).unwrap_or_default();
        let count = |field: &str| last[field].as_array().map(Vec::len);
        if let Some(plan) = last["plan"]
            .as_str()
            .filter(|_| count("lost") > Some(0) && count("gone") == Some(site.gone.len()))
        {
            let response =
                site.operator.send("POST", &format!("/v1/cluster/recover?plan={plan}")).await;
            has_begun |= response.is_ok_and(|response| response.is_success());
        }
        has_begun && count("lost") == Some(0) && count("under_way") == Some(0)
    };
    wait_for("the recovery", START_TIME_MAX, is_done).await.with_context(|| last.to_string())?;
    for _ in 0..site.gone.len() {
        site.add_node().await?;
    }
    Ok(())
}
