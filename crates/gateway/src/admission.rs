//! Limits the connections and the requests in flight of all listeners.
//!
//! A request counts from the first byte of its body until the node replies, even if the client
//! disconnects before.
//!
//! Large requests have their own pool, so that they do not block small ones. When that pool is
//! used, they wait, and the node stops reading their sockets. But partly received requests could
//! then wait for each other, and the largest ones may never fit. So the first waiters get an
//! *overdraft*: they may grow to any size, and leave the whole pool to the others.
//!
//! A check and its addition are not one atomic step. Each thread can therefore exceed a limit by
//! one piece of a body.

use crate::{DatabaseLanes, PoolQueue};
use flotilla_protocol::request::{Failure, FailureReason, LARGE_REQUEST_BYTES};
use flotilla_types::{Permit, Pool, PoolId, Pools, SMALL_BYTES_MAX};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// With two, one slow client does not stop all other large requests.
const OVERDRAFTS: usize = 2;
/// The buffers of a request that waits.
const WAITER_BYTES: usize = 32 << 10;
/// How often a waiter checks for space while others have the overdrafts.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Clone, Debug)]
pub struct AdmissionLimits {
    pub requests_max: usize,
    pub pools: Pools,
}

#[derive(Debug)]
pub struct Admission {
    /// Each request has a reference.
    requests: Arc<Requests>,
    /// Each connection has a reference.
    connections: Arc<()>,
    receive_buffers: Pool,
    pub lanes: DatabaseLanes,
    /// The hashes whose pages searches fetch from other shards.
    pub fetched_hashes: PoolQueue,
}

#[derive(Debug)]
struct Requests {
    count_max: usize,
    small: Pool,
    large: Pool,
    /// The part of `large` that belongs to requests with an overdraft.
    overdrawn: Pool,
    overdrafts: Arc<Semaphore>,
    /// Long-lived requests also need one of these, so they leave an overdraft to the others.
    long_overdrafts: Arc<Semaphore>,
    waiters: Semaphore,
    refused: AtomicU64,
    /// Has one for each permit of an attempt, which is not a further request.
    attempts: Pool,
}

/// An open connection. It counts until this is dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    _counted: Arc<()>,
}

/// A request in flight. It counts until this is dropped.
#[derive(Debug)]
pub struct RequestPermit {
    requests: Arc<Requests>,
    /// `None` until it has a body.
    space: Option<Permit>,
    is_large: bool,
    is_long_lived: bool,
    overdraft: Option<Overdraft>,
    /// The permit of the request, if this is that of one attempt.
    _whole: Option<Box<(Arc<RequestPermit>, Permit)>>,
}

#[derive(Debug)]
struct Overdraft {
    /// The bytes of its request, in [`Requests::overdrawn`].
    bytes: Permit,
    _any: OwnedSemaphorePermit,
    _long: Option<OwnedSemaphorePermit>,
}

impl Admission {
    pub fn new(limits: AdmissionLimits) -> Arc<Admission> {
        let small = limits.pools[PoolId::SmallRequests].clone();
        let large = limits.pools[PoolId::LargeRequests].clone();
        let share_bytes = small.bytes_max().saturating_add(large.bytes_max());
        let waiters_max = share_bytes / WAITER_BYTES;
        let requests = Arc::new(Requests {
            count_max: limits.requests_max,
            small,
            large,
            overdrawn: Pool::new(usize::MAX),
            overdrafts: Arc::new(Semaphore::new(OVERDRAFTS)),
            long_overdrafts: Arc::new(Semaphore::new(OVERDRAFTS - 1)),
            waiters: Semaphore::new(waiters_max),
            refused: AtomicU64::new(0),
            attempts: Pool::new(usize::MAX),
        });
        Arc::new(Admission {
            lanes: DatabaseLanes::new(requests.small.bytes_max() / 4),
            fetched_hashes: PoolQueue::new(Pool::new(share_bytes)),
            receive_buffers: limits.pools[PoolId::ReceiveBuffers].clone(),
            requests,
            connections: Arc::default(),
        })
    }

    /// Counts a connection, unless there are `connections_max` already.
    pub fn connect(&self, connections_max: usize) -> Option<ConnectionPermit> {
        let permit = ConnectionPermit { _counted: Arc::clone(&self.connections) };
        (self.connections() <= connections_max).then_some(permit)
    }

    /// Counts a request with its whole body.
    ///
    /// # Errors
    /// If there is no space for it.
    pub fn admit_bytes(&self, bytes: usize) -> Result<RequestPermit, Failure> {
        let mut permit = self.admit()?;
        permit.grow(bytes).map(|()| permit)
    }

    /// Counts a request without a body.
    ///
    /// # Errors
    /// If there are too many requests.
    #[inline]
    pub fn admit(&self) -> Result<RequestPermit, Failure> {
        self.requests.admit()
    }

    /// Checks the length of a body that the client has not sent yet. The length does not count,
    /// because it costs the client nothing.
    ///
    /// # Errors
    /// If the body is small and there is no space for it now. A large one waits for space.
    pub fn check_length(&self, bytes: usize) -> Result<(), Failure> {
        let may_fit = bytes > LARGE_REQUEST_BYTES || self.requests.fits_small(0, bytes);
        if may_fit { Ok(()) } else { Err(self.requests.refusal()) }
    }

    /// The number of open connections.
    pub fn connections(&self) -> usize {
        Arc::strong_count(&self.connections) - 1
    }

    pub fn receive_buffers(&self) -> &Pool {
        &self.receive_buffers
    }

    /// The number of requests in flight.
    pub fn requests(&self) -> usize {
        self.requests.count()
    }

    /// The bytes of their bodies.
    pub fn bytes(&self) -> usize {
        self.requests.bytes()
    }

    /// The number of refused requests.
    pub fn refused(&self) -> u64 {
        self.requests.refused.load(Relaxed)
    }
}

impl Requests {
    #[inline]
    fn admit(self: &Arc<Self>) -> Result<RequestPermit, Failure> {
        let permit = RequestPermit {
            requests: Arc::clone(self),
            space: None,
            is_large: false,
            is_long_lived: false,
            overdraft: None,
            _whole: None,
        };
        if self.count() > self.count_max {
            drop(permit);
            return Err(self.refusal());
        }
        Ok(permit)
    }

    #[inline]
    fn count(self: &Arc<Self>) -> usize {
        (Arc::strong_count(self) - 1).saturating_sub(self.attempts.used())
    }

    fn bytes(&self) -> usize {
        self.small.used() + self.large.used()
    }

    /// Small requests may also use the free space of large ones. The last part of that memory is
    /// for the smallest requests.
    fn fits_small(&self, own_bytes: usize, added: usize) -> bool {
        let mut limit = self.small.bytes_max() + self.large.available();
        if own_bytes + added > SMALL_BYTES_MAX {
            limit -= limit / 16;
        }
        self.small.used() + added <= limit
    }

    fn fits_large(&self, bytes: usize) -> bool {
        self.large.used().saturating_sub(self.overdrawn.used()) + bytes <= self.large.bytes_max()
    }

    /// Waits for space or an overdraft, whichever comes first.
    async fn wait(
        self: &Arc<Self>,
        bytes: usize,
        overdraft: impl Future<Output = Option<Overdraft>>,
        time_max: Duration,
        sleep: impl AsyncFn(Duration),
    ) -> Result<Option<Overdraft>, Failure> {
        let _waiter = self.waiters.try_acquire().map_err(|_| self.refusal())?;
        let space = async {
            while !self.fits_large(bytes) {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            overdraft = overdraft => Ok(overdraft),
            () = space => Ok(None),
            () = sleep(time_max) => Err(self.refusal()),
        }
    }

    fn refusal(self: &Arc<Self>) -> Failure {
        self.refused.fetch_add(1, Relaxed);
        let requests = self.count();
        let bytes = self.bytes();
        let limit = if requests >= self.count_max {
            format!("--requests-max {}", self.count_max)
        } else {
            let bytes_max = self.small.bytes_max() + self.large.bytes_max();
            format!("--request-bytes-max {bytes_max}, of which large requests get half")
        };
        let detail = format!(
            "this node already has {requests} requests with {bytes} bytes in progress: try again \
             later, or raise {limit}"
        );
        Failure::not_applied(FailureReason::Overloaded, detail)
    }
}

impl RequestPermit {
    /// Counts more bytes of the body.
    ///
    /// # Errors
    /// If there is no space for them.
    pub fn grow(&mut self, bytes: usize) -> Result<(), Failure> {
        if self.try_grow(bytes) { Ok(()) } else { Err(self.requests.refusal()) }
    }

    /// Like [`RequestPermit::grow`], but a large request waits for space.
    ///
    /// # Errors
    /// If there is none within `time_max`, or too many requests wait.
    pub async fn grow_within(
        &mut self,
        bytes: usize,
        time_max: Duration,
        sleep: impl AsyncFn(Duration),
    ) -> Result<(), Failure> {
        if self.try_grow(bytes) {
            return Ok(());
        }
        if !self.is_large {
            return Err(self.requests.refusal());
        }
        let waiting =
            Box::pin(self.requests.wait(bytes, self.acquire_overdraft(), time_max, sleep));
        self.overdraft = waiting.await?;
        self.add(bytes);
        Ok(())
    }

    /// Like [`RequestPermit::grow`], but a failure is not counted as a refusal.
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        if self.bytes() + bytes > LARGE_REQUEST_BYTES {
            self.set_large();
        }
        let fits = if self.is_large {
            self.requests.fits_large(bytes) || self.try_overdraft()
        } else {
            self.requests.fits_small(self.bytes(), bytes)
        };
        if fits {
            self.add(bytes);
        }
        fits
    }

    /// For a request that will become large, or whose client may keep it open for long.
    pub fn set_large(&mut self) {
        if !self.is_large {
            self.is_large = true;
            self.space = self.space.take().map(|small| self.requests.large.charge(small.bytes()));
        }
    }

    /// For an open transaction. It returns its overdraft, so the caller must grow it again.
    pub fn set_long_lived(&mut self) {
        if !self.is_long_lived {
            self.is_long_lived = true;
            self.overdraft = None;
        }
    }

    pub fn bytes(&self) -> usize {
        self.space.as_ref().map_or(0, Permit::bytes)
    }

    /// Frees the space above `bytes`. It keeps its overdraft.
    pub fn shrink_to(&mut self, bytes: usize) {
        if let Some(space) = &mut self.space {
            space.resize(bytes.min(space.bytes()));
        }
        self.update_overdraft();
    }

    /// Counts a part of this request as a separate one, which takes over some of the bytes.
    ///
    /// # Errors
    /// If there are too many requests.
    pub fn split(&mut self, bytes: usize) -> Result<RequestPermit, Failure> {
        let mut part = self.requests.admit()?;
        part.is_large = self.is_large;
        part.space = self.space.as_mut().map(|space| space.split(bytes));
        self.update_overdraft();
        Ok(part)
    }

    /// For a request that may be sent again. Its bytes count until its last attempt has ended.
    pub(crate) fn for_attempt(self: &Arc<Self>) -> RequestPermit {
        RequestPermit {
            requests: Arc::clone(&self.requests),
            space: None,
            is_large: false,
            is_long_lived: false,
            overdraft: None,
            _whole: Some(Box::new((Arc::clone(self), self.requests.attempts.charge(1)))),
        }
    }

    fn try_overdraft(&mut self) -> bool {
        if self.overdraft.is_none() {
            self.overdraft = self.try_acquire_overdraft();
        }
        self.overdraft.is_some()
    }

    fn try_acquire_overdraft(&self) -> Option<Overdraft> {
        let take = |semaphore: &Arc<Semaphore>| Arc::clone(semaphore).try_acquire_owned().ok();
        let long =
            if self.is_long_lived { Some(take(&self.requests.long_overdrafts)?) } else { None };
        let bytes = self.requests.overdrawn.charge(0);
        Some(Overdraft { bytes, _any: take(&self.requests.overdrafts)?, _long: long })
    }

    async fn acquire_overdraft(&self) -> Option<Overdraft> {
        let take = |semaphore: &Arc<Semaphore>| Arc::clone(semaphore).acquire_owned();
        let long = if self.is_long_lived {
            Some(take(&self.requests.long_overdrafts).await.ok()?)
        } else {
            None
        };
        let bytes = self.requests.overdrawn.charge(0);
        Some(Overdraft { bytes, _any: take(&self.requests.overdrafts).await.ok()?, _long: long })
    }

    fn add(&mut self, bytes: usize) {
        match &mut self.space {
            Some(space) => space.add(bytes),
            None if self.is_large => self.space = Some(self.requests.large.charge(bytes)),
            None => self.space = Some(self.requests.small.charge(bytes)),
        }
        self.update_overdraft();
    }

    fn update_overdraft(&mut self) {
        let bytes = self.bytes();
        if let Some(overdraft) = &mut self.overdraft {
            overdraft.bytes.resize(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::sleep;

    fn counts(admission: &Admission) -> (usize, usize, u64) {
        (admission.requests(), admission.bytes(), admission.refused())
    }

    #[test]
    fn requests_and_bytes_count_until_permit_is_dropped() {
        let admission =
            Admission::new(AdmissionLimits { requests_max: 2, pools: Pools::uniform(50) });
        let (mut first, second) =
            (admission.admit().expect("space"), admission.admit().expect("space"));
        assert!(admission.admit().is_err());
        assert!(
            first.grow(60).is_ok()
                && first.grow(41).is_err()
                && admission.check_length(41).is_err()
        );
        assert_eq!(counts(&admission), (2, 60, 3));
        drop(second);
        let part = first.split(50).expect("space");
        drop(first);
        assert_eq!(counts(&admission), (1, 50, 3));
        drop(part);
        assert_eq!(counts(&admission), (0, 0, 3));
    }

    #[test]
    fn attempt_keeps_its_request_counted_once() {
        let admission =
            Admission::new(AdmissionLimits { requests_max: 2, pools: Pools::uniform(50) });
        let attempt = Arc::new(admission.admit_bytes(10).expect("space")).for_attempt();
        assert_eq!(counts(&admission), (1, 10, 0));
        drop(attempt);
        assert_eq!(counts(&admission), (0, 0, 0));
    }

    #[test]
    fn medium_requests_leave_space_for_the_smallest() {
        let admission =
            Admission::new(AdmissionLimits { requests_max: 99, pools: Pools::uniform(MIB) });
        let admit = || admission.admit_bytes(LARGE_REQUEST_BYTES).ok();
        let _medium: Vec<_> = std::iter::from_fn(admit).collect();
        assert!(admission.admit_bytes(100).is_ok());
    }

    const MIB: usize = 1 << 20;
    const WAIT: Duration = Duration::from_secs(5);

    fn overdrawn(bytes_max: usize) -> (Arc<Admission>, [RequestPermit; OVERDRAFTS]) {
        let admission = Admission::new(AdmissionLimits {
            requests_max: 9,
            pools: Pools::uniform(bytes_max / 2),
        });
        let permits =
            std::array::from_fn(|_| admission.admit_bytes(8 * MIB).expect("an overdraft"));
        (admission, permits)
    }

    #[test]
    fn largest_requests_fit_and_leave_space_for_others() {
        let (admission, permits) = overdrawn(MIB);
        assert!(admission.admit_bytes(MIB / 2 + 1).is_err());
        assert!(admission.admit_bytes(MIB / 2).is_ok());
        assert!(admission.admit_bytes(LARGE_REQUEST_BYTES).is_ok());
        drop(permits);
        assert_eq!(counts(&admission), (0, 0, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn long_lived_requests_leave_an_overdraft() {
        let (admission, [mut first, mut second]) = overdrawn(MIB);
        first.set_long_lived();
        second.set_long_lived();
        assert!(first.grow(0).is_ok());
        assert!(second.grow_within(0, WAIT, sleep).await.is_err());
        assert!(admission.admit_bytes(8 * MIB).is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn large_request_waits_and_is_not_overtaken() {
        let (admission, [first, _second]) = overdrawn(MIB);
        let mut waiter = admission.admit().expect("space");
        assert!(waiter.grow_within(MIB, WAIT, sleep).await.is_err());
        let finish_first = async {
            tokio::time::sleep(WAIT / 2).await;
            drop(first);
            assert!(admission.admit_bytes(MIB).is_err());
        };
        let (grown, ()) = tokio::join!(waiter.grow_within(MIB, WAIT, sleep), finish_first);
        assert_eq!(grown, Ok(()));
        assert_eq!(admission.bytes(), 9 * MIB);
    }

    #[tokio::test(start_paused = true)]
    async fn waiters_are_limited() {
        let (admission, _permits) = overdrawn(WAITER_BYTES);
        let began = tokio::time::Instant::now();
        let refused_after = async || {
            let mut permit = admission.admit().expect("space");
            permit.grow_within(MIB, WAIT, sleep).await.expect_err("no space");
            began.elapsed()
        };
        assert_eq!(tokio::join!(refused_after(), refused_after()), (WAIT, Duration::ZERO));
    }
}
