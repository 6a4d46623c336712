//! A continuous backup with bases and retention, which is killed anywhere. It may have two writers,
//! and lose files. Each of its points is read back from the files, and must be one moment of the
//! history.

use super::Port;
use super::backups::check;
use super::truth::Keys;
use crate::scenario::Scenario;
use bytes::Bytes;
use flotilla_feed::archive::{Archive, ArchiveError, FileWriter, Header, MemoryFiles, Point};
use flotilla_feed::archive::{FileName, NeededFiles, Unpacker};
use flotilla_feed::{Backup, End, FeedError, Sequel};
use flotilla_feed::{Block, ShardCursor};
use flotilla_gateway::Gateway;
use flotilla_protocol::keyspace::shard_of;
use flotilla_protocol::watch::{ChangeKind, KeyChange};
use flotilla_types::{PlantedFault, Timestamp};
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

pub(super) type StoredFile = (Header, Bytes);

/// Why an attempt ends early.
pub(super) enum Stop {
    Feed(FeedError),
    Violation(String),
    /// Another writer has created the next file.
    Displaced,
}

impl From<FeedError> for Stop {
    fn from(error: FeedError) -> Stop {
        Stop::Feed(error)
    }
}

impl From<ArchiveError> for Stop {
    fn from(error: ArchiveError) -> Stop {
        Stop::Violation(error.to_string())
    }
}

/// What the writers share.
#[derive(Default)]
pub(super) struct Bucket {
    archive: Archive<MemoryFiles>,
    /// All files in the order of their creation, including deleted ones.
    pub(super) stored: RefCell<Vec<StoredFile>>,
    /// Those that a fault has deleted or cut.
    lost: RefCell<BTreeSet<FileName>>,
}

struct Writer {
    port: Rc<Port>,
    bucket: Rc<Bucket>,
    interval: Duration,
}

/// The search for other planted bugs is faster without it.
pub(super) fn is_in(scenario: &Scenario) -> bool {
    use PlantedFault::{LoadsPastPoint, PointBeforeChanges};
    scenario.family.has_feeds()
        && matches!(scenario.plant, None | Some(LoadsPastPoint | PointBeforeChanges))
}

/// Ends with the first point after the faults.
pub(super) async fn follow(
    port: Rc<Port>,
    bucket: Rc<Bucket>,
    is_second: bool,
) -> Result<(), String> {
    let interval = Duration::from_millis(200 << port.below(4));
    let writer = Writer { port: Rc::clone(&port), bucket, interval };
    loop {
        if is_second {
            port.sleep(4_000).await;
            if port.is_ending.get() {
                return Ok(());
            }
        }
        port.reconnect().await;
        // A kill is a fault too. Each one loses the unfinished base that a lost file calls for.
        let result = if port.is_ending.get() {
            Some(writer.run().await)
        } else {
            port.interrupt(400 << port.below(7), writer.run()).await
        };
        match result {
            Some(Ok(())) => return Ok(()),
            Some(Err(Stop::Feed(FeedError::Failed(_)) | Stop::Displaced)) | None => {}
            Some(Err(Stop::Feed(error))) => return Err(error.to_string()),
            Some(Err(Stop::Violation(detail))) => return Err(detail),
        }
    }
}

/// The keys that a restore of the point loads.
pub(super) async fn replay(
    archive: &Archive<MemoryFiles>,
    point: Point,
) -> Result<(Keys, End), Stop> {
    let plan = archive.plan(None, point).await?;
    let mut unpacker = Unpacker::new(&archive.0);
    let mut keys = Keys::new();
    let mut sequel = None;
    let mut apply = |block: Block| {
        for range in block.discarded {
            keys.retain(|key, _| shard_of(key, block.ranges_total).0 != range);
        }
        for change in block.changes {
            if change.kind.removes() {
                keys.remove(&change.key);
            } else {
                keys.insert(change.key.clone(), KeyChange { kind: ChangeKind::Create, ..change });
            }
        }
        sequel = Some(block.sequel);
    };
    archive
        .verify(&plan, async |file| archive.unpack(&mut unpacker, &file, &mut apply).await)
        .await?;
    match sequel {
        Some(Sequel::Point { end, .. }) => Ok((keys, end)),
        _ => Err(Stop::Violation(format!("file {} does not end at a point", point.file))),
    }
}

impl Writer {
    /// One life of the process. It knows only the files.
    async fn run(&self) -> Result<(), Stop> {
        let last = match self.bucket.archive.last_file().await? {
            Some(name) => Some(self.bucket.archive.read(name).await?),
            None => None,
        };
        let id = last.as_ref().map(|file| file.next_id()).transpose()?;
        let mut backup = self.open(id.as_deref()).await?;
        let mut log = FileWriter::log(last.map(|file| file.header), self.interval);
        let mut base = None;
        let mut last_base = None;
        let needed = NeededFiles::default();
        loop {
            // Archives of earlier releases have unpacked files.
            if self.port.below(4) > 0 {
                log.pack(&self.bucket.archive.0);
            }
            let (header, id) = self.write_file(&mut backup, &mut log).await?;
            if let Some(point) = header.own_point() {
                let is_intact = self.check_point(point, &needed, backup.cursors()).await?;
                if is_intact && self.port.is_ending.get() {
                    return Ok(());
                }
                if self.port.below(6) == 0 && !self.port.is_ending.get() {
                    self.port.sleep(3_000).await;
                }
                if let Some(previous) = last_base.replace(point.base) {
                    self.bucket.archive.delete_unfinished(previous, &header).await?;
                }
                self.expire(&header).await?;
                if base.is_none() && (!is_intact || self.port.below(3) == 0) {
                    log.end_chain();
                    let writer = FileWriter::base(&header, self.port.below(u64::MAX));
                    base = Some((self.open(None).await?, writer));
                }
            }
            while let Some((source, writer)) = &mut base
                && self.port.below(8) > 0
            {
                let (part, _) = self.write_file(source, writer).await?;
                if part.own_point().is_some() {
                    base = None;
                    log.use_base(part.name);

                    backup = self.open(Some(&id)).await?;
                }
            }
        }
    }

    /// The writer must notice exactly the lost files. Returns whether the point has all of its own.
    async fn check_point(
        &self,
        point: Point,
        needed: &NeededFiles,
        cursors: &[ShardCursor],
    ) -> Result<bool, Stop> {
        let earlier =
            Vec::from_iter(point.files().filter(|name| *name != FileName::Log(point.file)));
        if !earlier.is_empty() && !self.port.is_ending.get() && self.port.below(12) == 0 {
            self.lose(earlier[self.port.below(earlier.len() as u64) as usize]);
        }
        let checked = needed.check(&self.bucket.archive, point, usize::MAX).await;
        if earlier.iter().any(|name| self.bucket.lost.borrow().contains(name)) {
            return match checked {
                Ok(()) => Err(Stop::Violation(format!("{point:?} is reported without its files"))),
                Err(_) => Ok(false),
            };
        }
        checked?;
        let (keys, end) = replay(&self.bucket.archive, point).await?;
        check(&keys, &end, cursors, &self.port.truth.borrow()).map_err(Stop::Violation)?;
        Ok(true)
    }

    fn lose(&self, name: FileName) {
        self.bucket.lost.borrow_mut().insert(name);
        let bytes = self.bucket.archive.0.files.borrow_mut().remove(&name.to_string());
        if let Some(bytes) = bytes.filter(|_| self.port.below(2) == 0) {
            self.bucket.archive.0.create(name, bytes.slice(..bytes.len() / 2));
        }
    }

    async fn open(&self, id: Option<&[u8]>) -> Result<Backup, FeedError> {
        let random = self.port.below(u64::MAX);
        Backup::open_continuous(self.port.clone(), random, self.interval, id).await
    }

    async fn write_file(
        &self,
        backup: &mut Backup,
        writer: &mut FileWriter,
    ) -> Result<(Header, Vec<u8>), Stop> {
        let bytes_max = (self.port.page_bytes as usize) << self.port.below(6);
        while !writer.is_due(bytes_max) {
            writer.push(backup.next_block().await?);
        }
        let (header, bytes) = writer.finish(&[]);
        // The upload takes time.
        self.port.sleep(20).await;
        if self.bucket.stored.borrow().iter().any(|(other, _)| other.name == header.name) {
            return Err(Stop::Displaced);
        }
        self.bucket.archive.0.create(header.name, bytes.clone());
        self.bucket.stored.borrow_mut().push((header, bytes));
        Ok((header, self.bucket.archive.read(header.name).await?.next_id()?))
    }

    async fn expire(&self, stored: &Header) -> Result<(), ArchiveError> {
        let now = self.port.time();
        let oldest = Timestamp(now.0.saturating_sub(self.port.below(8_000)));
        let problems = match self.bucket.archive.delete_expired(stored, oldest..=now).await {
            Ok(0) => return Ok(()),
            Ok(_) => self.bucket.archive.inspect(drop).await?.problems,
            Err(problem) => vec![problem],
        };
        let lost = self.bucket.lost.borrow();
        let is_explained = |problem: &ArchiveError| match *problem {
            // Retention spares a file without a header, so a hole follows it.
            ArchiveError::Missing(FileName::Log(file))
                if lost.contains(&FileName::Log(file - 1)) =>
            {
                true
            }
            ArchiveError::Missing(name)
            | ArchiveError::Damaged(name)
            | ArchiveError::UnknownFormat(name) => lost.contains(&name),
            _ => false,
        };
        problems.into_iter().find(|problem| !is_explained(problem)).map_or(Ok(()), Err)
    }
}
