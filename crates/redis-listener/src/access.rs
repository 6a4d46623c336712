//! The user of a connection. The password of `AUTH` is a token, or one that a user has chosen.

use crate::activity::Activity;
use crate::open_port::{Opening, lacks_default_user};
use crate::operator::client_id;
use crate::{RedisServer, surplus};
use flotilla_api::Token;
use flotilla_api::redis::Value;
use flotilla_commands::{Caller, Credentials};
use flotilla_config::Scripts;
use flotilla_listener::access::{
    Identity, LOCAL_USER, NO_PASSWORD, REFUSALS_MAX, USERS_UNKNOWN, identify, wait_for_users,
};
use flotilla_listener::audit::AuditLine;
use flotilla_listener::clients::Client;
use flotilla_listener::passwords::PasswordLogin;
use flotilla_listener::trust::Trust;
use flotilla_protocol::access::{Rights, TokenHash};
use flotilla_redis::{DEFAULT_USER, NO_PLACE, User};
use futures_util::future::LocalBoxFuture;
use std::cell::Cell;
use std::net::IpAddr;
use std::sync::Arc;

pub(super) struct Access<'a> {
    server: &'a RedisServer,
    client: &'a Client,
    activity: &'a Activity,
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
    has_lacked_credentials: Cell<bool>,
    has_old_token: bool,
    /// When it connected or logged out.
    anonymous_since: Opening,
    is_turned_away: bool,
}

impl<'a> Access<'a> {
    pub(super) fn new(
        server: &'a RedisServer,
        client: &'a Client,
        activity: &'a Activity,
        address: IpAddr,
        client_key: Option<TokenHash>,
        anonymous_since: Opening,
    ) -> Access<'a> {
        Access {
            server,
            client,
            activity,
            address,
            client_key,
            token: None,
            identity: Identity::Unknown,
            checked: None,
            caller: None,
            refusals: 0,
            has_lacked_credentials: Cell::new(false),
            has_old_token: false,
            anonymous_since,
            is_turned_away: false,
        }
    }

    /// Looks the user up again if it may have changed.
    fn refresh(&mut self) {
        let now = (self.server.node.epoch(), self.server.sweeps.get());
        if self.checked.replace(now) != Some(now) {
            self.identify_again();
        }
    }

    #[cold]
    fn identify_again(&mut self) {
        self.caller = None;
        let token = self.token.or(self.client_key);
        self.activity.note_token(token);
        let node = &self.server.node;
        self.identity = self.identify(token);
        self.has_old_token = token.is_some_and(|token| node.is_old_token(token));
        if token.is_none()
            && name_of(&self.identity).is_none()
            && self.client.trust() == Trust::Full
            && self.server.open_port.was_open_since(self.anonymous_since)
            && let Some((name, rights)) = node.user_of(NO_PASSWORD)
        {
            self.identity = Identity::User { name, rights };
        }
        match name_of(&self.identity) {
            Some(_) => self.client.mark_authenticated(),
            None => self.client.mark_unauthenticated(),
        }
    }

    fn set_token(&mut self, token: Option<TokenHash>) {
        if token.is_none() {
            self.anonymous_since = self.server.open_port.begin(&self.server.node);
        }
        self.token = token;
        self.checked = None;
        self.refresh();
    }

    fn identify(&self, token: Option<TokenHash>) -> Identity {
        match token {
            Some(token) => identify(token, self.address, &self.server.options, &self.server.node),
            None if is_open(self.server, self.client) => {
                Identity::User { name: DEFAULT_USER.to_owned(), rights: Rights::ADMIN }
            }
            None => Identity::Unknown,
        }
    }

    fn password_login(&self, Credentials { user, token }: &Credentials) -> Option<PasswordLogin> {
        PasswordLogin::new(user.as_deref(), token, self.address, &self.server.node)
    }

    /// The end of a refusal, if other clients need no token.
    fn way_in(&self) -> String {
        if !self.has_lacked_credentials.replace(true) {
            self.client.trust().note_refused_connection();
        }
        let reason = self.client.trust().explain_refusal();
        reason.map_or_else(String::new, |reason| format!(" The password is a token: {reason}."))
    }
}

impl User for Access<'_> {
    fn rights(&mut self) -> Option<&Rights> {
        static ALL_RIGHTS: Rights = Rights::ADMIN;
        self.refresh();
        match &self.identity {
            Identity::Local => Some(&ALL_RIGHTS),
            Identity::User { rights, .. } => Some(rights),
            Identity::Unverified | Identity::Unknown => None,
        }
    }

    fn caller(&mut self) -> Arc<Caller> {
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

    fn known_name(&self) -> Option<&str> {
        name_of(&self.identity)
    }

    fn check_password(
        &self,
        credentials: &Credentials,
    ) -> Option<LocalBoxFuture<'_, Result<(), Value>>> {
        let is_known = |token| name_of(&self.identify(Some(token))).is_some();
        if parse_token(credentials).is_some_and(is_known) {
            return None;
        }
        let credentials = credentials.clone();
        Some(Box::pin(async move {
            let is_confirmed = wait_for_users(&self.server.node).await;
            let is_for_default = credentials.user.as_ref().is_none_or(|user| user == DEFAULT_USER);
            if is_for_default && is_open(self.server, self.client) {
                return Ok(());
            }
            if !is_confirmed {
                return Err(users_unknown());
            }
            let Some(login) = self.password_login(&credentials) else { return Ok(()) };
            let checked = self.server.options.passwords.check(&login).await;
            checked.map_err(|error| self.refuse("auth", 401, &format!("TRYAGAIN {error}")))
        }))
    }

    fn log_in(
        &mut self,
        credentials @ Credentials { user, .. }: &Credentials,
    ) -> Result<(), Value> {
        let passwords = &self.server.options.passwords;
        // An outdated list may still have a removed password. This comes first, because the list
        // may be confirmed after a lookup.
        let is_outdated = self.server.node.may_lack_users();
        let login = self.password_login(credentials).filter(|_| !is_outdated);
        let password = login.and_then(|login| passwords.token_of(&login));
        let token = password.or_else(|| parse_token(credentials));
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
            _ if token.is_none() && is_outdated => Err(users_unknown()),
            _ => {
                self.refusals += 1;
                let mut error =
                    "WRONGPASS invalid username-password pair or user is disabled.".to_owned();
                if token.is_none() {
                    error += &self.way_in();
                }
                Err(self.refuse("auth", 401, &error))
            }
        }
    }

    fn log_out(&mut self) {
        self.set_token(None);
    }

    fn has_failed_too_often(&self) -> bool {
        self.refusals >= REFUSALS_MAX
    }

    fn check_login(&mut self, command: &str) -> Result<(), Value> {
        let has_credentials = self.token.or(self.client_key).is_some();
        if !has_credentials {
            self.server.metrics.without_credentials.increment();
        }
        self.refresh();
        match self.identity {
            Identity::Local | Identity::User { .. } => {}
            Identity::Unverified => return Err(users_unknown()),
            Identity::Unknown => {
                let mut error = "NOAUTH Authentication required.".to_owned();
                if self.token.is_some() {
                    error += " The token of this connection was replaced or revoked.";
                } else if self.client_key.is_some() {
                    error += " No user has this client certificate, or it is not valid now.";
                } else {
                    error += &self.way_in();
                }
                return Err(self.refuse(command, 401, &error));
            }
        }
        if self.client.is_surplus() {
            let is_admin = self.rights().is_some_and(|rights| rights.is_admin);
            if !is_admin || !surplus::allows(command, has_credentials) {
                self.is_turned_away = true;
                return Err(Value::Error(NO_PLACE.to_owned()));
            }
        }
        if self.has_old_token {
            self.server.options.old_tokens.note_use(self.name(), 1);
        }
        Ok(())
    }

    fn is_turned_away(&self) -> bool {
        self.is_turned_away
    }

    fn token(&self) -> Option<TokenHash> {
        self.token.or(self.client_key)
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

    fn audit_with(&self, command: &str, detail: Option<String>, status: u16) {
        if let Some(audit) = &self.server.options.audit {
            let line = AuditLine {
                at_ms: self.server.node.clock().now().wall.0,
                user: name_of(&self.identity).map(str::to_owned),
                address: Some(self.address),
                method: "REDIS".to_owned(),
                path: command.to_owned(),
                detail,
                status,
                repeated: 0,
            };
            if matches!(status, 401 | 403) { audit.add_refusal(line) } else { audit.add(line) }
        }
    }
}

fn is_open(server: &RedisServer, client: &Client) -> bool {
    client.trust() == Trust::Full && lacks_default_user(&server.node)
}

pub(super) fn parse_token(credentials: &Credentials) -> Option<TokenHash> {
    let token = Token::parse(str::from_utf8(&credentials.token).ok()?).ok()?;
    Some(TokenHash(token.sha256()))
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
