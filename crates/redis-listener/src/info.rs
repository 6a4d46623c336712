//! Describes the node and the cluster in the words of Redis, from this node's own data.
//!
//! To cluster clients, each node is a primary with the slots of the shards that it leads. There are
//! no replicas: in Redis, a node has one role for all its slots. A client with an old map is still
//! served, so the listener never redirects.

use crate::RedisServer;
use crate::operator::{settings, statistics};
use flotilla_api::redis::Value;
use flotilla_commands::ServerCommand;
use flotilla_redis::info_text::{host_and_port, lines, long_id};
use flotilla_redis::sentinel::Role;
use flotilla_types::{ColdCollect, DatabaseSet, IdMap, NodeId, SLOT_COUNT};
use std::collections::BTreeMap;
use std::time::UNIX_EPOCH;

struct Primary {
    id: String,
    is_me: bool,
    host: String,
    port: i64,
    /// First and last slots.
    ranges: Vec<[i64; 2]>,
}

/// `visible` has the databases of a user who may count their keys.
pub(super) async fn run(
    call: ServerCommand,
    role: Role,
    visible: Option<DatabaseSet>,
    server: &RedisServer,
) -> Value {
    match call {
        ServerCommand::Info(sections) => {
            let keys = if visible.is_some() {
                statistics::count_keys(&sections, server).await
            } else {
                None
            };
            statistics::info(
                &sections,
                keys,
                visible.unwrap_or(DatabaseSet::of(&[])),
                &role,
                server,
            )
        }
        ServerCommand::Config(patterns) => settings::get(&patterns, server),
        ServerCommand::Role => crate::role::describe(&role),
        ServerCommand::Time => {
            let time = UNIX_EPOCH.elapsed().unwrap_or_default();
            Value::Array(vec![Value::bulk(time.as_secs()), Value::bulk(time.subsec_micros())])
        }
        ServerCommand::Wait => Value::Integer(server.node.voters_min() as i64 / 2),
        // One replica of the majority stands for the local one.
        ServerCommand::WaitForSync => {
            Value::Array([1, server.node.voters_min() as i64 / 2].map(Value::Integer).into())
        }
        ServerCommand::Slots => {
            let sorted: BTreeMap<i64, Value> =
                primaries(server).iter().flat_map(Primary::slots).cold_collect();
            Value::Array(sorted.into_values().collect())
        }
        ServerCommand::Shards => {
            Value::Array(primaries(server).iter().map(|primary| primary.shard(server)).collect())
        }
        ServerCommand::Nodes => Value::Text(
            primaries(server)
                .iter()
                .map(Primary::line)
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
    let nodes = primaries(server).len();
    let served: u32 = server
        .node
        .slots()
        .iter()
        .filter(|(shard, _)| server.node.leader_of(*shard).is_some())
        .map(|(_, slots)| slots.width())
        .sum();
    let known = nodes + lines_of_unreachable(server).len();
    let state = if served > 0 { "ok" } else { "fail" };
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
    primaries.into_values().collect()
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
        let (host, port) = host_and_port(address);
        let host = host.to_owned();
        let port = port.parse().unwrap_or_default();
        Primary { id: long_id(id), is_me: id == me, host, port, ranges: Vec::new() }
    }

    fn slots(&self) -> impl Iterator<Item = (i64, Value)> {
        let node = Value::Array(vec![
            Value::bulk(&self.host),
            Value::Integer(self.port),
            Value::bulk(&self.id),
            Value::Map(Vec::new()),
        ]);
        self.ranges.iter().map(move |&[first, last]| {
            (first, Value::Array(vec![Value::Integer(first), Value::Integer(last), node.clone()]))
        })
    }

    fn shard(&self, server: &RedisServer) -> Value {
        let node = Value::Map(vec![
            ("id", Value::bulk(&self.id)),
            (
                if server.options.requires_tls { "tls-port" } else { "port" },
                Value::Integer(self.port),
            ),
            ("ip", Value::bulk(&self.host)),
            ("endpoint", Value::bulk(&self.host)),
            ("role", Value::bulk("master")),
            ("replication-offset", Value::Integer(0)),
            ("health", Value::bulk("online")),
        ]);
        let slots = self.ranges.as_flattened().iter().copied().map(Value::Integer).collect();
        Value::Map(vec![("slots", Value::Array(slots)), ("nodes", Value::Array(vec![node]))])
    }

    fn line(&self) -> String {
        let Primary { id, is_me, host, port, ranges } = self;
        let ranges: String =
            ranges.iter().map(|[first, last]| format!(" {first}-{last}")).collect();
        format!(
            "{id} {host}:{port}@0 {}master - 0 0 0 connected{ranges}\n",
            if *is_me { "myself," } else { "" }
        )
    }
}
