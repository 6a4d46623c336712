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

/// By default, there are none.
#[derive(Default)]
pub(super) struct TransientRefusals {
    replaces: bool,
    /// The name of a new container is often published only after it has started.
    advertises_name: bool,
    /// The wait begins with the first refusal: before it, the cluster may have had no leader.
    name_taken_since: Option<Instant>,
}

impl TransientRefusals {
    pub(super) fn of(request: &JoinRequest) -> TransientRefusals {
        let is_name =
            |address: &str| address.parse::<SocketAddr>().is_err() && !is_loopback(address);
        TransientRefusals {
            replaces: request.replace,
            advertises_name: is_name(&request.profile.peer) || is_name(&request.profile.http),
            name_taken_since: None,
        }
    }

    pub(super) fn allow_retry(&mut self, code: &str, now: Instant) -> bool {
        if self.replaces && code == ErrorCode::NameTaken.as_str() {
            let since = *self.name_taken_since.get_or_insert(now);
            return now - since < REPLACE_WAIT_MAX;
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
}
