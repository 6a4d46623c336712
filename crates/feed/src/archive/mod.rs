//! The files of a continuous backup (decision 80; docs/internals/formats.md, "Archives").
//!
//! The *log* is one backup that never ends, cut into numbered files. Each prefix of it that ends at
//! a restore point is a complete backup. A *base* is another backup that replaces the start of the
//! log. Files never change, and there is no manifest: each header names the last point and its
//! base.

mod file;
mod inspection;
mod memory;
mod name;
mod plan;
mod retention;
#[cfg(test)]
mod tests;
mod writer;

pub use file::{ArchiveFile, Base, Header, Point};
pub use inspection::Inspection;
pub use memory::MemoryFiles;
pub use name::{BASE_DIRECTORY, FileName, LOG_DIRECTORY};
pub use plan::Plan;
pub use writer::FileWriter;

use bytes::Bytes;
use flotilla_types::{PlantedFault, Timestamp, planted_bug};
use futures_util::{Stream, StreamExt, stream};

/// Hides the latency of a remote store. Each of these files is in memory.
const READS_MAX: usize = 4;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    #[error("{0} is missing")]
    Missing(FileName),
    #[error("{0} is damaged")]
    Damaged(FileName),
    #[error("{0} is damaged, or was written by a newer release")]
    UnknownFormat(FileName),
    #[error(
        "{} does not continue {}: one is from another writer",
        FileName::Log(*.0),
        FileName::Log(.0 - 1)
    )]
    Forked(u64),
    #[error("the cluster is restoring another backup: complete that one, or use a new cluster")]
    OtherRestore,
    #[error("the cluster is already past this point: choose a later one, or use a new cluster")]
    Passed,
    #[error("the archive has lost files that the cluster has loaded: use a new cluster")]
    Rewritten,
    /// The store has failed. Another attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
}

/// The store of an archive. Its only error is [`ArchiveError::Unavailable`].
#[expect(async_fn_in_trait, reason = "all callers run on one thread")]
pub trait Files {
    /// The paths of the files in a directory, in any order.
    async fn list(&self, directory: &str) -> Result<Vec<String>, ArchiveError>;
    /// A file or its start; `None` if it does not exist.
    async fn read(&self, path: &str, bytes_max: Option<u64>)
    -> Result<Option<Bytes>, ArchiveError>;
    async fn delete(&self, path: &str) -> Result<(), ArchiveError>;

    fn has_fault(&self, _: PlantedFault) -> bool {
        false
    }
}

/// Reads an archive. Each method fails if the store does, or if a file that it needs is missing or
/// damaged.
pub struct Archive<F>(pub F);

impl<F: Files> Archive<F> {
    /// In order, and without foreign files.
    async fn names(&self, directory: &str) -> Result<Vec<FileName>, ArchiveError> {
        let paths = self.0.list(directory).await?;
        let mut names: Vec<_> = paths.iter().filter_map(|path| FileName::parse(path)).collect();
        names.sort_unstable();
        Ok(names)
    }

    pub async fn header(&self, name: FileName) -> Result<Header, ArchiveError> {
        let start = self.0.read(&name.to_string(), Some(file::HEADER_BYTES_MAX)).await?;
        Header::decode(name, &mut start.ok_or(ArchiveError::Missing(name))?)
    }

    pub async fn read(&self, name: FileName) -> Result<ArchiveFile, ArchiveError> {
        let bytes = self.0.read(&name.to_string(), None).await?;
        ArchiveFile::decode(name, bytes.ok_or(ArchiveError::Missing(name))?)
    }

    /// Reads a few files ahead.
    pub fn read_all(
        &self,
        names: &[FileName],
    ) -> impl Stream<Item = Result<ArchiveFile, ArchiveError>> + Unpin {
        stream::iter(names).map(|name| self.read(*name)).buffered(READS_MAX)
    }

    pub async fn last_file(&self) -> Result<Option<FileName>, ArchiveError> {
        Ok(self.names(LOG_DIRECTORY).await?.pop())
    }

    /// The last point at or before `time`. After a clock has jumped back, several runs of points
    /// can cover that time. The newest run wins, unless another one has exactly that time.
    pub async fn find_point(&self, time: Timestamp) -> Result<Option<Point>, ArchiveError> {
        let names = self.names(LOG_DIRECTORY).await?;
        let mut rest = &names[..];
        let is_exact = |header: &Header| header.point.is_some_and(|point| point.time == time);
        let is_final = |header: &Header| is_exact(header) || time == Timestamp(u64::MAX);
        let mut found = None;
        while !found.as_ref().is_some_and(is_final)
            && let Some((at, last)) = self.last_intact(rest).await?
        {
            let start = rest[..at].partition_point(|name| name.number() < last.ordered_since);
            let in_run = if last.is_after(time) {
                self.bisect(&rest[start..at], time).await?
            } else {
                Some(last)
            };
            found = in_run.filter(is_exact).or(found).or(in_run);
            rest = &rest[..start];
        }
        // If the next file cannot be read, it may have had the point that was asked for.
        let point = found.and_then(|header| header.point);
        let next = found.map(|header| header.name.next()).or(names.first().copied());
        if let Some(next) = next
            && Some(&next) <= names.last()
            && point.is_none_or(|point| point.time != time)
        {
            self.header(next).await?;
        }
        Ok(point)
    }

    /// The last intact header that is not after `time`, among files whose times rise.
    async fn bisect(
        &self,
        mut names: &[FileName],
        time: Timestamp,
    ) -> Result<Option<Header>, ArchiveError> {
        let mut found = None;
        while !names.is_empty() {
            let (earlier, later) = names.split_at(names.len().div_ceil(2));
            names = later;
            match self.last_intact(earlier).await? {
                Some((at, header)) if header.is_after(time) => names = &earlier[..at],
                Some((_, header)) => found = Some(header),
                None => {}
            }
        }
        Ok(found)
    }

    async fn last_intact(
        &self,
        names: &[FileName],
    ) -> Result<Option<(usize, Header)>, ArchiveError> {
        for (at, name) in names.iter().enumerate().rev() {
            match self.header(*name).await {
                Ok(header) => return Ok(Some((at, header))),
                Err(error @ ArchiveError::Unavailable(_)) => return Err(error),
                Err(_) => {}
            }
        }
        Ok(None)
    }

    /// The point after this one, if it is stored yet. Unlike a search, this lists no directory.
    pub async fn next_point(&self, after: Point) -> Result<Option<Point>, ArchiveError> {
        let mut last = self.header(FileName::Log(after.file)).await?;
        loop {
            let header = match self.header(last.name.next()).await {
                Err(ArchiveError::Missing(_)) => return Ok(None),
                result => result?,
            };
            header.check_follows(&last)?;
            planted_bug!(
                self.0,
                LoadsPastPoint,
                return Ok(Some(Point { file: header.name.number(), ..after }))
            );
            if let Some(point) = header.own_point() {
                return Ok(Some(point));
            }
            last = header;
        }
    }
}
