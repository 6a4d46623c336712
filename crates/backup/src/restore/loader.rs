//! Sends the files of an archive to a cluster.

use crate::backup::progress_bar;
use crate::record::read_status;
use crate::store::Store;
use anyhow::Context;
use bytes::Bytes;
use flotilla_client::{ClientError, Method, Request};
use flotilla_console::failover::Failover;
use flotilla_feed::archive::{Archive, ArchiveError, ArchiveFile, FileName, Plan, Point, Unpacker};
use flotilla_feed::{FileStep, Phase, Progress};
use flotilla_protocol::status::PointStatus;
use flotilla_types::Timestamp;
use indicatif::ProgressBar;
use serde_json::Value;

pub(super) struct Loader {
    pub(super) archive: Archive<Store>,
    pub(super) nodes: Failover,
    unpacker: Unpacker,
}

/// Returns the size of the plan's files.
pub(super) async fn verify(archive: &Archive<Store>, plan: &mut Plan) -> Result<u64, ArchiveError> {
    let bar = progress_bar(None, "verifying");
    archive.prepare(plan, |bytes| bar.inc(bytes)).await?;
    Ok(bar.position())
}

/// Whether the cluster has refused a step, perhaps because another command was faster.
pub(super) fn is_conflict(error: &anyhow::Error) -> bool {
    matches!(status_of(error), Some(400 | 409))
}

pub(super) fn status_of(error: &anyhow::Error) -> Option<u16> {
    let Some(ClientError::Refused(response)) = error.downcast_ref() else { return None };
    Some(response.status)
}

fn parse_progress(document: &Value) -> Option<Progress> {
    Some(Progress {
        restore: document["restore"].as_str()?.parse().ok()?,
        began: Timestamp(document["began_ms"].as_u64().unwrap_or(0)),
        loaded: document["loaded"].as_u64()?,
        touched: document["touched"].as_u64()?,
        checksum: document["checksum"].as_u64()?,
        phase: Phase::ALL.into_iter().find(|phase| document["phase"] == phase.as_str())?,
    })
}

pub(super) fn step_request(step: FileStep, blocks: usize) -> Request {
    let FileStep { restore, after, file, checksum, is_last } = step;
    let path = format!(
        "/v1/restore?restore={restore}&previous={after}&file={file}&checksum={checksum}\
         &last={is_last}&blocks={blocks}"
    );
    Request::new(Method::POST, path).endless()
}

pub(super) async fn read_progress(nodes: &mut Failover) -> anyhow::Result<Option<Progress>> {
    let response = nodes.send(&Request::new(Method::GET, "/v1/restore")).await?;
    let document: Option<Value> = serde_json::from_slice(&response.body)?;
    document.map(|document| parse_progress(&document).context("invalid response")).transpose()
}

/// The record of a standby, which exists from its first point until its promotion.
pub(super) async fn read_standby(nodes: &mut Failover) -> anyhow::Result<Option<PointStatus>> {
    Ok(read_status(nodes).await?.standby)
}

impl Loader {
    pub(super) fn new(archive: Archive<Store>, nodes: Failover) -> Loader {
        Loader { unpacker: Unpacker::new(&archive.0), archive, nodes }
    }

    pub(super) async fn progress(&mut self) -> anyhow::Result<Option<Progress>> {
        read_progress(&mut self.nodes).await
    }

    /// Leaves the cluster in this phase. Returns the last file.
    pub(super) async fn load(
        &mut self,
        plan: &Plan,
        phase: Phase,
        bar: &ProgressBar,
    ) -> anyhow::Result<ArchiveFile> {
        let Loader { archive, nodes, unpacker } = self;
        let mut last = None;
        let load_file = async |file: ArchiveFile, step: Option<FileStep>, blocks: Vec<Bytes>| {
            while let Some(step) = step
                && let Err(error) = send(nodes, step, &blocks).await
            {
                nodes.handle(error.into()).await?;
            }
            nodes.note_progress();
            bar.inc(file.bytes);
            last = Some(file).filter(|file| plan.files.last() == Some(&file.header.name));
            anyhow::Ok(())
        };
        archive.load(plan, phase, unpacker, load_file).await?;
        Ok(last.expect("a plan has a file"))
    }
}

async fn send(nodes: &Failover, step: FileStep, blocks: &[Bytes]) -> Result<(), ClientError> {
    let request = nodes.pin(step_request(step, blocks.len()));
    let mut blocks = blocks.iter().cloned();
    nodes.client().upload(&request, async || blocks.next()).await.map(drop)
}

/// The last point to which a standby has all files in a row.
pub(super) async fn last_reachable(
    archive: &Archive<Store>,
    progress: Option<Progress>,
) -> Option<Point> {
    let loaded = progress?.loaded_file()?;
    let mut point = archive.header(FileName::Log(loaded)).await.ok()?.point?;
    // A file also needs the earlier ones of its chain.
    let mut unpacker = Unpacker::new(&archive.0);
    for name in (loaded + 1..).map(FileName::Log) {
        let Ok(file) = archive.read(name).await else { break };
        if archive.unpack(&mut unpacker, &file, &mut drop).await.is_err() {
            break;
        }
        point = file.header.point?;
    }
    archive.plan(progress, point).await.is_ok().then_some(point)
}
