//! Stale reads of clients. A stale read with a lag is valid if it would be a valid read that
//! started earlier by this lag.

use crate::clients::history::{Answer, Call, KeyNumber, Moment, Operation};
use crate::clients::workload::Workload;
use flotilla_protocol::request::{Reply, Request};
use flotilla_types::Rng;

/// One of so many requests is a stale read.
const ONE_IN: u64 = 20;
/// The speed of clocks is wrong by less than 1 / `CLOCK_ERROR_MAX`.
const CLOCK_ERROR_MAX: u64 = 16;

/// A stale read in progress.
#[derive(Clone, Copy, Debug)]
pub struct PendingStaleRead {
    pub(crate) client: u32,
    pub(crate) key: KeyNumber,
    pub(crate) invoked: Moment,
}

/// Returns a random key for a stale read, but for most calls `None`.
pub(crate) fn choose(workload: &Workload, rng: &mut Rng) -> Option<KeyNumber> {
    rng.chance(1, ONE_IN).then(|| {
        KeyNumber(
            rng.below(u64::from(workload.key_count()))
                .min(rng.below(u64::from(workload.key_count()))) as u32,
        )
    })
}

impl PendingStaleRead {
    pub(crate) fn request(&self) -> Request {
        Request::GetStale { key: Workload::key(self.key) }
    }

    /// The equivalent linearizable read; `None` if the stale read failed.
    ///
    /// # Errors
    /// If the answer is invalid.
    pub(crate) fn operation(
        &self,
        reply: &Reply,
        workload: &mut Workload,
        now: Moment,
    ) -> Result<Option<Operation>, String> {
        let PendingStaleRead { client, key, invoked } = *self;
        let (lag_ms, reply) = match reply {
            Reply::Stale { lag_ms, reply } => (*lag_ms, reply),
            Reply::Failed(_) => return Ok(None),
            other => return Err(format!("a stale read was answered with {other:?}")),
        };
        let lag_nanos = lag_ms.saturating_mul(1_000_000);
        let began =
            Moment(invoked.0.saturating_sub(lag_nanos.saturating_add(lag_nanos / CLOCK_ERROR_MAX)));
        let answer = workload.answer(key, Call::Get, reply)?;
        Ok((answer != Answer::NotApplied).then_some(Operation {
            client,
            key,
            call: Call::Get,
            invoked: began,
            returned: Some(now),
            answer,
        }))
    }
}
