//! Who sends a request, and whether it may.
//!
//! Credentials are a token in the header `Authorization`: `Bearer TOKEN`, or `Basic` with any user name and the token as password. Without
//! the header, the client's certificate counts.

use super::HttpServer;
use super::backend::Backend;
use super::connections::ConnectionState;
use super::route::Route;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flotilla_api::http::{Query, ScanParameters, decode_key, parse_range};
use flotilla_api::{ErrorCode, Problem, Token};
use flotilla_node::protocol::access::{KeyAccess, Rights, TokenHash};
use flotilla_types::KeyRange;
use hyper::header::{AUTHORIZATION, HeaderMap, HeaderValue};
use std::rc::Rc;
use std::time::{Duration, Instant};

/// A connection remembers the rights of its last credentials for this time.
const REMEMBERED_TIME: Duration = Duration::from_secs(1);

/// Who sends a request.
#[derive(Debug)]
pub(super) struct Caller {
    pub(super) rights: Rights,
    /// The user, with its token. `None` for requests with all rights.
    pub(super) user: Option<(String, TokenHash)>,
    /// It has a join token.
    is_joining: bool,
}

pub(super) struct KnownCredentials {
    header: Option<HeaderValue>,
    caller: Rc<Caller>,
    since: Instant,
}

impl KnownCredentials {
    /// The name of the user, if the request with these headers has the same credentials.
    pub(super) fn user(&self, headers: &HeaderMap) -> Option<String> {
        self.caller.user.as_ref().filter(|_| self.header.as_ref() == headers.get(AUTHORIZATION)).map(|(name, _)| name.clone())
    }
}

impl Caller {
    pub(super) fn with_all_rights() -> Caller {
        Caller { rights: Rights::ADMIN, user: None, is_joining: false }
    }

    /// Whether the user still exists and may read the range. Long responses check this again.
    pub(super) fn may_still_read<B: Backend>(&self, backend: &B, range: &KeyRange) -> bool {
        let allows = |(_, rights): (String, Rights)| rights.allows_range(KeyAccess::Read, range);
        self.user.as_ref().is_none_or(|(_, token)| backend.user_of(*token).is_some_and(allows))
    }
}

/// Returns who sends a request. `None` if it has no credentials, and needs them.
///
/// # Errors
/// If its credentials are invalid.
pub(super) fn authenticate<B: Backend>(
    server: &HttpServer<B>,
    connection: &ConnectionState,
    headers: &HeaderMap,
    now: Instant,
) -> Result<Option<Rc<Caller>>, Problem> {
    let (header, client_key) = (headers.get(AUTHORIZATION), connection.client_key.get());
    if header.is_none() && client_key.is_none() {
        return Ok((!server.options.require_credentials).then(|| Rc::clone(&server.anyone)));
    }
    let mut known = connection.credentials.borrow_mut();
    if let Some(known) = known.as_ref().filter(|known| known.header.as_ref() == header && now.duration_since(known.since) < REMEMBERED_TIME)
    {
        return Ok(Some(Rc::clone(&known.caller)));
    }
    let unauthorized = |detail: &str| Problem::new(ErrorCode::Unauthorized, detail);
    let token = match (header, client_key) {
        (None, Some(key)) => key,
        _ => {
            let token = header.and_then(|header| parse_credentials(header.as_bytes()));
            let token = token.ok_or_else(|| unauthorized("invalid Authorization header: expected Bearer TOKEN"))?;
            TokenHash(Token::parse(token.trim()).map_err(unauthorized)?.sha256())
        }
    };
    let caller = match server.options.local_token == Some(token) {
        true => Rc::clone(&server.anyone),
        false => {
            let is_joining = server.backend.is_join_token(token);
            let user = if is_joining { Some(("a joining node".to_owned(), Rights::default())) } else { server.backend.user_of(token) };
            let unknown = match header {
                Some(_) => "unknown token: it was revoked, or belongs to another cluster",
                None => "no user has this client certificate: create one with `flotilla user create --cert`",
            };
            let (name, rights) = user.ok_or_else(|| unauthorized(unknown))?;
            Rc::new(Caller { rights, user: Some((name, token)), is_joining })
        }
    };
    server.connections.note_known(connection);
    *known = Some(KnownCredentials { header: header.cloned(), caller: Rc::clone(&caller), since: now });
    Ok(Some(caller))
}

fn parse_credentials(header: &[u8]) -> Option<String> {
    let (scheme, value) = std::str::from_utf8(header).ok()?.split_once(' ')?;
    if scheme.eq_ignore_ascii_case("bearer") {
        return Some(value.to_owned());
    }
    let decoded = scheme.eq_ignore_ascii_case("basic").then(|| BASE64_STANDARD.decode(value.trim()).ok()).flatten()?;
    Some(String::from_utf8(decoded).ok()?.split_once(':')?.1.to_owned())
}

/// Checks whether the caller may use the route. Operations of a batch are checked one by one.
///
/// # Errors
/// If it needs credentials or more rights.
pub(super) fn check_access(route: Route<'_>, query: &Query, caller: Option<&Caller>) -> Result<(), Problem> {
    let rights = caller.map(|caller| &caller.rights);
    if rights.is_some_and(|rights| rights.is_admin) {
        return Ok(());
    }
    let require = |is_allowed: &dyn Fn(&Rights) -> bool| match rights {
        Some(rights) if is_allowed(rights) => Ok(()),
        Some(_) => Err(forbidden()),
        None => Err(Problem::new(ErrorCode::Unauthorized, "credentials are required: send the header Authorization: Bearer TOKEN")),
    };
    // Each new route needs a decision, so there is no default.
    match route {
        Route::Livez | Route::Readyz | Route::Authority | Route::OpenApi | Route::Dashboard(_) => Ok(()),
        Route::NotBuilt | Route::WrongMethod(_) | Route::Unknown => Ok(()),
        Route::Cluster | Route::Locate(_) | Route::Stats | Route::Metrics | Route::Batch => require(&|_| true),
        Route::KvGet(key) => {
            let key = decode_key(key)?;
            require(&|rights| rights.allows_key(KeyAccess::Read, key.as_bytes()))
        }
        Route::KvPut(key) | Route::KvDelete(key) => {
            let key = decode_key(key)?;
            require(&|rights| rights.allows_key(KeyAccess::Write, key.as_bytes()))
        }
        // The response has the sum, which depends on the earlier value.
        Route::KvIncrement(key) => {
            let key = decode_key(key)?;
            let allows = |rights: &Rights, access| rights.allows_key(access, key.as_bytes());
            require(&|rights| allows(rights, KeyAccess::Read) && allows(rights, KeyAccess::Write))
        }
        Route::Scan => {
            let range = ScanParameters::parse(query, u32::MAX)?.range;
            require(&|rights| rights.allows_range(KeyAccess::Read, &range))
        }
        Route::DeleteRange => {
            let range = parse_range(query)?.unwrap_or_default();
            require(&|rights| rights.allows_range(KeyAccess::Write, &range))
        }
        Route::Join => require(&|_| caller.is_some_and(|caller| caller.is_joining)),
        Route::NodeRemove(_) | Route::NodeDrain(_) | Route::ShardLeader(_) | Route::Rebalance | Route::Recover => require(&|_| false),
        Route::JoinTokens | Route::JoinTokenCreate | Route::AuthorityRotate | Route::Upgrade => require(&|_| false),
        Route::Users | Route::UserCreate | Route::UserRotate(_) | Route::UserDelete(_) => require(&|_| false),
    }
}

pub(super) fn forbidden() -> Problem {
    Problem::new(ErrorCode::Forbidden, "this user may not do that: `flotilla user list` shows its rights")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_accepted_as_bearer_or_password() {
        let basic = format!("Basic {}", BASE64_STANDARD.encode("shop:ft_x"));
        for header in ["Bearer ft_x", "bearer ft_x", &basic] {
            assert_eq!(parse_credentials(header.as_bytes()).as_deref(), Some("ft_x"), "{header}");
        }
        for header in ["ft_x", "Digest ft_x", "Basic ft_x", "Basic !", ""] {
            assert_eq!(parse_credentials(header.as_bytes()), None, "{header}");
        }
    }
}
