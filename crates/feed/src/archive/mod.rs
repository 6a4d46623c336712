//! The files of a continuous backup (decision 80; docs/internals/formats.md, "Archives").
//!
//! The *log* is one backup that never ends, cut into numbered files. Each prefix of it that ends at
//! a restore point is a complete backup. A *base* is another backup that replaces the start of the
//! log. Files never change, and there is no manifest: each header names the last point and its
//! base.

mod deferred;
mod difference;
mod file;
mod inspection;
mod key_counts;
mod loading;
mod memory;
mod name;
mod needed;
mod overview;
mod packing;
mod plan;
mod retention;
mod shelf;
#[cfg(test)]
mod tests;
mod writer;

pub use file::{ArchiveFile, Base, Header, Point};
pub use inspection::Inspection;
pub use key_counts::KeysByDatabase;
pub use loading::Outdated;
pub use memory::MemoryFiles;
pub use name::{BASE_DIRECTORY, FileName, LOG_DIRECTORY};
pub use needed::NeededFiles;
pub use packing::Unpacker;
pub use plan::Plan;
pub use shelf::Scratch;
pub use writer::FileWriter;

use bytes::Bytes;
use flotilla_types::{PlantedFault, Timestamp, planted_bug};
use futures_util::{Stream, StreamExt, stream};

/// Hides the latency of a remote store. Each of these files is in memory.
const READS_MAX: usize = 4;
const SMALL_READS_MAX: usize = 32;
const SMALL_FILE_BYTES: u64 = 128 << 10;
/// A standby that is far behind reports a point after this many files.
const REACH_FILES: u64 = 512;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ArchiveError {
    #[error("{0} is missing")]
    Missing(FileName),
    #[error("{0} is damaged")]
    Damaged(FileName),
    #[error("{0} is damaged, or was written by a newer release")]
    UnknownFormat(FileName),
    /// The store works, but not for this file. The text names it.
    #[error("{0}")]
    Unreadable(String),
    #[error(
        "{} does not continue {}: one is from another writer",
        FileName::Log(*.0),
        FileName::Log(.0 - 1)
    )]
    Forked(u64),
    #[error("the cluster is restoring another backup: complete that one, or use a new cluster")]
    OtherRestore,
    #[error(
        "the cluster is already past this point: complete the restore at a later one, and run \
         FLUSHALL before the next; or use a new cluster"
    )]
    Passed,
    #[error("the archive has lost files that the cluster has loaded: use a new cluster")]
    Rewritten,
    /// The store has failed. Another attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
}

pub struct ListedFile {
    pub path: String,
    pub bytes: u64,
    /// By the clock of the store.
    pub stored_at: Timestamp,
    /// Its storage class locks it, unless the store has a restored copy.
    pub is_cold: bool,
}

/// The store of an archive. It fails with [`ArchiveError::Unavailable`], and a read also with
/// [`ArchiveError::Unreadable`].
#[expect(async_fn_in_trait, reason = "all callers run on one thread")]
pub trait Files {
    /// The files in a directory whose names come after `start`, in any order.
    async fn list(&self, directory: &str, start: &str) -> Result<Vec<ListedFile>, ArchiveError>;
    /// A file or its start; `None` if it does not exist.
    async fn read(&self, path: &str, bytes_max: Option<u64>)
    -> Result<Option<Bytes>, ArchiveError>;
    async fn delete(&self, path: &str) -> Result<(), ArchiveError>;

    fn scratch(&self) -> Box<dyn Scratch>;

    fn has_fault(&self, _: PlantedFault) -> bool {
        false
    }
}

/// Reads an archive. Each method fails if the store does, or if a file that it needs is missing or
/// damaged.
#[derive(Default)]
pub struct Archive<F>(pub F);

impl<F: Files> Archive<F> {
    /// The files whose names begin with at least this number: in order, and without foreign files.
    pub async fn list(
        &self,
        directory: &str,
        first: u64,
    ) -> Result<Vec<(FileName, ListedFile)>, ArchiveError> {
        let start = if first > 1 { format!("{first:012}") } else { String::new() };
        Ok(with_names(self.0.list(directory, &start).await?))
    }

    async fn names(&self, directory: &str) -> Result<Vec<FileName>, ArchiveError> {
        Ok(self.list(directory, 0).await?.into_iter().map(|(name, _)| name).collect())
    }

    fn headers(
        &self,
        names: &[FileName],
    ) -> impl Stream<Item = Result<Header, ArchiveError>> + Unpin {
        stream::iter(names).map(|name| self.header(*name)).buffered(SMALL_READS_MAX)
    }

    pub async fn header(&self, name: FileName) -> Result<Header, ArchiveError> {
        let start = self.0.read(&name.to_string(), Some(file::HEADER_BYTES_MAX)).await?;
        Header::decode(name, &mut start.ok_or(ArchiveError::Missing(name))?)
    }

    pub async fn read(&self, name: FileName) -> Result<ArchiveFile, ArchiveError> {
        let bytes = self.0.read(&name.to_string(), None).await?;
        ArchiveFile::decode(name, bytes.ok_or(ArchiveError::Missing(name))?)
    }

    /// Reads many small files ahead, or a few large ones.
    pub fn read_all(
        &self,
        names: &[FileName],
    ) -> impl Stream<Item = Result<ArchiveFile, ArchiveError>> + Unpin {
        let starts = stream::iter(names).map(move |name| async move {
            (*name, self.0.read(&name.to_string(), Some(SMALL_FILE_BYTES)).await)
        });
        let files = starts.buffered(SMALL_READS_MAX).map(move |(name, start)| async move {
            // A request that has waited behind large files may have timed out.
            match start {
                Ok(Some(all)) if (all.len() as u64) < SMALL_FILE_BYTES => {
                    ArchiveFile::decode(name, all)
                }
                _ => self.read(name).await,
            }
        });
        files.buffered(READS_MAX)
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
            && let Some((at, last)) = self.first_intact(rest, (0..rest.len()).rev()).await?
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
        names: &[FileName],
        time: Timestamp,
    ) -> Result<Option<Header>, ArchiveError> {
        let mut found = None;
        let mut ranges = vec![names];
        while let Some(names) = ranges.pop() {
            let Some(last) = names.len().checked_sub(1) else { continue };
            let middle = names.len() / 2;
            // A long run of files can be unreadable, so the steps grow.
            let steps = (0..8).chain((3..32).map(|power| 1 << power)).map(|step| middle + step);

            let tries = steps.take_while(|at| *at < last).chain([last]);
            ranges.push(&names[..middle]);
            match self.first_intact(names, tries).await? {
                Some((at, header)) if header.is_after(time) => {
                    ranges.extend(names.get(middle + 1..at))
                }
                Some((at, header)) => {
                    found = Some(header);
                    ranges = vec![&names[at + 1..]];
                }
                None => {}
            }
        }
        Ok(found)
    }

    async fn first_intact(
        &self,
        names: &[FileName],
        tries: impl Iterator<Item = usize>,
    ) -> Result<Option<(usize, Header)>, ArchiveError> {
        for at in tries {
            match self.header(names[at]).await {
                Ok(header) => return Ok(Some((at, header))),
                Err(error @ ArchiveError::Unavailable(_)) => return Err(error),
                Err(_) => {}
            }
        }
        Ok(None)
    }

    /// A point after this one to which all files are stored, if one is due. The further behind the
    /// caller is, the more points it skips. Unlike a search, this lists no directory.
    pub async fn next_point(
        &self,
        after: Point,
        is_due: impl Fn(Point) -> bool,
    ) -> Result<Option<Point>, ArchiveError> {
        let mut found = None;
        let mut files = 0;
        while found.is_none() || files < REACH_FILES {
            let count = (2 * files).clamp(1, SMALL_READS_MAX as u64);
            let names =
                Vec::from_iter((1..=count).map(|at| FileName::Log(after.file + files + at)));
            let mut headers = self.headers(&names);
            while let Some(header) = headers.next().await {
                let header = match header {
                    Err(error) if found.is_some() || matches!(error, ArchiveError::Missing(_)) => {
                        return Ok(found);
                    }
                    result => result?,
                };
                planted_bug!(
                    self.0,
                    LoadsPastPoint,
                    return Ok(Some(Point { file: header.name.number(), ..after }))
                );
                match header.own_point() {
                    Some(point) if !is_due(point) => return Ok(found),
                    point => found = point.or(found),
                }
            }
            files += count;
        }
        Ok(found)
    }
}

fn with_names(files: Vec<ListedFile>) -> Vec<(FileName, ListedFile)> {
    let mut named = Vec::from_iter(
        files.into_iter().filter_map(|file| Some((FileName::parse(&file.path)?, file))),
    );
    named.sort_unstable_by_key(|(name, _)| *name);
    named
}
