//! Limits the connections and the requests in flight of all listeners.
//!
//! A request counts from the first byte of its body until the node replies, even if the client
//! disconnects before.

use flotilla_node::protocol::request::{Failure, FailureReason, LARGE_REQUEST_BYTES};
use std::cell::Cell;
use std::rc::Rc;

#[derive(Clone, Copy, Debug)]
pub struct AdmissionLimits {
    pub requests_max: usize,
    /// For the bodies of all requests.
    pub bytes_max: usize,
}

#[derive(Debug)]
pub struct Admission {
    limits: AdmissionLimits,
    requests: Cell<usize>,
    bytes: Cell<usize>,
    refused: Cell<u64>,
    /// Each place has a reference.
    places: Rc<()>,
}

/// An open connection. It counts until this is dropped.
#[derive(Debug)]
pub struct Place {
    _counted: Rc<()>,
}

/// A request in flight. It counts until this is dropped.
#[derive(Debug)]
pub struct Permit {
    admission: Rc<Admission>,
    bytes: usize,
}

impl Admission {
    pub fn new(limits: AdmissionLimits) -> Rc<Admission> {
        Rc::new(Admission {
            limits,
            requests: Cell::new(0),
            bytes: Cell::new(0),
            refused: Cell::new(0),
            places: Rc::default(),
        })
    }

    /// Counts a connection, unless there are `connections_max` already.
    pub fn connect(&self, connections_max: usize) -> Option<Place> {
        (Rc::strong_count(&self.places) <= connections_max)
            .then(|| Place { _counted: Rc::clone(&self.places) })
    }

    /// Counts a request with its whole body.
    ///
    /// # Errors
    /// If there is no space for it.
    pub fn admit_bytes(self: &Rc<Self>, bytes: usize) -> Result<Permit, Failure> {
        let mut permit = self.admit()?;
        permit.grow(bytes).map(|()| permit)
    }

    /// Counts bytes that a client keeps for as long as it likes. They leave half of the space to
    /// requests.
    ///
    /// # Errors
    /// If they do not fit.
    pub fn hold(self: &Rc<Self>, bytes: usize) -> Result<Permit, Failure> {
        if self.bytes.get() > self.limits.bytes_max / 2 {
            Err(self.refusal())
        } else {
            self.admit_bytes(bytes)
        }
    }

    /// Counts a request without a body.
    ///
    /// # Errors
    /// If there are too many requests.
    pub fn admit(self: &Rc<Self>) -> Result<Permit, Failure> {
        if self.requests.get() >= self.limits.requests_max {
            return Err(self.refusal());
        }
        self.requests.set(self.requests.get() + 1);
        Ok(Permit { admission: Rc::clone(self), bytes: 0 })
    }

    /// Checks the length of a body that the client has not sent yet. The length does not count,
    /// because it costs the client nothing.
    ///
    /// # Errors
    /// If there is no space for the body now.
    pub fn check_length(&self, bytes: u64) -> Result<(), Failure> {
        self.check(usize::try_from(bytes).unwrap_or(usize::MAX), self.bytes.get())
    }

    /// The number of requests in flight.
    pub fn requests(&self) -> usize {
        self.requests.get()
    }

    /// The bytes of their bodies.
    pub fn bytes(&self) -> usize {
        self.bytes.get()
    }

    /// The number of refused requests.
    pub fn refused(&self) -> u64 {
        self.refused.get()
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
        self.refused.set(self.refused.get() + 1);
        let (requests, bytes) = (self.requests.get(), self.bytes.get());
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
        self.admission.check(self.bytes + bytes, self.admission.bytes.get() - self.bytes)?;
        self.bytes += bytes;
        self.admission.bytes.set(self.admission.bytes.get() + bytes);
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
        self.admission.requests.set(self.admission.requests.get() - 1);
        self.admission.bytes.set(self.admission.bytes.get() - self.bytes);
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
