//! The state of a connection, and the commands that change it. It exists only in this listener.

use super::access::Access;
use super::multi::Multi;
use super::operator::{Listed, Observer, Status};
use super::pubsub::Subscriptions;
use super::{RedisServer, info};
use crate::listener::clients::Client;
use flotilla_api::redis::{Protocol, Value};
use flotilla_commands::{CallRequest, ConnectionCall, Invocation, SubscriptionKind};
use flotilla_protocol::access::TokenHash;
use flotilla_types::Space;
use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::task::{Context, Poll};

pub(super) struct Session<'a> {
    pub(super) access: Access<'a>,
    pub(super) multi: Multi,
    pub(super) subscriptions: Subscriptions,
    pub(super) protocol: Protocol,
    pub(super) database: Space,
    /// The connection closes after the replies so far.
    pub(super) has_ended: bool,
    pub(super) server: &'a RedisServer,
    pub(super) id: u64,
    pub(super) observer: Observer<'a>,
}

#[derive(Clone, Copy)]
pub(super) struct Addresses {
    pub(super) client: SocketAddr,
    pub(super) listener: SocketAddr,
    pub(super) descriptor: RawFd,
}

impl<'a> Session<'a> {
    pub(super) fn new(
        server: &'a RedisServer,
        client: &'a Client,
        listed: Listed<'a>,
        client_key: Option<TokenHash>,
    ) -> Session<'a> {
        Session {
            access: Access::new(server, client, listed.address().ip(), client_key),
            multi: Multi::default(),
            subscriptions: Subscriptions::default(),
            protocol: Protocol::default(),
            database: Space::DEFAULT,
            has_ended: false,
            server,
            id: listed.id(),
            observer: Observer::new(server, listed),
        }
    }

    /// A call with the user, the database and the protocol of this connection.
    pub(super) fn call_of(&mut self, commands: Vec<Invocation>) -> CallRequest {
        CallRequest::new(self.access.caller(), self.database, self.protocol, commands)
    }

    /// The next message that is not a reply. `None` ends the connection.
    pub(super) fn poll_push(&mut self, cx: &mut Context<'_>) -> Poll<Option<Value>> {
        if let Poll::Ready(line) = self.observer.poll_push(cx, &mut self.access) {
            return Poll::Ready(line);
        }
        self.subscriptions.poll_push(cx, &mut self.access, &self.server.unread)
    }

    pub(super) fn change(&mut self, call: ConnectionCall) -> Result<Value, Value> {
        match call {
            ConnectionCall::Hello { protocol, credentials, name } => {
                if let Some(credentials) = &credentials {
                    self.access.log_in(credentials)?;
                }
                self.access.check_user("hello")?;
                self.protocol = protocol.unwrap_or(self.protocol);
                if let Some(name) = name {
                    self.observer.listed.details().name = name;
                }
                return Ok(info::hello(self.protocol, self.id));
            }
            ConnectionCall::Auth(credentials) => self.access.log_in(&credentials)?,
            ConnectionCall::Select(database) => self.database = database,
            ConnectionCall::Quit => self.has_ended = true,
            ConnectionCall::Reset => {
                self.reset();
                return Ok(Value::Status("RESET"));
            }
            ConnectionCall::Multi => self.multi.begin()?,
            ConnectionCall::Discard => drop(self.multi.end("DISCARD")?),
            ConnectionCall::Unwatch => self.multi = Multi::default(),
            ConnectionCall::Id => return Ok(Value::Integer(self.id as i64)),
            ConnectionCall::Info => {
                self.publish_status();
                return Ok(Value::Text(self.observer.listed.line()));
            }
            ConnectionCall::GetName => {
                let name = &self.observer.listed.details().name;
                return Ok(if name.is_empty() { Value::Null } else { Value::bulk(name) });
            }
            ConnectionCall::SetName(name) => self.observer.listed.details().name = name,
            ConnectionCall::SetLibrary(name) => self.observer.listed.details().library = name,
            ConnectionCall::SetLibraryVersion(version) => {
                self.observer.listed.details().library_version = version
            }
        }
        Ok(Value::OK)
    }

    fn reset(&mut self) {
        self.subscriptions = Subscriptions::default();
        self.multi = Multi::default();
        self.protocol = Protocol::default();
        self.database = Space::DEFAULT;
        self.observer.reset();
        self.access.log_out();
    }

    /// Shows the present state in `CLIENT LIST`.
    pub(super) fn publish_status(&self) {
        self.observer.publish(self.status(), self.access.user());
    }

    /// After commands that do not change the state. It takes a lock only once per sweep.
    pub(super) fn publish_activity(&self) {
        if self.observer.is_status_old() {
            self.publish_status();
        }
    }

    pub(super) fn publish_blocked(&self) {
        self.observer.publish(Status { is_blocked: true, ..self.status() }, self.access.user());
    }

    fn status(&self) -> Status {
        use SubscriptionKind::{Channel, Pattern, ShardChannel};
        Status {
            database: self.database.number(),
            protocol: self.protocol,
            queued: self.multi.is_open().then(|| self.multi.queued().len()),
            multi_bytes: self.multi.bytes(),
            subscriptions: [Channel, Pattern, ShardChannel]
                .map(|kind| self.subscriptions.count(kind)),
            is_blocked: false,
        }
    }
}
