//! Tokens and their users.

use crate::options::ListenerOptions;
use flotilla_host::route::is_local;
use flotilla_protocol::access::{Rights, TokenHash};
use flotilla_runtime::handle::NodeHandle;
use std::net::IpAddr;
use std::sync::Once;
use std::time::Duration;

const LOG_TARGET: &str = "flotilla_server::listener::access";

/// How long a join token works by default.
pub const JOIN_TOKEN_LIFETIME: Duration = Duration::from_secs(86_400);
/// After this many wrong credentials, a connection is closed.
pub const REFUSALS_MAX: u32 = 10;
/// The name of [`Identity::Local`].
pub const LOCAL_USER: &str = "(local)";
/// The error for [`Identity::Unverified`].
pub const USERS_UNKNOWN: &str = "this node cannot verify the credentials: it has just \
                                        started, or is cut off; try again shortly";

/// The users of the cluster, as far as a node knows them.
pub trait Users {
    /// The name and the rights of the user with this token.
    fn user_of(&self, token: TokenHash) -> Option<(String, Rights)>;

    /// Whether unknown credentials may be valid.
    fn may_lack_users(&self) -> bool;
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

/// The token of commands on this machine, by the place of its file.
#[derive(Clone, Copy)]
pub enum LocalToken {
    /// Only this machine can read the file. An operator may pass it on, such as from a container
    /// to its host, so another address only causes a warning.
    InRuntimeDirectory(TokenHash),
    /// Other machines may read the file, in a snapshot or on a shared volume.
    InDataDirectory(TokenHash),
}

impl LocalToken {
    pub fn is(self, token: TokenHash) -> bool {
        let (LocalToken::InRuntimeDirectory(own) | LocalToken::InDataDirectory(own)) = self;
        own == token
    }

    fn works_from(self, client: IpAddr) -> bool {
        static WARNING: Once = Once::new();
        if is_local(client) {
            return true;
        }
        if let LocalToken::InDataDirectory(_) = self {
            return false;
        }
        WARNING.call_once(|| {
            tracing::warn!(
                target: LOG_TARGET,
                "a client at {client} uses the local token, which is meant for this machine: give \
                 it a user with `flotilla user create`, or restart this node to end the token"
            );
        });
        true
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
        Some(local) if local.is(token) && local.works_from(client) => Identity::Local,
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

impl Users for NodeHandle {
    fn user_of(&self, token: TokenHash) -> Option<(String, Rights)> {
        NodeHandle::user_of(self, token)
    }

    fn may_lack_users(&self) -> bool {
        NodeHandle::may_lack_users(self)
    }
}
