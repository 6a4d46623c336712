//! The user of a connection, and whether it may run a command. The password of `AUTH` is a token.

use super::operator::client_id;
use super::{RedisServer, pubsub};
use crate::config::Scripts;
use crate::listener::access::{Identity, LOCAL_USER, REFUSALS_MAX, USERS_UNKNOWN, identify};
use crate::listener::audit::AuditLine;
use crate::listener::clients::Client;
use bytes::Bytes;
use flotilla_api::Token;
use flotilla_api::redis::Value;
use flotilla_commands::{
    Caller, Command, Credentials, Flags, KeyspaceCall, Parsed, ScriptCacheCall,
};
use flotilla_protocol::access::{KeyAccess, Rights, TokenHash};
use flotilla_types::KeyRange;
use std::net::IpAddr;
use std::sync::Arc;

/// Clients send this name if they have none.
pub(super) const DEFAULT_USER: &str = "default";

pub(super) struct Access<'a> {
    server: &'a RedisServer,
    client: &'a Client,
    address: IpAddr,
    /// The hash of the public key in the client's certificate.
    client_key: Option<TokenHash>,
    token: Option<TokenHash>,
    identity: Identity,
    /// The epoch and the sweep of `identity`. Users change with the former, and tokens expire with
    /// time.
    checked: Option<(u64, u32)>,
    /// `identity` as calls carry it, once one has needed it.
    caller: Option<Arc<Caller>>,
    refusals: u32,
}

impl<'a> Access<'a> {
    pub(super) fn new(
        server: &'a RedisServer,
        client: &'a Client,
        address: IpAddr,
        client_key: Option<TokenHash>,
    ) -> Access<'a> {
        Access {
            server,
            client,
            address,
            client_key,
            token: None,
            identity: Identity::Unknown,
            checked: None,
            caller: None,
            refusals: 0,
        }
    }

    /// `None`: the client must authenticate.
    pub(super) fn rights(&mut self) -> Option<&Rights> {
        static ALL_RIGHTS: Rights = Rights::ADMIN;
        self.refresh();
        match &self.identity {
            Identity::Local => Some(&ALL_RIGHTS),
            Identity::User { rights, .. } => Some(rights),
            Identity::Unverified | Identity::Unknown => None,
        }
    }

    /// A user who was deleted meanwhile has no rights.
    pub(super) fn caller(&mut self) -> Arc<Caller> {
        self.refresh();
        if let Some(caller) = &self.caller {
            return Arc::clone(caller);
        }
        let rights = self.rights().cloned().unwrap_or_default();
        let caller = Caller {
            user: self.name().to_owned().into(),
            rights,
            client: client_id(self.server, self.client),
        };
        Arc::clone(self.caller.insert(Arc::new(caller)))
    }

    /// Looks the user up again if it may have changed.
    fn refresh(&mut self) {
        let now = (self.server.node.epoch(), self.server.sweeps.get());
        if self.checked == Some(now) {
            return;
        }
        self.checked = Some(now);
        self.caller = None;
        self.identity = self.identify(self.token.or(self.client_key));
        match name_of(&self.identity) {
            Some(_) => self.client.mark_authenticated(),
            None => self.client.mark_unauthenticated(),
        }
    }

    fn set_token(&mut self, token: Option<TokenHash>) {
        self.token = token;
        self.checked = None;
        self.refresh();
    }

    pub(super) fn may_count_keys(&mut self) -> bool {
        self.rights()
            .is_some_and(|rights| rights.allows_range(KeyAccess::Read, &KeyRange::default()))
    }

    pub(super) fn user(&self) -> Option<&str> {
        name_of(&self.identity)
    }

    pub(super) fn name(&self) -> &str {
        name_of(&self.identity).unwrap_or(DEFAULT_USER)
    }

    pub(super) fn has_failed_too_often(&self) -> bool {
        self.refusals >= REFUSALS_MAX
    }

    pub(super) fn log_out(&mut self) {
        self.set_token(None);
    }

    pub(super) fn log_in(
        &mut self,
        Credentials { user, token }: &Credentials,
    ) -> Result<(), Value> {
        let token = Token::parse(&String::from_utf8_lossy(token))
            .ok()
            .map(|token| TokenHash(token.sha256()));
        let identity = self.identify(token);
        // Without required credentials, the default user accepts any password, as in Redis.
        match (name_of(&identity), user) {
            (Some(_), None) if token.is_none() => Err(Value::error(
                "AUTH <password> called without any password configured for the default user. Are \
                 you sure your configuration is correct?",
            )),
            (Some(name), user)
                if user.as_ref().is_none_or(|user| *user == name || user == DEFAULT_USER) =>
            {
                self.set_token(token);
                Ok(())
            }
            _ if matches!(identity, Identity::Unverified) => Err(users_unknown()),
            _ => {
                self.refusals += 1;
                Err(self.refuse(
                    "auth",
                    401,
                    "WRONGPASS invalid username-password pair or user is disabled.",
                ))
            }
        }
    }

    pub(super) fn check_user(&mut self, command: &str) -> Result<(), Value> {
        let has_credentials = self.token.or(self.client_key).is_some();
        if !has_credentials {
            self.server.metrics.without_credentials.increment();
        }
        self.refresh();
        match self.identity {
            Identity::Local | Identity::User { .. } => Ok(()),
            Identity::Unverified => Err(users_unknown()),
            Identity::Unknown => Err(self.refuse(command, 401, "NOAUTH Authentication required.")),
        }
    }

    /// The audit log shows a refusal as one of `audited`.
    pub(super) fn check_call(
        &mut self,
        audited: &str,
        command: &Command,
        words: &[Bytes],
        call: &Parsed,
    ) -> Result<(), Value> {
        // Each new kind of call needs a decision, so there is no default.
        let is_allowed = match call {
            Parsed::ScriptCache(ScriptCacheCall::Flush) => {
                return self.check_admin(audited, command);
            }
            Parsed::Operator(call) if call.needs_admin() => {
                return self.check_admin(audited, command);
            }
            Parsed::Operator(_) => true,
            Parsed::ScriptCache(ScriptCacheCall::Exists(_)) => return self.check_scripts(audited),
            Parsed::NeedsExecutor | Parsed::Block(_) => {
                if command.has(Flags::SCRIPTING) {
                    self.check_scripts(audited)?;
                }
                self.rights().is_some_and(|rights| allows_declared_keys(rights, command, words))
            }
            Parsed::Reply(_) | Parsed::Exec | Parsed::Connection(_) | Parsed::Server(_) => true,
            Parsed::Keys(_) | Parsed::SetIfAbsent(_) | Parsed::Watch(_) => {
                self.rights().is_some_and(|rights| {
                    call.operations().iter().all(|operation| rights.allows_operation(operation))
                })
            }
            Parsed::PubSub(call) => {
                self.rights().is_some_and(|rights| pubsub::is_allowed(call, rights))
            }
            Parsed::Keyspace(call) => {
                let (access, range) = match call {
                    KeyspaceCall::Keys(pattern) | KeyspaceCall::Scan { pattern, .. } => {
                        (KeyAccess::Read, pattern.range())
                    }
                    KeyspaceCall::RandomKey
                    | KeyspaceCall::Count
                    | KeyspaceCall::CountInSlot(_) => (KeyAccess::Read, KeyRange::default()),
                    KeyspaceCall::FlushDatabase | KeyspaceCall::FlushAll => {
                        (KeyAccess::Write, KeyRange::default())
                    }
                };
                self.rights().is_some_and(|rights| rights.allows_range(access, &range))
            }
        };
        let error = match call {
            _ if is_allowed => return Ok(()),
            Parsed::Keyspace(_) => {
                "NOPERM No permissions to access all keys: SCAN and KEYS work with a pattern that \
                 begins with your prefix"
            }
            _ if command.has(Flags::PUBSUB) => "NOPERM No permissions to access a channel",
            _ => "NOPERM No permissions to access a key",
        };
        Err(self.refuse(audited, 403, error))
    }

    fn check_admin(&mut self, audited: &str, command: &Command) -> Result<(), Value> {
        if self.rights().is_some_and(|rights| rights.is_admin) {
            return Ok(());
        }
        let error = format!(
            "NOPERM User {} has no permissions to run the '{}' command",
            self.name(),
            command.name
        );
        Err(self.refuse(audited, 403, &error))
    }

    fn check_scripts(&mut self, audited: &str) -> Result<(), Value> {
        let is_admin = self.rights().is_some_and(|rights| rights.is_admin);
        let error = match self.server.options.scripts {
            Scripts::All => return Ok(()),
            Scripts::Admin if is_admin => return Ok(()),
            Scripts::Admin => "NOPERM only administrators may run scripts here (--scripts admin)",
            Scripts::Off => "NOPERM scripts are switched off here (--scripts off)",
        };
        Err(self.refuse(audited, 403, error))
    }

    fn identify(&self, token: Option<TokenHash>) -> Identity {
        match token {
            Some(token) => identify(token, &self.server.options, &self.server.node),
            None if self.server.options.require_credentials => Identity::Unknown,
            None => Identity::User { name: DEFAULT_USER.to_owned(), rights: Rights::ADMIN },
        }
    }

    fn refuse(&self, command: &str, status: u16, error: &str) -> Value {
        self.audit(command, status);
        Value::Error(error.to_owned())
    }

    /// `status` is the one that the HTTP API would log.
    pub(super) fn audit(&self, command: &str, status: u16) {
        if let Some(audit) = &self.server.options.audit {
            let line = AuditLine {
                at_ms: self.server.node.clock().now().wall.0,
                user: name_of(&self.identity).map(str::to_owned),
                address: Some(self.address),
                method: "REDIS".to_owned(),
                path: command.to_owned(),
                detail: None,
                status,
                repeated: 0,
            };
            if matches!(status, 401 | 403) { audit.add_refusal(line) } else { audit.add(line) }
        }
    }
}

/// The executor checks each use of a key. This refuses the obvious cases early, so that they abort
/// a whole `MULTI`, and no client blocks on a key that it may not pop.
fn allows_declared_keys(rights: &Rights, command: &Command, words: &[Bytes]) -> bool {
    if rights.is_admin {
        return true;
    }
    if command.has(Flags::PUBLISH) {
        return rights.allows_key(KeyAccess::Write, &words[1]);
    }
    let is_blocking = command.has(Flags::BLOCKING);
    let writes_elsewhere = command.has(Flags::OPTIONAL_STORE);
    let has_one_key = command.keys(words).nth(1).is_none();
    let writes_all = command.has(Flags::WRITE) && (is_blocking || has_one_key) && !writes_elsewhere;
    let reads_all = command.is_read_only() || is_blocking;
    command.keys(words).all(|key| {
        let may_read = rights.allows_key(KeyAccess::Read, key);
        let may_write = rights.allows_key(KeyAccess::Write, key);
        match (may_read, may_write) {
            (true, true) => true,
            (true, false) => !writes_all,
            (false, true) => !reads_all,
            (false, false) => false,
        }
    })
}

fn users_unknown() -> Value {
    Value::Error(format!("LOADING {USERS_UNKNOWN}"))
}

fn name_of(identity: &Identity) -> Option<&str> {
    match identity {
        Identity::Local => Some(LOCAL_USER),
        Identity::User { name, .. } => Some(name),
        Identity::Unverified | Identity::Unknown => None,
    }
}
