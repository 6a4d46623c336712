//! Chooses the files that take a cluster to a restore point.
//!
//! The number of a restore is that of the archive plus the first point of its base. So the shards
//! know both, even after retention has deleted that base.

use super::name::NUMBER_END;
use super::{Archive, ArchiveError, FileName, Files, Header, Point};
use crate::restore::{FileStep, Phase, Progress};
use futures_util::StreamExt;

#[derive(Debug)]
pub struct Plan {
    restore: u64,
    /// The ordinal of the last file that the cluster has.
    loaded: u64,
    /// Ends with the file of the point, even if that is loaded.
    pub files: Vec<FileName>,
}

impl Plan {
    /// The plan for the same point, after all files are loaded.
    #[must_use]
    pub fn rest(&self) -> Plan {
        let last = *self.files.last().expect("a plan has the file of its point");
        Plan { restore: self.restore, loaded: last.ordinal(), files: vec![last] }
    }

    /// The step for one of its files. If `phase` is `Done`, the last one opens the shards.
    pub fn step(&self, header: &Header, phase: Phase) -> FileStep {
        let file = header.name.ordinal();
        let at = self
            .files
            .binary_search_by_key(&file, |name| name.ordinal())
            .expect("a file of the plan");
        FileStep {
            restore: self.restore,
            after: self.files[..at].last().map_or(self.loaded, |name| name.ordinal()),
            file,
            checksum: header.checksum,
            is_last: phase == Phase::Done && at + 1 == self.files.len(),
        }
    }
}

impl Progress {
    /// The first point that the restore can reach; `None` if it is not one of this archive.
    fn first_point(self, archive: u64) -> Option<u64> {
        Some(self.restore.wrapping_sub(archive)).filter(|file| (1..NUMBER_END).contains(file))
    }
}

impl<F: Files> Archive<F> {
    async fn point_in(&self, file: u64) -> Result<Point, ArchiveError> {
        let name = FileName::Log(file);
        self.header(name).await?.own_point().ok_or(ArchiveError::Damaged(name))
    }

    /// Whether the restore is one of the archive that has this point.
    pub async fn is_source_of(
        &self,
        progress: Progress,
        point: Point,
    ) -> Result<bool, ArchiveError> {
        let header = self.header(FileName::Log(point.file)).await?;
        Ok(progress.first_point(header.archive).is_some())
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
        let archive = self.header(last).await?.archive;
        let progress =
            progress.filter(|progress| progress.phase != Phase::Done).unwrap_or(Progress {
                restore: archive.wrapping_add(point.base.first_point),
                loaded: 0,
                touched: 0,
                checksum: 0,
                phase: Phase::Loading,
            });
        let first_point = progress.first_point(archive).ok_or(ArchiveError::OtherRestore)?;
        if point.file < first_point || last.ordinal() < progress.touched {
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
        Ok(Plan { restore: progress.restore, loaded: progress.loaded, files })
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

    /// Reads all files of the plan, and reports the size of each. A cluster that began with an
    /// incomplete plan would be stuck between two points.
    pub async fn verify(
        &self,
        plan: &Plan,
        mut on_file: impl FnMut(u64),
    ) -> Result<(), ArchiveError> {
        let mut previous: Option<Header> = None;
        let mut files = self.read_all(&plan.files);
        while let Some(file) = files.next().await.transpose()? {
            if let Some(previous @ Header { name: FileName::Log(_), .. }) = &previous {
                file.header.check_follows(previous)?;
            }
            previous = Some(file.header);
            on_file(file.bytes);
        }
        Ok(())
    }
}
