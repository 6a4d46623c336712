//! Why leaders and the clients of Sentinels should avoid a node (decision 87).

use crate::probes::Micros;
use borsh::{BorshDeserialize, BorshSerialize};
use serde::{Deserialize, Serialize};
use std::fmt;

/// How a node is worse than the others. In the control state, it is a verdict.
#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Finding {
    pub symptom: Symptom,
    /// The node's figure, and the median of the others. Zero for outages and stalls.
    pub own: Micros,
    pub others: Micros,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Symptom {
    SlowProcessor,
    SlowSyncs,
    SlowReads,
    UnsteadyLinks,
    /// The only one that is not a fault.
    Distance,
    Outages,
    Stalls,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum VerdictStage {
    /// The node has no verdict.
    Found,
    Avoided,
    /// It still has the verdict, but no longer the symptom.
    Recovering,
}

/// A finding in the status document.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct VerdictStatus {
    /// sick or distant.
    pub kind: String,
    /// See [`Symptom::as_str`].
    pub cause: String,
    /// A sentence with the figures and the next step.
    pub detail: String,
    /// Whether leaders and the clients of Sentinels avoid the node.
    pub avoided: bool,
}

impl VerdictStatus {
    pub fn is_sick(&self) -> bool {
        self.kind == "sick"
    }
}

impl Finding {
    pub fn is_sick(&self) -> bool {
        self.symptom != Symptom::Distance
    }

    pub fn status(&self, name: &str, stage: VerdictStage) -> VerdictStatus {
        let avoided = stage != VerdictStage::Found;
        let kind = if self.is_sick() { "sick" } else { "distant" };
        let detail = if stage == VerdictStage::Recovering {
            format!("{name} was {kind} ({self}): it leads shards again if it stays healthy")
        } else {
            let effect = if avoided {
                "other nodes lead its shards if they can"
            } else {
                "it still leads shards"
            };
            format!("{name} is {kind} ({self}): {effect}; {}", self.symptom.advice())
        };
        VerdictStatus { kind: kind.into(), cause: self.symptom.as_str().into(), detail, avoided }
    }
}

impl fmt::Display for Finding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let work = match self.symptom {
            Symptom::SlowProcessor => "a thread waits for a processor for",
            Symptom::SlowSyncs => "a sync takes",
            Symptom::SlowReads => "a read from its disk takes",
            Symptom::UnsteadyLinks => "some round trips to a majority take",
            Symptom::Distance => "a round trip to a majority takes",
            Symptom::Outages => return f.write_str("it has failed repeatedly"),
            Symptom::Stalls => return f.write_str("its disk has stalled repeatedly"),
        };
        write!(f, "{work} {}, against {} on the others", self.own, self.others)
    }
}

impl Symptom {
    pub fn as_str(self) -> &'static str {
        match self {
            Symptom::SlowProcessor => "slow-processor",
            Symptom::SlowSyncs => "slow-syncs",
            Symptom::SlowReads => "slow-reads",
            Symptom::UnsteadyLinks => "unsteady-links",
            Symptom::Distance => "distance",
            Symptom::Outages => "outages",
            Symptom::Stalls => "stalls",
        }
    }

    fn advice(self) -> &'static str {
        match self {
            Symptom::SlowProcessor => "check its CPU limit, and the other programs on its machine",
            Symptom::SlowSyncs | Symptom::SlowReads | Symptom::Stalls => {
                "check its disk, and the limits of its volume"
            }
            Symptom::UnsteadyLinks => "check its network for lost packets and congestion",
            Symptom::Distance => "if it is not far away, check its network",
            Symptom::Outages => "check its log, its machine and its network",
        }
    }
}
