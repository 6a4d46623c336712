//! The simulated world: machines, links and clients, and one queue of events in the order of time.
//!
//! The world creates the events of the nodes and carries out their effects, as `runtime` does with
//! real sockets and disks. The seed decides how long each step takes and which faults occur. The
//! node of a machine is in `start_up`, `event_loop` and `threads`, the network in `links`, the
//! clients in `clients`, the faults in `injection`, and the end of a run in `verdict`.

use crate::calls::Calls;
use crate::checkers::Violation;
use crate::checkers::availability::Availability;
use crate::checkers::control_copies::ControlCopies;
use crate::checkers::known_outcomes::AwaitedWrite;
use crate::checkers::one_leader::Leaders;
use crate::checkers::replica_agreement::Hashes;
use crate::clients::bank::{Bank, Order};
use crate::clients::history::{History, KeyNumber, Moment};
use crate::clients::scans::PendingScan;
use crate::clients::stale::PendingStaleRead;
use crate::clients::workload::Workload;
use crate::coverage::{Coverage, Fault};
use crate::families::compact::Growth;
use crate::families::move_kill::MoveKill;
use crate::families::splits::Owners;
use crate::feeds::Feeds;
use crate::injection::Ending;
use crate::machine::clock::Clock;
use crate::machine::host::{Host, Process};
use crate::machine::links::CONNECT_INTERVAL;
use crate::machine::network::{HostNumber, Network, Pipe};
use crate::machine::startup::LARGE;
use crate::queue::Queue;
use crate::reactor::Promise;
use crate::scenario::{Latency, Scenario};
use crate::trace::{Lines, Trace};
use bytes::Bytes;
use flotilla_node::turn::effect::RangeJob;
use flotilla_node::{Event, ReadJob};
use flotilla_protocol::request::Reply;
use flotilla_storage::disk::SimulatedDisk;
use flotilla_storage::log::{BegunSync, LocatedEntries};
use flotilla_storage::store::{RecentStore, SimulatedStore};
use flotilla_types::{GroupId, ReplicaKey, Rng};
use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

/// An event in the queue. The second field of some is the incarnation of the machine's process:
/// events of earlier ones are ignored.
#[derive(Debug)]
pub enum SimEvent {
    /// The event loop of a node handles its inbox.
    Turn(HostNumber, u64),
    Timer(HostNumber, u64),
    /// The log thread has written and synced a batch.
    LogDone(HostNumber, u64),
    /// The next sync may begin beside the running ones.
    SyncDue(HostNumber, u64),
    SyncDone(HostNumber, u64, Box<BegunSync<SimulatedDisk>>),
    LogRead(HostNumber, u64, ReplicaKey, Box<LocatedEntries>),
    /// All machines measure themselves.
    Probe,
    /// The apply thread has finished a job.
    StoreDone(HostNumber, u64),
    /// A checkpoint is written.
    CheckpointDone(HostNumber, u64),
    Read(HostNumber, u64, Box<ReadJob>),
    Scan(HostNumber, u64, Box<RangeJob>),
    /// A frame may have arrived.
    Arrive(Pipe),
    /// One end of a connection may notice that the connection is broken.
    LinkDown {
        at: HostNumber,
        other: HostNumber,
        connection: u64,
        refused: bool,
    },
    /// Machines try to connect.
    Connect,
    Start(HostNumber, u64),
    /// A joining process sends its request to a member.
    SendJoin(HostNumber, u64),
    /// A client sends its next request.
    SendRequest(u32),
    /// The same for a client of the bank.
    SendOrder,
    /// A task of [`crate::feeds`] may continue.
    Poll(usize),
    /// The futures of [`crate::calls`] in a process may continue.
    Serve(HostNumber),
    /// The applications that use Sentinels may continue.
    Applications,
    Orders,
    /// A reply reaches the sender of the request.
    Replied(u64, Box<Reply>),
    /// A client stops waiting for a reply.
    TimeOut(u64),
    /// An operator asks for a split or a merge.
    Reshard,
    /// An operator asks for leaders on these nodes or zones.
    PreferLeaders(Vec<String>),
    /// The next step of an upgrade.
    Upgrade,
    /// The next step in the life of a compact cluster.
    Grow,
    /// The next fault starts.
    Fault,
    EndFault(Ending),
    /// The victims of a [`MoveKill`] die.
    KillVictims,
}

/// Where a test finds its reply.
pub type ReplySlot = Rc<RefCell<Option<Reply>>>;

/// Who waits for the reply to a request.
#[derive(Clone, Debug)]
pub enum Waiter {
    Client { operation: usize, client: u32 },
    Scanner(Box<PendingScan>),
    Teller(Box<Order>),
    Task(usize, Rc<Promise<Reply>>),
    Service(Rc<Promise<Reply>>),
    StaleReader(PendingStaleRead),
    Joiner { host: HostNumber, incarnation: u64 },
    Operator,
    Nobody,
    Test(ReplySlot),
}

/// The requests that clients send now.
#[derive(Debug)]
pub enum Load {
    Random,
    /// A read or, with `true`, a write of each key. Failed requests are repeated.
    List(VecDeque<(KeyNumber, bool)>),
    Nothing,
}

/// One random generator per purpose, so that a new draw for one purpose does not change the others.
pub struct Rngs {
    pub(crate) network: Rng,
    pub(crate) machines: Rng,
    pub clients: Rng,
    pub(crate) faults: Rng,
}

/// The simulation of one seed.
pub struct World {
    pub scenario: Scenario,
    pub now: Moment,
    pub queue: Queue<SimEvent>,
    pub hosts: Vec<Host>,
    pub network: Network,
    pub rng: Rngs,
    pub workload: Workload,
    pub history: History,
    pub bank: Bank,
    pub(crate) feeds: Feeds,
    /// Only with these do the processes run executors.
    pub calls: Option<Rc<Calls>>,
    pub load: Load,
    pub requests_in_flight: u32,
    pub(crate) waiters: BTreeMap<u64, (Waiter, HostNumber)>,
    pub(crate) next_reply_id: u64,
    pub(crate) awaited_writes: BTreeMap<u64, AwaitedWrite>,
    pub(crate) availability: Availability,
    pub(crate) leaders: Leaders,
    pub(crate) control_copies: ControlCopies,
    pub hashes: Hashes,
    pub(crate) owners: Owners,
    pub(crate) growth: Growth,
    pub(crate) coverage: Coverage,
    pub trace: Trace,
    pub violation: Option<Violation>,
    /// No more faults start.
    pub healed: bool,
    /// Until this time, links drop so many of 1,000 Raft messages.
    pub loss: (Moment, u64),
    /// Until this time, messages take up to so many more milliseconds.
    pub(crate) delay: (Moment, u64),
    /// Raft messages that can arrive again after a reconnect.
    pub repeats: BTreeMap<(HostNumber, HostNumber), VecDeque<Bytes>>,
    /// The last state of each replica that the trace shows.
    pub(crate) shown: BTreeMap<(HostNumber, GroupId), String>,
    /// A request that a test waits for, and its reply.
    pub awaited_reply: Option<(u64, Option<Reply>)>,
    /// No data of this group reaches this machine.
    pub isolated: Option<(GroupId, HostNumber)>,
    /// A machine that falls silent after so many more requests, replies and appends.
    pub last_messages: Option<(HostNumber, usize)>,
    /// The last reply to an operator.
    pub operator_reply: Option<Reply>,
    /// Time of the last fault that lost data of a disk.
    pub(crate) disk_lost: Option<Moment>,
    /// Time of the last bad sector or rollback.
    pub(crate) writes_lost: Option<Moment>,
    /// Time of the last random request to remove a node by force.
    pub(crate) removal_forced: Option<Moment>,
    /// Whether a long isolation began while a group had no voter to spare.
    pub(crate) isolated_quorum: bool,
    /// Since when wrong clocks may have set the time of a node.
    pub time_lost: Option<Moment>,
    /// Kills nodes during a move.
    pub(crate) move_kill: Option<MoveKill>,
    /// The time at which the cluster had recovered from these deaths.
    pub(crate) recovered_at: Option<Moment>,
}

impl World {
    pub fn new(seed: u64, scenario: Scenario, lines: Lines) -> World {
        let mut rng = Rng::new(seed);
        let rngs = Rngs {
            network: rng.fork(),
            machines: rng.fork(),
            clients: rng.fork(),
            faults: rng.fork(),
        };
        let mut world = World {
            now: Moment(0),
            queue: Queue::default(),
            hosts: Vec::new(),
            network: Network::default(),
            rng: rngs,
            workload: Workload::new(scenario.workload.clone()),
            history: History::default(),
            bank: Bank::default(),
            feeds: Feeds::default(),
            calls: None,
            last_messages: None,
            load: Load::Random,
            requests_in_flight: 0,
            waiters: BTreeMap::new(),
            next_reply_id: 1,
            awaited_writes: BTreeMap::new(),
            availability: Availability::default(),
            leaders: Leaders::default(),
            control_copies: ControlCopies::default(),
            hashes: Hashes::default(),
            owners: Owners::new(),
            growth: Growth::default(),
            coverage: Coverage::default(),
            trace: Trace::new(lines),
            violation: None,
            healed: false,
            loss: (Moment(0), 0),
            delay: (Moment(0), 0),
            repeats: BTreeMap::new(),
            shown: BTreeMap::new(),
            awaited_reply: None,
            isolated: None,
            operator_reply: None,
            disk_lost: None,
            writes_lost: None,
            removal_forced: None,
            isolated_quorum: false,
            time_lost: None,
            move_kill: None,
            recovered_at: None,
            scenario,
        };
        if world.scenario.grows {
            world.coverage.fault(Fault::Growth, Moment(0) + world.scenario.fault_time * 2 / 3);
        }
        world.create_hosts(&mut rng);
        world
    }

    fn create_hosts(&mut self, rng: &mut Rng) {
        let scenario = self.scenario.clone();
        for number in 0..scenario.hosts {
            let drift =
                rng.between(0, 2 * scenario.drift_ppm_max) as i64 - scenario.drift_ppm_max as i64;
            self.hosts.push(Host {
                name: format!("n{}", number + 1),
                zone: format!("z{}", number % if scenario.hosts < LARGE { 3 } else { 10 }),
                disk: SimulatedDisk::new(),
                store: RecentStore::new(SimulatedStore::new()),
                clock: Clock::new(rng.below(1 << 40), drift, rng.below(200) as i64 - 100),
                process: None,
                incarnation: 0,
                paused_until: Moment(0),
                slow_disk: (Moment(0), 1),
                slow_store: (Moment(0), 1),
                slow_scans: (Moment(0), Duration::ZERO),
                sickness: Default::default(),
                exists: false,
                replaces: false,
                removal_requested: None,
                kept_id: None,
                flipped_file: None,
                past: Default::default(),
                flipped_rows: Vec::new(),
            });
            let span =
                if scenario.grows { scenario.fault_time.as_millis() as u64 * 2 / 3 } else { 500 };
            let at = if number == 0 { 0 } else { rng.between(50, span.max(51)) };
            if !self.late_hosts().contains(&number) {
                self.schedule(Duration::from_millis(at), SimEvent::Start(number, 0));
            }
        }
        for client in 0..scenario.workload.clients {
            self.schedule(
                Duration::from_millis(300 + rng.below(300)),
                SimEvent::SendRequest(client),
            );
        }
        (0..scenario.tellers)
            .for_each(|_| self.schedule(Duration::from_millis(500), SimEvent::SendOrder));
        self.schedule(CONNECT_INTERVAL, SimEvent::Connect);
        self.schedule(Duration::ZERO, SimEvent::Probe);
        self.schedule(Duration::from_millis(1_500), SimEvent::Fault);
    }

    pub(crate) fn late_hosts(&self) -> Range<HostNumber> {
        self.scenario.hosts - self.scenario.late_hosts..self.scenario.hosts
    }

    pub fn schedule(&mut self, after: Duration, event: SimEvent) {
        self.queue.push(self.now + after, event);
    }

    pub(crate) fn draw(rng: &mut Rng, latency: Latency) -> Duration {
        // Most latencies are near the lower limit.
        let span = latency.max_us - latency.min_us;
        let us =
            latency.min_us + rng.below(span + 1).min(rng.below(span + 1)).min(rng.below(span + 1));
        Duration::from_nanos(us * 1_000 + rng.below(1_000))
    }

    pub(crate) fn fail(&mut self, property: &'static str, detail: impl Into<String>) {
        self.note_violation(Violation::new(property, detail));
    }

    pub(crate) fn note_violation(&mut self, violation: Violation) {
        self.trace.note(self.now, "violation", &[], || violation.to_string());
        if self.ends_run(&violation) {
            self.violation.get_or_insert(violation);
        }
    }

    /// Handles events until the time `until` or the first violation.
    pub fn run_until(&mut self, until: Moment) {
        while self.violation.is_none() && self.now < until {
            let Some((at, event)) = self.queue.pop() else { break };
            self.now = at;
            self.handle(event);
            self.kill_if_due();
        }
    }

    fn handle(&mut self, event: SimEvent) {
        match event {
            SimEvent::Turn(host, incarnation) if self.is_current(host, incarnation) => {
                self.turn(host)
            }
            SimEvent::Timer(host, incarnation) if self.is_current(host, incarnation) => {
                self.timer(host)
            }
            SimEvent::LogDone(host, incarnation) if self.is_current(host, incarnation) => {
                self.log_done(host)
            }
            SimEvent::SyncDue(host, incarnation) if self.is_current(host, incarnation) => {
                self.begin_log_job(host)
            }
            SimEvent::SyncDone(host, incarnation, sync) if self.is_current(host, incarnation) => {
                self.sync_done(host, sync)
            }
            SimEvent::StoreDone(host, incarnation) if self.is_current(host, incarnation) => {
                self.store_done(host)
            }
            SimEvent::CheckpointDone(host, incarnation) if self.is_current(host, incarnation) => {
                self.finish_checkpoint(host)
            }
            SimEvent::Read(host, incarnation, job) if self.is_current(host, incarnation) => {
                self.run_read(host, job)
            }
            SimEvent::Scan(host, incarnation, job) if self.is_current(host, incarnation) => {
                self.run_scan(host, job)
            }
            SimEvent::SendJoin(host, incarnation) if self.is_current(host, incarnation) => {
                self.send_join(host)
            }
            SimEvent::Start(host, incarnation) if self.is_current(host, incarnation) => {
                self.start(host)
            }
            SimEvent::LogRead(host, incarnation, replica, located)
                if self.is_current(host, incarnation) =>
            {
                self.read_log(host, replica, &located)
            }
            SimEvent::Probe => self.probe_machines(),
            SimEvent::Arrive(pipe) => self.arrive(pipe),
            SimEvent::LinkDown { at, other, connection, refused } => {
                self.link_down(at, other, connection, refused)
            }
            SimEvent::Connect => self.connect_all(),
            SimEvent::SendRequest(client) => self.send_request(client),
            SimEvent::Poll(task) => self.poll_task(task),
            SimEvent::Serve(host) => self.serve(host),
            SimEvent::Orders => self.run_orders(),
            SimEvent::Applications => self.run_applications(),
            SimEvent::SendOrder => self.send_next_order(),
            SimEvent::Replied(reply_id, reply) => self.replied(reply_id, &reply),
            SimEvent::TimeOut(reply_id) => self.time_out(reply_id),
            SimEvent::Fault => self.fault(),
            SimEvent::Reshard => self.reshard(),
            SimEvent::PreferLeaders(names) => self.prefer_leaders(names),
            SimEvent::Upgrade => self.upgrade(),
            SimEvent::Grow => self.grow_compact_cluster(),
            SimEvent::EndFault(ending) => self.end_fault(ending),
            SimEvent::KillVictims => self.kill_victims(),
            // The process has ended.
            _ => {}
        }
    }

    /// Whether the process has not ended since the event was scheduled.
    pub(crate) fn is_current(&self, host: HostNumber, incarnation: u64) -> bool {
        self.hosts[host].incarnation == incarnation
    }

    /// Puts an event into a node's inbox and schedules the turn that handles it.
    pub fn deliver(&mut self, host: HostNumber, event: Event) {
        self.note_write(host, &event);
        self.promise_request(host, &event);
        self.note_slot_changes(&event);
        let incarnation = self.hosts[host].incarnation;
        let Some(running) = self.hosts[host].running() else { return };
        running.inbox.push(event);
        if !running.turn_scheduled {
            running.turn_scheduled = true;
            let after = Duration::from_nanos(self.rng.machines.between(5_000, 60_000));
            self.schedule(after, SimEvent::Turn(host, incarnation));
        }
    }

    /// Whether a process on the machine runs as a member.
    pub fn is_member(&self, host: HostNumber) -> bool {
        matches!(self.hosts[host].process, Some(Process::Running(_)))
    }
}
