//! The steps that maintain the sessions of a shard (decision 62). Each is safe to repeat.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::WriteTicket;

/// A session keeps a longer reply of a command only if the write has removed or replaced its data.
pub const KEPT_BYTES_MAX: usize = 64 << 10;

/// Of the replies to the commands of one write, a session keeps those up to this length. Without
/// the lower limit, a pipeline of many reads would write all that it reads.
pub fn kept_length_max(lengths: impl Iterator<Item = usize>) -> usize {
    let total: usize = lengths.filter(|length| *length <= KEPT_BYTES_MAX).sum();
    if total <= 4 * KEPT_BYTES_MAX { KEPT_BYTES_MAX } else { 256 }
}

/// `next` is the ticket that the node would issue next. Lists of numbers are sorted.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum SessionStep {
    /// Asks for the outcomes of attempts. The shard refuses their tickets afterwards.
    Settle { next: WriteTicket, numbers: Vec<u64> },
    /// Drops the results of all attempts before `next`, except for the open ones.
    Release { next: WriteTicket, open: Vec<u64> },
    /// Drops the results of the nodes that were silent during the last few sweeps.
    Sweep,
}

/// The reply to [`SessionStep::Settle`].
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Settled {
    /// The number of the cluster's recoveries when the shard got its newest replica.
    pub recoveries: u64,
    /// An attempt is missing if its commit is prepared, or if its result did not fit.
    pub attempts: Vec<(u64, Settlement)>,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Settlement {
    /// It has taken effect, with this encoded `Reply`.
    Applied(Bytes),
    /// It has had no effect, and never will.
    Cancelled,
    /// The shard may have dropped its result.
    Forgotten,
    /// It has taken effect, but its reply was too large to keep.
    AppliedWithoutReply,
}

impl SessionStep {
    pub fn bytes(&self) -> usize {
        match self {
            SessionStep::Settle { numbers, .. } | SessionStep::Release { open: numbers, .. } => {
                size_of::<WriteTicket>() + size_of_val(&numbers[..])
            }
            SessionStep::Sweep => 1,
        }
    }
}

impl Settled {
    pub fn result_bytes(&self) -> usize {
        let bytes = |(_, settlement): &(u64, Settlement)| match settlement {
            Settlement::Applied(reply) => reply.len(),
            _ => 0,
        };
        self.attempts.iter().map(bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_reads_are_not_kept() {
        assert_eq!(kept_length_max([2 << 10; 40].into_iter().chain([1 << 20])), 64 << 10);
        assert_eq!(kept_length_max([20 << 10; 100].into_iter()), 256);
    }
}
