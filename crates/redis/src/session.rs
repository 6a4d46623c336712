//! The state of a connection, and the commands that change it.

use crate::error::BatchError;
use crate::known_clients::ReturnedJobs;
use crate::multi::Multi;
use crate::presence::PresenceWatch;
use crate::pubsub::Subscriptions;
use crate::tracking::Tracking;
use crate::{Replies, Service, Status, Tools, User};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};
use flotilla_commands::{
    CallRequest, ClientCommand, Command, ConnectionCommand, Invocation, Limits, SubscriptionKind,
};
use flotilla_protocol::terms::Relief;
use flotilla_types::{Space, Timestamp};
use std::cell::RefCell;
use std::rc::Rc;
use std::task::{Context, Poll};

/// Clients choose their features by it.
pub const REDIS_VERSION: &str = "7.4.0";

pub struct Session<'a> {
    pub(crate) user: Box<dyn User + 'a>,
    pub(crate) multi: Multi,
    pub(crate) presence: Rc<PresenceWatch>,
    pub(crate) subscriptions: Subscriptions,
    pub(crate) tracking: Tracking,
    /// For the writes of its user. Calls carry the user's rights instead.
    pub(crate) relief: Relief,
    pub(crate) returned_jobs: ReturnedJobs,
    pub(crate) protocol: Protocol,
    pub(crate) database: Space,
    /// The reply to the commands on keys behind a write that has failed.
    pub(crate) failed_write: RefCell<Option<BatchError>>,
    /// The connection closes after the replies so far.
    pub(crate) has_ended: bool,
    pub(crate) service: &'a Service,
    /// For the commands that arrived last.
    pub(crate) limits: Limits,
    pub(crate) tools: Box<dyn Tools + 'a>,
}

impl<'a> Session<'a> {
    pub(crate) fn new(
        service: &'a Service,
        user: Box<dyn User + 'a>,
        tools: Box<dyn Tools + 'a>,
    ) -> Session<'a> {
        Session {
            user,
            multi: Multi::default(),
            presence: Rc::new(PresenceWatch::new(Rc::clone(&service.node))),
            subscriptions: Subscriptions::default(),
            tracking: Tracking::default(),
            relief: Relief::None,
            returned_jobs: ReturnedJobs::default(),
            protocol: Protocol::default(),
            database: Space::DEFAULT,
            failed_write: RefCell::default(),
            has_ended: false,
            service,
            limits: Limits {
                value_bytes_max: service.settings().value_bytes_max,
                now: Timestamp(0),
                access: flotilla_commands::ValueAccess::NeedsCall,
            },
            tools,
        }
    }

    /// A call with the user, the database and the protocol of this connection.
    pub(crate) fn call_of(&mut self, commands: Vec<Invocation>) -> CallRequest {
        let mut call = CallRequest::new(self.user.caller(), self.database, self.protocol, commands);
        call.is_signed = self.tracking.skips_own_writes();
        call
    }

    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    /// The error for `CLUSTER`, if it is switched off. Some programs search for its first part,
    /// and others take the words "cluster mode" for a sign of a cluster.
    pub(crate) fn refusal_of_cluster(&self, words: &[Bytes]) -> Option<Value> {
        const DISABLED: &str =
            "This instance has cluster support disabled (--resp-cluster=true enables it)";
        let is_cluster = matches!(words, [name, _, ..] if name.eq_ignore_ascii_case(b"cluster"));
        let is_refused = is_cluster && !self.tools.has_cluster_commands();
        is_refused.then(|| Value::error(DISABLED))
    }

    /// Appends the reply to a command of a pipeline.
    #[inline]
    pub(crate) fn append_reply(&self, command: &Command, reply: Value, replies: &mut Replies) {
        let errors_before = replies.error_count();
        replies.push(reply, self.protocol);
        if let errors @ 1.. = replies.error_count() - errors_before {
            self.tools.note_failure(command, errors);
        }
    }

    /// Appends messages that are not replies, until they fill a piece or none is left. Then `cx` is
    /// woken by the next one.
    pub fn append_pushes(&mut self, cx: &mut Context<'_>, replies: &mut Replies) {
        while !self.has_ended && replies.counted_bytes() == 0 {
            match self.poll_push(cx) {
                Poll::Ready(Some(push)) => replies.push_message(push, self.protocol),
                Poll::Ready(None) => self.has_ended = true,
                Poll::Pending => break,
            }
        }
    }

    /// `None` ends the connection.
    fn poll_push(&mut self, cx: &mut Context<'_>) -> Poll<Option<Value>> {
        if let Poll::Ready(line) = self.tools.poll_push(cx, &mut *self.user) {
            return Poll::Ready(line);
        }
        if let Poll::Ready(push) = self.poll_invalidation(cx) {
            return Poll::Ready(push);
        }
        self.subscriptions.poll_push(cx, &mut *self.user, self.service.unread())
    }

    pub(crate) fn change(&mut self, call: ConnectionCommand) -> Result<Value, Value> {
        match call {
            ConnectionCommand::Hello { protocol, credentials, name } => {
                if let Some(credentials) = &credentials {
                    self.user.log_in(credentials)?;
                }
                let name = name.map(|name| *name).transpose()?;
                self.user.check_login("hello")?;
                self.protocol = protocol.unwrap_or(self.protocol);
                if let Some(name) = name {
                    self.tools.run_client(ClientCommand::SetName(name));
                }
                let id = self.tools.run_client(ClientCommand::Id);
                let is_replica = self.tools.is_replica() || self.tools.reported_outage().is_some();
                let role = if is_replica { "replica" } else { "master" };
                return Ok(hello(self.protocol, id, role));
            }
            ConnectionCommand::Auth(credentials) => self.user.log_in(&credentials)?,
            ConnectionCommand::Select(database) => self.database = database,
            ConnectionCommand::Quit => self.has_ended = true,
            ConnectionCommand::Reset => {
                self.reset();
                return Ok(Value::Status("RESET"));
            }
            ConnectionCommand::Multi => self.multi.begin()?,
            ConnectionCommand::Discard => drop(self.multi.end("DISCARD")?),
            ConnectionCommand::Unwatch => self.multi = Multi::default(),
            ConnectionCommand::Client(call) => {
                self.publish_status();
                return Ok(self.tools.run_client(call));
            }
        }
        Ok(Value::OK)
    }

    fn reset(&mut self) {
        self.subscriptions = Subscriptions::default();
        self.multi = Multi::default();
        self.protocol = Protocol::default();
        self.database = Space::DEFAULT;
        self.tracking.turn_off();
        self.tools.reset();
        self.user.log_out();
    }

    /// Shows the present state in `CLIENT LIST`.
    pub(crate) fn publish_status(&self) {
        self.tools.publish(self.status(), self.user.known_name());
    }

    /// After commands that do not change the state. It takes a lock only once per sweep.
    pub(crate) fn publish_activity(&self) {
        if self.tools.is_status_old() {
            self.publish_status();
        }
    }

    pub(crate) fn publish_blocked(&self) {
        self.tools.publish(Status { is_blocked: true, ..self.status() }, self.user.known_name());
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
            token: self.user.token(),
            tracking: self.tracking.status(),
        }
    }
}

fn hello(protocol: Protocol, id: Value, role: &str) -> Value {
    Value::Map(vec![
        ("server", Value::bulk("redis")),
        ("version", Value::bulk(REDIS_VERSION)),
        ("proto", Value::Integer(protocol as i64)),
        ("id", id),
        ("mode", Value::bulk("standalone")),
        ("role", Value::bulk(role)),
        ("modules", Value::Array(Vec::new())),
    ])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hello_has_the_fields_of_redis() {
        let Value::Map(fields) = hello(Protocol::Resp3, Value::Integer(1), "master") else {
            panic!("HELLO returns a map")
        };
        let names: Vec<&str> = fields.iter().map(|(name, _)| *name).collect();
        assert_eq!(names, ["server", "version", "proto", "id", "mode", "role", "modules"]);
    }
}
