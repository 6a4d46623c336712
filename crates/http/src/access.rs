//! Authenticates a request, and checks the rights of its caller.
//!
//! Credentials are a token in the header `Authorization`: `Bearer TOKEN`, or `Basic` with any user
//! name and the token as password. `Basic` also takes the name and the password of a user. Without
//! the header, the client's certificate counts.

use crate::HttpServer;
use crate::backend::Backend;
use crate::connections::ConnectionState;
use crate::equivalents::check_equivalents;
use crate::route::Route;
use crate::routes::parse_filter;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flotilla_api::http::{Query, ScanParameters, decode_key, parse_range};
use flotilla_api::{ErrorCode, FOREIGN_DATABASE, Problem, Token};
use flotilla_listener::access::{
    Identity, LOCAL_USER, USERS_UNKNOWN, identify, identify_user, wait_for_users,
};
use flotilla_listener::passwords::PasswordLogin;
use flotilla_listener::trust::Trust;
use flotilla_protocol::access::{KeyAccess, Rights, TokenHash};
use flotilla_types::{KeyRange, NodeId};
use futures_util::future::LocalBoxFuture;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// A connection remembers the rights of its last credentials until the epoch changes, or for this
/// time, because tokens expire.
const REMEMBERED_TIME: Duration = Duration::from_secs(1);
const WRONG_PASSWORD: &str = "wrong name or password, or the user is off";

/// The sender of a request.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) rights: Rights,
    /// The user, with its token. `None` for requests with all rights.
    pub(super) user: Option<(String, TokenHash)>,
    pub(super) kind: CallerKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallerKind {
    Client,
    /// It has a valid join token, or the cluster secret.
    Joiner,
    /// It has proven the key of this node.
    Member(NodeId),
}

pub(super) struct KnownCredentials {
    header: Option<HeaderValue>,
    caller: Rc<Caller>,
    since: Instant,
    epoch: u64,
}

impl KnownCredentials {
    /// The name of the user, if the request with these headers has the same credentials.
    pub(super) fn user(&self, headers: &HeaderMap) -> Option<String> {
        let name = self.caller.user.as_ref().map_or(LOCAL_USER, |(name, _)| name);
        (self.header.as_ref() == headers.get(AUTHORIZATION)).then(|| name.to_owned())
    }
}

impl Caller {
    pub(super) fn with_all_rights() -> Caller {
        Caller::new(Rights::ADMIN, None, CallerKind::Client)
    }

    fn new(rights: Rights, user: Option<(String, TokenHash)>, kind: CallerKind) -> Caller {
        Caller { rights, user, kind }
    }

    pub(super) fn is_still_admin(&self, backend: &dyn Backend) -> bool {
        self.still_has(backend, |rights| rights.is_admin)
    }

    /// Whether the user still exists, and may use the route to read the range. Long responses check
    /// this again.
    pub(super) fn may_still_read(
        &self,
        backend: &dyn Backend,
        route: Route<'_>,
        range: &KeyRange,
    ) -> bool {
        self.still_has(backend, |rights| {
            rights.allows_range(KeyAccess::Read, range)
                && (!rights.has_rules() || check_equivalents(route, rights).is_ok())
        })
    }

    fn still_has(&self, backend: &dyn Backend, allows: impl Fn(&Rights) -> bool) -> bool {
        let Some((_, token)) = &self.user else { return true };
        backend.user_of(*token).is_some_and(|(_, rights)| allows(&rights))
    }
}

/// Returns the sender of a request. `None` if it has no credentials, and needs them.
///
/// # Errors
/// If its credentials are invalid.
pub(super) fn authenticate(
    server: &HttpServer,
    connection: &ConnectionState,
    headers: &HeaderMap,
    now: Instant,
) -> Result<Option<Rc<Caller>>, Problem> {
    let header = headers.get(AUTHORIZATION);
    let client_key = connection.client_key.get();
    if header.is_none() && client_key.is_none() {
        server.metrics.without_credentials.increment();
        return Ok((connection.trust == Trust::Full).then(|| Rc::clone(&server.anyone)));
    }
    let epoch = server.backend.epoch();
    let mut known = connection.credentials.borrow_mut();
    if let Some(known) = &*known
        && known.header.as_ref() == header
        && known.epoch == epoch
        && now - known.since < REMEMBERED_TIME
    {
        return Ok(Some(Rc::clone(&known.caller)));
    }
    *known = None;
    let caller = Rc::new(match (header, client_key) {
        (None, Some(key)) => caller_of_certificate(server, key)?,
        // A node that repeats its join may have spent the token itself.
        (Some(_), Some(key)) if server.backend.member_of(key).is_some() => {
            caller_of_header(server, header, connection.address)
                .or_else(|_| caller_of_certificate(server, key))?
        }
        _ => caller_of_header(server, header, connection.address)?,
    });
    connection.mark_authenticated();
    *known = Some(KnownCredentials {
        header: header.cloned(),
        caller: Rc::clone(&caller),
        since: now,
        epoch,
    });
    Ok(Some(caller))
}

/// The slow part of a login with a password. Call it if [`authenticate`] has failed, and then call
/// that again.
pub(super) fn check_password<'a>(
    server: &'a HttpServer,
    connection: &ConnectionState,
    headers: &HeaderMap,
) -> Option<LocalBoxFuture<'a, Result<(), Problem>>> {
    let (name, secret) = parse_credentials(headers.get(AUTHORIZATION)?.as_bytes())?;
    let (name, address) = (name?, connection.address);
    Some(Box::pin(async move {
        if !wait_for_users(&*server.backend).await {
            return Err(Problem::new(ErrorCode::NotReady, USERS_UNKNOWN));
        }
        let Some(login) = password_login(server, &name, &secret, address) else { return Ok(()) };
        let checked = server.options.passwords.check(&login).await;
        checked.map_err(|error| Problem::new(ErrorCode::Overloaded, error.to_string()))
    }))
}

fn password_login(
    server: &HttpServer,
    name: &str,
    secret: &str,
    client: IpAddr,
) -> Option<PasswordLogin> {
    let name = (!name.is_empty()).then_some(name.as_bytes());
    PasswordLogin::new(name, secret.as_bytes(), client, &*server.backend)
}

fn caller_of_certificate(server: &HttpServer, key: TokenHash) -> Result<Caller, Problem> {
    if let Some(id) = server.backend.member_of(key) {
        let user = Some((format!("(node {id})"), key));
        return Ok(Caller::new(Rights::default(), user, CallerKind::Member(id)));
    }
    let identity = identify_user(key, &*server.backend);
    let unknown = "no user has this client certificate, or it is not valid now: create one \
                   with `flotilla user create --cert`";
    caller_of(identity, key, unknown)
}

fn caller_of_header(
    server: &HttpServer,
    header: Option<&HeaderValue>,
    client: IpAddr,
) -> Result<Caller, Problem> {
    let Some((name, secret)) = header.and_then(|header| parse_credentials(header.as_bytes()))
    else {
        return Err(unauthorized("invalid Authorization header: expected Bearer TOKEN"));
    };
    // An outdated list may still have a removed password. This comes first, because the list may be
    // confirmed after a lookup.
    let is_outdated = name.is_some() && server.backend.may_lack_users();
    let name = name.filter(|_| !is_outdated);
    let login = name.and_then(|name| password_login(server, &name, &secret, client));
    if let Some(token) = login.as_ref().and_then(|login| server.options.passwords.token_of(login)) {
        return caller_of(identify_user(token, &*server.backend), token, WRONG_PASSWORD);
    }
    let token = match Token::parse(secret.trim()) {
        Ok(token) => TokenHash(token.sha256()),
        Err(_) if login.is_some() => return Err(unauthorized(WRONG_PASSWORD)),
        Err(_) if is_outdated => return Err(Problem::new(ErrorCode::NotReady, USERS_UNKNOWN)),
        Err(reason) => return Err(unauthorized(reason)),
    };
    if server.options.secret_token == Some(token) {
        let user = Some(("(cluster secret)".to_owned(), token));
        return Ok(Caller::new(Rights::default(), user, CallerKind::Joiner));
    }
    let identity = identify(token, client, &server.options, &*server.backend);
    let has_no_user = matches!(identity, Identity::Unverified | Identity::Unknown);
    if has_no_user && server.backend.is_join_token(token)? {
        let user = Some(("(join token)".to_owned(), token));
        return Ok(Caller::new(Rights::default(), user, CallerKind::Joiner));
    }
    caller_of(identity, token, "unknown token: it was revoked, or belongs to another cluster")
}

/// `unknown` is the error for credentials that no user has.
fn caller_of(identity: Identity, token: TokenHash, unknown: &str) -> Result<Caller, Problem> {
    match identity {
        Identity::Local => Ok(Caller::with_all_rights()),
        Identity::User { name, rights } => {
            Ok(Caller::new(rights, Some((name, token)), CallerKind::Client))
        }
        Identity::Unverified => Err(Problem::new(ErrorCode::NotReady, USERS_UNKNOWN)),
        Identity::Unknown => Err(unauthorized(unknown)),
    }
}

fn unauthorized(detail: &str) -> Problem {
    Problem::new(ErrorCode::Unauthorized, detail)
}

/// The name, which only `Basic` has, and the secret.
fn parse_credentials(header: &[u8]) -> Option<(Option<String>, String)> {
    let (scheme, value) = std::str::from_utf8(header).ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some((None, value.to_owned()));
    }
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = String::from_utf8(BASE64_STANDARD.decode(value.trim()).ok()?).ok()?;
    let (name, password) = decoded.split_once(':')?;
    Some((Some(name.to_owned()), password.to_owned()))
}

/// Checks whether the caller may use the route. Batches and transactions check their own
/// operations.
///
/// # Errors
/// If it needs credentials or more rights.
pub(super) fn check_access(
    route: Route<'_>,
    query: &Query,
    caller: Option<&Caller>,
    trust: Trust,
) -> Result<(), Problem> {
    let rights = caller.map(|caller| &caller.rights);
    if rights.is_some_and(|rights| rights.is_admin) {
        return Ok(());
    }
    let require = |is_allowed: &dyn Fn(&Rights) -> bool| match rights {
        Some(rights) if is_allowed(rights) => Ok(()),
        Some(_) => Err(forbidden()),
        None if route == Route::Join => Err(Problem::new(
            ErrorCode::Unauthorized,
            "credentials are required: pass --join-token, from `flotilla cluster join-token`",
        )),
        None => Err(credentials_required(trust)),
    };
    if let Some(rights) = rights.filter(|rights| rights.is_confined()) {
        check_database(route, query, rights)?;
    }
    if let Some(rights) = rights.filter(|rights| rights.has_rules()) {
        check_equivalents(route, rights)?;
    }
    // Each new route needs a decision, so there is no default. One for users also needs its
    // `equivalents`.
    match route {
        Route::Livez | Route::Readyz | Route::Authority | Route::OpenApi | Route::Dashboard(_) => {
            Ok(())
        }
        Route::WrongMethod(_) | Route::Unknown => Ok(()),
        Route::Cluster
        | Route::Locate(_)
        | Route::Stats
        | Route::Rights
        | Route::Metrics
        | Route::Databases => require(&|_| true),
        Route::Batch | Route::Transaction => require(&|rights| *rights != Rights::default()),
        Route::Libraries | Route::LibraryGet(_) => require(&|rights| *rights != Rights::default()),
        // The prefixes of the index decide.
        Route::Indexes | Route::IndexGet(_) | Route::Search(_) | Route::SearchWithBody(_) => {
            require(&|rights| *rights != Rights::default())
        }
        Route::LibraryPut(_)
        | Route::LibraryDelete(_)
        | Route::IndexPut(_)
        | Route::IndexAlter(_)
        | Route::AliasPut(_)
        | Route::AliasDelete(_)
        | Route::IndexDelete(_) => require(&|rights| !rights.write.is_empty()),
        Route::KvGet(key) => {
            let key = decode_key(key)?;
            require(&|rights| rights.allows_name(KeyAccess::Read, key.as_bytes()))
        }
        Route::KvPut(key) | Route::KvDelete(key) => {
            let key = decode_key(key)?;
            require(&|rights| rights.allows_name(KeyAccess::Write, key.as_bytes()))
        }
        // The response has the sum, which depends on the earlier value.
        Route::KvIncrement(key) => {
            let key = decode_key(key)?;
            let allows = |rights: &Rights, access| rights.allows_name(access, key.as_bytes());
            require(&|rights| allows(rights, KeyAccess::Read) && allows(rights, KeyAccess::Write))
        }
        Route::Scan => {
            let range = ScanParameters::parse(query, u32::MAX)?.range;
            require(&|rights| rights.allows_range(KeyAccess::Read, &range))
        }
        Route::Watch => {
            let range = parse_filter(query)?.range();
            require(&|rights| rights.allows_range(KeyAccess::Read, &range))
        }

        Route::DeleteRange => {
            let range = parse_range(query)?.unwrap_or_default();
            require(&|rights| rights.allows_names(KeyAccess::Write, &range))
        }
        Route::Join => require(&|_| caller.is_some_and(|caller| caller.kind != CallerKind::Client)),
        // Only for administrators.
        Route::Backup
        | Route::BackupRecord
        | Route::Restore
        | Route::RestoreProgress
        | Route::NodeRemove(_)
        | Route::NodeDrain(_)
        | Route::ShardLeader(_)
        | Route::ShardSplit(_)
        | Route::ShardMerge(_)
        | Route::RequestShards
        | Route::Rebalance
        | Route::AvoidSlowNodes
        | Route::PreferLeaders
        | Route::SetReplicas
        | Route::SetShards
        | Route::HotKeys
        | Route::Recover
        | Route::JoinTokens
        | Route::JoinTokenCreate
        | Route::AuthorityRotate
        | Route::Upgrade
        | Route::Users
        | Route::UserCreate
        | Route::UserUpdate(_)
        | Route::DatabaseSet(_)
        | Route::UserRotate(_)
        | Route::UserPasswords(_)
        | Route::UserImport
        | Route::UserDelete(_) => require(&|_| false),
    }
}

fn credentials_required(trust: Trust) -> Problem {
    let step = "set FLOTILLA_TOKEN, or send Authorization: Bearer TOKEN";
    let reason = trust.explain_refusal().map_or_else(String::new, |reason| format!(" ({reason})"));
    unauthorized(&format!("credentials are required: {step}{reason}"))
}

pub(super) fn forbidden() -> Problem {
    Problem::new(
        ErrorCode::Forbidden,
        "permission denied: ask an administrator for a token with this right",
    )
}

/// Covers each route with the parameter `db`. The slot of a key is the same in all databases.
fn check_database(route: Route<'_>, query: &Query, rights: &Rights) -> Result<(), Problem> {
    let has_keys = route.parameters().is_some_and(|names| names.contains(&"db"))
        && !matches!(route, Route::Locate(_));
    if !has_keys || rights.databases.contains(query.database()?) {
        return Ok(());
    }
    let detail = format!(
        "{FOREIGN_DATABASE} {}: choose one of this user's with --db, or db= over HTTP",
        query.database()?.number()
    );
    Err(Problem::new(ErrorCode::Forbidden, detail))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_accepted_as_bearer_or_password() {
        let basic = format!("Basic {}", BASE64_STANDARD.encode("shop:ft_x"));
        for header in ["Bearer ft_x", "bearer ft_x", &basic] {
            assert_eq!(parse_credentials(header.as_bytes()).unwrap().1, "ft_x", "{header}");
        }
        for header in ["ft_x", "Digest ft_x", "Basic ft_x", "Basic !", ""] {
            assert_eq!(parse_credentials(header.as_bytes()), None, "{header}");
        }
    }
}
