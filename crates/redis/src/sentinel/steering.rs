//! Keeps go-redis away from the Sentinel on the client's own node.
//!
//! go-redis asks all Sentinels at once, and then listens only to the first that has answered. If
//! that one freezes together with the client's node, no message announces the failover. Version
//! 9.12 also never leaves a Sentinel whose connection attempts time out.
//!
//! So that Sentinel answers late, and sends the client away once if it becomes the client's node.
//! A new connection always gets an answer, because the client may know no other Sentinel.

use crate::known_clients::Need;
use flotilla_api::redis::Value;
use flotilla_types::Instant;
use std::time::Duration;

/// The lead of the other Sentinels.
const DELAY: Duration = Duration::from_millis(200);
/// go-redis asks twice before it chooses again.
const REFUSAL_TIME: Duration = Duration::from_secs(1);

/// What one connection got when it last asked for its node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Steering {
    NotAsked,
    OtherNode,
    Refused { until: Instant },
    OwnNode,
}

impl Steering {
    /// `None` for the libraries that need none.
    pub(super) fn for_library(name: &str) -> Option<Steering> {
        Need::OtherSentinel.applies_to(name).then_some(Steering::NotAsked)
    }

    /// The answer would name this Sentinel's own node. Returns its delay, or the error instead.
    pub(super) fn handle_own_node(&mut self, now: Instant) -> Result<Option<Duration>, Value> {
        let delay = (*self == Steering::NotAsked).then_some(DELAY);
        *self = match *self {
            Steering::OtherNode => Steering::Refused { until: now + REFUSAL_TIME },
            Steering::Refused { until } if now < until => *self,
            _ => Steering::OwnNode,
        };
        if *self == Steering::OwnNode {
            return Ok(delay);
        }
        Err(Value::error(
            "this Sentinel is on your new master, and would fail with it: ask another Sentinel",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_connection_is_delayed_once_and_never_refused() {
        let mut steering = Steering::for_library("go-redis(,go1.25.7)").expect("it is steered");
        assert_eq!(steering.handle_own_node(Instant::ZERO), Ok(Some(DELAY)));
        assert_eq!(steering.handle_own_node(Instant::ZERO), Ok(None));
        assert_eq!(Steering::for_library("redis-py"), None);
    }

    #[test]
    fn client_that_moves_here_is_refused_only_briefly() {
        let mut steering = Steering::OtherNode;
        assert!(steering.handle_own_node(Instant::ZERO).is_err());
        assert!(steering.handle_own_node(Instant::ZERO + DELAY).is_err());
        assert_eq!(steering.handle_own_node(Instant::ZERO + REFUSAL_TIME), Ok(None));
    }
}
