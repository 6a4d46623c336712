//! Chooses the files that take a cluster to a restore point.
//!
//! The number of a restore is that of the archive plus the first point of its base. So the shards
//! know both, even after retention has deleted that base. A restore that omits outdated rows also
//! has its target in that number, because it cannot end earlier.

use super::LOG_DIRECTORY;
use super::name::NUMBER_END;
use super::{Archive, ArchiveError, FileName, Files, Header, Point};
use super::{ArchiveFile, Outdated};
use crate::SlotSizes;
use crate::restore::{Phase, Progress};
use flotilla_types::Timestamp;
use futures_util::StreamExt;

/// Within these limits, a number with a target still shows its archive.
const TARGET_FIRST_POINT_END: u64 = 1 << 24;
const TARGET_FILES_END: u64 = 1 << 17;

#[derive(Debug)]
pub struct Plan {
    pub(super) restore: u64,
    /// The rows that are outdated at this file may be left out.
    pub(super) target: Option<FileName>,
    /// The number that makes the point its target, if it is still free to choose one.
    pub(super) restore_with_target: Option<u64>,
    pub(super) outdated: Outdated,
    /// The ordinal of the last file that the cluster has.
    pub(super) loaded: u64,
    /// Ends with the file of the point, even if that is loaded.
    pub files: Vec<FileName>,
    /// Only for a restore that has not begun. [`Archive::prepare`] fills it.
    pub sizes: Option<SlotSizes>,
}

impl Plan {
    /// The plan for the same point, after all files are loaded.
    #[must_use]
    pub fn rest(&self) -> Plan {
        let last = *self.files.last().expect("a plan has the file of its point");
        Plan {
            loaded: last.ordinal(),
            files: vec![last],
            outdated: Outdated::default(),
            sizes: None,
            ..*self
        }
    }
}

impl Progress {
    /// The first point of the restore's base, and its target. `None` if it is not a restore of this
    /// archive.
    fn points(self, archive: u64) -> Option<(u64, Option<u64>)> {
        let number = self.restore.wrapping_sub(archive);
        match (number % NUMBER_END, number / NUMBER_END) {
            (first @ 1.., 0) => Some((first, None)),
            (first @ 1..TARGET_FIRST_POINT_END, files @ ..TARGET_FILES_END) => {
                Some((first, Some(first + files)))
            }
            _ => None,
        }
    }

    /// The last file of the log that all shards have.
    pub fn loaded_file(self) -> Option<u64> {
        FileName::log_number(self.loaded)
    }
}

impl<F: Files> Archive<F> {
    async fn point_in(&self, file: u64) -> Result<Point, ArchiveError> {
        let name = FileName::Log(file);
        self.header(name).await?.own_point().ok_or(ArchiveError::Damaged(name))
    }

    /// Whether the restore is one of this archive.
    pub async fn is_source_of(&self, progress: Progress) -> Result<bool, ArchiveError> {
        // A short listing usually suffices.
        for first in [progress.loaded_file().unwrap_or(0), 0] {
            let names = Vec::from_iter(
                self.list(LOG_DIRECTORY, first).await?.into_iter().map(|(name, _)| name),
            );
            if let Some((_, header)) = self.first_intact(&names, (0..names.len()).rev()).await? {
                return Ok(progress.points(header.archive).is_some());
            }
        }
        Ok(false)
    }

    /// The point at which a restore of this archive has opened shards.
    pub async fn final_point(&self, progress: Progress) -> Result<Point, ArchiveError> {
        assert_ne!(progress.phase, Phase::Loading, "the point is not chosen yet");
        self.point_in(FileName::log_number(progress.touched).unwrap_or(0)).await
    }

    /// Continues an unfinished restore, or begins one with the base of the point.
    pub async fn plan(
        &self,
        progress: Option<Progress>,
        point: Point,
    ) -> Result<Plan, ArchiveError> {
        let last = FileName::Log(point.file);
        let Header { archive, chain_start, .. } = self.header(last).await?;
        let progress = progress.filter(|progress| progress.phase != Phase::Done);
        // A log without chains is loaded whole.
        let may_choose = progress.is_none() && chain_start.is_some();
        let sizes = progress.is_none().then(SlotSizes::default);
        let progress = progress.unwrap_or(Progress {
            began: Timestamp(0),
            restore: archive.wrapping_add(point.base.first_point),
            loaded: 0,
            touched: 0,
            checksum: 0,
            phase: Phase::Loading,
        });
        let (first_point, target) = progress.points(archive).ok_or(ArchiveError::OtherRestore)?;
        if point.file < target.unwrap_or(first_point) || last.ordinal() < progress.touched {
            return Err(ArchiveError::Passed);
        }
        if progress.touched > 0 {
            self.check_loaded(progress, first_point, last).await?;
        }
        let mut files = Vec::new();
        let after = match FileName::log_number(progress.loaded) {
            Some(file) => file,
            None => {
                let base = self.point_in(first_point).await?.base;
                files.extend(base.names().skip(progress.loaded as usize));
                base.after
            }
        };
        files.extend((after + 1..point.file).map(FileName::Log));
        files.push(last);
        let Progress { restore, loaded, .. } = progress;
        let with_target = restore.wrapping_add((point.file - first_point) * NUMBER_END);
        let is_valid = Progress { restore: with_target, ..progress }.points(archive).is_some();
        Ok(Plan {
            restore,
            target: target.map(FileName::Log),
            restore_with_target: (may_choose && is_valid).then_some(with_target),
            outdated: Outdated::default(),
            sizes,
            loaded,
            files,
        })
    }

    /// If the newest files are lost, the writer creates different ones with the same names.
    async fn check_loaded(
        &self,
        progress: Progress,
        first_point: u64,
        last: FileName,
    ) -> Result<(), ArchiveError> {
        let checksum = match FileName::log_number(progress.touched).map(FileName::Log) {
            // Retention may have deleted the loaded file.
            Some(touched) if touched < last => self.header(touched.next()).await?.previous,
            Some(touched) => self.header(touched).await?.checksum,
            None => {
                let base = self.point_in(first_point).await?.base;
                self.header(base.part(progress.touched)).await?.checksum
            }
        };
        if progress.has_checksum(checksum) { Ok(()) } else { Err(ArchiveError::Rewritten) }
    }

    /// Reads all files of the plan, and passes each on.
    pub async fn verify<E: From<ArchiveError>>(
        &self,
        plan: &Plan,
        mut take: impl AsyncFnMut(ArchiveFile) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut previous: Option<Header> = None;
        let mut files = self.read_all(&plan.files);
        while let Some(file) = files.next().await.transpose()? {
            if let Some(previous @ Header { name: FileName::Log(_), .. }) = &previous {
                file.header.check_follows(previous)?;
            }
            previous = Some(file.header);
            take(file).await?;
        }
        Ok(())
    }
}
