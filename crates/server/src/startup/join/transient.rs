//! The refusals of a join that may end without an operator.

use flotilla_api::ErrorCode;
use flotilla_config::loopback::is_loopback;
use flotilla_protocol::request::JoinRequest;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::Instant;

/// With `--replace`, the old node may have stopped only a moment ago. The cluster has this time to
/// notice it.
const REPLACE_WAIT_MAX: Duration = Duration::from_secs(15);
/// A seed may not know yet of a token that another node has just created. It trusts its list of
/// tokens for 3 s after the control group's leader has confirmed it, so later refusals are final.
const NEW_TOKEN_WAIT_MAX: Duration = Duration::from_secs(4);

#[derive(Default)]
pub(super) struct TransientRefusals {
    replaces: bool,
    /// The name of a new container is often published only after it has started.
    advertises_name: bool,
    /// Each wait begins with its first refusal: before it, the cluster may have had no leader.
    name_taken_since: Option<Instant>,
    unauthorized_since: Option<Instant>,
}

impl TransientRefusals {
    pub(super) fn of(request: &JoinRequest) -> TransientRefusals {
        let is_name =
            |address: &str| address.parse::<SocketAddr>().is_err() && !is_loopback(address);
        TransientRefusals {
            replaces: request.replace,
            advertises_name: is_name(&request.profile.peer) || is_name(&request.profile.http),
            name_taken_since: None,
            unauthorized_since: None,
        }
    }

    pub(super) fn allow_retry(&mut self, code: &str, now: Instant) -> bool {
        if self.replaces && code == ErrorCode::NameTaken.as_str() {
            let since = *self.name_taken_since.get_or_insert(now);
            return now - since < REPLACE_WAIT_MAX;
        }
        if code == ErrorCode::Unauthorized.as_str() {
            let since = *self.unauthorized_since.get_or_insert(now);
            return now - since < NEW_TOKEN_WAIT_MAX;
        }
        self.advertises_name && code == ErrorCode::AddressUnreachable.as_str()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_for_the_old_node_begins_with_the_first_refusal() {
        let mut transient = TransientRefusals { replaces: true, ..Default::default() };
        let first = Instant::now() + 2 * REPLACE_WAIT_MAX;
        assert!(transient.allow_retry("name_taken", first));
        assert!(transient.allow_retry("name_taken", first + REPLACE_WAIT_MAX / 2));
        assert!(!transient.allow_retry("name_taken", first + REPLACE_WAIT_MAX));
    }

    #[test]
    fn token_is_given_up_once_every_seed_must_know_it() {
        let mut transient = TransientRefusals::default();
        let first = Instant::now() + 2 * NEW_TOKEN_WAIT_MAX;
        assert!(transient.allow_retry("unauthorized", first));
        assert!(transient.allow_retry("unauthorized", first + Duration::from_secs(3)));
        assert!(!transient.allow_retry("unauthorized", first + NEW_TOKEN_WAIT_MAX));
    }
}
