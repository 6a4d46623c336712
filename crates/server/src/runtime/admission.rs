//! Limits the connections and the requests in flight of all listeners.
//!
//! A request counts from the first byte of its body until the node replies, even if the client
//! disconnects before.

use flotilla_node::protocol::request::{Failure, FailureReason, LARGE_REQUEST_BYTES};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};

#[derive(Clone, Copy, Debug)]
pub struct AdmissionLimits {
    pub requests_max: usize,
    /// For the bodies of all requests.
    pub bytes_max: usize,
}

#[derive(Debug)]
pub struct Admission {
    limits: AdmissionLimits,
    requests: AtomicUsize,
    bytes: AtomicUsize,
    refused: AtomicU64,
    /// Each place has a reference.
    places: Arc<()>,
}

/// An open connection. It counts until this is dropped.
#[derive(Debug)]
pub struct Place {
    _counted: Arc<()>,
}

/// A request in flight. It counts until this is dropped.
#[derive(Debug)]
pub struct Permit {
    admission: Arc<Admission>,
    bytes: usize,
}

impl Admission {
    pub fn new(limits: AdmissionLimits) -> Arc<Admission> {
        Arc::new(Admission {
            limits,
            requests: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            refused: AtomicU64::new(0),
            places: Arc::default(),
        })
    }

    /// Counts a connection, unless there are `connections_max` already.
    pub fn connect(&self, connections_max: usize) -> Option<Place> {
        let place = Place { _counted: Arc::clone(&self.places) };
        let connections = Arc::strong_count(&self.places) - 1;
        (connections <= connections_max).then_some(place)
    }

    /// Counts a request with its whole body.
    ///
    /// # Errors
    /// If there is no space for it.
    pub fn admit_bytes(self: &Arc<Self>, bytes: usize) -> Result<Permit, Failure> {
        let mut permit = self.admit()?;
        permit.grow(bytes).map(|()| permit)
    }

    /// Counts bytes that a client keeps for as long as it likes. They leave half of the space to
    /// requests.
    ///
    /// # Errors
    /// If they do not fit.
    pub fn hold(self: &Arc<Self>, bytes: usize) -> Result<Permit, Failure> {
        if self.bytes.load(Relaxed) > self.limits.bytes_max / 2 {
            Err(self.refusal())
        } else {
            self.admit_bytes(bytes)
        }
    }

    /// Counts a request without a body.
    ///
    /// # Errors
    /// If there are too many requests.
    pub fn admit(self: &Arc<Self>) -> Result<Permit, Failure> {
        let other_requests = self.requests.fetch_add(1, Relaxed);
        let permit = Permit { admission: Arc::clone(self), bytes: 0 };
        if other_requests >= self.limits.requests_max {
            drop(permit);
            return Err(self.refusal());
        }
        Ok(permit)
    }

    /// Checks the length of a body that the client has not sent yet. The length does not count,
    /// because it costs the client nothing.
    ///
    /// # Errors
    /// If there is no space for the body now.
    pub fn check_length(&self, bytes: u64) -> Result<(), Failure> {
        self.check(usize::try_from(bytes).unwrap_or(usize::MAX), self.bytes.load(Relaxed))
    }

    /// The number of requests in flight.
    pub fn requests(&self) -> usize {
        self.requests.load(Relaxed)
    }

    /// The bytes of their bodies.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// The number of refused requests.
    pub fn refused(&self) -> u64 {
        self.refused.load(Relaxed)
    }

    /// Large requests may use only the first half of the space, so that they do not block small
    /// ones.
    fn check(&self, request_bytes: usize, other_bytes: usize) -> Result<(), Failure> {
        let bytes_max = self.limits.bytes_max;
        let is_blocking = request_bytes > LARGE_REQUEST_BYTES && other_bytes > bytes_max / 2;
        let has_space = other_bytes.saturating_add(request_bytes) <= bytes_max && !is_blocking;
        if has_space { Ok(()) } else { Err(self.refusal()) }
    }

    fn refusal(&self) -> Failure {
        self.refused.fetch_add(1, Relaxed);
        let requests = self.requests();
        let bytes = self.bytes();
        let detail = format!(
            "this node already has {requests} requests with {bytes} bytes in progress: try again \
             later"
        );
        Failure::not_applied(FailureReason::Overloaded, detail)
    }
}

impl Permit {
    /// Counts more bytes of the body.
    ///
    /// # Errors
    /// If there is no space for them.
    pub fn grow(&mut self, bytes: usize) -> Result<(), Failure> {
        self.admission
            .check(self.bytes + bytes, self.admission.bytes.load(Relaxed) - self.bytes)?;
        self.bytes += bytes;
        self.admission.bytes.fetch_add(bytes, Relaxed);
        Ok(())
    }

    /// Counts a part of this request as a separate one, which takes over some of the bytes.
    ///
    /// # Errors
    /// If there are too many requests.
    pub fn split(&mut self, bytes: usize) -> Result<Permit, Failure> {
        let mut part = self.admission.admit()?;
        part.bytes = bytes.min(self.bytes);
        self.bytes -= part.bytes;
        Ok(part)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.admission.requests.fetch_sub(1, Relaxed);
        if self.bytes > 0 {
            self.admission.bytes.fetch_sub(self.bytes, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts(admission: &Admission) -> (usize, usize, u64) {
        (admission.requests(), admission.bytes(), admission.refused())
    }

    #[test]
    fn requests_and_bytes_count_until_permit_is_dropped() {
        let admission = Admission::new(AdmissionLimits { requests_max: 2, bytes_max: 100 });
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
    fn large_requests_leave_half_of_the_bytes() {
        let admission = Admission::new(AdmissionLimits { requests_max: 9, bytes_max: 1 << 20 });
        let mut first = admission.admit().expect("space");
        first.grow(600 << 10).expect("space");
        let mut second = admission.admit().expect("space");
        assert!(
            second.grow(LARGE_REQUEST_BYTES + 1).is_err()
                && second.grow(LARGE_REQUEST_BYTES).is_ok()
        );
        assert!(first.grow(100 << 10).is_ok(), "the other requests use less than half");
    }
}
