//! A request that [`crate::Client`] can send to any endpoint.

use bytes::Bytes;
use flotilla_api::http::TIMEOUT_MAX;
use flotilla_types::Space;
use hyper::Method;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// An HTTP request without an address.
#[derive(Clone, Debug)]
pub struct Request {
    pub(crate) method: Method,
    path: String,
    pub(crate) headers: Vec<(&'static str, String)>,
    pub(crate) body: Bytes,
    is_endless: bool,
    pub(crate) expectation: Option<Expectation>,
}

/// A request waits for `100 Continue` before it sends its body.
#[derive(Clone, Debug, Default)]
pub(crate) struct Expectation {
    /// After this time, the body is sent anyway.
    pub(crate) wait_max: Option<Duration>,
    /// The time from the head to `100 Continue`, once that has arrived.
    pub(crate) met_after: Arc<OnceLock<Duration>>,
}

impl Request {
    /// `path` starts with `/`, is percent-encoded, and may have a query.
    pub fn new(method: Method, path: impl Into<String>) -> Request {
        Request {
            method,
            path: path.into(),
            headers: Vec::new(),
            body: Bytes::new(),
            is_endless: false,
            expectation: None,
        }
    }

    #[must_use]
    pub fn header(mut self, name: &'static str, value: impl Into<String>) -> Request {
        self.headers.push((name, value.into()));
        self
    }

    #[must_use]
    pub fn body(mut self, body: impl Into<Bytes>) -> Request {
        self.body = body.into();
        self
    }

    /// Database 0 is the default, and adds no parameter.
    #[must_use]
    pub fn in_database(mut self, space: Space) -> Request {
        if !space.is_default() {
            self.path = self.path_with(&format!("db={}", space.number()));
        }
        self
    }

    /// The server gets no timeout.
    #[must_use]
    pub fn endless(self) -> Request {
        Request { is_endless: true, ..self }
    }

    /// Sends the body only after `100 Continue`, when the server's timeout has begun. Otherwise, a
    /// node that wakes from a pause would execute a request that its client abandoned long ago.
    /// The client's timeout then starts again, so that it ends after the server's.
    #[must_use]
    pub fn expect_continue(self) -> Request {
        Request { expectation: Some(Expectation::default()), ..self }
    }

    pub(crate) fn is_write(&self) -> bool {
        self.method != Method::GET && self.method != Method::HEAD
    }

    /// The path with a timeout for the server, unless it has one. The server gets a little less
    /// than `time`, so that its response arrives before the client gives up.
    pub(crate) fn path_with_timeout(&self, time: Duration) -> String {
        if self.is_endless || !self.path.starts_with("/v1/") || self.path.contains("timeout=") {
            return self.path.clone();
        }

        let time = (time * 9 / 10).clamp(Duration::from_millis(1), TIMEOUT_MAX);
        self.path_with(&format!("timeout={}ms", time.as_millis()))
    }

    fn path_with(&self, parameter: &str) -> String {
        let separator = if self.path.contains('?') { '&' } else { '?' };
        format!("{}{separator}{parameter}", self.path)
    }
}
