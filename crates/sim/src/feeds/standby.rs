//! A standby follows an archive whose primary dies after a random file. The promotion may race with
//! the standby, and both are killed anywhere.

use super::archives::{Stop, StoredFile, replay};
use super::backups::check_restored;
use super::{BACKUP, Port};
use crate::checkers::Violation;
use crate::world::World;
use flotilla_feed::archive::{Archive, ArchiveError, FileName, MemoryFiles, Plan, Point};
use flotilla_feed::{FileLoad, Phase, Progress};
use flotilla_types::Timestamp;
use std::rc::Rc;

/// Limits the length of a run.
const FILES_MAX: u64 = 24;

type Shared = Rc<Archive<MemoryFiles>>;

impl World {
    pub(super) fn promote_elsewhere(&mut self) -> Result<(), Violation> {
        let mut files = self.feeds.archive.take();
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
            Some(Err(Stop::Feed(_))) | None => {}
        }
    }
}

async fn load(port: &Rc<Port>, archive: &Shared, plan: &Plan, phase: Phase) -> Result<(), Stop> {
    for name in &plan.files {
        let stored = archive.read(*name).await?;
        let step = plan.step(&stored.header, phase);
        let blocks: Vec<_> = stored.blocks().collect();
        let mut file = FileLoad::begin(port.clone(), step, blocks.len() as u64).await?;
        for block in blocks {
            file.load(block?).await?;
        }
        file.finish().await?;
    }
    Ok(())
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
                Some(loaded) => archive.next_point(loaded).await?,
                None => Some(last_point(&archive).await?),
            };
            let Some(point) = next else {
                port.sleep(300).await;
                continue;
            };
            match archive.plan(progress, point).await {
                // The promotion is ahead.
                Err(ArchiveError::Passed) => {}
                plan => load(&port, &archive, &plan?, Phase::Loading).await?,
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
        let plan = archive.plan(Some(progress), point).await?;
        load(&port, &archive, &plan, Phase::Loading).await?;
        load(&port, &archive, &plan.rest(), Phase::Done).await?;
    };
    let (keys, end) = repeat(&port, command).await?;
    check_restored(&port, keys, &end).await
}
