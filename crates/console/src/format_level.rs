//! The format level of a cluster, which tells a command what the cluster may contain.

use crate::Target;
use anyhow::{Context, ensure};
use flotilla_protocol::request::Formats;
use serde::Deserialize;

/// From this level on, a cluster can store all kinds of data.
const LOAD_LEVEL_MIN: u32 = 6;

/// For a command that copies the data of a cluster.
///
/// # Errors
/// If the level is newer than this release, which could leave out or misread some of that data.
pub fn check_format_level(level: u32) -> anyhow::Result<()> {
    let known = Formats::SUPPORTED.max;
    ensure!(
        level <= known,
        "the cluster has format level {level}, but this flotilla knows only levels up to {known}, \
         and could miss some of its data: use the flotilla of the nodes' release"
    );
    Ok(())
}

impl Target {
    /// For a command that loads data, before it writes. A cluster that refused only some rows would
    /// keep the others, and a restore would stop between two points.
    pub async fn check_level_for_loading(&self) -> anyhow::Result<()> {
        ensure!(
            self.format_level_in("/v1/cluster").await? >= LOAD_LEVEL_MIN,
            "the cluster still has the formats of a release before 0.7.0, so nothing was written: \
             stop all nodes and start them with this release, or use the flotilla of their release"
        );
        Ok(())
    }

    /// Runs [`check_format_level`], also while the control group has no quorum.
    pub async fn check_format_level(&self) -> anyhow::Result<()> {
        check_format_level(self.format_level_in("/v1/cluster?consistency=stale").await?)
    }

    /// Reads no other field of the status, so it works with every release. It is 0 for a release
    /// that does not report it.
    async fn format_level_in(&self, path: &str) -> anyhow::Result<u32> {
        #[derive(Deserialize)]
        struct Status {
            #[serde(default)]
            format_level: u32,
        }
        let body = self.get(path).await?;
        let status: Status = serde_json::from_slice(&body).context("invalid response")?;
        Ok(status.format_level)
    }
}
