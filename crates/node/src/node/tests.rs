//! Work that several parts share.

use super::*;
use crate::fixtures::{SHARD, START, add_nodes, at, control, members};
use crate::store_worker::{StoreWorker, run_read};
use crate::turn::event::ReplyId;
use crate::turn::{FollowUp, LocalRequest};
use flotilla_control::JoinToken;
use flotilla_protocol::access::TokenHash;
use flotilla_protocol::admin::{AdminAction, AdminRequest};
use flotilla_protocol::heartbeat::Heartbeat;
use flotilla_protocol::message::{DegradedReason, Forward};
use flotilla_protocol::request::{Failure, FailureReason, Reply, Request};
use flotilla_protocol::scan::{PageFill, ScanRequest};
use flotilla_protocol::terms::PackedTerms;
use flotilla_protocol::transaction::ShardRead;
use flotilla_protocol::watch::{Filter, Position, WatchRequest};
use flotilla_state_machine::{GENESIS_START, ReplicaState};
use flotilla_storage::log::{LogRecord, RecoveredReplica};
use flotilla_storage::store::SimulatedStore;
use flotilla_types::{Key, KeyRange, Membership, Mutation, MutationResult, ReplicaKey, Timestamp};
use std::assert_matches;

/// A node with a replica of the shard, in a control state.
pub(super) fn start(control: &ControlState, membership: Membership) -> Node {
    let identity = Identity {
        cluster: Some(control.cluster),
        control: control.encode(),
        ..Identity::new(NodeId(1), "n1".to_owned())
    };
    let log = RecoveredReplica { start: START, ..RecoveredReplica::default() };
    let state = ReplicaState { applied: START, ..ReplicaState::new(membership) };
    let recovered = Recovered { replicas: [(SHARD, log)].into(), ..Recovered::default() };
    Node::start(
        NodeConfig::default(),
        identity,
        recovered,
        [(SHARD, Ok(state))].into(),
        Rng::new(1),
        at(0),
    )
    .expect("it starts")
}

/// The other voters of the shard are on nodes 2 and 3.
fn three_nodes() -> ControlState {
    let mut control = control();
    add_nodes(&mut control, 2..=3);
    control.groups.get_mut(&SHARD.group).expect("genesis creates it").voters = members();
    control
}

fn get() -> Request {
    Request::Get { key: Key::new("k").expect("short") }
}

fn request(reply_id: u64, request: Request) -> Event {
    Event::Request {
        reply_id: ReplyId(reply_id),
        recipient: None,
        terms: PackedTerms::NONE,
        request,
        expires: at(60).instant,
    }
}

/// The only node of a cluster, with its store. Its log is synced at once.
struct Alone {
    node: Node,
    worker: StoreWorker<SimulatedStore>,
    now: Now,
}

impl Alone {
    /// Runs until the node leads its groups.
    fn start() -> Alone {
        let control = control();
        let replicas = control.groups.iter().map(|(group, record)| {
            let state = ReplicaState {
                applied: GENESIS_START,
                control: (*group == GroupId::CONTROL).then(|| control.clone().into()),
                ..ReplicaState::new(Membership::of_voters(record.voters.iter().copied()))
            };
            let log = RecoveredReplica {
                start: GENESIS_START,
                first_state: state.encode_with_control(),
                ..RecoveredReplica::default()
            };
            (ReplicaKey { group: *group, replica: record.voters[0].replica }, log)
        });
        let recovered = Recovered { replicas: replicas.collect(), ..Recovered::default() };
        let (worker, stored) = StoreWorker::open(SimulatedStore::new(), None).expect("it opens");
        let identity = Identity {
            cluster: Some(control.cluster),
            control: control.encode(),
            ..Identity::new(NodeId(1), "n1".to_owned())
        };
        let node =
            Node::start(NodeConfig::default(), identity, recovered, stored, Rng::new(1), at(0))
                .expect("it starts");
        let mut alone = Alone { node, worker, now: at(0) };
        (0..400).for_each(|_| drop(alone.tick()));
        assert!(alone.node.shards.control_group().is_current && alone.node.view().is_ready());
        alone
    }

    /// Runs turns until the node waits for the next event. Returns its answers to clients and to
    /// other nodes.
    fn run(&mut self) -> (Vec<(ReplyId, Reply)>, Vec<PeerMessage>) {
        let (mut replies, mut messages) = (Vec::new(), Vec::new());
        loop {
            let effects = self.node.flush(self.now);
            replies.extend(effects.replies);
            messages.extend(effects.messages.into_iter().map(|(_, message)| message));
            for read in effects.reads {
                let (reply, _) = run_read(self.worker.store(), &read);
                match read.to {
                    ReplyTo::Local(reply_id) => replies.push((reply_id, reply)),
                    ReplyTo::Task { .. } | ReplyTo::Session { .. } | ReplyTo::SessionStep(_) => {
                        unreachable!("it sends no gets")
                    }
                    ReplyTo::Peer { id, .. } => {
                        messages.push(PeerMessage::Reply { id, reply, leader: None })
                    }
                }
            }
            let done: Vec<_> =
                effects.store.into_iter().filter_map(|job| self.worker.run(job)).collect();
            if done.is_empty() && effects.log.is_none() {
                return (replies, messages);
            }
            done.into_iter().for_each(|event| self.node.handle(Event::Store(event), self.now));
            if let Some(job) = effects.log {
                self.node.handle(
                    Event::LogSynced { job: job.number, end: Default::default() },
                    self.now,
                );
            }
        }
    }

    fn tick(&mut self) -> (Vec<(ReplyId, Reply)>, Vec<PeerMessage>) {
        self.now.instant = self.now.instant + TICK;
        self.node.handle(Event::Timer, self.now);
        self.run()
    }

    fn ask(&mut self, request: Request) -> Reply {
        self.node.handle(
            Event::Request {
                reply_id: ReplyId(1),
                recipient: None,
                terms: PackedTerms::NONE,
                request,
                expires: at(60).instant,
            },
            self.now,
        );
        let (mut replies, _) = self.run();
        assert_eq!(replies.len(), 1, "{replies:?}");
        replies.remove(0).1
    }
}

fn drain(name: &str) -> Request {
    Request::Admin(AdminRequest {
        action: AdminAction::Drain { node: name.to_owned() },
        dry_run: false,
        token: None,
    })
}

#[test]
fn acknowledged_write_is_read() {
    let mut alone = Alone::start();
    let key = Key::new("k").expect("short");
    assert_matches!(alone.ask(get()), Reply::Absent);
    let written = alone.ask(Request::Write(Mutation::put(key, "v")));
    assert_matches!(written, Reply::Written(MutationResult::Put { created: true, .. }));
    let read = alone.ask(get());
    assert_matches!(&read, Reply::Value { value, .. } if value == "v");
}

/// Other nodes may have another version or a fault.
#[test]
fn each_forwarded_request_is_answered() {
    let key = Key::new("k").expect("short");
    let page = ScanRequest {
        range: KeyRange::default(),
        reverse: false,
        keys_only: true,
        items_max: 1,
        bytes_max: 1,
        fill: PageFill::Whole,
    };
    let write = Request::Write(Mutation::put(key.clone(), "v"));
    for request in [
        get(),
        Request::GetStale { key },
        write,
        Request::Scan(page),
        Request::ClusterStatus,
        drain("unknown"),
    ] {
        let mut alone = Alone::start();
        let forward = Forward {
            ticket: None,
            group: flotilla_types::GroupId(1),
            id: 7,
            expires_in_ms: 1_000,
            term: None,
            may_relay: false,
            stamp: None,
            privileges: Default::default(),
            request: request.clone(),
        };
        alone.node.handle(
            Event::Messages { from: NodeId(2), messages: vec![PeerMessage::Forward(forward)] },
            alone.now,
        );
        let answers = [alone.run().1, alone.tick().1].concat();
        let is_answer =
            |message: &&PeerMessage| matches!(message, PeerMessage::Reply { id: 7, .. });
        assert_eq!(answers.iter().filter(is_answer).count(), 1, "{request:?}: {answers:?}");
    }
}

/// Requests that waited for a leader are served in one turn.
#[test]
fn operator_request_is_proposed_once() {
    let mut alone = Alone::start();
    let before = alone.node.stats().proposals;
    for reply_id in [1, 2] {
        let waiter = Waiter::new(ReplyTo::Local(ReplyId(reply_id)), at(60).instant);
        let action = AdminAction::SetRebalancing { paused: Some(true), bytes_per_second: None };
        let request = Request::Admin(AdminRequest { action, dry_run: false, token: None });
        let served = LocalRequest { group: GroupId::CONTROL, waiter, request, confirmed_by: None };
        alone.node.turn.follow_ups.push(FollowUp::Serve(served));
    }
    alone.node.deliver();
    assert_eq!(alone.node.stats().proposals, before + 1);
    assert_eq!(alone.run().0.len(), 2);
}

#[test]
fn removed_node_gets_no_requests() {
    let mut control = three_nodes();
    control.groups.get_mut(&SHARD.group).expect("genesis creates it").voters =
        members()[1..].to_vec();
    let identity = Identity {
        cluster: Some(control.cluster),
        control: control.encode(),
        ..Identity::new(NodeId(1), "n1".to_owned())
    };
    let mut node = Node::start(
        NodeConfig::default(),
        identity,
        Recovered::default(),
        [].into(),
        Rng::new(1),
        at(0),
    )
    .expect("it starts");
    for peer in [2, 3] {
        node.cx.peers.handle_link_up(NodeId(peer), at(0).instant);
    }
    control.nodes.get_mut(&NodeId(2)).expect("just added").state =
        flotilla_control::NodeState::Removed;
    control.epoch += 1;
    node.adopt_control(control.clone());
    // This event waited while the node was removed.
    node.handle(Event::LinkUp { peer: NodeId(2) }, at(0));
    node.flush(at(0));
    node.handle(request(1, get()), at(0));
    let messages = node.flush(at(0)).messages;
    let forwarded =
        messages.iter().filter(|(_, message)| matches!(message, PeerMessage::Forward(_)));
    assert_eq!(forwarded.map(|(to, _)| *to).collect::<Vec<_>>(), [NodeId(3)]);
}

/// Otherwise, the new leaders would hand the leaderships back.
#[test]
fn node_that_shuts_down_notifies_others_before_it_hands_over() {
    let mut node = start(&three_nodes(), Membership::of_voters(members()));
    node.handle(Event::LinkUp { peer: NodeId(2) }, at(0));
    node.flush(at(0));
    node.handle(Event::ShutDown, at(5));
    let messages = node.flush(at(5)).messages;
    assert_matches!(
        messages.first(),
        Some((_, PeerMessage::Degraded { reason: DegradedReason::ShuttingDown })),
        "{messages:?}"
    );
    node.handle(request(1, get()), at(5));
    let replies = node.flush(at(5)).replies;
    assert_matches!(
        &replies[..],
        [(_, Reply::Failed(Failure { reason: FailureReason::ShuttingDown, .. }))]
    );
}

/// After a restart, the node must know whether the others have the data.
#[test]
fn identity_is_saved_if_only_voter_changes() {
    let mut node = start(&three_nodes(), Membership::of_voters(members()));
    let mut saves_identity = |only_voter: bool| {
        let mut control = node.cx.control.clone();
        control.epoch += 1;
        for record in control.groups.values_mut() {
            record.voters = members()[..if only_voter { 1 } else { 3 }].to_vec();
        }
        node.adopt_control(control.clone());
        let records = node.flush(at(0)).log.map_or_default(|job| job.batch.records);
        records.iter().any(|record| matches!(record, LogRecord::Identity(_)))
    };
    assert!(saves_identity(false), "genesis has one voter");
    assert!(!saves_identity(false));
    assert!(saves_identity(true));
}

#[test]
fn idle_node_sleeps_until_the_heartbeat_or_a_request() {
    let mut alone = Alone::start();
    // Late timers are not pauses, although the gaps between them are long enough.
    for late_ms in [0, 400, 400, 0] {
        alone.now.instant = alone.node.next_timer() + Duration::from_millis(late_ms);
        alone.node.handle(Event::Timer, alone.now);
        alone.run();
    }
    assert_eq!(alone.node.next_timer(), alone.now.instant + 7 * TICK);
    alone.ask(get());
    assert_eq!(alone.node.next_timer(), alone.now.instant + TICK);
}

#[test]
fn tick_is_due_although_each_turn_has_a_watch_to_answer() {
    let mut alone = Alone::start();
    let positions = vec![(SHARD.group, Slots::ALL, Position(0))];
    let watch = WatchRequest { filter: Filter::default(), positions, bytes_max: 1, wait_ms: 0 };
    let watch = Request::ReadShard(SHARD.group, ShardRead::Watch(watch).into());
    alone.now.instant = alone.now.instant + TICK;
    alone.node.handle(request(1, watch), alone.now);
    assert!(alone.node.shards.has_due_watches());
    assert!(alone.node.next_timer() <= alone.now.instant);
}

/// Adopts a control state with a join token that expires at 5,000 ms.
fn with_join_token(token: TokenHash) -> Node {
    let mut control = three_nodes();
    let mut node = start(&control, Membership::of_voters(members()));
    node.flush(at(0));
    control.join_tokens.push(JoinToken { hash: token, expires_at: Some(Timestamp(5_000)) });
    node.adopt_control(control.clone());
    node
}

#[test]
fn changed_credentials_survive_a_restart() {
    let job = with_join_token(TokenHash([1; 32])).flush(at(0)).log.expect("a log write");
    assert!(job.batch.records.iter().any(|record| matches!(record, LogRecord::Identity(_))));
}

#[test]
fn join_token_expires_although_the_own_clock_is_slow() {
    let token = TokenHash([1; 32]);
    let mut node = with_join_token(token);
    for (wall, is_valid) in [(4_000, true), (6_000, false)] {
        for from in [NodeId(2), NodeId(3)] {
            node.handle(
                Event::Messages {
                    from,
                    messages: vec![PeerMessage::Heartbeat(Heartbeat {
                        wall: Timestamp(wall),
                        ..Heartbeat::default()
                    })],
                },
                at(0),
            );
        }
        assert_eq!(node.view().accepts_join_token(token), Some(is_valid));
    }
}
