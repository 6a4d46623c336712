//! The role of this node for one connection, in `ROLE`, `INFO` and `HELLO` (decision 84). A replica
//! serves all commands too.

use crate::RedisServer;
use crate::operator::Listed;

use flotilla_api::redis::Value;
use flotilla_commands::ServerCommand;
use flotilla_redis::info_text::host_and_port;
use flotilla_redis::known_clients::Need;
use flotilla_redis::sentinel::{Expectation, Role, Sentinel};
use flotilla_types::Instant;
use std::net::IpAddr;

/// What a client knows that must have only one master. It reads the role when it connects.
#[derive(Default)]
pub(crate) struct KnownRole {
    is_referred: bool,
    is_master: Option<bool>,
}

/// What the first commands of a connection show.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Greeting {
    #[default]
    Other,
    OneMaster,
    /// It uses no Sentinel.
    DirectOneMaster,
}

impl KnownRole {
    pub(crate) fn is_referred(&self) -> bool {
        self.is_referred
    }

    pub(crate) fn is_replica(&self) -> bool {
        self.is_master == Some(false)
    }

    pub(crate) fn present(&mut self, client: IpAddr, sentinel: &Sentinel, now: Instant) -> Role {
        self.is_referred |= sentinel.is_referred(client, Expectation::OneMaster);
        if self.is_referred { sentinel.role_for(client, now) } else { Role::Master }
    }

    /// Whether the node's role has changed since this client read it. The caller then
    /// dismisses the client, as Redis does after a failover.
    pub(crate) fn is_outdated(
        &mut self,
        client: IpAddr,
        sentinel: &Sentinel,
        now: Instant,
    ) -> bool {
        let is_master = self.present(client, sentinel, now) == Role::Master;
        self.is_master.is_some_and(|known| known != is_master)
    }
}

pub(crate) async fn role_in(
    call: &ServerCommand,
    listed: &Listed<'_>,
    server: &RedisServer,
) -> Role {
    let Some(sentinel) = server.shared.sentinel.get() else { return Role::Master };
    let client = listed.address().ip();
    let library = listed.details().library.clone();
    let may_check_replica = match call {
        ServerCommand::Role => true,
        // Load balancers ask for one section, and name no library.
        ServerCommand::Info(sections) => sections.is_empty() || !library.is_empty(),
        _ => return Role::Master,
    };
    let has_checked = Need::RoleOnlyInGreeting.applies_to(&library)
        && std::mem::replace(&mut listed.details().has_asked_for_role, true);
    let expects_replicas = may_check_replica
        && !has_checked
        && sentinel.is_referred(client, Expectation::Replicas { library: &library });
    if !expects_replicas && listed.details().known_role.is_none() {
        return Role::Master;
    }
    sentinel.catch_up(&server.node).await;
    let now = server.node.clock().instant();
    let mut details = listed.details();
    let Some(known) = &mut details.known_role else {
        return match sentinel.role_for(client, now) {
            Role::ReplicaOf(None) => Role::Master,
            role => role,
        };
    };
    let role = known.present(client, sentinel, now);
    // Not each `INFO` shows the role, so only the first answer counts.
    known.is_master.get_or_insert(role == Role::Master);
    role
}

/// The reply to `ROLE`.
pub(crate) fn describe(role: &Role) -> Value {
    let Role::ReplicaOf(master) = role else {
        return Value::Array(vec![
            Value::bulk("master"),
            Value::Integer(0),
            Value::Array(Vec::new()),
        ]);
    };
    let (host, port) = host_and_port(master.as_deref().unwrap_or("?:0"));
    Value::Array(vec![
        Value::bulk("slave"),
        Value::bulk(host),
        Value::Integer(port.parse().unwrap_or_default()),
        Value::bulk(if master.is_some() { "connected" } else { "connect" }),
        Value::Integer(0),
    ])
}

/// The fields of `INFO replication`.
pub(crate) fn fields(role: &Role) -> String {
    match role {
        Role::Master => "role:master connected_slaves:0".to_owned(),
        Role::ReplicaOf(None) => "role:slave master_link_status:down connected_slaves:0".to_owned(),
        Role::ReplicaOf(Some(master)) => {
            let (host, port) = host_and_port(master);
            format!(
                "role:slave master_host:{host} master_port:{port} master_link_status:up \
                 master_sync_in_progress:0 slave_read_only:0 connected_slaves:0"
            )
        }
    }
}
