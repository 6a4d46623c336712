//! The commands of one connection to a Sentinel. Those that Redis has too use its parsers.

use super::directory::{Master, bucket_of};
use super::events::Subscriber;
use super::queries::{View, no_master};
use super::steering::Steering;
use super::{Expectation, Sentinel, SentinelNode};
use crate::DEFAULT_USER;
use crate::REDIS_VERSION;
use crate::known_clients::{Need, ReplicaQuestions, asks_for_one_master};
use crate::tracking::Tracking;
use bytes::Bytes;
use core::net::IpAddr;
use flotilla_api::redis::{Frame, Protocol, Reader, Value};
use flotilla_commands::{
    ClientCommand, Command, ConnectionCommand, Credentials, Flags, Limits, OperatorCommand, Parsed,
    PubSubCommand, ServerCommand, TrackingCommand,
};
use flotilla_protocol::sentinel::Bucket;
use flotilla_types::{Space, Timestamp};
use futures_util::future::join;
use std::pin::Pin;
use tokio::sync::futures::Notified;

/// Besides `SENTINEL`.
const COMMANDS: &[&str] = &[
    "acl|whoami",
    "auth",
    "client|caching",
    "client|getname",
    "client|getredir",
    "client|help",
    "client|id",
    "client|info",
    "client|list",
    "client|no-evict",
    "client|no-touch",
    "client|setinfo",
    "client|setname",
    "client|tracking",
    "client|trackinginfo",
    "command",
    "command|count",
    "command|docs",
    "command|help",
    "command|info",
    "command|list",
    "echo",
    "hello",
    "info",
    "ping",
    "psubscribe",
    "punsubscribe",
    "quit",
    "role",
    "subscribe",
    "unsubscribe",
];
/// None of these commands has a value or a deadline.
const LIMITS: Limits = Limits {
    value_bytes_max: 0,
    now: Timestamp(0),
    access: flotilla_commands::ValueAccess::NeedsCall,
};
const COMMAND_BYTES_MAX: usize = 4 << 10;

/// The other end of a connection.
pub struct SentinelClient<'a> {
    pub id: u64,
    pub address: IpAddr,
    /// Gets the credentials of each login.
    pub log_in: &'a dyn Fn(&Credentials),
    /// Asks for a lasting place. Returns false if there are too many subscribers.
    pub stay: &'a dyn Fn() -> bool,
}

/// Takes bytes, and appends replies and messages to its output.
pub struct SentinelConnection<'a> {
    sentinel: &'a Sentinel,
    node: &'a dyn SentinelNode,
    client: SentinelClient<'a>,
    reader: Reader,
    /// The first change of the directory that the client has not seen.
    next_change: Pin<Box<Notified<'a>>>,
    bucket: Bucket,
    protocol: Protocol,
    name: String,
    library: String,
    needs_one_master: bool,
    replica_questions: ReplicaQuestions,
    /// The number of commands whose replies `CLIENT REPLY` has turned off.
    silent_commands: u64,
    subscriber: Subscriber,
    steering: Option<Steering>,
    output: Vec<u8>,
    has_ended: bool,
}

impl<'a> SentinelConnection<'a> {
    pub fn new(
        sentinel: &'a Sentinel,
        node: &'a dyn SentinelNode,
        client: SentinelClient<'a>,
    ) -> SentinelConnection<'a> {
        SentinelConnection {
            sentinel,
            node,
            bucket: bucket_of(client.address),
            client,
            reader: Reader::default(),
            next_change: Box::pin(sentinel.changes.notified()),
            protocol: Protocol::default(),
            name: String::new(),
            library: String::new(),
            needs_one_master: false,
            replica_questions: ReplicaQuestions::default(),
            silent_commands: 0,
            subscriber: Subscriber::default(),
            steering: None,
            output: Vec::new(),
            has_ended: false,
        }
    }

    pub fn has_ended(&self) -> bool {
        self.has_ended
    }

    pub fn is_subscribed(&self) -> bool {
        self.subscriber.is_subscribed()
    }

    pub fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }

    /// Runs the first command of `input`, or keeps the start of an incomplete one.
    pub async fn receive(&mut self, input: &mut &[u8]) {
        match self.reader.next(input) {
            Some(Frame::Command(words)) => self.handle_command(&words).await,
            Some(Frame::Discarded(_, error) | Frame::Invalid(error)) => self.end_with(&error),
            None if self.reader.bytes() > COMMAND_BYTES_MAX => {
                self.end_with(&Value::error(format_args!(
                    "the command is too large: a Sentinel accepts {COMMAND_BYTES_MAX} bytes"
                )));
            }
            None => {}
        }
    }

    /// Resolves when a subscriber needs [`Self::append_messages`]. It is safe to cancel.
    pub async fn wait_for_change(&mut self) {
        self.next_change.as_mut().await;
    }

    pub async fn append_messages(&mut self) {
        self.next_change.set(self.sentinel.changes.notified());
        self.handle_change().await;
    }

    fn end_with(&mut self, error: &Value) {
        error.write(self.protocol, &mut self.output);
        self.has_ended = true;
    }

    async fn handle_command(&mut self, words: &[Bytes]) {
        if let Err(error) = self.steer(words).await {
            return self.append(vec![error]);
        }
        let master = self.handle_change().await;
        let replies = self.run(words, master.as_ref()).unwrap_or_else(|error| vec![error]);
        self.refer(words).await;
        match self.silent_commands.checked_sub(1) {
            Some(rest) => self.silent_commands = rest,
            None => self.append(replies),
        }
        self.dismiss_subscriber_without(master.as_ref());
    }

    /// Tells all nodes if this client may rely on their roles.
    async fn refer(&mut self, words: &[Bytes]) {
        let SentinelConnection { sentinel, node, .. } = *self;
        let has = |at: usize, word: &str| {
            words.get(at).is_some_and(|given| given.eq_ignore_ascii_case(word.as_bytes()))
        };
        let asks_for = |question| has(0, "sentinel") && has(1, question);
        self.needs_one_master |= asks_for_one_master(&self.library, words);
        if self.needs_one_master {
            sentinel.refer(self.client.address, Expectation::OneMaster, node).await;
        }
        let asks_for_replicas = asks_for("replicas") || asks_for("slaves");
        if !asks_for_replicas || !sentinel.lists_replicas {
            return;
        }
        let reader = sentinel.refer(self.client.address, Expectation::LiveReplica, node);
        if !Need::NoReferral.applies_to(&self.library) {
            let expectation = Expectation::Replicas { library: &self.library };
            join(reader, sentinel.refer(self.client.address, expectation, node)).await;
        } else {
            reader.await;
        }
    }

    /// Sends a subscriber what has changed. Returns the client's node.
    async fn handle_change(&mut self) -> Option<Master> {
        let SentinelConnection { sentinel, node, .. } = *self;
        let master = sentinel.find_master(self.bucket, node).await;
        self.dismiss_subscriber_without(master.as_ref());
        let messages = self.subscriber.catch_up(&View::new(sentinel, master.as_ref()));
        self.append(messages);
        master
    }

    /// Delays or refuses a question that another Sentinel should answer.
    async fn steer(&mut self, words: &[Bytes]) -> Result<(), Value> {
        let Some(steering) = &mut self.steering else { return Ok(()) };
        if !matches!(words, [_, word, _] if word.eq_ignore_ascii_case(b"get-master-addr-by-name")) {
            return Ok(());
        }
        let SentinelConnection { sentinel, node, .. } = *self;
        let master = sentinel.find_master(self.bucket, node).await;
        let shares_fate = View::new(sentinel, master.as_ref()).shares_fate_of_master();
        if !shares_fate {
            *steering = Steering::OtherNode;
        } else if let Some(delay) = steering.handle_own_node(node.now())? {
            node.sleep(delay).await;
        }
        Ok(())
    }

    /// It would wait in vain here, while another Sentinel may know a node. Its subscription is not
    /// refused, because libraries renew subscriptions without expecting an error.
    fn dismiss_subscriber_without(&mut self, master: Option<&Master>) {
        self.has_ended |= master.is_none() && self.is_subscribed();
    }

    fn append(&mut self, values: Vec<Value>) {
        for value in values {
            value.write(self.protocol, &mut self.output);
        }
    }

    fn run(&mut self, words: &[Bytes], master: Option<&Master>) -> Result<Vec<Value>, Value> {
        let sentinel = self.sentinel;
        if let [name, arguments @ ..] = words
            && name.eq_ignore_ascii_case(b"sentinel")
        {
            let needs_none =
                self.replica_questions.needs_none(&self.library, words, self.node.now());
            let mut view = View::new(sentinel, master);
            view.lists_replicas &= !needs_none;
            return Ok(vec![view.answer(arguments)?]);
        }
        if let [name, subcommand, mode] = words
            && name.eq_ignore_ascii_case(b"client")
            && subcommand.eq_ignore_ascii_case(b"reply")
        {
            self.silent_commands = match &mode.to_ascii_lowercase()[..] {
                b"on" => 0,
                b"skip" => self.silent_commands.max(2),
                b"off" => u64::MAX,
                _ => return Err(Value::error("syntax error")),
            };
            return Ok(vec![Value::OK]);
        }
        let command = Command::find(words)?;
        if !COMMANDS.contains(&command.name) {
            return Err(not_for_sentinels(command));
        }
        // These tables are long, and the client needs no password.
        match command.name {
            "command" | "command|info" | "command|list" => {
                return Ok(vec![Value::Array(Vec::new())]);
            }
            "command|docs" => return Ok(vec![Value::Map(Vec::new())]),
            _ => {}
        }
        // Some clients stay with the first Sentinel that passes their handshake.
        if master.is_none() && matches!(command.name, "hello" | "ping") {
            return Err(no_master());
        }
        let expects_messages = self.protocol == Protocol::Resp2 && self.is_subscribed();
        let reply = match command.parse(words, LIMITS, Space::DEFAULT) {
            Parsed::Reply(error @ Value::Error(_)) => error,
            _ if command.name == "role" => View::new(sentinel, master).role(),
            _ if command.has(Flags::PING) && expects_messages => {
                let text = words.get(1).cloned().unwrap_or_default();
                Value::Array(vec![Value::bulk("pong"), Value::Bulk(text)])
            }
            Parsed::Reply(reply) => reply,
            Parsed::Server(ServerCommand::Info(asked)) => View::new(sentinel, master).info(&asked),
            Parsed::PubSub(PubSubCommand::Subscribe(kind, names)) => {
                if !(self.client.stay)() {
                    self.has_ended = true;
                    return Err(Value::error("max number of clients reached"));
                }
                return self.subscriber.subscribe(kind, &names);
            }
            Parsed::PubSub(PubSubCommand::Unsubscribe(kind, names)) => {
                return Ok(self.subscriber.unsubscribe(kind, names));
            }
            // Libraries greet a Sentinel with the options of their Redis connections.
            Parsed::Tracking(TrackingCommand::GetRedirect) => Tracking::default().redirect(),
            Parsed::Tracking(TrackingCommand::Info) => Tracking::default().describe(),
            Parsed::Tracking(_) => Value::OK,
            Parsed::Operator(OperatorCommand::WhoAmI) => Value::bulk(DEFAULT_USER),
            Parsed::Operator(_)
            | Parsed::Connection(ConnectionCommand::Client(ClientCommand::Info)) => {
                let SentinelConnection { client, name, library, .. } = self;
                Value::Text(format!("id={} name={name} db=0 lib-name={library}\n", client.id))
            }
            Parsed::Connection(call) => self.change(call)?,
            _ => not_for_sentinels(command),
        };
        Ok(vec![reply])
    }

    fn change(&mut self, call: ConnectionCommand) -> Result<Value, Value> {
        let id = Value::Integer(self.client.id as i64);
        match call {
            ConnectionCommand::Hello { protocol, credentials, name } => {
                if let Some(credentials) = &credentials {
                    self.log_in(credentials);
                }
                if let Some(name) = name {
                    self.name = (*name)?;
                }
                self.protocol = protocol.unwrap_or(self.protocol);
                return Ok(hello(self.protocol, id));
            }
            ConnectionCommand::Auth(credentials) => self.log_in(&credentials),
            ConnectionCommand::Quit => self.has_ended = true,
            ConnectionCommand::Client(ClientCommand::Id) => return Ok(id),
            ConnectionCommand::Client(ClientCommand::SetName(name)) => self.name = name,
            ConnectionCommand::Client(ClientCommand::GetName) => {
                return Ok(if self.name.is_empty() {
                    Value::Null
                } else {
                    Value::bulk(&self.name)
                });
            }
            ConnectionCommand::Client(ClientCommand::SetLibrary(name)) => {
                self.steering = Steering::for_library(&name);
                self.library = name;
            }
            // Nothing shows the version of the library here.
            _ => {}
        }
        Ok(Value::OK)
    }

    /// Any password is accepted, because none is needed.
    fn log_in(&self, credentials: &Credentials) {
        (self.client.log_in)(credentials);
    }
}

fn hello(protocol: Protocol, id: Value) -> Value {
    Value::Map(vec![
        ("server", Value::bulk("redis")),
        ("version", Value::bulk(REDIS_VERSION)),
        ("proto", Value::Integer(protocol as i64)),
        ("id", id),
        ("mode", Value::bulk("sentinel")),
        ("modules", Value::Array(Vec::new())),
    ])
}

fn not_for_sentinels(command: &Command) -> Value {
    Value::error(format_args!(
        "unknown command '{}': this is the Sentinel port; use a Sentinel client, or the port of \
         --resp-addr",
        command.name
    ))
}
