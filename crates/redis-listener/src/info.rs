//! Describes the node and the cluster in the words of Redis, from this node's own data.
//!
//! To cluster clients, each node is a primary with the slots of the shards that it leads. There are
//! no replicas: in Redis, a node has one role for all its slots. A client with an old map is still
//! served, so the listener never redirects.
//!
//! Only a compact cluster lists the nodes that lead nothing as replicas. Many clients forget the
//! nodes that a map lacks, and could not find the successor of its only primary.

use crate::operator::{settings, statistics};
use crate::{RedisServer, health};
use flotilla_api::redis::Value;
use flotilla_commands::ServerCommand;
use flotilla_redis::info_text::{host_and_port, lines, long_id};
use flotilla_redis::sentinel::Role;
use flotilla_types::{DatabaseSet, IdMap, NodeId, SLOT_COUNT};
use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

struct Primary {
    node: ListedNode,
    /// First and last slots.
    ranges: Vec<[i64; 2]>,
    replicas: Vec<ListedNode>,
}

struct ListedNode {
    id: String,
    is_me: bool,
    host: String,
    port: i64,
}

/// `visible` has the databases of the user. As in the metrics, its prefixes do not matter.
pub(super) async fn run(
    call: ServerCommand,
    role: Role,
    visible: DatabaseSet,
    server: &RedisServer,
) -> Value {
    match call {
        ServerCommand::Info(sections) => {
            let keys = statistics::count_keys(&sections, server).await;
            statistics::info(&sections, keys, visible, &role, server)
        }
        ServerCommand::Config(patterns) => settings::get(&patterns, server),
        ServerCommand::Role => crate::role::describe(&role),
        ServerCommand::Time => {
            let time = UNIX_EPOCH.elapsed().unwrap_or_default();
            Value::Array(vec![Value::bulk(time.as_secs()), Value::bulk(time.subsec_micros())])
        }
        // Clients repeat it after `BGSAVE` until it changes.
        ServerCommand::LastSave => {
            Value::Integer(UNIX_EPOCH.elapsed().unwrap_or_default().as_secs() as i64)
        }
        ServerCommand::Wait => Value::Integer(server.node.voters_min() as i64 / 2),
        // One replica of the majority stands for the local one.
        ServerCommand::WaitForSync => {
            Value::Array([1, server.node.voters_min() as i64 / 2].map(Value::Integer).into())
        }
        ServerCommand::Slots => {
            let sorted: BTreeMap<i64, Value> =
                primaries(server).iter().flat_map(Primary::slots).collect();
            Value::Array(sorted.into_values().collect())
        }
        ServerCommand::Shards => {
            Value::Array(primaries(server).iter().map(|primary| primary.shard(server)).collect())
        }
        ServerCommand::Nodes => Value::Text(
            primaries(server)
                .iter()
                .flat_map(Primary::lines)
                .chain(lines_of_unreachable(server))
                .collect(),
        ),
        ServerCommand::ClusterInfo => cluster_info(server),
        ServerCommand::MyId => Value::bulk(long_id(server.node.id())),
    }
}

/// The state is `ok` while any shard has a leader. Otherwise, clients would refuse to use the
/// shards that still serve.
fn cluster_info(server: &RedisServer) -> Value {
    let primaries = primaries(server);
    let nodes = primaries.len();
    let replicas: usize = primaries.iter().map(|primary| primary.replicas.len()).sum();
    let served: u32 = server
        .node
        .slots()
        .iter()
        .filter(|(shard, _)| server.node.leader_of(*shard).is_some())
        .map(|(_, slots)| slots.width())
        .sum();
    let known = nodes + replicas + lines_of_unreachable(server).len();
    let is_serving = served > 0 && health::reported_outage(server).is_none();
    let state = if is_serving { "ok" } else { "fail" };
    let failed = SLOT_COUNT - served;
    Value::Text(lines(&format!(
        "cluster_state:{state} cluster_slots_assigned:{SLOT_COUNT} cluster_slots_ok:{served} \
         cluster_slots_pfail:0 cluster_slots_fail:{failed} cluster_known_nodes:{known} \
         cluster_size:{nodes} cluster_current_epoch:0 cluster_my_epoch:0"
    )))
}

/// Clients refuse a map with gaps. So this node takes the shards whose leader is unknown, or has no
/// Redis listener.
fn primaries(server: &RedisServer) -> Vec<Primary> {
    let me = server.node.id();
    let mut primaries = IdMap::from([(me, Primary::new(me, me, &server.shared.advertised))]);
    for (shard, slots) in server.node.slots().iter() {
        let with_address = |id| Some((id, server.node.resp_address_of(id)?));
        let leader = server.node.leader_of(shard).and_then(with_address);
        let (id, address) = leader.unwrap_or((me, String::new()));
        let primary = primaries.entry(id).or_insert_with(|| Primary::new(id, me, &address));
        let [first, last] = slots.bounds().map(i64::from);
        match primary.ranges.last_mut() {
            Some([_, end]) if *end + 1 == first => *end = last,
            _ => primary.ranges.push([first, last]),
        }
    }
    let mut replicas = Vec::new();
    for id in server.node.compact_members() {
        if primaries.get(&id).is_none_or(|primary| primary.ranges.is_empty()) {
            let own = primaries.remove(&id).map(|primary| primary.node);
            let other = || Some(ListedNode::new(id, me, &server.node.resp_address_of(id)?));
            replicas.extend(own.or_else(other));
        }
    }
    let mut primaries: Vec<Primary> = primaries.into_values().collect();
    if let Some(first) = primaries.iter_mut().find(|primary| !primary.ranges.is_empty()) {
        first.replicas = replicas;
    }
    primaries
}

fn lines_of_unreachable(server: &RedisServer) -> Vec<String> {
    let line = |id| {
        let address = server.node.resp_address_of(id)?;
        Some(format!("{} {address}@0 master,fail - 0 0 0 disconnected\n", long_id(id)))
    };
    server.node.unreachable_members().into_iter().filter_map(line).collect()
}

impl Primary {
    fn new(id: NodeId, me: NodeId, address: &str) -> Primary {
        Primary { node: ListedNode::new(id, me, address), ranges: Vec::new(), replicas: Vec::new() }
    }

    fn slots(&self) -> impl Iterator<Item = (i64, Value)> {
        self.ranges.iter().map(|&[first, last]| {
            let mut entry = vec![Value::Integer(first), Value::Integer(last), self.node.address()];
            entry.extend(self.replicas.iter().map(ListedNode::address));
            (first, Value::Array(entry))
        })
    }

    fn shard(&self, server: &RedisServer) -> Value {
        let mut nodes = vec![self.node.fields("master", server)];
        nodes.extend(self.replicas.iter().map(|replica| replica.fields("replica", server)));
        let slots = self.ranges.as_flattened().iter().copied().map(Value::Integer).collect();
        Value::Map(vec![("slots", Value::Array(slots)), ("nodes", Value::Array(nodes))])
    }

    fn lines(&self) -> Vec<String> {
        let ranges: String =
            self.ranges.iter().map(|[first, last]| format!(" {first}-{last}")).collect();
        let of_primary = format!("slave {}", self.node.id);
        let mut lines = vec![self.node.line("master -", &ranges)];
        lines.extend(self.replicas.iter().map(|replica| replica.line(&of_primary, "")));
        lines
    }
}

impl ListedNode {
    fn new(id: NodeId, me: NodeId, address: &str) -> ListedNode {
        let (host, port) = host_and_port(address);
        let host = host.to_owned();
        let port = port.parse().unwrap_or_default();
        ListedNode { id: long_id(id), is_me: id == me, host, port }
    }

    fn address(&self) -> Value {
        Value::Array(vec![
            Value::bulk(&self.host),
            Value::Integer(self.port),
            Value::bulk(&self.id),
            Value::Map(Vec::new()),
        ])
    }

    fn fields(&self, role: &str, server: &RedisServer) -> Value {
        Value::Map(vec![
            ("id", Value::bulk(&self.id)),
            (
                if server.options.requires_tls { "tls-port" } else { "port" },
                Value::Integer(self.port),
            ),
            ("ip", Value::bulk(&self.host)),
            ("endpoint", Value::bulk(&self.host)),
            ("role", Value::bulk(role)),
            ("replication-offset", Value::Integer(0)),
            ("health", Value::bulk("online")),
        ])
    }

    fn line(&self, role: &str, ranges: &str) -> String {
        let ListedNode { id, is_me, host, port } = self;
        let myself = if *is_me { "myself," } else { "" };
        format!("{id} {host}:{port}@0 {myself}{role} 0 0 0 connected{ranges}\n")
    }
}
