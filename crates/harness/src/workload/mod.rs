//! Clients of a cluster with faults.

pub mod app;
pub mod ballast;
pub mod document_clients;
pub mod documents;
pub mod packages;
pub mod ranking;
pub mod recorders;
pub mod tellers;
pub mod transfers;
pub mod witness;
pub mod writers;

use flotilla_client::Response;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;

/// Counts failed requests by their status or error.
#[derive(Default)]
pub(crate) struct Failures(RefCell<BTreeMap<String, u64>>);

impl Failures {
    pub(crate) fn add(&self, kind: String) {
        *self.0.borrow_mut().entry(kind).or_default() += 1;
    }

    fn add_if_failed(&self, response: &io::Result<Response>) {
        match response {
            // An absent key and a false condition are answers.
            Ok(Response { status: 200..300 | 404 | 412, .. }) => {}
            Ok(response) => self.add(response.status.to_string()),
            Err(error) => self.add(error.kind().to_string()),
        }
    }

    pub(crate) fn counts(&self) -> BTreeMap<String, u64> {
        self.0.borrow().clone()
    }
}
