//! A standby follows an archive whose primary dies after a random file. The promotion may race with
//! the standby, and both are killed anywhere. The cluster is then emptied, and restored again.

use super::archives::{Stop, StoredFile, replay};
use super::backups::check_restored;
use super::backups::intruder;
use super::{BACKUP, Port};
use crate::checkers::Violation;
use crate::world::World;
use bytes::Bytes;
use flotilla_feed::archive::Unpacker;
use flotilla_feed::archive::{Archive, ArchiveError, FileName, MemoryFiles, Plan, Point};
use flotilla_feed::{BlockReader, FeedError, FileStep};
use flotilla_feed::{FileLoad, Phase, Progress};
use flotilla_gateway::Gateway;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::terms::PackedTerms;
use flotilla_types::Change;
use flotilla_types::{Key, Mutation, Timestamp};
use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

/// Limits the length of a run.
const FILES_MAX: u64 = 24;
const DELETE_TIME_MAX: Duration = Duration::from_secs(10);

type Shared = Rc<Archive<MemoryFiles>>;

impl World {
    pub(super) fn promote_elsewhere(&mut self) -> Result<(), Violation> {
        let mut files = self.feeds.archive.stored.take();
        let is_start = |at: &usize| {
            let (header, _) = files[*at];
            let is_short = |Point { file, base, .. }| base.parts + file - base.after <= FILES_MAX;
            matches!(header.name, FileName::Log(_)) && header.own_point().is_some_and(is_short)
        };
        let starts = Vec::from_iter((0..files.len()).filter(is_start));
        let Some(&start) = self.rng.faults.pick(&starts) else { return Ok(()) };
        let mut later = files.split_off(start + 1);
        later.truncate(self.rng.faults.below(FILES_MAX) as usize);
        let store = MemoryFiles { plant: self.scenario.plant, ..MemoryFiles::default() };
        for (header, bytes) in files {
            store.create(header.name, bytes);
        }
        let archive = Rc::new(Archive(store));
        self.run_other_cluster(|world| {
            world.spawn(BACKUP, |port| upload(port, Rc::clone(&archive), later));
            world.spawn(BACKUP, |port| follow(port, Rc::clone(&archive)));
            world.spawn(BACKUP, |port| promote(port, archive));
        })
    }
}

async fn upload(port: Rc<Port>, archive: Shared, files: Vec<StoredFile>) -> Result<(), String> {
    for (header, bytes) in files {
        port.sleep(600).await;
        archive.0.create(header.name, bytes);
    }
    Ok(())
}

async fn last_point(archive: &Shared) -> Result<Point, ArchiveError> {
    Ok(archive.find_point(Timestamp(u64::MAX)).await?.expect("the archive begins with a point"))
}

/// Starts a command again until it succeeds. The loser of a race gets an error too.
async fn repeat<T>(port: &Port, command: impl AsyncFn() -> Result<T, Stop>) -> Result<T, String> {
    loop {
        port.reconnect().await;
        match port.interrupt(50 << port.below(10), command()).await {
            Some(Ok(result)) => return Ok(result),
            Some(Err(Stop::Violation(detail))) => return Err(detail),
            Some(Err(Stop::Feed(_) | Stop::Displaced)) | None => {}
        }
    }
}

async fn load(
    port: &Rc<Port>,
    archive: &Shared,
    plan: &mut Plan,
    phase: Phase,
) -> Result<(), Stop> {
    archive.prepare(plan, drop).await?;
    let send = async |_, step: Option<FileStep>, blocks: Vec<Bytes>| {
        let Some(step) = step else { return Ok(()) };
        let mut file = FileLoad::begin(port.clone(), step, blocks.len() as u64).await?;
        let mut reader = BlockReader::for_part();
        reader.push(&blocks.concat());
        while let Some((block, _)) = reader.next_block().expect("consecutive blocks") {
            file.load(block).await?;
        }
        Ok(file.finish().await?)
    };
    archive.load(plan, phase, &mut Unpacker::new(&archive.0), send).await
}

async fn follow(port: Rc<Port>, archive: Shared) -> Result<(), String> {
    let command = async || {
        let mut loaded = None;
        loop {
            let progress = Progress::read(port.clone()).await?;
            if progress.is_some_and(|progress| progress.phase != Phase::Loading) {
                return Ok(());
            }
            let next = match loaded {
                Some(loaded) => archive.next_point(loaded, |_| true).await?,
                None => Some(last_point(&archive).await?),
            };
            let Some(point) = next else {
                port.sleep(300).await;
                continue;
            };
            match archive.plan(progress, point).await {
                // The promotion is ahead.
                Err(ArchiveError::Passed) => {}
                plan => load(&port, &archive, &mut plan?, Phase::Loading).await?,
            }
            loaded = Some(point);
        }
    };
    repeat(&port, command).await
}

async fn promote(port: Rc<Port>, archive: Shared) -> Result<(), String> {
    port.sleep(8_000).await;
    let stored = last_point(&archive).await.map_err(|error| error.to_string())?;
    let command = async || loop {
        let Some(progress) = Progress::read(port.clone()).await? else {
            port.sleep(300).await;
            continue;
        };
        let point = match progress.phase {
            Phase::Loading => last_point(&archive).await?,
            Phase::Opening | Phase::Done => archive.final_point(progress).await?,
        };
        if point.file < stored.file {
            return Err(Stop::Violation(format!("promoted at {point:?}, before {stored:?}")));
        }
        if progress.phase == Phase::Done {
            return replay(&archive, point).await;
        }
        let mut plan = archive.plan(Some(progress), point).await?;
        load(&port, &archive, &mut plan, Phase::Loading).await?;
        load(&port, &archive, &mut plan.rest(), Phase::Done).await?;
    };
    let (keys, end) = repeat(&port, command).await?;
    check_restored(&port, keys.clone(), &end).await?;
    // The uploads and the standby must have ended.
    while Rc::strong_count(&archive) > 1 {
        port.sleep(300).await;
    }
    let names = keys.into_keys().filter(|key| !key.space().is_internal());
    delete_all(&port, names.chain([intruder()]).collect()).await;
    restore_again(&port, &archive).await
}

/// Waits for the end of the faults, so that no request arrives after the next restore.
async fn delete_all(port: &Port, mut keys: Vec<Key>) {
    while !port.is_ending.get() {
        port.sleep(300).await;
    }
    while !keys.is_empty() {
        port.reconnect().await;
        let delete = |key: Key| {
            let mutation = Mutation::new(key.clone(), Change::Delete);
            (port.send(Request::Write(mutation), PackedTerms::NONE, DELETE_TIME_MAX), key)
        };
        for (reply, key) in Vec::from_iter(keys.drain(..keys.len().min(64)).map(delete)) {
            if let Reply::Failed(_) = reply.await {
                keys.push(key);
            }
        }
    }
}

/// After each interruption, the operator chooses another point.
async fn restore_again(port: &Rc<Port>, archive: &Shared) -> Result<(), String> {
    let points = archive.inspect(drop).await.map_err(|error| error.to_string())?.points;
    let points = &points[points.len().saturating_sub(4)..];
    let has_begun = Cell::new(false);
    let command = async || loop {
        let progress = Progress::read(port.clone()).await?;
        let point = match progress {
            Some(progress) if has_begun.get() && progress.phase != Phase::Loading => {
                let point = archive.final_point(progress).await?;
                if progress.phase == Phase::Done {
                    return replay(archive, point).await;
                }
                point
            }
            _ => points[port.below(points.len() as u64) as usize],
        };
        let mut plan = match archive.plan(progress, point).await {
            Err(ArchiveError::Passed) => continue,
            plan => plan?,
        };
        match load(port, archive, &mut plan, Phase::Loading).await {
            Err(Stop::Feed(error @ FeedError::AlreadyRestored)) => {
                return Err(Stop::Violation(format!("an empty cluster says: {error}")));
            }
            result => result?,
        }
        has_begun.set(true);
        load(port, archive, &mut plan.rest(), Phase::Done).await?;
    };
    let (keys, end) = repeat(port, command).await?;
    check_restored(port, keys, &end).await
}
