//! Keeps a connection out of the batches for a while after they have not answered one of its
//! commands. Such a command needs a second round trip.

/// In runs of the connection's pipeline.
const LENGTH_MIN: u8 = 4;
const LENGTH_MAX: u8 = 64;

#[derive(Default)]
pub(super) struct Pause {
    runs_left: u8,
    /// It doubles with each miss, and falls slowly. So frequent misses cost few round trips.
    length: u8,
}

impl Pause {
    pub(super) fn is_on(&self) -> bool {
        self.runs_left > 0
    }

    /// Call this before each run.
    pub(super) fn count_run(&mut self) {
        self.runs_left = self.runs_left.saturating_sub(1);
    }

    pub(super) fn note_miss(&mut self) {
        self.length = (2 * self.length + LENGTH_MIN).min(LENGTH_MAX);
        self.runs_left = self.length;
    }

    /// For a pipeline of gets. Outside of the batches, it needs a request for each key.
    pub(super) fn note_miss_of_several(&mut self) {
        self.runs_left = LENGTH_MIN;
    }

    pub(super) fn note_success(&mut self) {
        self.length = self.length.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of 6,400 runs, if every so many would miss: those that use the batches, and those that miss.
    fn tries_and_misses(every: u32) -> (u32, u32) {
        let mut pause = Pause::default();
        let (mut tries, mut misses) = (0, 0);
        for _ in 0..6_400 {
            let is_paused = pause.is_on();
            pause.count_run();
            if is_paused {
                continue;
            }
            tries += 1;
            if tries % every == 0 {
                misses += 1;
                pause.note_miss();
            } else {
                pause.note_success();
            }
        }
        (tries, misses)
    }

    #[test]
    fn frequent_misses_cost_few_round_trips_and_rare_ones_few_batches() {
        for every in 1..200 {
            let (tries, misses) = tries_and_misses(every);
            assert!(misses <= 6_400 / 8, "{misses} misses with one in {every}");
            assert!(every < 40 || tries >= 6_400 * 9 / 10, "{tries} tries with one in {every}");
        }
        assert!(tries_and_misses(1).1 <= 6_400 / 60);
    }
}
