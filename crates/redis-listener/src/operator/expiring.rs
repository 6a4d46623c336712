//! Counts the keys with a deadline for `INFO` (decision 52).
//!
//! `INFO` asks for a count, and one task of the node runs it. The result is reused for a time in
//! proportion to its cost.

use crate::RedisServer;
use bytes::Bytes;
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_gateway::{Gateway, Retry, requests};
use flotilla_protocol::deadlines::{DeadlineCounts, DeadlineRequest};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_types::{ShardId, Slot, Slots, Timestamp};
use std::rc::Rc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

/// After a count, the task rests this many times as long as it took, and at least so long per key.
const REST_FACTOR: u32 = 20;
const REST_MICROS_PER_KEY: u64 = 20;
/// A shard is counted again if it splits or fails meanwhile. These pauses lengthen the rest too.
const RETRY_TIME_MAX: Duration = Duration::from_millis(150);
const RETRY_PAUSE: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(crate) struct ExpiringKeys(watch::Sender<State>);

#[derive(Clone, Copy, Default)]
pub(super) struct Counted {
    pub(super) counts: DeadlineCounts,
    /// `None` until a count is complete. Until then, `counts` covers only some shards.
    pub(super) began: Option<Instant>,
}

#[derive(Default)]
struct State {
    latest: Counted,
    phase: Phase,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    CountingSince(Instant),
    Resting,
}

impl ExpiringKeys {
    pub(super) fn latest(&self) -> Counted {
        self.0.borrow().latest
    }

    /// Begins a count if one is due. Waits until it ends or has run for `patience`, so a long count
    /// delays only the clients that ask at its start.
    pub(super) async fn refresh(&self, patience: Duration) {
        self.0.send_modify(|state| {
            if state.phase == Phase::Idle {
                state.phase = Phase::CountingSince(Instant::now());
            }
        });
        let phase = self.0.borrow().phase;
        if let Phase::CountingSince(began) = phase {
            let _ = timeout_at(began + patience, self.wait_while(phase)).await;
        }
    }

    async fn wait_while(&self, phase: Phase) {
        let _ = self.0.subscribe().wait_for(|state| state.phase != phase).await;
    }

    /// Never returns. `count` returns `None` if it fails.
    async fn serve(&self, count: impl AsyncFn() -> Option<DeadlineCounts>) {
        loop {
            self.wait_while(Phase::Idle).await;
            let began = Instant::now();
            if let Some(counts) = count().await {
                self.0.send_modify(|state| state.latest = Counted { counts, began: Some(began) });
            }
            self.0.send_modify(|state| state.phase = Phase::Resting);
            let micros = self.latest().counts.keys().saturating_mul(REST_MICROS_PER_KEY);
            sleep(Duration::from_micros(micros).max(began.elapsed() * REST_FACTOR)).await;
            self.0.send_modify(|state| state.phase = Phase::Idle);
        }
    }

    /// One shard after the other, so that a count occupies one thread of the cluster.
    async fn count(&self, server: &RedisServer) -> Option<DeadlineCounts> {
        let mut total = DeadlineCounts::default();
        let mut start = 0;
        while start < Slots::ALL.end {
            let count_next = async || {
                let _permit = server.node.admission().admit()?;
                let (shard, owned) = server.node.slots().find(Slot(start));
                Ok((count_shard(shard, Slots { start, ..owned }, server).await?, owned.end))
            };
            let mut result = count_next().await;
            if result.is_err() {
                let until = server.node.now() + RETRY_TIME_MAX;
                let retry = Retry { is_temporary: |_: &Failure| true, pause: RETRY_PAUSE, until };
                result = retry.run(&server.node, count_next).await;
            }
            let (counts, end) = result.ok()?;
            total.merge(&counts);
            start = end;
            if self.latest().began.is_none() {
                self.0.send_modify(|state| state.latest.counts = total);
            }
        }
        Some(total)
    }
}

/// The task that counts. It never returns.
pub(crate) async fn count_on_demand(server: Rc<RedisServer>) {
    let expiring = &server.shared.tools.expiring;
    expiring.serve(async || expiring.count(&server).await).await;
}

async fn count_shard(
    shard: ShardId,
    slots: Slots,
    server: &RedisServer,
) -> Result<DeadlineCounts, Failure> {
    let mut counts = DeadlineCounts::default();
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        let request = DeadlineRequest { slots, now: known_time(server)?, from };
        let count = requests::count_deadlines(shard, request);
        let page = count.send(&server.node, TIMEOUT_DEFAULT).await?;
        counts.merge(&page.counts);
        next = page.next;
    }
    Ok(counts)
}

fn known_time(server: &RedisServer) -> Result<Timestamp, Failure> {
    match server.node.cluster_time() {
        Timestamp(0) => Err(Failure::not_applied(
            FailureReason::NoQuorum,
            "this node does not know the time yet",
        )),
        now => Ok(now),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn long_count_delays_one_client_and_is_reused() {
        const SECOND: Duration = Duration::from_secs(1);
        let expiring = ExpiringKeys::default();
        let begun = Cell::new(0);
        let count = async || {
            begun.set(begun.get() + 1);
            sleep(3 * SECOND).await;
            let mut counts = DeadlineCounts::default();
            counts.0[0].keys = 10_000_000;
            (begun.get() == 1).then_some(counts)
        };
        let clients = async {
            let start = Instant::now();
            expiring.refresh(SECOND).await;
            expiring.refresh(SECOND).await;
            assert_eq!((start.elapsed().as_secs(), expiring.latest().began), (1, None));
            // The second count fails, and the first result stays.
            for (pause, expected) in [(190, 1), (900, 2)] {
                sleep(pause * SECOND).await;
                expiring.refresh(5 * SECOND).await;
                assert_eq!((begun.get(), expiring.latest().began), (expected, Some(start)));
            }
        };
        tokio::select! {
            () = expiring.serve(count) => unreachable!("it never returns"),
            () = clients => {}
        }
    }
}
