//! The faults of the long run. Each concerns one node, or one link.

use Fault::*;
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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
    pub(super) const ALL: [Fault; 10] =
        [Kill, SlowSyncs, Freeze, Flapping, OneWay, Distance, CutOff, PacketLoss, Replace, Lose];

    /// With the default pause, a sickness lasts well beyond its verdict.
    pub(super) fn duration(self, pause: Duration) -> Duration {
        match self {
            Kill | Freeze | CutOff | Replace | Lose => pause,
            OneWay => 2 * pause,
            SlowSyncs | Flapping | Distance | PacketLoss => 5 * pause,
        }
    }

    pub(super) fn is_sickness(self) -> bool {
        matches!(self, SlowSyncs | Flapping | Distance | PacketLoss)
    }

    pub(super) fn loses_packets(self) -> bool {
        matches!(self, Flapping | PacketLoss)
    }
}
