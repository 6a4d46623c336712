//! Writes a base when one is due, and then deletes the files that no kept point needs.

use super::{FILE_BYTES, Follower, State, StoredPoint};
use crate::backup::BackupArgs;
use crate::points::{find, format_time};
use crate::store::Store;
use anyhow::anyhow;
use flotilla_console::output::{print_line, warn};
use flotilla_console::{CommandError, clock};
use flotilla_feed::archive::{
    Archive, ArchiveError, BASE_DIRECTORY, FileName, FileWriter, Files, Header, LOG_DIRECTORY,
    Point,
};
use flotilla_types::Timestamp;
use indicatif::ProgressBar;
use serde_json::json;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use tokio::sync::oneshot;

/// Begins the name of a file that asks for a base. A number of the log follows.
const REQUEST: &str = "request-";
/// Bases that are more frequent may simply take longer than their interval.
const OVERDUE_MS_MIN: u64 = 3_600_000;
/// Retention lists the whole archive, so it runs at most this often within `--keep`.
const RETENTIONS_MAX: u32 = 100;
const REPAIR_PAUSE_MAX: Duration = Duration::from_hours(1);
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// `--new-base`. The request goes through the archive, so it reaches a writer on any machine.
pub(crate) async fn request_base(
    args: &BackupArgs,
    location: &Path,
) -> Result<ExitCode, CommandError> {
    let archive = Archive(Store::open(location)?);
    let mut point = find(&archive, None).await?;
    let after = point.file;
    let interval = Duration::from_millis(archive.header(FileName::Log(after)).await?.interval_ms);
    archive.0.create(&format!("{BASE_DIRECTORY}/{REQUEST}{after}"), "\n".into()).await?;
    let bar = ProgressBar::new_spinner().with_message("waiting for the base");
    let mut last_change = Instant::now();
    while point.base.after < after {
        if last_change.elapsed() > interval + args.retry_for {
            let name = &archive.0.name;
            return Err(anyhow!("{name} gets no points: start `flotilla backup --follow`").into());
        }
        bar.tick();
        tokio::time::sleep(POLL_INTERVAL).await;
        // Retention may delete the next files at any time.
        if let Some((name, _)) = archive.list(LOG_DIRECTORY, point.file + 1).await?.pop()
            && let Some(last) = archive.header(name).await?.point.filter(|last| *last != point)
        {
            point = last;
            last_change = Instant::now();
        }
    }
    bar.finish_and_clear();
    report(args, "base", "stored a new base", point.base.parts)?;
    Ok(ExitCode::SUCCESS)
}

fn report(args: &BackupArgs, event: &str, text: &str, files: u64) -> Result<(), CommandError> {
    if args.json {
        return print_line(&json!({"event": event, "files": files}).to_string());
    }
    print_line(&format!("{text}: {files} {}", if files == 1 { "file" } else { "files" }))
}

impl Follower<'_> {
    /// Returns the file up to which an operator wants the log replaced, or 0.
    pub(super) async fn read_requests(&self, point: Point) -> Result<u64, ArchiveError> {
        let mut wanted = 0;
        for file in self.archive.0.list(BASE_DIRECTORY, REQUEST).await? {
            match file.path.split_once(REQUEST).and_then(|(_, number)| number.parse::<u64>().ok()) {
                // If it stays, it has no effect.
                Some(after) if after <= point.base.after => {
                    _ = self.archive.0.delete(&file.path).await
                }
                Some(after) if after <= point.file => wanted = wanted.max(after),
                _ => {}
            }
        }
        Ok(wanted)
    }

    pub(super) fn overdue_base(&self, Point { time, base, .. }: Point) -> Option<String> {
        let every_ms = self.args.following.base_every.as_millis() as u64;
        let is_overdue = time.0.saturating_sub(base.time.0) / 2 > every_ms.max(OVERDUE_MS_MIN);
        let time = format_time(base.time);
        is_overdue
            .then(|| format!("the last base is from {time}: let the command complete the next"))
    }

    fn is_base_due(&self, point: Point, state: &State) -> bool {
        // A base from the future must not delay the next one.
        let age = Duration::from_millis(point.time.0.abs_diff(point.base.time.0));
        age >= self.args.following.base_every
            || point.base.after < state.base_wanted_after
            || self.needed.has_outgrown_base(point, self.edited_bytes.get())
    }

    /// A store that loses each new base must not get one after the other.
    async fn pace_repairs(&self) {
        let State { repairs, base_wanted_after, .. } = *self.state.borrow();
        let ends_pause = |_, state: &State| {
            state.damage.is_none() || state.base_wanted_after > base_wanted_after
        };
        let pause = Duration::from_secs(4u64.saturating_pow(repairs) - 1).min(REPAIR_PAUSE_MAX);
        let _ = tokio::time::timeout(pause, self.wait_for_point(ends_pause)).await;
        self.state.send_modify(|state| state.repairs += 1);
    }

    pub(super) async fn write_bases(&self) -> Result<(), CommandError> {
        let mut last_retention: Option<Instant> = None;
        loop {
            let due =
                self.wait_for_point(|point, state| self.is_base_due(point, state)).await.point;
            self.overdue_base(due).inspect(|text| warn(text));
            self.pace_repairs().await;
            let (request, reply) = oneshot::channel();
            self.chain_request.set(Some(request));
            let before = reply.await.expect("the log answers each request");
            let after = before.name.number();
            self.wait_for_point(|point, _| point.file >= after).await;
            self.new_base.set(Some(self.write_base(&before).await?));
            let stored = self.wait_for_point(|point, _| point.base.after == after).await;
            report(self.args, "base", "stored a new base", stored.point.base.parts)?;

            self.report_deletion(self.archive.delete_unfinished(due.base, &stored.header).await)?;
            if let Some(keep) = self.args.following.keep
                && last_retention.is_none_or(|last| last.elapsed() >= keep / RETENTIONS_MAX)
            {
                last_retention = Some(Instant::now());
                let failure = self.report_deletion(self.delete_expired(stored, keep).await)?;
                self.state.send_modify(|state| state.failed_deletion = failure);
            }
        }
    }

    /// A base is another continuous backup, up to its first point. Returns its last part.
    async fn write_base(&self, before: &Header) -> anyhow::Result<FileName> {
        let mut nodes = self.nodes.fork();
        let mut blocks = self.blocks(None);
        let mut writer = None;
        loop {
            let block = self.next_block(&mut blocks, &mut nodes).await?;
            let writer = writer.get_or_insert_with(|| FileWriter::base(before, block.backup));
            writer.push(block);
            if writer.is_due(FILE_BYTES) {
                let (header, file) = writer.finish(&[]);
                self.store(&header, file).await?;
                if header.own_point().is_some() {
                    return Ok(header.name);
                }
            }
        }
    }

    /// A file expires only if both this machine's clock and the cluster's say so.
    async fn delete_expired(
        &self,
        stored: StoredPoint,
        keep: Duration,
    ) -> Result<u64, ArchiveError> {
        let local_time = clock::now();
        let cluster_time = stored.point.time;
        let oldest = local_time.min(cluster_time).0.saturating_sub(keep.as_millis() as u64);
        let kept = Timestamp(oldest)..=local_time.max(cluster_time);
        self.archive.delete_expired(&stored.header, kept).await
    }

    /// Returns the warning, if it has printed one.
    fn report_deletion(
        &self,
        result: Result<u64, ArchiveError>,
    ) -> Result<Option<String>, CommandError> {
        if let Ok(files @ 1..) = result {
            report(self.args, "deleted", "deleted what no kept point needs", files)?;
        }
        let failure =
            result.err().map(|error| format!("old files stay until a later base: {error}"));
        Ok(failure.inspect(|text| warn(text)))
    }
}
