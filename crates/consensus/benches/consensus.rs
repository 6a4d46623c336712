//! CPU seconds per 100,000 writes: three nodes with 64 groups each, in one thread, without disk and
//! sockets. All messages are encoded and decoded. A real node cannot be faster than this.
//!
//! Each client writes 64 bytes to a random group, one write at a time. As in a node, all writes of
//! one turn to one group are one entry, and all messages of one turn between two nodes are one
//! buffer. The time is the CPU time of the thread, so other processes do not affect it.

use bytes::{Bytes, BytesMut};
use flotilla_consensus::{Group, GroupConfig, Message, RaftRole, Restored};
use flotilla_types::wire::Reader;
use flotilla_types::{LogIndex, Member, Membership, NodeId, ReplicaId, Rng, Term};

const NODES: usize = 3;
const GROUPS: usize = 64;
const WRITES: usize = 100_000;
const WRITE_BYTES: usize = 64;

struct Node {
    groups: Vec<Group>,
    /// Encoded messages for each other node.
    outboxes: Vec<BytesMut>,
}

fn main() {
    println!("CPU seconds per {WRITES} writes, {NODES} nodes, {GROUPS} groups, one thread:");
    for clients in [64, 256, 1024] {
        let (seconds, entries) = run(clients);
        println!("{clients:>5} clients: {seconds:.3} s, {entries} entries");
    }
}

fn run(clients: usize) -> (f64, usize) {
    let mut nodes: Vec<Node> = (0..NODES).map(node).collect();
    for (group, leader) in (0..GROUPS).zip((0..NODES).cycle()) {
        nodes[leader].groups[group].campaign();
    }
    let mut rng = Rng::new(1);
    // Writes that wait to be proposed, for each group.
    let mut waiting = vec![0usize; GROUPS];
    while (0..GROUPS).any(|group| nodes[group % NODES].groups[group].role() != RaftRole::Leader) {
        turn(&mut nodes, &mut waiting);
    }
    (0..clients).for_each(|_| waiting[rng.below(GROUPS as u64) as usize] += 1);
    let (mut done, mut entries) = (0, 0);
    let start = cpu_seconds();
    while done < WRITES {
        let before = done;
        for group in 0..GROUPS {
            if waiting[group] > 0 {
                let leader = &mut nodes[group % NODES].groups[group];
                let mut data = BytesMut::zeroed(waiting[group] * WRITE_BYTES);
                data[..8].copy_from_slice(&(waiting[group] as u64).to_le_bytes());
                leader.propose(data.freeze()).expect("this replica is the leader");
                waiting[group] = 0;
                entries += 1;
            }
        }
        let mut answered = vec![0; GROUPS];
        turn(&mut nodes, &mut answered);
        for count in answered {
            done += count;
            (0..count).for_each(|_| waiting[rng.below(GROUPS as u64) as usize] += 1);
        }
        assert!(done > before || entries > 0, "no write was committed");
    }
    ((cpu_seconds() - start) * WRITES as f64 / done as f64, entries)
}

fn cpu_seconds() -> f64 {
    let statistics =
        std::fs::read_to_string("/proc/self/schedstat").expect("Linux with scheduler statistics");
    statistics
        .split(' ')
        .next()
        .and_then(|nanos| nanos.parse::<f64>().ok())
        .expect("the first field is the CPU time in nanoseconds")
        / 1e9
}

/// One turn of each node. Adds the number of committed writes of each group to `answered`.
fn turn(nodes: &mut [Node], answered: &mut [usize]) {
    for from in 0..NODES {
        for to in 0..NODES {
            let frame = std::mem::take(&mut nodes[from].outboxes[to]).freeze();
            deliver(&mut nodes[to], frame);
        }
    }
    for (at, node) in nodes.iter_mut().enumerate() {
        for (number, group) in node.groups.iter_mut().enumerate() {
            while let Some(ready) = group.take_ready() {
                group.on_persisted(ready.number);
                for message in ready.send_now.iter().chain(&ready.send_when_persisted) {
                    let out = &mut node.outboxes[(message.to().0 - 1) as usize];
                    out.extend_from_slice(&(number as u32).to_le_bytes());
                    message.encode(out);
                }
                if let Some(last) = ready.committed.last() {
                    group.on_applied(last.index);
                    if last.index.0 % 64 == 0 {
                        group.purge(LogIndex(last.index.0 - 16));
                    }
                }
                if number % NODES == at {
                    let writes = ready.committed.iter().filter(|entry| !entry.data.is_empty());
                    answered[number] += writes
                        .map(|entry| {
                            u64::from_le_bytes(entry.data[..8].try_into().expect("8 bytes"))
                                as usize
                        })
                        .sum::<usize>();
                }
            }
        }
    }
}

fn deliver(node: &mut Node, frame: Bytes) {
    let mut reader = Reader::new(frame);
    while reader.remaining() > 0 {
        let group = reader.u32("group").expect("a complete frame") as usize;
        let message = Message::decode(&mut reader).expect("a complete message");
        node.groups[group].step(message).expect("a valid message");
    }
}

fn node(number: usize) -> Node {
    let groups = (0..GROUPS).map(|group| {
        let members =
            (1..=NODES as u64).map(|id| Member { replica: ReplicaId(id), node: NodeId(id) });
        let start = (LogIndex(1), Term(1));
        let restored = Restored {
            membership: Membership::of_voters(members),
            applied: start.0,
            start,
            ..Restored::default()
        };
        let config =
            GroupConfig { replica: ReplicaId(number as u64 + 1), ..GroupConfig::default() };
        Group::new(config, restored, Rng::new((number * GROUPS + group) as u64))
            .expect("a new group")
    });
    Node { groups: groups.collect(), outboxes: vec![BytesMut::new(); NODES] }
}
