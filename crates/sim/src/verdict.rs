//! The end of a run: the faults stop, and the cluster must converge. Then a write to each shard and
//! a read of each key must succeed, and the checkers verify the whole run.

use crate::calls;
use crate::checkers::convergence::{self, DesiredMembers, ReplicaStatus};
use crate::checkers::durability::{self, Survivors};
use crate::checkers::exactly_once::Counters;
use crate::checkers::replica_agreement::{self, ReplicaRows};
use crate::checkers::{
    self, Violation, exactly_once, expiry, honest_outcomes, linearizability, one_leader, versions,
};
use crate::clients::bank;
use crate::clients::history::{Call, KeyNumber, Moment};
use crate::clients::workload::{TTL_MAX, Workload};
use crate::machine::host::Process;
use crate::machine::network::HostNumber;
use crate::machine::startup::LARGE;
use crate::machine::threads::read_state;
use crate::scenario::Family;
use crate::world::{Load, SimEvent, World};
use bytes::Bytes;
use flotilla_control::{ControlState, NodeState, Rebalancing};
use flotilla_node::GroupView;
use flotilla_protocol::admin::AdminAction;
use flotilla_state_machine::read::key;
use flotilla_storage::store::layout::{self, RowPrefix};
use flotilla_storage::store::{StateStore, StoreView};
use flotilla_types::{GroupId, IdMap, IdSet, NodeId, PlantedFault, ReplicaKey};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;
use std::time::Duration;

/// Time limit for convergence, both after the end of the faults and after the final load.
const CONVERGENCE_TIME_MAX: Duration = Duration::from_secs(90);
/// Clients continue for this time after the end of the faults.
const LOAD_AFTER_FAULTS: Duration = Duration::from_secs(3);
/// With a leader, expired keys are deleted after this time.
const EXPIRY_DELAY_MAX: Duration = Duration::from_secs(2);
/// Minimum of acknowledged writes, and of reads that found a value, in a minute of faults.
pub(crate) const SERVED_MIN: u64 = 50;

/// The content of the stores at the end of a run.
#[derive(Default)]
struct Stores {
    survivors: Survivors,
    counters: Counters,
    /// The rows of each group's replicas.
    replicas: IdMap<GroupId, Vec<ReplicaRows>>,
}

impl World {
    /// Runs to the end and returns the first violation.
    pub fn run(&mut self) -> Option<Violation> {
        if self.scenario.family.has_calls() {
            self.calls = Some(calls::Calls::of(self.scenario.family).into());
        }
        if self.scenario.family == Family::Calls {
            self.schedule(Duration::from_secs(1), SimEvent::Orders);
        }
        if self.scenario.family.reshards() {
            self.schedule(Duration::from_secs(1), SimEvent::Reshard);
        }
        if self.scenario.family.has_feeds() {
            self.start_feeds();
        }
        if self.scenario.family == Family::Networks {
            self.run_bad_networks();
        }
        if self.scenario.family == Family::Unsure {
            self.run_incidents(Moment(0) + self.scenario.fault_time);
        }
        self.run_until(Moment(0) + self.scenario.fault_time);
        let (writes, mut reads) = match &self.calls {
            // A call both reads and writes.
            Some(calls) if !calls.must_succeed => {
                (calls.acknowledged.get(), calls.acknowledged.get())
            }
            _ => self.history.served(),
        };
        // A shard whose only replica is damaged takes no writes until its rows are restored.
        let waits_for_rows =
            self.hosts.iter().any(|host| !host.flipped_rows.is_empty()) && !is_placed(self);
        let may_be_down = waits_for_rows || self.isolated_quorum;
        let served_min = SERVED_MIN * self.scenario.fault_time.as_secs().min(60) / 60;
        // The writes show that the cluster serves, but the workload has drawn few reads of present
        // keys. The faults continue, so that enough of those are checked.
        if reads < served_min && writes >= 4 * served_min && !may_be_down {
            self.run_until(self.now + self.scenario.fault_time / 4);
            (_, reads) = self.history.served();
        }
        if writes.min(reads) < served_min && !may_be_down {
            self.fail(
                "load",
                format!(
                    "during the faults, only {writes} writes were acknowledged and {reads} reads \
                     found a value"
                ),
            );
        }
        self.heal();
        self.stop_calls();
        self.run_until(self.now + LOAD_AFTER_FAULTS);
        self.load = Load::List(Default::default());
        if self.scenario.family == Family::Keys {
            self.check_members_link();
        }
        self.finish_tasks();
        if self.scenario.family == Family::Transactions {
            self.check_locks();
        }
        self.wait_until_converged();
        self.finish_calls();
        if let Some(fault) = self.scenario.plant.filter(|fault| fault.is_to_be_healed()) {
            self.tamper_and_wait(fault);
        }
        self.final_load();
        if self.scenario.workload.ttl_percent > 0 {
            self.run_until(self.now + TTL_MAX + EXPIRY_DELAY_MAX);
        }
        self.wait_until_converged();
        if self.violation.is_none() {
            self.violation = self.check().err();
        }
        self.violation.clone()
    }

    /// Waits until all groups have the desired members and all replicas are equal.
    pub fn wait_until_converged(&mut self) {
        let began = self.now;
        loop {
            self.run_until(self.now + Duration::from_millis(500));
            if self.violation.is_some() {
                return;
            }
            let mut problems = match desired(self) {
                Some((control, desired)) => {
                    let mut problems = convergence::problems(&desired, &replicas(self));
                    problems.extend(member_problems(self, &control));
                    problems.extend(self.unfinished_move());
                    problems.extend(unused_rows(self));
                    problems.extend(unready_nodes(self));
                    problems.extend(self.unfinished_migrations(&control));
                    problems.extend(open_transactions(self));
                    problems
                }
                None => vec!["the control group has no leader".to_owned()],
            };
            if self.has_unsure_replicas() {
                problems.push("replicas are unsure".to_owned());
            }
            if self.requests_in_flight > 0 {
                problems.push(format!("{} requests have no answer", self.requests_in_flight));
            }
            if problems.is_empty() {
                return;
            }
            if self.move_kill.is_none() {
                self.undo_operator_requests();
            }
            // Above these limits, a follower drops appends. It then gets about that much per
            // election timeout. A server's limits are at least 1 MiB.
            let memory = &self.scenario.node.memory;
            let is_tight = memory.unapplied_bytes.min(memory.unsynced_bytes) <= 4 << 10;
            if self.now.since(began) > CONVERGENCE_TIME_MAX * if is_tight { 5 } else { 1 } {
                return self
                    .note_violation(convergence::violation(&problems, self.now.since(began)));
            }
        }
    }

    fn have_majorities_caught_up(&self) -> bool {
        let views: Vec<GroupView> = views(self).into_iter().map(|(_, view)| view).collect();
        let mut leaders = views.iter().filter(|view| view.leader == Some(view.replica));
        leaders.all(|leader| {
            leader.membership.is_quorum(|replica, _| {
                let mut of_group = views.iter().filter(|view| view.group == leader.group);
                // A follower learns of the last commit only with the next message.
                of_group.any(|view| view.replica == replica && view.commit.next() >= leader.applied)
            })
        })
    }

    /// Ends drains, and the pause and the limit of rebalancing.
    pub(crate) fn undo_operator_requests(&mut self) {
        let Some((control, _)) = desired(self) else { return };
        // Moves may wait for the limit, but a majority must catch up in spite of it.
        let lifts_limit = self.scenario.family.reshards()
            && control.move_bytes_per_second > 0
            && self.have_majorities_caught_up();
        if control.rebalancing == Rebalancing::Paused || lifts_limit {
            let bytes_per_second = lifts_limit.then_some(0);
            self.request_as_operator(AdminAction::SetRebalancing {
                paused: Some(false),
                bytes_per_second,
            });
        }
        let drained = control
            .members()
            .filter(|(_, record)| matches!(record.state, NodeState::Draining | NodeState::Leaving));
        let names: Vec<String> = drained.map(|(_, record)| record.profile.name.clone()).collect();
        for node in names {
            self.request_as_operator(AdminAction::Undrain { node });
        }
    }

    /// Deletes or changes a row of a follower, and waits until the replica is replaced.
    fn tamper_and_wait(&mut self, fault: PlantedFault) {
        if self.violation.is_some() {
            return;
        }
        let follows = |view: &GroupView| {
            view.leader != Some(view.replica) && view.membership.voters.len() >= 3
        };
        let mut places = Vec::new();
        for (number, view) in views(self).into_iter().filter(|(_, view)| follows(view)) {
            self.persist_store(number);
            let prefix = layout::data_prefix(view.row_prefix.under, view.row_prefix.generation);
            let rows = self.hosts[number]
                .store
                .engine()
                .rows()
                .into_iter()
                .filter(|(key, _)| key.starts_with(&prefix));
            places.extend(rows.map(|row| (number, view.group, view.replica, row)));
        }
        let Some((number, group, replica, (key, value))) = self.rng.faults.pick(&places).cloned()
        else {
            return self.fail("scrub", "no follower has a row");
        };
        self.trace.note(self.now, "tamper", &[number as u64], || {
            format!("n{}: {fault:?} {}", number + 1, key.escape_ascii())
        });
        let changed = (fault == PlantedFault::RowChanged).then(|| {
            let relative_key = &key[layout::GENERATION_PREFIX_BYTES..];
            let mut body = value[layout::CHECKSUM_BYTES..].to_vec();
            match body.last_mut() {
                Some(last) => *last ^= 1,
                None => body.push(1),
            }
            layout::seal(relative_key, &body)
        });
        self.hosts[number].store.engine().tamper(&key, changed);
        let began = self.now;
        while views(self).iter().any(|(_, view)| (view.group, view.replica) == (group, replica)) {
            self.run_until(self.now + Duration::from_millis(500));
            if self.violation.is_some() {
                return;
            }
            if self.now.since(began) > CONVERGENCE_TIME_MAX {
                return self.fail(
                    "scrub",
                    format!(
                        "{group}/{replica} differs in the row {}, and no scrub finds it",
                        key.escape_ascii()
                    ),
                );
            }
        }
        self.wait_until_converged();
    }

    /// Writes to each shard, then reads each key. All requests must succeed.
    pub fn final_load(&mut self) {
        if self.violation.is_some() {
            return;
        }
        let map = self.slot_map();
        let mut missing: BTreeSet<_> = map.iter().map(|(shard, _)| shard).collect();
        let mut keys: Vec<KeyNumber> = (0..self.workload.key_count()).map(KeyNumber).collect();
        let mut writes = Vec::new();
        for number in 0.. {
            if missing.is_empty() {
                break;
            }
            if missing.remove(&map.shard_of(&Workload::key(KeyNumber(number)))) {
                writes.push((KeyNumber(number), true));
                if number >= self.workload.key_count() {
                    keys.push(KeyNumber(number));
                }
            }
        }
        self.run_list(writes);
        self.run_list(keys.into_iter().map(|key| (key, false)).collect());
    }

    fn run_list(&mut self, list: Vec<(KeyNumber, bool)>) {
        let began = self.now;
        self.load = Load::List(list.into());
        for client in 0..self.scenario.workload.clients {
            self.schedule(Duration::from_millis(u64::from(client)), SimEvent::SendRequest(client));
        }
        loop {
            self.run_until(self.now + Duration::from_millis(50));
            let Load::List(list) = &self.load else { return };
            if self.violation.is_some() || (list.is_empty() && self.requests_in_flight == 0) {
                return;
            }
            if self.now.since(began) > CONVERGENCE_TIME_MAX {
                let detail = format!(
                    "{} requests still fail without faults; the next is {:?}",
                    list.len(),
                    list.front()
                );
                return self.fail("convergence", detail);
            }
        }
    }

    pub(crate) fn check(&mut self) -> Result<(), Violation> {
        let operations = self.history.all();
        let keys: BTreeSet<KeyNumber> = operations.iter().map(|o| o.key).collect();
        let permanent: Vec<_> =
            operations.iter().copied().filter(|o| Workload::is_permanent(o.key)).collect();
        let mut timely = operations.clone();
        if let Some(lost) = self.time_lost {
            timely.retain(|o| o.call != Call::Get || o.returned < Some(lost));
            // A client that takes a lock has also found it absent.
            for late in timely.iter_mut().filter(|o| o.returned >= Some(lost)) {
                if let Call::PutWithTtl { is_lock, .. } = &mut late.call {
                    *is_lock = false;
                }
            }
        }
        let Stores { survivors, counters, replicas } = self.read_stores(&keys)?;
        let results = [
            exactly_once::check_answers(&operations),
            exactly_once::check_totals(&operations, &counters),
            expiry::check_never_back(&operations),
            expiry::check_not_early(&timely),
            replicas
                .iter()
                .try_for_each(|(group, rows)| replica_agreement::check_rows(*group, rows)),
            versions::check(&operations),
            honest_outcomes::check(&operations, &survivors),
            durability::check(&permanent, &survivors),
            linearizability::check(&permanent),
            self.check_bank(),
            self.check_feeds(),
        ];
        results
            .into_iter()
            .chain(self.check_calls())
            .filter_map(Result::err)
            .find(|violation| self.counts(violation))
            .map_or(Ok(()), Err)
    }

    /// Whether the run fails because of this violation. With a planted bug, only violations that
    /// its checker finds count.
    fn counts(&self, violation: &Violation) -> bool {
        let planted = self.scenario.plant.filter(|fault| !fault.is_to_be_healed());
        planted.is_none_or(|fault| checkers::is_found(fault, Some(violation)))
    }

    /// Whether the run stops. With a planted bug, it continues if possible until the checker of the
    /// bug finds a violation.
    pub(crate) fn ends_run(&self, violation: &Violation) -> bool {
        let can_continue = [one_leader::PROPERTY, replica_agreement::PROPERTY, "log", "scrub"]
            .contains(&violation.property)
            || (self.calls.is_some() && calls::PROPERTIES.contains(&violation.property));
        !can_continue || self.counts(violation)
    }

    /// Reads the rows of all replicas, and the values of all keys from the leaders.
    fn read_stores(&self, keys: &BTreeSet<KeyNumber>) -> Result<Stores, Violation> {
        let wrong = |detail: String| Violation::new("stores", detail);
        let map = self.slot_map();
        let mut stores = Stores::default();
        for (number, view) in views(self) {
            let replica = ReplicaKey { group: view.group, replica: view.replica };
            let store = self.hosts[number].store.clone();
            let state = read_state(&store, replica)
                .map_err(wrong)?
                .ok_or_else(|| wrong(format!("{replica} has no state row")))?;
            let rows = rows(&store, view.row_prefix).map_err(|error| wrong(error.to_string()))?;
            let is_of_bank = |key: &[u8]| {
                key[0] == layout::RowKind::Key as u8
                    && key[1..].starts_with(bank::PREFIX.as_bytes())
            };
            let bank_keys = rows.iter().filter(|(key, _)| is_of_bank(key)).count() as u64;
            stores.replicas.entry(view.group).or_default().push(ReplicaRows {
                replica: view.replica,
                applied: view.applied,
                rows,
            });
            let Some(shard) = view.group.shard().filter(|_| view.leader == Some(view.replica))
            else {
                continue;
            };
            let (mut present, mut expiring) = (bank_keys, 0);
            for number in keys.iter().filter(|key| map.shard_of(&Workload::key(**key)) == shard) {
                let found = key::get(&store, replica, view.row_prefix, &Workload::key(*number))
                    .map_err(|error| wrong(error.to_string()))?;
                let Some((version, bytes)) = found else { continue };
                present += 1;
                expiring += u64::from(Workload::is_expiring(*number));
                if Workload::is_counter(*number) {
                    let total = std::str::from_utf8(&bytes).ok().and_then(|text| text.parse().ok());
                    stores.counters.insert(
                        *number,
                        total.ok_or_else(|| wrong(format!("key {} has no integer", number.0)))?,
                    );
                } else {
                    let value = self.workload.value(&bytes).ok_or_else(|| {
                        wrong(format!("key {} has bytes that no client wrote", number.0))
                    })?;
                    if Workload::is_permanent(*number) {
                        stores.survivors.insert(*number, (version.0, value));
                    }
                }
            }
            // A shard's clock that followed a jump of the wall clocks stands still without a
            // leader. So its keys may expire later.
            if self.time_lost.is_some() {
                let rows = &stores.replicas[&view.group].last().expect("just pushed").rows;
                present =
                    rows.iter().filter(|(key, _)| key[0] == layout::RowKind::Key as u8).count()
                        as u64;
            } else if expiring > 0 {
                return Err(Violation::new(
                    expiry::PROPERTY,
                    format!("{replica} still has {expiring} expired keys"),
                ));
            }
            // With calls, the recorded changes show how many rows there are.
            if state.keys != present && self.calls.is_none() {
                return Err(wrong(format!(
                    "{replica} counts {} keys and has {present}",
                    state.keys
                )));
            }
        }
        Ok(stores)
    }
}

/// Whether each group has its desired members, and at least three voters.
pub fn is_placed(world: &World) -> bool {
    let Some((control, desired)) = desired(world) else { return false };
    let has_voters = desired.values().all(|group| group.voters.len() >= 3);
    has_voters
        && member_problems(world, &control).is_empty()
        && convergence::placement_problems(&desired, &replicas(world)).is_empty()
}

/// The control state of the control group's newest leader, and the desired members of each group.
pub fn desired(world: &World) -> Option<(ControlState, IdMap<GroupId, DesiredMembers>)> {
    let all = views(world);
    let leaders = all
        .iter()
        .filter(|(_, view)| view.group == GroupId::CONTROL && view.leader == Some(view.replica));
    let (number, _) = leaders.max_by_key(|(_, view)| view.term)?;
    let Some(Process::Running(running)) = &world.hosts[*number].process else { return None };
    let control = running.node.control().clone();
    let nodes =
        |members: &[flotilla_types::Member]| members.iter().map(|member| member.node).collect();
    let groups = control.groups.iter().map(|(group, record)| {
        (
            *group,
            DesiredMembers { voters: nodes(&record.voters), learners: nodes(&record.learners) },
        )
    });
    let groups = groups.collect();
    Some((control, groups))
}

fn member_problems(world: &World, control: &ControlState) -> Vec<String> {
    let members: IdSet<NodeId> = control.members().map(|(node, _)| node).collect();
    let running: IdSet<NodeId> = world.hosts.iter().filter_map(|host| host.node_id()).collect();
    let mut problems = Vec::new();
    if members != running || running.len() != world.hosts.len() {
        problems.push(format!(
            "members are {members:?}, running are {running:?} on {} machines",
            world.hosts.len()
        ));
    }
    let replicas = world.hosts.len().min(world.scenario.replicas as usize);
    for (group, record) in &control.groups {
        if record.voters.len() + record.learners.len() < replicas && *group != GroupId::CONTROL {
            problems.push(format!(
                "{group} has {} desired replicas instead of {replicas}",
                record.voters.len() + record.learners.len()
            ));
        }
        if record.going().next().is_some() {
            let going: Vec<_> = record.going().collect();
            problems.push(format!("{group} has replicas leaving: {going:?}"));
        }
    }
    if world.hosts.len() >= LARGE {
        let mut counts: IdMap<NodeId, usize> = members.iter().map(|node| (*node, 0)).collect();
        let shards = control.groups.iter().filter(|(group, _)| **group != GroupId::CONTROL);
        shards
            .flat_map(|(_, record)| record.desired())
            .for_each(|member| *counts.entry(member.node).or_default() += 1);
        let (least, most) = (
            counts.values().min().copied().unwrap_or(0),
            counts.values().max().copied().unwrap_or(0),
        );
        if most - least > 1 {
            problems.push(format!("nodes have from {least} to {most} replicas"));
        }
    }
    problems
}

pub fn views(world: &World) -> Vec<(HostNumber, GroupView)> {
    let mut views = Vec::new();
    for (number, host) in world.hosts.iter().enumerate() {
        if let Some(Process::Running(running)) = &host.process {
            views.extend(running.node.inspect().map(|view| (number, view)));
        }
    }
    views
}

fn unready_nodes(world: &World) -> impl Iterator<Item = String> {
    world.hosts.iter().enumerate().filter_map(|(number, host)| match &host.process {
        Some(Process::Running(running)) if !running.node.view().is_ready() => {
            Some(format!("machine {number} is not ready"))
        }
        _ => None,
    })
}

fn open_transactions(world: &World) -> Vec<String> {
    views(world)
        .into_iter()
        .filter(|(_, view)| view.prepared > 0 || view.committed > 0)
        .map(|(_, view)| format!("{} has rows of transactions", view.group))
        .collect()
}

/// Rows of abandoned snapshots and of removed replicas.
fn unused_rows(world: &World) -> Vec<String> {
    let views = views(world);
    let mut unused = BTreeMap::new();
    for (number, host) in world.hosts.iter().enumerate() {
        let here = views.iter().filter(|(at, _)| *at == number);
        let used: BTreeSet<_> = here
            .map(|(_, view)| layout::data_prefix(view.row_prefix.under, view.row_prefix.generation))
            .collect();
        let view = host.store.view().expect("a store in memory");
        let scanned = view.scan(&[layout::TABLE_DATA], &[layout::TABLE_DATA + 1], &mut |key, _| {
            let generation = &key[..layout::GENERATION_PREFIX_BYTES];
            if !used.contains(generation) {
                *unused.entry((number, Bytes::copy_from_slice(generation))).or_insert(0) += 1;
            }
            ControlFlow::Continue(())
        });
        scanned.expect("a store in memory");
    }
    let show = |((number, generation), count): ((HostNumber, Bytes), usize)| {
        format!(
            "n{} has {count} rows of the unused generation {}",
            number + 1,
            generation.escape_ascii()
        )
    };
    unused.into_iter().map(show).collect()
}

fn replicas(world: &World) -> Vec<ReplicaStatus> {
    let nodes = |half: &IdMap<_, NodeId>| half.values().copied().collect();
    let replicas = views(world).into_iter().map(|(number, view)| ReplicaStatus {
        group: view.group,
        replica: view.replica,
        node: world.hosts[number].node_id().expect("a view comes from a running node"),
        term: view.term,
        leads: view.leader == Some(view.replica),
        applied: view.applied,
        commit: view.commit,
        voters: nodes(&view.membership.voters),
        learners: nodes(&view.membership.learners),
        joint: view.membership.is_joint(),
    });
    replicas.collect()
}

/// Describes the rows in which the replicas of a group differ now, also because some have applied
/// fewer entries.
pub(crate) fn differing_rows(world: &World, group: GroupId) -> String {
    let mut holders: BTreeMap<(Bytes, Bytes), Vec<String>> = BTreeMap::new();
    let views: Vec<(HostNumber, GroupView)> =
        views(world).into_iter().filter(|(_, view)| view.group == group).collect();
    for (number, view) in &views {
        for row in rows(&world.hosts[*number].store, view.row_prefix).unwrap_or_default() {
            holders.entry(row).or_default().push(view.replica.to_string());
        }
    }
    let differing = holders.into_iter().filter(|(_, holders)| holders.len() < views.len());
    let show = |((key, value), holders): ((Bytes, Bytes), Vec<String>)| {
        let head = value.slice(..value.len().min(24));
        format!(
            "\n    {} -> {} ({} bytes) at {}",
            key.escape_ascii(),
            head.escape_ascii(),
            value.len(),
            holders.join(", ")
        )
    };
    differing.take(12).map(show).collect()
}

fn rows(
    store: &impl StateStore,
    row_prefix: RowPrefix,
) -> Result<Vec<(Bytes, Bytes)>, flotilla_storage::store::StoreError> {
    let prefix = layout::data_prefix(row_prefix.under, row_prefix.generation);
    let mut rows = Vec::new();
    store.view()?.scan(&prefix, &layout::prefix_end(&prefix), &mut |key, value| {
        rows.push((Bytes::copy_from_slice(&key[prefix.len()..]), Bytes::copy_from_slice(value)));
        ControlFlow::Continue(())
    })?;
    Ok(rows)
}
