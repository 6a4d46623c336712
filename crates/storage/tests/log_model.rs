//! A model of the Raft log, and random batches for it.

#![allow(unreachable_pub, reason = "used by the other test files")]

use bytes::Bytes;
use flotilla_storage::disk::SimulatedDisk;
use flotilla_storage::log::{
    BegunSync, InstallPhase, InstallRecord, LogBatch, LogEnd, LogError, LogOptions, LogRecord,
    RaftLog, Recovered, RecoveredReplica,
};
use flotilla_types::{
    Entry, EntryKind, GroupId, HardState, LogIndex, ReplicaId, ReplicaKey, Rng, Term,
};

pub type Log = RaftLog<SimulatedDisk>;

pub fn options() -> LogOptions {
    LogOptions {
        segment_bytes: 8192,
        segment_count_max: 3,
        spare_count_max: 2,
        ..LogOptions::default()
    }
}

pub fn open(disk: &SimulatedDisk) -> (Log, Recovered) {
    RaftLog::open(disk.clone(), options()).expect("the disk works")
}

pub fn key(n: u64) -> ReplicaKey {
    ReplicaKey { group: GroupId(n as u32), replica: ReplicaId(n + 100) }
}

pub fn entry(index: u64, term: u64, size: usize) -> Entry {
    Entry {
        index: LogIndex(index),
        term: Term(term),
        kind: EntryKind::Normal,
        data: Bytes::from(vec![(index + term) as u8; size]),
    }
}

/// A new replica with an empty log.
pub fn created(n: u64) -> LogRecord {
    LogRecord::Created { replica: key(n), start: (LogIndex(0), Term(0)), state: Bytes::new() }
}

pub fn entries(n: u64, entries: Vec<Entry>) -> LogRecord {
    LogRecord::Entries { replica: key(n), entries }
}

/// Purges entries of term 1.
pub fn purge(n: u64, through: u64) -> LogRecord {
    LogRecord::Purge { replica: key(n), through: LogIndex(through), term: Term(1) }
}

pub fn append(log: &mut Log, records: Vec<LogRecord>) {
    log.append(&LogBatch { records }).expect("there is space");
}

/// Applies a record to the model.
pub fn apply(model: &mut Recovered, record: &LogRecord) {
    if record.replica().is_some_and(|key| model.tombstones.contains(&key)) {
        return;
    }
    match record {
        LogRecord::Identity(identity) => model.identity = Some(identity.clone()),
        LogRecord::HiddenReplicas(possible) => model.may_hide_replicas = *possible,
        LogRecord::Unsure(is_unsure) => model.is_unsure = *is_unsure,
        LogRecord::Entries { replica, entries } => {
            let r = model.replicas.get_mut(replica).expect("the replica exists");
            r.entries.retain(|e| e.index < entries[0].index);
            r.entries.extend_from_slice(entries);
        }
        LogRecord::HardState { replica, hard_state } => {
            model.replicas.get_mut(replica).expect("the replica exists").hard_state = *hard_state
        }
        LogRecord::Purge { replica, through, term } => {
            let r = model.replicas.get_mut(replica).expect("the replica exists");
            if *through > r.start.0 {
                r.start = (*through, *term);
                r.first_state.clear();
                r.entries.retain(|e| e.index > *through);
            }
        }
        LogRecord::Installing { replica, snapshot } => {
            model.replicas.get_mut(replica).expect("the replica exists").install =
                Some((InstallPhase::Installing, *snapshot));
        }
        LogRecord::Installed { replica, snapshot } => {
            let r = model.replicas.get_mut(replica).expect("the replica exists");
            r.install = Some((InstallPhase::Installed, *snapshot));
            r.start = (snapshot.index, snapshot.term);
            r.first_state.clear();
            r.entries.clear();
        }
        LogRecord::Created { replica, start, state } => {
            let created = RecoveredReplica {
                start: *start,
                first_state: state.clone(),
                ..RecoveredReplica::default()
            };
            model.replicas.insert(*replica, created);
        }
        LogRecord::Tombstone { replica } => {
            model.replicas.remove(replica);
            model.tombstones.insert(*replica);
        }
    }
}

/// A random batch that is valid after `model`.
pub fn random_batch(rng: &mut Rng, model: &Recovered, next_replica: &mut u64) -> LogBatch {
    let mut after = model.clone();
    let mut records = Vec::new();
    for _ in 0..rng.between(1, 4) {
        let keys: Vec<ReplicaKey> = after.replicas.keys().copied().collect();
        let record = match (rng.below(20), rng.pick(&keys).copied()) {
            (0, _) => LogRecord::Identity(Bytes::from(vec![rng.below(256) as u8; 20])),
            (1, _) | (_, None) => {
                *next_replica += 1;
                let start = rng.below(3);
                let state = Bytes::from(vec![1; rng.below(200) as usize]);
                LogRecord::Created {
                    replica: key(*next_replica),
                    start: (LogIndex(start), Term(start)),
                    state,
                }
            }
            (2, Some(replica)) if keys.len() > 3 => LogRecord::Tombstone { replica },
            (3, Some(replica)) => {
                let snapshot = install(rng, &after.replicas[&replica]);
                LogRecord::Installing { replica, snapshot }
            }
            (4, Some(replica)) => {
                let snapshot = install(rng, &after.replicas[&replica]);
                LogRecord::Installed { replica, snapshot }
            }
            (5 | 6, Some(replica)) => {
                let vote = rng.chance(1, 2).then(|| ReplicaId(rng.below(9)));
                let hard_state =
                    HardState { term: Term(rng.below(50)), vote, commit: LogIndex(rng.below(50)) };
                LogRecord::HardState { replica, hard_state }
            }
            (7..=10, Some(replica)) => {
                let r = &after.replicas[&replica];
                let Some(entry) = rng.pick(&r.entries) else { continue };
                LogRecord::Purge { replica, through: entry.index, term: entry.term }
            }
            (_, Some(replica)) => {
                let r = &after.replicas[&replica];
                let last = r.start.0.0 + r.entries.len() as u64;
                let first = if rng.chance(1, 4) {
                    rng.between(r.start.0.0 + 1, last + 1)
                } else {
                    last + 1
                };
                let term = rng.between(1, 99);
                let entries = (first..first + rng.between(1, 6))
                    .map(|i| entry(i, term, rng.below(300) as usize))
                    .collect();
                LogRecord::Entries { replica, entries }
            }
        };
        apply(&mut after, &record);
        records.push(record);
    }
    LogBatch { records }
}

fn install(rng: &mut Rng, replica: &RecoveredReplica) -> InstallRecord {
    let last = replica.start.0.0 + replica.entries.len() as u64;
    InstallRecord {
        index: LogIndex(last + rng.below(5)),
        term: Term(rng.below(9)),
        generation: rng.below(9) as u32,
    }
}

/// A log, and the states that recovery may return.
pub struct Run {
    pub rng: Rng,
    pub disk: SimulatedDisk,
    /// The state after the last crash, then after each batch.
    states: Vec<Recovered>,
    /// The position of the last synced state in `states`.
    synced: usize,
    next_replica: u64,
    /// Whether syncs overlap.
    pub overlaps: bool,
    running: Vec<BegunSync<SimulatedDisk>>,
    /// The end of each batch that is not synced, and the position of its state.
    unsynced: Vec<(LogEnd, usize)>,
    pub most_running: usize,
}

impl Run {
    pub fn new(seed: u64) -> Run {
        let states = vec![Recovered::default()];
        Run {
            rng: Rng::new(seed),
            disk: SimulatedDisk::new(),
            states,
            synced: 0,
            next_replica: 0,
            overlaps: false,
            running: Vec::new(),
            unsynced: Vec::new(),
            most_running: 0,
        }
    }

    pub fn latest(&self) -> &Recovered {
        self.states.last().expect("`states` is never empty")
    }

    /// Appends a random batch, or calls `sync` or `seal`.
    pub fn step(&mut self, log: &mut Log) -> Result<(), LogError> {
        match self.rng.below(10) {
            0..=6 => {
                let latest = self.latest().clone();
                let batch = random_batch(&mut self.rng, &latest, &mut self.next_replica);
                let mut after = latest;
                batch.records.iter().for_each(|record| apply(&mut after, record));
                if !log.continues_segment(&batch) {
                    self.end_syncs(log, usize::MAX)?;
                }
                // Added first, because recovery may find a batch even if its write failed.
                self.states.push(after);
                log.append(&batch)?;
                self.unsynced.push((log.appended_end(), self.states.len() - 1));
                Ok(())
            }
            7 | 8 => {
                if self.overlaps
                    && log.needs_sync()
                    && let Some(sync) = log.begin_sync()?
                {
                    self.running.push(sync);
                    self.most_running = self.most_running.max(self.running.len());
                    return Ok(());
                }
                self.end_syncs(log, usize::MAX)?;
                log.sync()?;
                self.synced = self.states.len() - 1;
                Ok(())
            }
            _ if log.is_syncing() => self.end_syncs(log, 1),
            _ => log.seal(),
        }
    }

    /// In random order.
    fn end_syncs(&mut self, log: &mut Log, count: usize) -> Result<(), LogError> {
        for _ in 0..count.min(self.running.len()) {
            let sync = self.running.swap_remove(self.rng.below(self.running.len() as u64) as usize);
            log.end_sync(sync.run(&self.disk))?;
            for (_, state) in self.unsynced.extract_if(.., |(end, _)| *end <= log.synced_end()) {
                self.synced = self.synced.max(state);
            }
        }
        Ok(())
    }

    pub fn check_recovered(&mut self, recovered: &Recovered) {
        assert_eq!(recovered.damage, [], "damage without a fault");
        let survivor = self.states.iter().rposition(|state| state == recovered);
        let survivor = survivor.unwrap_or_else(|| {
            panic!("unknown state\n{recovered:#?}\nlatest\n{:#?}", self.states.last())
        });
        assert!(
            survivor >= self.synced,
            "state {} was synced, but recovery returned state {survivor}",
            self.synced
        );
        self.states = vec![recovered.clone()];
        self.synced = 0;
        self.running.clear();
        self.unsynced.clear();
    }
}

/// A log with several segments and a seal after the last batch.
pub fn sealed_log(seed: u64) -> (SimulatedDisk, Recovered) {
    let mut run = Run::new(seed);
    let (mut log, _) = open(&run.disk);
    append(&mut log, vec![LogRecord::Identity(Bytes::from_static(b"node"))]);
    run.states[0].identity = Some(Bytes::from_static(b"node"));
    for index in 0..60 {
        run.step(&mut log).expect("the disk works");
        // Replicas that may keep old segments, in every other log.
        if seed % 2 == 1 {
            let replica = 1000 + index;
            let records = vec![
                created(replica),
                entries(replica, (1..=2).map(|index| entry(index, 1, 250)).collect()),
            ];
            let mut after = run.latest().clone();
            records.iter().for_each(|record| apply(&mut after, record));
            run.states.push(after);
            append(&mut log, records);
        }
    }
    log.sync().expect("the disk works");
    log.seal().expect("the disk works");
    let sealed = run.latest().clone();
    drop(log);
    (run.disk, sealed)
}
