//! Tokens and their users.

use crate::options::ListenerOptions;
use flotilla_host::route::is_local;
use flotilla_network::tls::{Socket, hash_of_issuer};
use flotilla_protocol::access::{Rights, TokenHash};
use flotilla_protocol::user::User;
use flotilla_runtime::handle::NodeHandle;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How long a join token works by default.
pub const JOIN_TOKEN_LIFETIME: Duration = Duration::from_secs(86_400);
/// After this many wrong credentials, a connection is closed.
pub const REFUSALS_MAX: u32 = 10;
/// The name of [`Identity::Local`].
pub const LOCAL_USER: &str = "(local)";
/// Stands for the Redis connections that needed no password before the user `default` got one. That
/// user keeps it like a removed password. No secret has this hash.
pub const NO_PASSWORD: TokenHash = TokenHash([0; 32]);
/// The error for [`Identity::Unverified`].
pub const USERS_UNKNOWN: &str = "this node cannot verify the credentials: it has just \
                                        started, or is cut off; try again shortly";
/// How long a login waits for [`wait_for_users`]. An election takes less.
const USERS_WAIT_MAX: Duration = Duration::from_secs(3);
const USERS_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The users of the cluster, as far as a node knows them.
pub trait Users {
    /// The name and the rights of the user with this token.
    fn user_of(&self, token: TokenHash) -> Option<(String, Rights)>;

    /// Whether the list may be out of date. Then unknown credentials may be valid, and a listed
    /// password may have been removed.
    fn may_lack_users(&self) -> bool;

    /// Changes whenever users, tokens or members may have changed.
    fn epoch(&self) -> u64;

    /// The users by name.
    fn users(&self) -> Arc<BTreeMap<String, User>>;
}

/// The owner of a token, or of the key in a client certificate.
pub enum Identity {
    /// A command on this machine, which has all rights.
    Local,
    User {
        name: String,
        rights: Rights,
    },
    /// The node lists no such user, but its list may be out of date.
    Unverified,
    Unknown,
}

/// The token of commands on this machine. It has all rights, and no list of users shows it, so it
/// works from no other machine.
#[derive(Clone, Copy)]
pub struct LocalToken(pub TokenHash);

impl LocalToken {
    pub fn is(self, token: TokenHash) -> bool {
        self.0 == token
    }
}

/// `client` is the address from which the token comes.
pub fn identify(
    token: TokenHash,
    client: IpAddr,
    options: &ListenerOptions,
    users: &dyn Users,
) -> Identity {
    match options.local_token {
        Some(local) if local.is(token) && is_local(client) => Identity::Local,
        _ => identify_user(token, users),
    }
}

/// Like [`identify`], without the local token.
pub fn identify_user(token: TokenHash, users: &dyn Users) -> Identity {
    if let Some((name, rights)) = users.user_of(token) {
        return Identity::User { name, rights };
    }
    if users.may_lack_users() {
        return Identity::Unverified;
    }
    // A node on another thread may have received its users since the first lookup.
    match users.user_of(token) {
        Some((name, rights)) => Identity::User { name, rights },
        None => Identity::Unknown,
    }
}

/// Gives a node that has just started or woken up the time to learn its users. Returns whether its
/// list is confirmed.
pub async fn wait_for_users(users: &dyn Users) -> bool {
    let confirmation = async {
        while users.may_lack_users() {
            sleep(USERS_POLL_INTERVAL).await;
        }
    };
    timeout(USERS_WAIT_MAX, confirmation).await.is_ok()
}

/// The token that a client has proven with its certificate: the hash of its key, or that of the
/// issuer of its user.
pub fn token_of_certificate(socket: &Socket, users: &dyn Users) -> Option<TokenHash> {
    let key = socket.client_key()?;
    if users.user_of(key).is_some() {
        return Some(key);
    }
    let users = users.users();
    let issuers = users.values().filter_map(|user| user.issuer.as_ref());
    Some(socket.find_issuer(issuers).map_or(key, hash_of_issuer))
}

impl Users for NodeHandle {
    fn user_of(&self, token: TokenHash) -> Option<(String, Rights)> {
        NodeHandle::user_of(self, token)
    }

    fn may_lack_users(&self) -> bool {
        NodeHandle::may_lack_users(self)
    }

    fn epoch(&self) -> u64 {
        NodeHandle::epoch(self)
    }

    fn users(&self) -> Arc<BTreeMap<String, User>> {
        NodeHandle::users(self)
    }
}
