//! The user of a connection, and whether it may run a command. The password of `AUTH` is a token.

use super::RedisServer;
use crate::http::USERS_UNKNOWN;
use crate::listener::audit::AuditLine;
use crate::metrics::increment;
use flotilla_api::Token;
use flotilla_api::redis::{Call, Credentials, KeyspaceCall, Value};
use flotilla_node::protocol::access::{KeyAccess, Rights, TokenHash};
use flotilla_types::KeyRange;
use std::net::IpAddr;

/// After so many wrong passwords, the connection is closed.
const REFUSALS_MAX: u32 = 10;
/// Clients send this name if they have none.
const DEFAULT_USER: &str = "default";

pub(super) struct Access<'a> {
    server: &'a RedisServer,
    connection: u64,
    address: IpAddr,
    /// The hash of the public key in the client's certificate.
    client_key: Option<TokenHash>,
    token: Option<TokenHash>,
    user: Option<(String, Rights)>,
    /// The epoch and the sweep of `user`. Users change with the former, and tokens expire with
    /// time.
    checked: Option<(u64, u32)>,
    refusals: u32,
}

impl<'a> Access<'a> {
    pub(super) fn new(
        server: &'a RedisServer,
        connection: u64,
        address: IpAddr,
        client_key: Option<TokenHash>,
    ) -> Access<'a> {
        Access {
            server,
            connection,
            address,
            client_key,
            token: None,
            user: None,
            checked: None,
            refusals: 0,
        }
    }

    /// `None`: the client must authenticate.
    pub(super) fn rights(&mut self) -> Option<&Rights> {
        let now =
            (self.server.node.with_node(|node| node.control().epoch), self.server.sweeps.get());
        if self.checked.replace(now) != Some(now) {
            self.user = self.user_of(self.token.or(self.client_key));
            let mut strangers = self.server.strangers.borrow_mut();
            _ = if self.user.is_some() {
                strangers.remove(&self.connection)
            } else {
                strangers.insert(self.connection)
            };
        }
        self.user.as_ref().map(|(_, rights)| rights)
    }

    pub(super) fn may_count_keys(&mut self) -> bool {
        self.rights()
            .is_some_and(|rights| rights.allows_range(KeyAccess::Read, &KeyRange::default()))
    }

    pub(super) fn name(&self) -> &str {
        self.user.as_ref().map_or(DEFAULT_USER, |(name, _)| name)
    }

    pub(super) fn has_failed_too_often(&self) -> bool {
        self.refusals >= REFUSALS_MAX
    }

    pub(super) fn log_out(&mut self) {
        (self.token, self.checked) = (None, None);
        self.rights();
    }

    pub(super) fn log_in(
        &mut self,
        Credentials { user, token }: &Credentials,
    ) -> Result<(), Value> {
        let token = Token::parse(&String::from_utf8_lossy(token))
            .ok()
            .map(|token| TokenHash(token.sha256()));
        // Without required credentials, the default user accepts any password, as in Redis.
        match (self.user_of(token), user) {
            (Some(_), None) if token.is_none() => Err(Value::error(
                "AUTH <password> called without any password configured for the default user. Are \
                 you sure your configuration is correct?",
            )),
            (Some((name, _)), user)
                if user.as_ref().is_none_or(|user| *user == name || user == DEFAULT_USER) =>
            {
                (self.token, self.checked) = (token, None);
                self.rights();
                Ok(())
            }
            (None, _) if token.is_some() && self.may_lack_users() => Err(users_unknown()),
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
            increment(&self.server.options.redis.without_credentials);
        }
        match self.rights().is_some() {
            true => Ok(()),
            false if has_credentials && self.may_lack_users() => Err(users_unknown()),
            false => Err(self.refuse(command, 401, "NOAUTH Authentication required.")),
        }
    }

    pub(super) fn check_call(&mut self, command: &str, call: &Call) -> Result<(), Value> {
        // Each new kind of call needs a decision, so there is no default.
        let is_allowed = match call {
            Call::Reply(_) | Call::Exec | Call::Connection(_) | Call::Server(_) => true,
            Call::Keys(_) | Call::SetIfAbsent(_) | Call::Watch(_) => {
                self.rights().is_some_and(|rights| {
                    call.operations().iter().all(|operation| rights.allows_operation(operation))
                })
            }
            Call::Keyspace(call) => {
                let (access, range) = match call {
                    KeyspaceCall::Keys(pattern) | KeyspaceCall::Scan { pattern, .. } => {
                        (KeyAccess::Read, pattern.range())
                    }
                    KeyspaceCall::RandomKey
                    | KeyspaceCall::Count
                    | KeyspaceCall::CountInSlot(_) => (KeyAccess::Read, KeyRange::default()),
                    KeyspaceCall::Flush => (KeyAccess::Write, KeyRange::default()),
                };
                self.rights().is_some_and(|rights| rights.allows_range(access, &range))
            }
        };
        let error = match call {
            _ if is_allowed => return Ok(()),
            Call::Keyspace(_) => {
                "NOPERM No permissions to access all keys: SCAN and KEYS work with a pattern that \
                 begins with your prefix"
            }
            _ => "NOPERM No permissions to access a key",
        };
        Err(self.refuse(command, 403, error))
    }

    fn user_of(&self, token: Option<TokenHash>) -> Option<(String, Rights)> {
        match token {
            None => (!self.server.options.require_credentials)
                .then(|| (DEFAULT_USER.to_owned(), Rights::ADMIN)),
            Some(_) if token == self.server.options.local_token => {
                Some(("(local)".to_owned(), Rights::ADMIN))
            }
            Some(token) => self.server.node.with_node(|node| node.view().user_of(token)),
        }
    }

    fn may_lack_users(&self) -> bool {
        self.server.node.with_node(|node| node.view().may_lack_users())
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
                user: self.user.as_ref().map(|(name, _)| name.clone()),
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

fn users_unknown() -> Value {
    Value::Error(format!("LOADING {USERS_UNKNOWN}"))
}
