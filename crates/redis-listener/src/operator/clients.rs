//! Lists and dismisses the connections of all nodes. Each node answers for its own.

use super::{Buffers, Observer, lock};
use crate::RedisServer;
use crate::role::KnownRole;
use flotilla_api::redis::{OUTCOME_UNKNOWN, Protocol, Value};
use flotilla_commands::{ClientAction, ClientFilter, ClientQuery, ClientType, Command};
use flotilla_gateway::requests;
use flotilla_listener::clients::Client;
use flotilla_listener::old_tokens::OldTokenUses;
use flotilla_protocol::access::TokenHash;
use flotilla_protocol::call::{Answers, Question, Topic};
use flotilla_protocol::request::Failure;
use flotilla_redis::sentinel::Sentinel;
use flotilla_redis::{Blocked, DEFAULT_USER, Dismissal, Interruption, Status, UnreadProbe, User};
use flotilla_runtime::handle::NodeHandle;
use flotilla_types::{NodeId, Outcome};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::RawFd;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;

/// Of the list of one node: about 15,000 connections.
const LIST_BYTES_MAX: usize = 4 << 20;
/// A node accepts fewer connections than this between two starts.
const IDS_PER_NODE: u64 = 1 << 40;

/// Each node counts from its own random id, so two ranges practically never meet. The result has
/// 53 bits, which JavaScript represents exactly.
pub(crate) fn client_id(server: &RedisServer, client: &Client) -> u64 {
    first_id(server.node.id()) + client.id()
}

fn first_id(node: NodeId) -> u64 {
    node.0 % (1 << 52)
}

/// The connections of this node.
#[derive(Default)]
pub(crate) struct Clients(Mutex<BTreeMap<u64, Arc<Entry>>>);

/// A connection is in the list until this is dropped.
pub(crate) struct Listed<'a> {
    clients: &'a Clients,
    entry: Arc<Entry>,
}

#[derive(Clone, Copy)]
pub(crate) struct Addresses {
    pub(crate) client: SocketAddr,
    pub(crate) listener: SocketAddr,
    pub(crate) descriptor: RawFd,
}

struct Entry {
    id: u64,
    addresses: Addresses,
    since: Instant,
    dismissal: Dismissal,
    /// Its [`Command::number`]. `usize::MAX` before the first one.
    last_command: AtomicUsize,
    details: Mutex<Details>,
    buffers: Arc<Buffers>,
}

#[derive(Default)]
pub(crate) struct Details {
    pub(crate) name: String,
    pub(crate) library: String,
    pub(crate) library_version: String,
    pub(crate) messages: Option<UnreadProbe>,
    /// Only if the client must not have two masters.
    pub(crate) known_role: Option<KnownRole>,
    /// Whether a Sentinel had just listed this node as a replica to the client's address.
    pub(crate) is_reader: bool,
    pub(crate) has_asked_for_role: bool,
    /// `None` before the client authenticates.
    pub(super) user: Option<String>,
    pub(super) status: Status,
    pub(super) is_monitor: bool,
    /// It may lag by one sweep.
    pub(super) last_active: Option<Instant>,
    old_token: Option<TokenHash>,
}

/// A list leaves out the nodes that do not answer. The other actions report them.
pub(super) async fn ask_all_nodes(
    mut query: ClientQuery,
    observer: &mut Observer<'_>,
    user: &mut dyn User,
) -> Result<Value, Value> {
    query.asker = observer.listed.id();
    if !user.rights().is_some_and(|rights| rights.is_admin) {
        query.owner = Some(user.known_name().unwrap_or_default().to_owned());
    }
    let question = Question { topic: Topic::Clients, body: query.encode() };
    let service = &observer.server.service;
    let answers = service.request(requests::ask_all_nodes(question)).await?;
    let mut lines = String::new();
    let mut count = 0;
    for (_, body) in answers.bodies.iter().filter(|(_, body)| !body.is_empty()) {
        match Value::parse(body) {
            Ok(Value::Bulk(more)) => lines += &String::from_utf8_lossy(&more),
            Ok(Value::Integer(more)) => count = more.saturating_add(count),
            Ok(error @ Value::Error(_)) => return Err(error),
            _ => return Err(service.failure_reply(Failure::wrong_reply(Outcome::Unknown))),
        }
    }
    if matches!(query.action, ClientAction::Kill | ClientAction::KillOne) && count > 0 {
        user.audit("client|kill", 200);
        observer.is_killed |= observer.listed.entry.matches(&query);
    }
    let missed = missed_nodes(&query.filter, count, &answers, &observer.server.node);
    match query.action {
        ClientAction::List => Ok(Value::Text(lines)),
        _ if !missed.is_empty() => Err(incomplete(&missed, count)),
        ClientAction::KillOne if count == 0 => Err(Value::error("No such client")),
        ClientAction::KillOne => Ok(Value::OK),
        ClientAction::Kill | ClientAction::Unblock { .. } => Ok(Value::Integer(count)),
    }
}

/// The names of the silent nodes that may have matching connections, after `count` were found.
fn missed_nodes(
    filter: &ClientFilter,
    count: i64,
    answers: &Answers,
    node: &NodeHandle,
) -> Vec<String> {
    let is_listener = |id| filter.listener.is_some() && node.resp_address_of(id) == filter.listener;
    let is_complete = filter.client_type == Some(ClientType::Replication)
        || (filter.address.is_some() && count > 0)
        || (count > 0 && count == filter.ids.len() as i64)
        || answers.bodies.iter().any(|(id, _)| is_listener(*id));
    if is_complete {
        return Vec::new();
    }
    let may_match = |id: &NodeId| {
        let mut own_ids = filter.ids.range(first_id(*id)..first_id(*id) + IDS_PER_NODE);
        node.resp_address_of(*id).is_some() && (filter.ids.is_empty() || own_ids.next().is_some())
    };
    let name = |id| node.read_control(|control| Some(control.nodes.get(&id)?.profile.name.clone()));
    answers.silent.iter().copied().filter(may_match).filter_map(name).collect()
}

fn incomplete(missed: &[String], count: i64) -> Value {
    let names = missed.join(", ");
    Value::Error(format!(
        "{OUTCOME_UNKNOWN} no answer from {names}, which may have matching connections ({count} \
         affected on the other nodes): send the command there, or try again later"
    ))
}

impl Clients {
    pub(crate) fn add(&self, id: u64, addresses: Addresses, dismissal: Dismissal) -> Listed<'_> {
        let details = Mutex::default();
        let last_command = AtomicUsize::new(usize::MAX);
        let entry = Arc::new(Entry {
            id,
            addresses,
            since: Instant::now(),
            dismissal,
            last_command,
            details,
            buffers: Arc::default(),
        });
        lock(&self.0).insert(id, Arc::clone(&entry));
        Listed { clients: self, entry }
    }

    pub(crate) fn answer_questions(self: &Arc<Self>, node: &NodeHandle, blocked: Blocked) {
        let clients = Arc::clone(self);
        node.answer_questions(Topic::Clients, move |body| {
            let answer = ClientQuery::decode(&body).map(|query| clients.answer(&query, &blocked));
            let mut out = Vec::new();
            let invalid =
                || Value::Error(format!("{OUTCOME_UNKNOWN} a node could not decode the command"));
            answer.unwrap_or_else(invalid).write(Protocol::Resp2, &mut out);
            out.into()
        });
    }

    /// Dismisses the clients with matching addresses, and returns their number.
    pub(crate) fn dismiss_from(&self, matches: &dyn Fn(IpAddr) -> bool) -> usize {
        let mut count = 0;
        for entry in lock(&self.0).values().filter(|entry| matches(entry.addresses.client.ip())) {
            entry.dismissal.begin();
            count += 1;
        }
        count
    }

    pub(crate) fn dismiss_readers(&self) {
        for entry in lock(&self.0).values() {
            let details = lock(&entry.details);
            if details.is_reader || details.uses_all_nodes() {
                entry.dismissal.begin_urgently();
            }
        }
    }

    pub(crate) fn dismiss_with_outdated_roles(
        &self,
        sentinel: &Sentinel,
        now: flotilla_types::Instant,
    ) {
        for entry in lock(&self.0).values() {
            if let Some(known) = &mut lock(&entry.details).known_role
                && known.is_outdated(entry.addresses.client.ip(), sentinel, now)
            {
                entry.dismissal.begin();
            }
        }
    }

    /// Subscribers, blocked workers and idle pools send no command that would show their token.
    pub(crate) fn find_old_tokens(&self, node: &NodeHandle, uses: &OldTokenUses) {
        for entry in lock(&self.0).values() {
            let mut details = lock(&entry.details);
            details.old_token = details.status.token.filter(|token| node.is_old_token(*token));
            if details.old_token.is_some() {
                uses.note_use(details.user_name(), 0);
            }
        }
    }

    fn answer(&self, query: &ClientQuery, blocked: &Blocked) -> Value {
        let mut entries: Vec<_> = lock(&self.0).values().cloned().collect();
        entries.retain(|entry| entry.matches(query));
        match query.action {
            ClientAction::List => return list(&entries),
            // The asker ends after its reply.
            ClientAction::Kill | ClientAction::KillOne => {
                for entry in entries.iter().filter(|entry| entry.id != query.asker) {
                    entry.dismissal.begin();
                }
            }
            ClientAction::Unblock { with_error } => {
                let reason = if with_error { Interruption::Error } else { Interruption::Timeout };
                entries.retain(|entry| blocked.interrupt(entry.id, reason));
            }
        }
        Value::Integer(entries.len() as i64)
    }
}

fn list(entries: &[Arc<Entry>]) -> Value {
    let mut lines = String::new();
    for entry in entries {
        lines += &entry.line();
        if lines.len() > LIST_BYTES_MAX {
            return Value::error(format_args!(
                "the list of one node exceeds {LIST_BYTES_MAX} bytes: filter by TYPE, USER or ID"
            ));
        }
    }
    Value::Bulk(lines.into())
}

impl Listed<'_> {
    pub(crate) fn dismiss(&self) {
        self.entry.dismissal.begin();
    }

    pub(crate) fn id(&self) -> u64 {
        self.entry.id
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.entry.addresses.client
    }

    pub(crate) fn buffers(&self) -> Arc<Buffers> {
        Arc::clone(&self.entry.buffers)
    }

    pub(super) fn note_command(&self, command: &Command) {
        self.entry.last_command.store(command.number(), Relaxed);
    }

    pub(crate) fn details(&self) -> MutexGuard<'_, Details> {
        lock(&self.entry.details)
    }

    pub(crate) fn line(&self) -> String {
        self.entry.line()
    }
}

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        lock(&self.clients.0).remove(&self.entry.id);
    }
}

impl Entry {
    fn matches(&self, query: &ClientQuery) -> bool {
        if query.filter.age_seconds_min.is_some_and(|age| self.since.elapsed().as_secs() < age) {
            return false;
        }
        let ClientFilter { ids, client_type, user, address, listener, skips_asker, .. } =
            &query.filter;
        let details = lock(&self.details);
        let is_skipped = *skips_asker && self.id == query.asker;
        !is_skipped
            && !self.dismissal.has_begun()
            && (query.owner.is_none() || query.owner == details.user)
            && (ids.is_empty() || ids.contains(&self.id))
            && client_type.is_none_or(|asked| asked == details.client_type())
            && user.as_ref().is_none_or(|asked| asked == details.user_name())
            && address.as_ref().is_none_or(|asked| asked.parse() == Ok(self.addresses.client))
            && listener.as_ref().is_none_or(|asked| asked.parse() == Ok(self.addresses.listener))
    }

    /// Some clients need all fields of Redis.
    fn line(&self) -> String {
        let Entry { id, addresses: Addresses { client, listener, descriptor }, since, .. } = self;
        let details = lock(&self.details);
        let Details { name, library, library_version, status, .. } = &*details;
        let Status { database, multi_bytes, subscriptions: [sub, psub, ssub], .. } = status;
        let command = Command::all().nth(self.last_command.load(Relaxed));
        let command = command.map_or("NULL", |command| command.name);
        let age = since.elapsed().as_secs();
        let idle = details.last_active.unwrap_or(*since).elapsed().as_secs();
        let flags = details.flags();
        let redirect = status.tracking.map_or(-1, |own| own.redirect.unwrap_or(0) as i64);
        let multi = status.queued.map_or(-1, |count| count as i64);
        let user = details.user_name();
        let protocol = status.protocol as u8;
        let old_token = if details.old_token.is_some() && details.old_token == status.token {
            " old-token=1"
        } else {
            ""
        };
        let unread = details.messages.as_ref().map_or_default(UnreadProbe::measure);
        let buffers = self.buffers.fields(*multi_bytes, unread);
        format!(
            "id={id} addr={client} laddr={listener} fd={descriptor} name={name} age={age} \
             idle={idle} flags={flags} db={database} sub={sub} psub={psub} ssub={ssub} \
             multi={multi} {buffers} cmd={command} user={user} redir={redirect} resp={protocol} \
             lib-name={library} lib-ver={library_version}{old_token}\n"
        )
    }
}

impl Details {
    /// Whether it is StackExchange.Redis with Sentinels.
    pub(super) fn uses_all_nodes(&self) -> bool {
        self.known_role.as_ref().is_some_and(KnownRole::is_referred)
    }

    fn user_name(&self) -> &str {
        self.user.as_deref().unwrap_or(DEFAULT_USER)
    }

    fn client_type(&self) -> ClientType {
        if self.status.subscriptions == [0; 3] {
            ClientType::Normal
        } else {
            ClientType::Subscriber
        }
    }

    fn flags(&self) -> String {
        let flags = [
            ('O', self.is_monitor),
            ('P', self.client_type() == ClientType::Subscriber),
            ('x', self.status.queued.is_some()),
            ('b', self.status.is_blocked),
            ('t', self.status.tracking.is_some()),
            ('R', self.status.tracking.is_some_and(|own| own.is_redirect_broken)),
            ('B', self.status.tracking.is_some_and(|own| own.is_broadcast)),
        ];
        let set: String =
            flags.iter().filter(|(_, is_set)| *is_set).map(|(flag, _)| flag).collect();
        if set.is_empty() { "N".to_owned() } else { set }
    }
}
