//! Starts the node of a machine. It carries out the same steps as the server, with simulated disks
//! and connections.

use super::host::Host;
use crate::clients::history::Moment;
use crate::coverage::Capability;
use crate::machine::host::{Process, Running};
use crate::machine::network::HostNumber;
use crate::scenario::Scenario;
use crate::world::{SimEvent, Waiter, World};
use flotilla_control::{ControlState, PlacementStatus, WAS_REMOVED};
use flotilla_node::boot::{Boot, BootError, BootOptions, BootStep, NewNode, NodeData, check};
use flotilla_node::config::{LogAtStart, NodeConfig};
use flotilla_node::{Event, Node, ReplyId, StoreWorker};
use flotilla_protocol::request::{FailureReason, JoinRequest, NodeProfile, Reply, Request};
use flotilla_protocol::terms::PackedTerms;
use flotilla_state_machine::ApplyError;
use flotilla_storage::disk::SimulatedDisk;
use flotilla_storage::log::{AppliedIndexes, ClosedLog, LogBatch, LogError, RaftLog, Recovered};
use flotilla_storage::store::{RecentStore, SimulatedStore, StateStore, StoreError, layout};
use flotilla_types::{ClusterId, NodeId, ReplicaKey};
use std::time::Duration;

/// With this many machines, the simulation uses ten zones instead of three.
pub(crate) const LARGE: usize = 30;

impl World {
    /// Starts a process with the data on the machine's disks.
    pub fn start(&mut self, number: HostNumber) {
        let host = &mut self.hosts[number];
        if host.process.is_some() {
            return;
        }
        host.incarnation += 1;
        let is_first_start = !host.exists;
        host.exists = true;
        self.trace.note(self.now, "start", &[number as u64], || format!("n{}", number + 1));
        // The first start records the damage in a new segment, so later starts must succeed.
        let flipped_file = host.flipped_file.take();
        let (log, recovered) = match open_log(host, &self.scenario) {
            Ok(opened) => opened,
            Err(error)
                if flipped_file.as_ref().is_some_and(|file| error.to_string().contains(file)) =>
            {
                return self.reset(number, &error.to_string());
            }
            Err(error) => return self.cannot_start(number, &error.to_string()),
        };
        match &recovered.identity {
            Some(_) if !is_first_start => self.coverage.capability(Capability::Recovery, self.now),
            None if !is_first_start && !host.replaces => {
                return self.cannot_start(number, "the log has lost the node's identity");
            }
            _ => {}
        }
        let has_store = !host.store.engine().rows().is_empty();
        let boot =
            Boot::new(self.boot_options(number, &recovered, is_first_start), recovered, has_store);
        match self.continue_start(number, boot, log) {
            Err(BootError::UnknownCluster) if flipped_file.is_some() => {
                self.reset(number, &BootError::UnknownCluster.to_string())
            }
            Err(error) => self.cannot_start(number, &error.to_string()),
            Ok(()) => {}
        }
    }

    fn boot_options(
        &mut self,
        number: HostNumber,
        recovered: &Recovered,
        is_first_start: bool,
    ) -> BootOptions {
        let creates_cluster = number == 0 && is_first_start;
        let host = &mut self.hosts[number];
        let mut new_ids = (NodeId(0), ClusterId(0));
        if recovered.identity.is_none() {
            new_ids.0 = host.kept_id.take().unwrap_or(NodeId(self.rng.machines.next_u64()));
            if creates_cluster {
                new_ids.1 = ClusterId(u128::from(self.rng.machines.next_u64()));
            }
        }
        let new_node = match creates_cluster {
            true => NewNode::CreateCluster {
                shards: self.scenario.shards,
                replicas: self.scenario.replicas,
            },
            false => NewNode::JoinCluster { replace: host.replaces },
        };
        BootOptions {
            name: Some(host.name.clone()),
            profile: self.profile(number),
            new_ids,
            new_node,
        }
    }

    /// Carries out the steps until the node runs or has to wait for the answer to its join request.
    fn continue_start(
        &mut self,
        number: HostNumber,
        mut boot: Boot,
        mut log: RaftLog<SimulatedDisk>,
    ) -> Result<(), BootError> {
        let mut worker = None;
        loop {
            match boot.next_step()? {
                BootStep::WriteLog(batch) => match self.write_and_reopen(number, log, &batch) {
                    Ok((opened, recovered)) => {
                        log = opened;
                        boot.log_opened(recovered);
                    }
                    Err(error) => {
                        self.cannot_start(number, &error.to_string());
                        return Ok(());
                    }
                },
                BootStep::Join(request) => {
                    self.hosts[number].process = Some(Process::Joining {
                        boot: Box::new(boot),
                        request: Box::new(request),
                        log: Box::new(log),
                    });
                    self.schedule_join(number);
                    return Ok(());
                }
                BootStep::OpenStore | BootStep::OpenDamagedStore => {
                    match StoreWorker::open(self.hosts[number].store.clone(), self.scenario.plant) {
                        Ok((opened, states)) => {
                            worker = Some(opened);
                            boot.store_opened(states);
                        }
                        Err(ApplyError::Store(StoreError::Damaged(damage))) => {
                            boot.store_damaged(damage)
                        }
                        Err(error) => {
                            self.cannot_start(number, &error.to_string());
                            return Ok(());
                        }
                    }
                }
                BootStep::AskMembers(..) => {
                    unreachable!("a simulated store opens at once, or never")
                }
                BootStep::DiscardStore { .. } => {
                    worker = None;
                    self.hosts[number].store = RecentStore::new(SimulatedStore::new());
                    boot.store_discarded();
                }
                BootStep::Run(data) => {
                    self.run_node(
                        number,
                        log,
                        worker.expect("the last step before `Run` opens it"),
                        *data,
                    );
                    return Ok(());
                }
            }
        }
    }

    fn write_and_reopen(
        &mut self,
        number: HostNumber,
        mut log: RaftLog<SimulatedDisk>,
        batch: &LogBatch,
    ) -> Result<(RaftLog<SimulatedDisk>, Recovered), LogError> {
        log.append(batch).and_then(|()| log.sync())?;
        drop(log);
        open_log(&self.hosts[number], &self.scenario)
    }

    fn run_node(
        &mut self,
        number: HostNumber,
        log: RaftLog<SimulatedDisk>,
        worker: StoreWorker<RecentStore<SimulatedStore>>,
        data: NodeData,
    ) {
        let NodeData { identity, recovered, stored, .. } = data;
        let now = self.hosts[number].clock.now(self.now);
        let id = identity.node;
        // The node replaces damaged replicas. That must not hide damage that the simulation did not
        // cause.
        let flipped = &self.hosts[number].flipped_rows;
        let is_flipped = |key: ReplicaKey| {
            flipped.iter().any(|row| row.key[1..].starts_with(&layout::state_key(key)[1..]))
        };
        // A bad sector can destroy the record of a removal that the store has already finished.
        let is_removal_lost = |key| {
            let control = self.hosts[number].past.control.as_ref();
            recovered.is_unsure
                && !stored.contains_key(&key)
                && control.is_some_and(|control| {
                    control.placement_status(key) == PlacementStatus::Removed
                })
        };
        if let Some((key, why)) = check::compare(&recovered, &stored)
            .iter()
            .find(|(key, _)| !is_flipped(*key) && !is_removal_lost(*key))
        {
            return self.cannot_start(number, &format!("{key}: {why}"));
        }
        let rng = self.rng.machines.fork();
        let log_at_start = Some(LogAtStart::of(&log));
        let config = NodeConfig { log_at_start, ..self.scenario.node_config_of(number) };
        let mut node = match Node::start(config, identity, recovered, stored, rng, now) {
            Ok(node) => node,
            Err(error) => return self.cannot_start(number, &error.to_string()),
        };
        let store = self.hosts[number].store.clone();
        // Some processes find their disk too slow for such reads.
        let is_fast = !(number as u64 + self.hosts[number].incarnation).is_multiple_of(4);
        node.set_quick_read(Box::new(move |row| {
            if is_fast { store.get(row).ok() } else { store.get_cached(row) }
        }));
        let running = Running {
            node,
            id,
            services: None,
            inbox: Vec::new(),
            turn_scheduled: true,
            timer_scheduled: Moment(0),
            log,
            log_queue: Default::default(),
            log_threads: Default::default(),
            worker,
            store_queue: Default::default(),
            store_busy: None,
            checkpoint: None,
            peers: Vec::new(),
            removed: Default::default(),
            elections_won: 0,
            scrubs_whole: 0,
            writes_without_effect: 0,
        };
        self.hosts[number].process = Some(Process::Running(Box::new(running)));
        self.start_services(number);
        self.schedule(
            Duration::from_micros(50),
            SimEvent::Turn(number, self.hosts[number].incarnation),
        );
    }

    fn cannot_start(&mut self, number: HostNumber, why: &str) {
        self.fail("recovery", format!("n{} does not start: {why}", number + 1));
    }

    /// The node refuses to start because of injected damage. An operator gives it an empty data
    /// directory.
    fn reset(&mut self, number: HostNumber, why: &str) {
        self.trace
            .note(self.now, "given up", &[number as u64], || format!("n{}: {why}", number + 1));
        self.empty_data_dir(number);
        self.schedule(
            Duration::from_millis(500),
            SimEvent::Start(number, self.hosts[number].incarnation),
        );
    }

    fn profile(&self, number: HostNumber) -> NodeProfile {
        let host = &self.hosts[number];
        NodeProfile {
            zone: host.zone.clone(),
            weight: 1,
            formats: self.scenario.formats,
            data_format: self.scenario.formats.max,
            ..NodeProfile::new(
                &host.name,
                &format!("{}:7070", host.name),
                &format!("{}:7071", host.name),
            )
        }
    }

    fn schedule_join(&mut self, number: HostNumber) {
        let after = Duration::from_millis(self.rng.machines.between(20, 800));
        self.schedule(after, SimEvent::SendJoin(number, self.hosts[number].incarnation));
    }

    /// Sends a node's join request to a member.
    pub(crate) fn send_join(&mut self, number: HostNumber) {
        let Some(Process::Joining { request, .. }) = &self.hosts[number].process else { return };
        let request = Request::Join(JoinRequest::clone(request));
        let members: Vec<HostNumber> = (0..self.hosts.len())
            .filter(|h| self.is_member(*h) && self.network.is_passable(*h, number))
            .collect();
        if let Some(member) = self.rng.machines.pick(&members).copied() {
            let reply_id = self.add_waiter(
                Waiter::Joiner { host: number, incarnation: self.hosts[number].incarnation },
                member,
            );
            let expires = self.hosts[member].clock.now(self.now).instant + Duration::from_secs(2);
            self.deliver(
                member,
                Event::Request {
                    reply_id: ReplyId(reply_id),
                    recipient: None,
                    terms: PackedTerms::NONE,
                    request,
                    expires,
                },
            );
        }
        // It repeats the request until a member accepts it. A repeated request gets the same
        // answer.
        self.schedule_join(number);
    }

    pub(crate) fn join_answered(&mut self, number: HostNumber, reply: &Reply) {
        let state = match reply {
            Reply::Joined { state } => state,
            // An operator removed it before it knew that it had joined. Its process ends, and the
            // machine becomes a new node.
            Reply::Failed(failure)
                if failure.reason == FailureReason::Forbidden
                    && failure.detail.ends_with(WAS_REMOVED) =>
            {
                self.kill(number, false);
                self.empty_data_dir(number);
                return self.schedule(
                    Duration::from_secs(1),
                    SimEvent::Start(number, self.hosts[number].incarnation),
                );
            }
            _ => return,
        };
        let state = match ControlState::decode(state.clone()) {
            Ok(state) => state,
            Err(error) => {
                return self
                    .fail("joining", format!("the answer to a join cannot be decoded: {error}"));
            }
        };
        match self.hosts[number].process.take() {
            Some(Process::Joining { mut boot, request, log }) => {
                self.coverage.capability(Capability::Join, self.now);
                self.hosts[number].replaces = false;
                self.trace.note(self.now, "joined", &[number as u64], || {
                    format!("n{} as {}", number + 1, request.id)
                });
                boot.join_accepted(state);
                if let Err(error) = self.continue_start(number, *boot, *log) {
                    self.cannot_start(number, &error.to_string());
                }
            }
            other => self.hosts[number].process = other,
        }
    }
}

/// Like a server, it leaves out the applied entries if all do not fit into the memory.
fn open_log(
    host: &Host,
    scenario: &Scenario,
) -> Result<(RaftLog<SimulatedDisk>, Recovered), LogError> {
    let applied = |entry_bytes| {
        if entry_bytes <= scenario.node.memory.entry_bytes() as u64 {
            return AppliedIndexes::new();
        }
        let states =
            StoreWorker::open(host.store.clone(), None).map_or_default(|(_, states)| states);
        states.into_iter().filter_map(|(key, state)| Some((key, state.ok()?.applied.0))).collect()
    };
    let (closed, recovered) =
        ClosedLog::read_unapplied(host.disk.clone(), scenario.log.clone(), applied)?;
    Ok((closed.open()?, recovered))
}
