//! Whether a connection has rights without credentials (decision 125).

use crate::options::ListenerOptions;
use flotilla_host::socket_owner::{Owner, owner_of_peer};
use std::sync::{Mutex, MutexGuard, Once};
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::time::sleep;

const CREATE_USER: &str = "sudo flotilla user create NAME --read '' --write ''";
/// The connections that have waited during a pause of the node share one warning.
const FIRST_WARNING_DELAY: Duration = Duration::from_secs(1);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// What a client may do without credentials.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trust {
    /// Everything.
    Full,
    /// Nothing, like all clients of its listener.
    None,
    /// Nothing, because it belongs to another user of this machine.
    OtherUser,
    /// Nothing, because the kernel does not say whose it is.
    UnknownUser,
}

/// Whom a listener serves without credentials.
#[derive(Clone, Copy)]
pub(crate) enum Trusted {
    Nobody,
    /// Root, and the user of this process.
    Owners,
    Everyone,
}

impl Trusted {
    pub(crate) fn of(options: &ListenerOptions) -> Trusted {
        if options.require_credentials {
            Trusted::Nobody
        } else if options.trusts_other_users {
            Trusted::Everyone
        } else {
            Trusted::Owners
        }
    }

    pub(crate) fn judge(self, socket: &TcpStream) -> Trust {
        static WARNING: Once = Once::new();
        match self {
            Trusted::Nobody => Trust::None,
            Trusted::Everyone => Trust::Full,
            Trusted::Owners => match owner_of_peer(socket) {
                Ok(Owner::Trusted) => Trust::Full,
                Ok(Owner::Other) => Trust::OtherUser,
                Ok(Owner::Unknown) => Trust::UnknownUser,
                Err(error) => {
                    WARNING.call_once(|| {
                        tracing::warn!(
                            "cannot ask the kernel who owns a connection, so its client needs a \
                             token: {error}; allow sockets of AF_NETLINK, or start this node with \
                             --require-credentials or --insecure"
                        );
                    });
                    Trust::UnknownUser
                }
            },
        }
    }
}

impl Trust {
    /// For the refusal of a request without credentials: why it needs them although others do not,
    /// and the way in.
    pub fn explain_refusal(self) -> Option<String> {
        let reason = match self {
            Trust::Full | Trust::None => return None,
            Trust::OtherUser => "only root and the user that runs this node need no token",
            Trust::UnknownUser => "the kernel does not name the user of this connection",
        };
        Some(format!(
            "{reason}; get a token with `{CREATE_USER}`, or start the node with --insecure"
        ))
    }

    /// Call it for the first refusal of a connection. Most likely, a client without a known user
    /// has closed, and never reads that refusal. So the log reports it.
    pub fn note_refused_connection(self) {
        if self != Trust::UnknownUser {
            return;
        }
        let mut unreported = lock_unreported();
        if unreported.is_none() {
            tokio::spawn(report_refusals());
        }
        *unreported.get_or_insert(0) += 1;
    }
}

fn lock_unreported() -> MutexGuard<'static, Option<u64>> {
    static UNREPORTED: Mutex<Option<u64>> = Mutex::new(None);
    UNREPORTED.lock().expect("no holder panics")
}

/// Ends after an interval without a refusal. The count is `Some` for as long as this runs.
async fn report_refusals() {
    sleep(FIRST_WARNING_DELAY).await;
    loop {
        let connections = {
            let mut unreported = lock_unreported();
            let Some(count @ 1..) = unreported.take() else { return };
            *unreported = Some(0);
            count
        };
        tracing::warn!(
            connections,
            "refused requests without a token, because the kernel did not name the user of their \
             connections: a client that closes before it has a reply needs a token from \
             `{CREATE_USER}`; the audit log counts such refusals"
        );
        sleep(WARNING_INTERVAL).await;
    }
}
