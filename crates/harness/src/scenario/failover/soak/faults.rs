//! The faults of the long run. Each concerns one node, or one link.

use Fault::*;
use anyhow::Context;
use clap::ValueEnum;
use std::time::Duration;

/// A flapping node is cut off once in this time.
pub(super) const FLAP_TIME: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum Fault {
    Kill,
    SlowSyncs,
    Freeze,
    Flapping,
    /// The messages of one other node do not arrive. Both nodes count as healthy.
    OneWay,
    Distance,
    CutOff,
    PacketLoss,
    /// A new node joins, and an old one is removed.
    Replace,
    /// The same, but the old node has died with its disk before.
    Lose,
}

impl Fault {
    /// Without names, all faults.
    pub(super) fn select(names: &[String]) -> anyhow::Result<Vec<Fault>> {
        if names.is_empty() {
            return Ok(Fault::value_variants().to_vec());
        }
        let parse = |name: &String| Fault::from_str(name, false).map_err(anyhow::Error::msg);
        names.iter().map(parse).collect::<Result<_, _>>().context("--faults")
    }

    /// With the default pause, a sickness lasts well beyond its verdict.
    pub(super) fn duration(self, pause: Duration) -> Duration {
        match self {
            Kill | Freeze | CutOff | Replace | Lose => pause,
            OneWay => 2 * pause,
            SlowSyncs | Flapping | Distance | PacketLoss => 5 * pause,
        }
    }

    /// How often it kills, freezes or cuts off its node. Only that may cost a worker its job.
    pub(super) fn interruptions(self, pause: Duration) -> usize {
        match self {
            Kill | Freeze | CutOff | Lose => 1,
            Flapping => self.duration(pause).as_secs().div_ceil(FLAP_TIME.as_secs()) as usize,
            SlowSyncs | OneWay | Distance | PacketLoss | Replace => 0,
        }
    }

    pub(super) fn is_sickness(self) -> bool {
        matches!(self, SlowSyncs | Flapping | Distance | PacketLoss)
    }

    pub(super) fn loses_packets(self) -> bool {
        matches!(self, Flapping | PacketLoss)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_or_leaving_node_excuses_no_lost_job() {
        let interrupts = |fault: &Fault| fault.interruptions(Duration::from_secs(1)) > 0;
        let excusing = Vec::from_iter(Fault::select(&[]).unwrap().into_iter().filter(interrupts));
        assert_eq!(excusing, [Kill, Freeze, Flapping, CutOff, Lose]);
    }
}
