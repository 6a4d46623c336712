//! Data that nodes store or send to each other.

use bytes::{Bytes, BytesMut};
use flotilla_control::{ControlChanges, ControlCommand, ControlState, Removal, RowKey};
use flotilla_node::boot::Identity;
use flotilla_node::fuzzing;
use flotilla_protocol::call::{Question, RoutedCall, Topic};
use flotilla_protocol::copies::CopySize;
use flotilla_protocol::get_batch::{GetResult, GetResults, GetResultsBuilder};
use flotilla_protocol::heartbeat::Heartbeat;
use flotilla_protocol::message::{
    DegradedReason, Forward, LeaderCommit, LeaderCommits, PeerMessage, ScanForward,
};
use flotilla_protocol::put_batch::{Put, PutBatch, Puts, PutsBuilder};
use flotilla_protocol::request::{Failure, FailureReason, NodeProfile, Reply, Request};
use flotilla_protocol::scan::{PageFill, ScanChunk, ScanItem, ScanPart, ScanRequest};
use flotilla_protocol::terms::{Privileges, ReservationId};
use flotilla_protocol::transaction::{Part, ShardWrite};
use flotilla_state_machine::fuzzing as rows;
use flotilla_state_machine::{Item, MutationBatch, Mutations, ReplicaState};
use flotilla_types::wire::Reader;
use flotilla_types::{
    Change, ClusterId, Condition, Edit, GroupId, Instant, Key, KeyRange, Lifetime, LogIndex, Match,
    Membership, MembershipChange, Mutation, MutationResult, NodeId, Operation, Pages, ReplicaId,
    RequestId, Slot, Slots, Space, Tag, Term, Timestamp, Transaction, Ttl, ValueType, Version,
    WriteTicket,
};
use std::time::Duration;

fn key(text: &'static str) -> Key {
    Key::new(text).expect("a key")
}

fn condition() -> Condition {
    Condition { if_match: Some(Match::Versions(vec![Version(7)])), if_none_match: Some(Match::Any) }
}

fn puts() -> Puts {
    let mut puts = PutsBuilder::default();
    puts.push(Put { key: b"a", value: b"value", ttl: None });
    puts.push(Put { key: b"b", value: b"", ttl: Some(Duration::from_secs(1)) });
    puts.finish(Space::DEFAULT)
}

fn get_results() -> GetResults {
    let mut results = GetResultsBuilder::new(3);
    results.push(GetResult::Unread);
    results.push(GetResult::Absent);
    results.push(GetResult::Value {
        version: Version(7),
        tag: Tag::STRING,
        value: b"value",
        expires_at: Some(Timestamp(9)),
    });
    results.finish()
}

pub(super) fn mutations(input: &[u8]) {
    let Some((clock, decoded)) = decode_mutations(Bytes::copy_from_slice(input)) else { return };
    let mut batch = MutationBatch::default();
    let push = |item: &Item| match item {
        Item::Mutation(mutation) => batch.push(mutation),
        Item::ShardWrite(step) => batch.push_step(step),
        Item::Puts(puts) => batch.push_puts(puts),
    };
    if !decoded.iter().all(push) {
        return; // Too large for one entry.
    }
    assert_eq!(decode_mutations(batch.finish(clock)), Some((clock, decoded)));
}

fn decode_mutations(data: Bytes) -> Option<(Timestamp, Vec<Item>)> {
    let mut mutations = Mutations::decode(data).ok()?;
    let mut decoded = Vec::new();
    while let Some(item) = mutations.next_item().ok()? {
        decoded.push(item);
    }
    Some((mutations.clock(), decoded))
}

pub(super) fn mutations_seeds() -> Vec<Vec<u8>> {
    let entry = |mutations: &[Mutation]| {
        let mut batch = MutationBatch::default();
        assert!(mutations.iter().all(|mutation| batch.push(mutation)));
        batch.finish(Timestamp(42)).to_vec()
    };
    let delete = |name| Mutation::new(key(name), Change::Delete);
    let page = Pages { id: 1, slot: Slot(2) }.key(3);
    let store = Edit::store(Tag::of(ValueType::Hash), b"abc", &"axc".into(), Lifetime::Keep);
    let mut run = MutationBatch::default();
    let operations = vec![
        Operation::Get(key("a")),
        Operation::Write(Mutation::edit(key("a"), Edit::AddFloat("1".into()))),
    ];
    run.push_step(&ShardWrite::Run(Part {
        transaction: Transaction::of(operations),
        ..Part::default()
    }));
    let mut packed = MutationBatch::default();
    packed.push_puts(&puts());
    vec![
        run.finish(Timestamp(42)).to_vec(),
        packed.finish(Timestamp(42)).to_vec(),
        entry(&[Mutation::edit(page, store), Mutation::edit(key("a"), Edit::Detach)]),
        entry(&[Mutation { condition: condition(), ..Mutation::put(key("a"), "value") }]),
        entry(&[Mutation::put_with_ttl(key("a"), "value", Ttl::For(Duration::from_secs(1)))]),
        entry(&[Mutation { condition: condition(), ..delete("b") }]),
        entry(&[Mutation::new(key("n"), Change::Increment { by: -2 })]),
        entry(&[
            Mutation::new(key("e"), Change::Expire),
            Mutation { request_id: Some(RequestId(43)), ..delete("c") },
        ]),
    ]
}

/// The first byte is the length of the row's key.
pub(super) fn rows(input: &[u8]) {
    let Some((&length, rest)) = input.split_first() else { return };
    let (relative_key, body) = rest.split_at(usize::from(length).min(rest.len()));
    rows::row(relative_key, body);
}

pub(super) fn rows_seeds() -> Vec<Vec<u8>> {
    let row = |relative_key: &[u8], body: &[u8]| {
        [&[relative_key.len() as u8], relative_key, body].concat()
    };
    vec![
        row(b"\x01key", &[&[0][..], &[9; 8], b"value"].concat()),
        row(b"\x01key", &[&[1][..], &[9; 8], &[0, 0, 2, 0, 2, 0, 0, 0]].concat()),
        row(b"\x01key", &[&[0x80][..], &[9; 8], &[7; 8], b"value"].concat()),
        row(b"\x08\x03key", &[&[0x90][..], &[9; 8], b"value"].concat()),
        row(&[&[10][..], &[0; 8], b"\x10key"].concat(), &[5, 0, 0, 0]),
        row(&[&[3][..], &[5; 16]].concat(), &[&[6; 24][..], &[1], &[1; 8], &[1]].concat()),
        row(&[&[4][..], &[0; 8], b"key"].concat(), &[5, 0, 0, 0]),
    ]
}

pub(super) fn snapshot_chunk(input: &[u8]) {
    rows::snapshot_chunks(input);
}

pub(super) fn snapshot_chunk_seeds() -> Vec<Vec<u8>> {
    let chunk = |kind: u8, number: u8, body: &[u8]| {
        let bytes = [&[1, kind, number, 0, 0, 0], body].concat();
        [&(bytes.len() as u16).to_le_bytes(), bytes.as_slice()].concat()
    };
    let first =
        [rows::row_in_chunk(b"\x01a", b"body"), rows::row_in_chunk(b"\x01b", b"body")].concat();
    let bytes = 2 * (2 + 4 + 4u64);
    let end = [2u64.to_le_bytes(), bytes.to_le_bytes()].concat();
    vec![chunk(0, 0, &first), [chunk(0, 0, &first), chunk(1, 1, &end)].concat()]
}

/// Rows and commands of the control group.
pub(super) fn control(input: &[u8]) {
    let bytes = || Bytes::copy_from_slice(input);
    if let Ok(command) = ControlCommand::decode(bytes()) {
        assert_eq!(ControlCommand::decode(command.encode()), Ok(command));
    }
    if let Ok(changes) = ControlChanges::decode(bytes()) {
        assert_eq!(ControlChanges::decode(changes.encode()), Ok(changes));
    }
    if let Ok(key) = RowKey::decode(input) {
        assert_eq!(RowKey::decode(&key.encode()), Ok(key));
    }
    if let Ok(state) = ControlState::decode(bytes()) {
        assert_eq!(ControlState::decode(state.encode()), Ok(state));
    }
}

fn profile() -> NodeProfile {
    NodeProfile::new("n1", "h:1", "h:2")
}

pub(super) fn control_seeds() -> Vec<Vec<u8>> {
    let (node, group) = (NodeId(7), GroupId(2));
    let commands = [
        ControlCommand::AddNode { node, profile: profile(), replaces: Some(NodeId(6)) },
        ControlCommand::RemoveNode { node, removal: Removal::Dead },
        ControlCommand::SetGroup {
            group,
            expected_epoch: 3,
            voters: vec![node],
            learners: vec![NodeId(8)],
            preferred_leader: Some(node),
        },
        ControlCommand::ReseedReplica { group, replica: ReplicaId(9) },
        ControlCommand::ConfirmLeft { group, expected_epoch: 3, replicas: vec![ReplicaId(9)] },
        ControlCommand::RaiseFormat { level: 1 },
    ];
    let mut seeds: Vec<Vec<u8>> =
        commands.iter().map(|command| command.encode().to_vec()).collect();
    seeds.push(ControlState::genesis(ClusterId(1), node, profile(), 2, 3).encode().to_vec());
    seeds
}

/// Identities, states of replicas, memberships, reports and recovery messages.
pub(super) fn node_state(input: &[u8]) {
    let bytes = || Bytes::copy_from_slice(input);
    if let Ok(identity) = Identity::decode(bytes()) {
        assert_eq!(Identity::decode(identity.encode()), Ok(identity));
    }
    if let Ok(state) = ReplicaState::decode(bytes()) {
        assert_eq!(ReplicaState::decode(state.encode()), Ok(state));
    }
    if let Ok(change) = MembershipChange::decode(bytes()) {
        assert_eq!(MembershipChange::decode(change.encode()), Ok(change));
    }
    if let Ok(membership) = Membership::decode(&mut Reader::new(bytes())) {
        let mut out = BytesMut::new();
        membership.encode(&mut out);
        assert_eq!(Membership::decode(&mut Reader::new(out.freeze())), Ok(membership));
    }
    fuzzing::report(bytes());
    fuzzing::recovery(bytes());
}

pub(super) fn node_state_seeds() -> Vec<Vec<u8>> {
    let created = Identity { cluster: Some(ClusterId(3)), ..Identity::new(NodeId(7), "n1".into()) };

    let mut membership = Membership::default();
    membership.voters.insert(ReplicaId(1), NodeId(7));
    membership.learners.insert(ReplicaId(2), NodeId(8));
    let mut state = ReplicaState::new(membership.clone());
    state.marked_digest = Some((LogIndex(5), 6));
    let mut with_spaces = state.clone();
    with_spaces.spaces.add(Space::INTERNAL, 1);
    let mut out = BytesMut::new();
    membership.encode(&mut out);
    vec![
        created.encode().to_vec(),
        with_spaces.encode().to_vec(),
        state.encode().to_vec(),
        out.to_vec(),
        fuzzing::report_seed().to_vec(),
    ]
}

/// All messages between nodes.
pub(super) fn peer_message(input: &[u8]) {
    let Ok(message) = PeerMessage::decode(&mut Reader::new(Bytes::copy_from_slice(input))) else {
        return;
    };
    let bytes = encoded(&message);
    let mut reader = Reader::new(bytes.clone());
    let again = PeerMessage::decode(&mut reader).expect("a valid message");
    reader.finish().expect("no bytes remain");
    assert_eq!(encoded(&again), bytes);
}

pub(super) fn encoded(message: &PeerMessage) -> Bytes {
    let mut out = BytesMut::new();
    message.encode(&mut out);
    out.freeze()
}

pub(super) fn messages() -> Vec<PeerMessage> {
    let group = GroupId(2);
    let ticket = WriteTicket { node: NodeId(7), run: 1, group, number: 3, done: 2 };
    let forward_with = |privileges, request: Request| {
        PeerMessage::Forward(Forward {
            ticket: request.is_write().then_some(ticket),
            group: flotilla_types::GroupId(1),
            id: 5,
            expires_in_ms: 1000,
            term: None,
            may_relay: false,
            stamp: None,
            privileges,
            request,
        })
    };
    let forward = |request| forward_with(Privileges::default(), request);
    let body = Bytes::from_static(b"body");
    let call = RoutedCall::new(Some(key("k")), true, body.clone());
    let reply = |reply| PeerMessage::Reply { id: 5, reply, leader: Some(NodeId(7)) };
    let ask = ScanRequest {
        range: KeyRange::of_prefix(b"user/"),
        reverse: true,
        keys_only: false,
        items_max: 100,
        bytes_max: 1 << 20,
        fill: PageFill::Shares,
    };
    let item = ScanItem {
        key: key("k"),
        version: Version(7),
        tag: Tag::STRING,
        value: Some(Bytes::from_static(b"value")),
        expires_at: Some(Timestamp(9)),
    };
    let put = Mutation::put_with_ttl(key("k"), "value", Ttl::For(Duration::from_secs(1)));
    let put = Mutation { condition: condition(), request_id: Some(RequestId(9)), ..put };
    vec![
        PeerMessage::Gone { group, replica: ReplicaId(3) },
        forward(Request::Get { key: key("k") }),
        forward(Request::Write(put)),
        forward(Request::GetBatch(group, [key("a"), key("b")].into())),
        reply(Reply::Batch(get_results())),
        forward(Request::PutBatch(group, PutBatch::new(puts(), 2).into())),
        forward(Request::Call(Box::new(call))),
        forward_with(ReservationId(7).into(), Request::Transaction(Box::default())),
        reply(Reply::Called(body.clone())),
        PeerMessage::Answer { number: 7, body: body.clone() },
        PeerMessage::Ask { number: 7, question: Question { topic: Topic::Clients, body } },
        forward(Request::Write(Mutation::new(key("k"), Change::Delete))),
        reply(Reply::Value {
            version: Version(7),
            tag: Tag::STRING,
            value: Bytes::from_static(b"value"),
            expires_at: Some(Timestamp(9)),
        }),
        reply(Reply::Written(MutationResult::Put { version: Version(7), created: true })),
        reply(Reply::Stale { lag_ms: 3, reply: Box::new(Reply::Absent) }),
        reply(Reply::Failed(Failure::unknown(FailureReason::Timeout, "no answer"))),
        PeerMessage::SnapshotTaken { group, transfer: 9, number: 1, accepted: true },
        PeerMessage::SnapshotChunk {
            group,
            from: ReplicaId(1),
            to: ReplicaId(2),
            transfer: 9,
            number: 0,
            bytes: Bytes::from_static(b"rows"),
            finish: None,
            size: Some(CopySize { least_bytes: 3, likely_bytes: 4 }),
        },
        PeerMessage::ControlAsk { epoch: 3, orphan: Some((group, ReplicaId(3))) },
        PeerMessage::Digest { group, replica: ReplicaId(3), index: LogIndex(9), hash: 1 },
        PeerMessage::Heartbeat(Heartbeat { wall: Timestamp(1), ..Heartbeat::default() }),
        PeerMessage::LeaderCommits(LeaderCommits {
            sent_at: Instant::from_nanos(5),
            receiver_clock: Instant::ZERO,
            groups: vec![LeaderCommit {
                group,
                term: Term(2),
                commit: LogIndex(9),
                unconfirmed_ms: 1,
            }],
        }),
        PeerMessage::LeaderCommitsSeen {
            asked: Instant::from_nanos(5),
            clock: Instant::from_nanos(7),
        },
        PeerMessage::Degraded { reason: DegradedReason::SlowDisk },
        PeerMessage::Scan(ScanForward {
            number: 4,
            expires_in_ms: 1000,
            groups: vec![(group, Slots::ALL)],
            request: ask,
        }),
        PeerMessage::ScanPart {
            number: 4,
            answer: Ok(ScanPart {
                chunk: ScanChunk { items: vec![item], more: true },
                refused: vec![(group, Some(NodeId(7)))],
            }),
        },
        PeerMessage::ScanPart {
            number: 4,
            answer: Err(Failure::not_applied(FailureReason::NoQuorum, "none")),
        },
    ]
}

/// The first byte of a Raft message between nodes.
const RAFT: u8 = 1;

pub(super) fn peer_message_seeds() -> Vec<Vec<u8>> {
    let mut seeds: Vec<Vec<u8>> =
        messages().iter().map(|message| encoded(message).to_vec()).collect();
    // Raft messages (docs/internals/formats.md): kind, receiver, sender, term, and the fields of
    // the kind.
    let numbers = |count: u64| (1..=count).flat_map(u64::to_le_bytes).collect::<Vec<u8>>();
    let entry = [&numbers(1)[..], &[0, 4, 0, 0, 0], b"data"].concat();
    let membership = [&[1, 0, 0, 0][..], &numbers(2), &[0; 12]].concat();
    let rests = [
        (1, [&numbers(3)[..], &[1, 0, 0, 0], &entry].concat()),
        (2, [&[1][..], &numbers(5)].concat()),
        (3, [&[0][..], &numbers(5)].concat()),
        (6, [&[0][..], &numbers(2)].concat()),
        (7, numbers(1)),
        (9, [&numbers(2)[..], &membership].concat()),
        (10, Vec::new()),
    ];
    seeds.extend(
        rests.map(|(kind, rest)| [&[RAFT, 2, 0, 0, 0, kind][..], &numbers(3), &rest].concat()),
    );
    // The ends of two logs; the question of an unsure replica, and its answer.
    let one = [1, 0, 0, 0];
    let log_end = [&numbers(1)[..], &one].concat();
    let question = [&numbers(1)[..], &one, &numbers(2)].concat();
    seeds.push([&[0x25, 1][..], &log_end, &log_end, &[0]].concat());
    seeds.push([&[0x26][..], &question].concat());
    seeds
        .push([&[0x27][..], &question, &numbers(4), &one, &numbers(2), &one, &numbers(3)].concat());
    seeds
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_valid_messages() {
        for seed in peer_message_seeds() {
            let mut reader = Reader::new(Bytes::from(seed.clone()));
            let remaining = PeerMessage::decode(&mut reader).map(|_| reader.remaining());
            assert_eq!(remaining, Ok(0), "{seed:?}");
        }
    }
}
