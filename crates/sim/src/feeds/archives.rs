//! A continuous backup with bases and retention, which is killed anywhere. Each of its points is
//! read back from the files, and must be one moment of the history.

use super::Port;
use super::backups::check;
use super::truth::Keys;
use crate::scenario::Scenario;
use bytes::Bytes;
use flotilla_feed::archive::{Archive, ArchiveError, FileWriter, Header, MemoryFiles, Point};
use flotilla_feed::{Backup, End, FeedError, Sequel};
use flotilla_gateway::Gateway;
use flotilla_protocol::keyspace::shard_of;
use flotilla_protocol::watch::{ChangeKind, KeyChange};
use flotilla_types::{Feature, PlantedFault, Timestamp};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

pub(super) type StoredFile = (Header, Bytes);

/// Why an attempt ends early.
pub(super) enum Stop {
    Feed(FeedError),
    Violation(String),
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

struct Writer {
    port: Rc<Port>,
    archive: Archive<MemoryFiles>,
    /// All files in the order of their creation, including deleted ones.
    stored: Rc<RefCell<Vec<StoredFile>>>,
    interval: Duration,
}

/// The search for other planted bugs is faster without it.
pub(super) fn is_in(scenario: &Scenario) -> bool {
    use PlantedFault::{LoadsPastPoint, PointBeforeChanges};
    scenario.family.has_feeds()
        && Feature::Archives.is_allowed_at(scenario.formats.max)
        && matches!(scenario.plant, None | Some(LoadsPastPoint | PointBeforeChanges))
}

/// Ends with the first point after the faults.
pub(super) async fn follow(
    port: Rc<Port>,
    stored: Rc<RefCell<Vec<StoredFile>>>,
) -> Result<(), String> {
    let interval = Duration::from_millis(200 << port.below(4));
    let writer = Writer {
        port: Rc::clone(&port),
        archive: Archive(MemoryFiles::default()),
        stored,
        interval,
    };
    loop {
        port.reconnect().await;
        match port.interrupt(400 << port.below(7), writer.run()).await {
            Some(Ok(())) => return Ok(()),
            Some(Err(Stop::Feed(FeedError::Failed(_)))) | None => {}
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
    archive.verify(&plan, |_| ()).await?;
    let mut keys = Keys::new();
    let mut sequel = None;
    for name in plan.files {
        for block in archive.read(name).await?.blocks() {
            let block = block?;
            for range in block.discarded {
                keys.retain(|key, _| shard_of(key, block.ranges_total).0 != range);
            }
            for change in block.changes {
                if change.kind.removes() {
                    keys.remove(&change.key);
                } else {
                    keys.insert(
                        change.key.clone(),
                        KeyChange { kind: ChangeKind::Create, ..change },
                    );
                }
            }
            sequel = Some(block.sequel);
        }
    }
    match sequel {
        Some(Sequel::Point { end, .. }) => Ok((keys, end)),
        _ => Err(Stop::Violation(format!("file {} does not end at a point", point.file))),
    }
}

impl Writer {
    /// One life of the process. It knows only the files.
    async fn run(&self) -> Result<(), Stop> {
        let last = match self.archive.last_file().await? {
            Some(name) => Some(self.archive.read(name).await?),
            None => None,
        };
        let id = last.as_ref().map(|file| file.next_id()).transpose()?;
        let mut backup = self.open(id.as_deref()).await?;
        let mut log = FileWriter::log(last.map(|file| file.header), self.interval);
        let mut base = None;
        loop {
            let header = self.write_file(&mut backup, &mut log).await?;
            if let Some(point) = header.own_point() {
                self.expire(&header).await?;
                let (keys, end) = replay(&self.archive, point).await?;
                check(&keys, &end, backup.cursors(), &self.port.truth.borrow())
                    .map_err(Stop::Violation)?;
                if self.port.is_ending.get() {
                    return Ok(());
                }
                if base.is_none() && self.port.below(3) == 0 {
                    self.archive.delete_unfinished(&header).await?;
                    let writer = FileWriter::base(&header, self.port.below(u64::MAX));
                    base = Some((self.open(None).await?, writer));
                }
            }
            while let Some((source, writer)) = &mut base
                && self.port.below(8) > 0
            {
                let part = self.write_file(source, writer).await?;
                if part.own_point().is_some() {
                    base = None;
                    log.use_base(part.name);
                    let id = self.archive.read(header.name).await?.next_id()?;
                    backup = self.open(Some(&id)).await?;
                }
            }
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
    ) -> Result<Header, FeedError> {
        let bytes_max = (self.port.page_bytes as usize) << self.port.below(6);
        while !writer.is_due(bytes_max) {
            let block = backup.next_block().await?;
            writer.push(&block, &block.encode());
        }
        let (header, bytes) = writer.finish(&[]);
        // The upload takes time.
        self.port.sleep(20).await;
        self.archive.0.create(header.name, bytes.clone());
        self.stored.borrow_mut().push((header, bytes));
        Ok(header)
    }

    async fn expire(&self, stored: &Header) -> Result<(), ArchiveError> {
        let now = self.port.time();
        let oldest = Timestamp(now.0.saturating_sub(self.port.below(8_000)));
        if self.archive.delete_expired(stored, oldest..=now).await? == 0 {
            return Ok(());
        }
        self.archive.inspect(|_| ()).await?.problems.pop().map_or(Ok(()), Err)
    }
}
