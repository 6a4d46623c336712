//! Why a node serves no key, and how `PING` reports that with `--strict-ping` (decision 116).

use crate::Session;
use flotilla_api::redis::Value;
use flotilla_commands::Parsed;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    NoLeader,
    Restore,
}

impl Outage {
    /// Redis answers `PING` with the same two codes. So liveness probes that were written for it
    /// accept them, and do not restart the node.
    fn error(self) -> &'static str {
        match self {
            Outage::NoLeader => {
                "MASTERDOWN this node reaches no leader (--strict-ping=false answers PONG)"
            }
            Outage::Restore => {
                "LOADING a restore is in progress (--strict-ping=false answers PONG)"
            }
        }
    }

    pub(crate) fn is_reported_by(error: &str) -> bool {
        [Outage::NoLeader, Outage::Restore].iter().any(|outage| outage.error() == error)
    }
}

impl Session<'_> {
    /// A subscriber pings to keep its connection, and a refusal would abort a transaction. So both
    /// always get their reply.
    #[cold]
    pub(crate) fn check_ping(&self, parsed: &Parsed) -> Result<(), Value> {
        let is_invalid = matches!(parsed, Parsed::Reply(Value::Error(_)));
        if is_invalid || !self.subscriptions.is_empty() || self.multi.is_open() {
            return Ok(());
        }
        match self.tools.reported_outage() {
            Some(outage) => Err(Value::Error(outage.error().to_owned())),
            None => Ok(()),
        }
    }
}
