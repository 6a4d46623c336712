//! The replies to `SENTINEL`, `INFO` and `ROLE`.

use super::Sentinel;
use super::directory::{Directory, Master, Peer};
use crate::REDIS_VERSION;
use crate::info_text::{host_and_port, is_shown, lines, long_id};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_protocol::sentinel::Announcement;
use flotilla_types::NodeId;
use std::sync::MutexGuard;

const HELP: &[&str] = &[
    "SENTINEL <subcommand> [<name>]. Subcommands are:",
    "GET-MASTER-ADDR-BY-NAME <name>: Returns the host and port of the node for this client",
    "MASTER <name>, MASTERS: Describes that node",
    "SENTINELS <name>: Lists the other Sentinels",
    "REPLICAS <name>, SLAVES <name>: Lists the other nodes",
    "CKQUORUM <name>: Fails if this Sentinel knows no node that serves",
    "MYID: Returns the id of this Sentinel",
];

/// The cluster as one client sees it. It locks the directory.
pub(super) struct View<'a> {
    pub(super) directory: MutexGuard<'a, Directory>,
    pub(super) master: Option<&'a Master>,
    pub(super) lists_replicas: bool,
}

pub(super) fn no_master() -> Value {
    Value::error(
        "this Sentinel knows no node that serves: its own is starting, leaving or cut off from \
         the majority; ask another Sentinel",
    )
}

impl<'a> View<'a> {
    pub(super) fn new(sentinel: &'a Sentinel, master: Option<&'a Master>) -> View<'a> {
        View { directory: sentinel.directory(), master, lists_replicas: sentinel.lists_replicas }
    }

    /// Each with whether it serves. StackExchange.Redis must also know those that are down.
    pub(super) fn replicas(&self) -> Vec<(&Announcement, bool)> {
        match self.master {
            Some(master) if self.lists_replicas => {
                self.directory.nodes_besides(master.choice.node).collect()
            }
            _ => Vec::new(),
        }
    }

    pub(super) fn master_name(&self) -> &str {
        &self.directory.own().master_name
    }

    /// Whether this Sentinel would fail together with the client's node, while another would not.
    pub(super) fn shares_fate_of_master(&self) -> bool {
        self.master.is_some_and(|master| master.choice.node == self.directory.own().node)
            && self.directory.live_peers().any(|peer| peer.is_serving)
    }

    /// `words` follow `SENTINEL`. The subcommands with "primary" are those of Valkey.
    pub(super) fn answer(&self, words: &[Bytes]) -> Result<Value, Value> {
        let Some((subcommand, arguments)) = words.split_first() else {
            return Err(Value::error("wrong number of arguments for 'sentinel' command"));
        };
        let subcommand = String::from_utf8_lossy(subcommand).to_ascii_lowercase();
        match (subcommand.as_str(), arguments) {
            ("get-master-addr-by-name" | "get-primary-addr-by-name", [name]) => {
                Ok(self.address_of(name))
            }
            ("masters" | "primaries", []) => Ok(Value::Array(vec![self.describe_master()?])),
            ("master" | "primary" | "sentinels" | "replicas" | "slaves" | "ckquorum", [name])
                if name != self.master_name() =>
            {
                Err(Value::error("No such master with that name"))
            }
            ("master" | "primary", [_]) => self.describe_master(),
            ("sentinels", [_]) => {
                Ok(Value::Array(self.directory.peers().map(describe_peer).collect()))
            }
            ("replicas" | "slaves", [_]) => {
                let master = self.master.ok_or_else(no_master)?;
                let describe = |(replica, serves)| describe_replica(replica, serves, master);
                Ok(Value::Array(self.replicas().into_iter().map(describe).collect()))
            }
            ("ckquorum", [_]) => Ok(self.check_quorum()),
            ("myid", []) => Ok(Value::bulk(long_id(self.directory.own().node))),
            ("help", []) => Ok(Value::Array(HELP.iter().copied().map(Value::Status).collect())),
            ("failover" | "monitor" | "remove" | "reset" | "set" | "config" | "flushconfig", _) => {
                Err(Value::error(
                    "this Sentinel is read-only: to move the clients of a node, restart the node \
                     or run `flotilla cluster drain`",
                ))
            }
            _ => Err(Value::error(format_args!(
                "unknown subcommand or wrong number of arguments for '{subcommand:.128}'. Try \
                 SENTINEL HELP."
            ))),
        }
    }

    pub(super) fn role(&self) -> Value {
        let names = Value::Array(vec![Value::bulk(self.master_name())]);
        Value::Array(vec![Value::bulk("sentinel"), names])
    }

    pub(super) fn info(&self, asked: &[Bytes]) -> Value {
        let own = self.directory.own();
        let version = env!("CARGO_PKG_VERSION");
        let id = long_id(own.node);
        let (_, port) = host_and_port(&own.sentinel_address);
        let server = format!(
            "redis_version:{REDIS_VERSION} flotilla_version:{version} redis_mode:sentinel \
             run_id:{id} tcp_port:{port}"
        );
        let (status, address) = match self.master {
            Some(master) => ("ok", &master.address),
            None => ("sdown", &own.redis_address),
        };
        let name = self.master_name();
        let count = self.directory.peers().len() + 1;
        let replicas = self.replicas().len();
        let sentinel = format!(
            "sentinel_masters:1 sentinel_tilt:0 \
             master0:name={name},status={status},address={address},slaves={replicas},\
             sentinels={count}"
        );
        let sections = [("Server", server), ("Sentinel", sentinel)];
        let shown = sections.iter().filter(|(name, _)| is_shown(name, asked));
        let texts: Vec<String> =
            shown.map(|(name, fields)| format!("# {name}\r\n{}", lines(fields))).collect();
        Value::Text(texts.join("\r\n"))
    }

    /// After null, clients ask the next Sentinel. After an error, some give up.
    fn address_of(&self, name: &Bytes) -> Value {
        match self.master {
            Some(master) if name == self.master_name() => {
                let (host, port) = host_and_port(&master.address);
                Value::Array(vec![Value::bulk(host), Value::bulk(port)])
            }
            _ => Value::NullArray,
        }
    }

    fn describe_master(&self) -> Result<Value, Value> {
        let Master { choice, address } = self.master.ok_or_else(no_master)?;
        let others = self.directory.peers().len();
        let mut fields = instance(self.master_name(), choice.node, address);
        fields.extend([
            ("flags", Value::bulk("master")),
            ("role-reported", Value::bulk("master")),
            ("config-epoch", Value::bulk(choice.epoch)),
            ("num-slaves", Value::bulk(self.replicas().len())),
            ("num-other-sentinels", Value::bulk(others)),
            // One Sentinel suffices to move clients.
            ("quorum", Value::bulk(1)),
        ]);
        Ok(Value::Map(fields))
    }

    fn check_quorum(&self) -> Value {
        let usable = self.directory.live_peers().count() + 1;
        match self.master {
            Some(_) => Value::Line(format!("OK {usable} usable Sentinels.").into()),
            None => Value::Error(format!("NOQUORUM {usable} usable Sentinels. No node serves.")),
        }
    }
}

/// Predis finds the fields by their position, so they have the order of Redis.
fn describe_replica(replica: &Announcement, serves: bool, master: &Master) -> Value {
    let mut fields = instance(&replica.redis_address, replica.node, &replica.redis_address);
    let (host, port) = host_and_port(&master.address);
    let texts = [
        ("flags", if serves { "slave" } else { "s_down,slave,disconnected" }),
        ("link-pending-commands", "0"),
        ("link-refcount", "1"),
        ("last-ping-sent", "0"),
        ("last-ok-ping-reply", "0"),
        ("last-ping-reply", "0"),
        ("down-after-milliseconds", "1000"),
        ("info-refresh", "0"),
        ("role-reported", "slave"),
        ("role-reported-time", "0"),
        ("master-link-down-time", "0"),
        ("master-link-status", if serves { "ok" } else { "err" }),
        ("master-host", host),
        ("master-port", port),
        ("slave-priority", "100"),
        ("slave-repl-offset", "0"),
    ];
    fields.extend(texts.map(|(name, text)| (name, Value::bulk(text))));
    if !serves {
        // rueidis ignores the flags.
        fields.push(("s-down-time", Value::bulk(0)));
    }
    Value::Map(fields)
}

fn describe_peer(Peer { announcement, is_up, .. }: &Peer) -> Value {
    let node = announcement.node;
    let mut fields = instance(&long_id(node), node, &announcement.sentinel_address);
    let flags = if *is_up { "sentinel" } else { "s_down,sentinel,disconnected" };
    fields.push(("flags", Value::bulk(flags)));
    Value::Map(fields)
}

fn instance(name: &str, node: NodeId, address: &str) -> Vec<(&'static str, Value)> {
    let (host, port) = host_and_port(address);
    vec![
        ("name", Value::bulk(name)),
        ("ip", Value::bulk(host)),
        ("port", Value::bulk(port)),
        ("runid", Value::bulk(long_id(node))),
    ]
}
