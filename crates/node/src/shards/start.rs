//! Creates the replicas of a node from what its log and its store contain.

use super::Shards;
use super::budget::Budget;
use super::readiness::Readiness;
use super::repair::damage::{Remains, Repairs};
use super::repair::recovery::{Recoveries, Succession};
use super::repair::scrub::Scrubs;
use super::replica::Replica;
use super::replication::apply_queue::ApplyQueue;
use super::replication::log_queue::LogQueue;
use super::replication::store_state::StoreState;
use super::requests::reads::Reads;
use super::requests::scan::ScanParts;
use super::snapshot::sender::Transfers;
use crate::boot::check::{self, StartError, successor};
use crate::shards::leadership::hand_over::HandOvers;
use crate::shards::leadership::outages::Outages;
use crate::shards::migration::Migrations;
use crate::shards::replica::table::Replicas;
use crate::store_worker::StoredStates;
use crate::turn::effect::{Notice, StoreJob};
use crate::turn::{Context, Turn};
use flotilla_consensus::{ENTRY_OVERHEAD, Group, GroupConfig, Restored};
use flotilla_state_machine::{GENESIS_START, ReplicaState};
use flotilla_storage::log::{InstallPhase, InstallRecord, LogRecord, Recovered, RecoveredReplica};
use flotilla_types::{IdMap, ReplicaKey, Rng};

impl Shards {
    fn new(recovered: &Recovered, rng: Rng, cx: &Context, turn: &mut Turn) -> Shards {
        Shards {
            reads: Reads::new(cx.me, turn.next_number()),
            transfers: Transfers::new(cx.now.instant),
            copies: Default::default(),
            replicas: Replicas::default(),
            log: LogQueue::default(),
            log_reads: Default::default(),
            apply: ApplyQueue::default(),
            scans: ScanParts::default(),
            cursors: Default::default(),
            homes: Default::default(),
            watches: Default::default(),
            migrations: Migrations::default(),
            scrubs: Scrubs::new(cx.now.instant),
            recoveries: Recoveries::default(),
            repairs: Repairs::new(recovered),
            unsure: Default::default(),
            first_growth: Default::default(),
            databases: Default::default(),
            indexing: Default::default(),
            hand_overs: HandOvers::default(),
            outages: Outages::default(),
            ticks: Default::default(),
            store: StoreState::new(cx.now.instant),
            budget: Budget::default(),
            fast_followers: Default::default(),
            write_batch: Default::default(),
            readiness: Readiness::at_start(!recovered.replicas.is_empty(), cx),
            rng,
        }
    }

    pub(crate) fn start(
        recovered: Recovered,
        mut stored: StoredStates,
        rng: Rng,
        cx: &Context,
        turn: &mut Turn,
    ) -> Result<Shards, StartError> {
        let mut shards = Shards::new(&recovered, rng, cx, turn);
        for damage in &recovered.damage {
            let line = format!(
                "damage found in the log: {} at byte {}: {}",
                damage.file, damage.offset, damage.reason
            );
            turn.notify(Notice::error(line));
        }
        let successors: IdMap<ReplicaKey, ReplicaKey> = recovered
            .replicas
            .keys()
            .filter_map(|key| Some((*key, successor(*key, &recovered, &stored)?)))
            .collect();
        for (key, mut replica) in recovered.replicas {
            if recovered.is_unsure
                && let Some(Ok(state)) = stored.get(&key)
                && check::is_store_ahead(&replica, state)
            {
                let (index, term) = state.applied;
                let rows = InstallRecord { index, term, generation: state.generation };
                replica.install = Some((InstallPhase::Installing, rows));
            }
            if recovered.may_hide_replicas && successors.contains_key(&key) {
                // Its successor may have voted, and damage may hide that. So neither of them runs.
                shards.repairs.add_tombstone(key, &mut shards.log);
                continue;
            }
            match successors.get(&key).and_then(|to| Some((*to, stored.remove(to)?))) {
                Some((to, Ok(state))) => {
                    let term = replica.hard_state.term;
                    shards.take_over(Succession { to, from: Some(key), term }, state, cx, turn)
                }
                _ => shards.start_replica(key, replica, stored.remove(&key), cx, turn)?,
            }
        }
        for (key, state) in stored {
            shards.start_without_log(key, state, recovered.may_hide_replicas, cx, turn);
        }
        shards.retire_replaced(cx, turn);
        shards.repairs.delete_retired_rows(&shards.log, cx, turn);
        shards.budget.count(&shards.replicas, cx);
        Ok(shards)
    }

    /// Starts a replica, or stops it if it is damaged.
    fn start_replica(
        &mut self,
        key: ReplicaKey,
        log: RecoveredReplica,
        stored: Option<Result<ReplicaState, String>>,
        cx: &Context,
        turn: &mut Turn,
    ) -> Result<(), StartError> {
        if let Some(reason) = check::damage(&log, stored.as_ref()) {
            let remains =
                stored.and_then(Result::ok).map(|state| Remains::recovered(key, log, &state));
            self.repairs.note_stopped(key, &reason, remains, turn);
            return Ok(());
        }
        let state = match stored {
            Some(Ok(state)) => state,
            unusable => {
                if let Some(Err(reason)) = unusable {
                    let line = format!("{key} is damaged ({reason}) and is rebuilt from the log");
                    turn.notify(Notice::error(line).of_replica(key));
                }
                let decoded = ReplicaState::decode_with_control(log.first_state.clone());
                let state = decoded.map_err(|error| StartError::Replica {
                    replica: key,
                    reason: format!("its first state: {error}"),
                })?;
                let jobs = &mut turn.effects.store;
                jobs.push(StoreJob::Destroy { replica: key });
                jobs.push(StoreJob::Create { replica: key, state: Box::new(state.clone()) });
                state
            }
        };
        self.restore(key, log, state, cx)
    }

    /// Handles rows in the store whose replica is not in the log.
    fn start_without_log(
        &mut self,
        key: ReplicaKey,
        state: Result<ReplicaState, String>,
        may_hide_replicas: bool,
        cx: &Context,
        turn: &mut Turn,
    ) {
        if let Ok(state) = &state
            && !may_hide_replicas
            && !self.repairs.has_tombstone(key)
        {
            let source = state.filed_under.map(|replica| ReplicaKey { replica, ..key });
            let is_recovered = match source {
                Some(source) => self.repairs.has_tombstone(source),
                None => cx.control.is_to_be_recovered(key),
            };
            if is_recovered {
                // A recovery was interrupted before the log had the new replica.
                let succession = Succession { to: key, from: source, term: state.applied.1 };
                return self.take_over(succession, state.clone(), cx, turn);
            }
        }
        let remains = state.as_ref().ok().map(|state| Remains::stored(key, state));
        if self.repairs.has_tombstone(key) {
            self.repairs.keep_rows(key, 0, remains);
        } else if !may_hide_replicas && state.is_ok_and(|state| state.applied <= GENESIS_START) {
            // The store was faster than the log when the process died. The replica never sent a
            // message.
            turn.effects.store.push(StoreJob::Destroy { replica: key });
        } else {
            let line = format!("the log lost all records of {key}: it is replaced");
            turn.notify(Notice::error(line).of_replica(key));
            self.repairs.note_damaged(key, remains);
            self.retire_damaged(key, turn);
        }
    }

    /// Continues with a replica. An interrupted installation of a snapshot continues after the last
    /// step that is on disk.
    pub(super) fn restore(
        &mut self,
        key: ReplicaKey,
        recovered: RecoveredReplica,
        state: ReplicaState,
        cx: &Context,
    ) -> Result<(), StartError> {
        let RecoveredReplica { hard_state, mut start, mut entries, install, .. } = recovered;
        let mut used_generation = state.generation_highest;
        match install {
            Some((InstallPhase::Installing, install)) => {
                used_generation = used_generation.max(install.generation);
                if state.generation == install.generation {
                    // The store had switched before the crash, but the log did not record it.
                    self.log.push(LogRecord::Installed { replica: key, snapshot: install });
                    start = (install.index, install.term);
                    entries.clear();
                }
            }
            Some((InstallPhase::Installed, install)) => {
                used_generation = used_generation.max(install.generation)
            }
            None => {}
        }
        // These entries wait for a purge. If they did not count, the log of a node that often
        // restarts would grow without limit.
        let unpurged = entries.iter().take_while(|entry| entry.index <= state.applied.0);
        let bytes = unpurged.map(|entry| entry.data.len() + ENTRY_OVERHEAD).sum();
        self.store.checkpoints.note_applied(bytes);
        let config = GroupConfig { replica: key.replica, ..cx.config.group.clone() };
        let restored = Restored {
            hard_state,
            membership: state.membership.clone(),
            applied: state.applied.0,
            start,
            entries,
        };
        let group = Group::new(config, restored, self.rng.fork())
            .map_err(|error| StartError::Replica { replica: key, reason: error.to_string() })?;
        self.budget.merges.note_replayed(key.group, group.last_index());
        let mut replica = Replica::new(key, group, cx.now.instant);
        replica.resume(&state, used_generation, cx.now.instant);
        self.replicas.mark_dirty(key.group);
        self.replicas.insert(replica);
        Ok(())
    }
}
