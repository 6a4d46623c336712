//! How many members the next step of a section takes, from what the earlier ones have needed.

/// A refused step is divided into this many.
const DIVISOR: usize = 8;

pub(super) struct Stride {
    pub(super) count: usize,
    /// Below the last count that was refused. It rises again while commands succeed.
    ceiling: usize,
}

/// The result of a step.
pub(super) struct Progress {
    pub(super) taken: usize,
    pub(super) answered: usize,
    pub(super) reply_bytes: usize,
    pub(super) has_errors: bool,
}

impl Stride {
    pub(super) const ALL: Stride = Stride { count: usize::MAX, ceiling: usize::MAX };

    /// The replies of the next step should have about `desired_bytes`.
    pub(super) fn adapt(&mut self, progress: &Progress, desired_bytes: usize) {
        let Progress { taken, answered, reply_bytes, has_errors } = *progress;
        if answered == 0 {
            assert!(taken > 1, "the only member of a step gets a reply");
            *self = Stride { count: (taken / DIVISOR).max(1), ceiling: taken / 2 };
            return;
        }
        self.count = (desired_bytes / reply_bytes.div_ceil(answered)).clamp(1, self.ceiling);
        if !has_errors {
            self.ceiling = self.ceiling.saturating_add(self.ceiling.div_ceil(DIVISOR));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For 1,000 members with replies of this size, if a step with more than `fitting` is refused.
    fn steps(reply_bytes: usize, fitting: usize, has_errors: bool) -> usize {
        let (mut stride, mut left, mut steps) = (Stride::ALL, 1_000, 0);
        while left > 0 {
            let taken = stride.count.min(left);
            let answered = if taken <= fitting { taken } else { 0 };
            let reply_bytes = answered * reply_bytes;
            stride.adapt(&Progress { taken, answered, reply_bytes, has_errors }, 1_000_000);
            left -= answered;
            steps += 1;
        }
        steps
    }

    #[test]
    fn steps_follow_the_bytes_and_few_are_refused() {
        assert_eq!(steps(1_000, 1_000, false), 1);
        assert!(steps(50_000, 80, false) <= 50 + 3);
        assert!(steps(40, 1, true) <= 1_000 + 6);
        for fitting in 1..1_000 {
            assert!(steps(40, fitting, false) <= 4 + 2 * 1_000usize.div_ceil(fitting), "{fitting}");
        }
    }
}
