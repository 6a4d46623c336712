//! Responses: whole, or as a stream.

use crate::{ClientError, Endpoint};
use bytes::Bytes;
use flotilla_api::{ErrorCode, OUTCOME_HEADER, parse_outcome};
use flotilla_types::Outcome;
use http_body_util::BodyExt;
use hyper::HeaderMap;
use hyper::body::Incoming;
use serde::Deserialize;
use std::time::Duration;
use tokio::task::JoinHandle;

/// A response with its whole body.
#[derive(Clone, Debug)]
pub struct Response {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: Bytes,
}

impl Response {
    pub fn is_success(&self) -> bool {
        (200..300).contains(&self.status)
    }

    /// # Errors
    /// [`ClientError::Refused`] if the status is not 2xx.
    pub fn into_success(self) -> Result<Response, ClientError> {
        if self.is_success() { Ok(self) } else { Err(ClientError::Refused(Box::new(self))) }
    }

    /// The problem document of an error. Responses of other servers have none.
    pub fn problem(&self) -> Option<ProblemDocument> {
        serde_json::from_slice(&self.body).ok()
    }

    /// Describes an error in one line.
    pub fn error_text(&self) -> String {
        let (reason, code) = match self.problem() {
            Some(problem) => (problem.reason(), format!(", {}", problem.code)),
            None if self.status == 502 => {
                let reason = "a proxy got no response from the node, so the outcome is unknown";
                (reason.to_owned(), String::new())
            }
            None => {
                ("unexpected response: is the endpoint a Flotilla node?".to_owned(), String::new())
            }
        };
        let outcome = match self.outcome() {
            _ if self
                .problem()
                .is_some_and(|problem| problem.code == ErrorCode::NoRoute.as_str()) =>
            {
                "; the node may run an earlier release"
            }
            Some(Outcome::Unknown) => "; the write may have been applied",
            Some(Outcome::NotApplied) => "; nothing was changed",
            None => "",
        };
        format!("{reason} (status {}{code}){outcome}", self.status)
    }

    /// The version of the key, from the `ETag`.
    pub fn version(&self) -> Option<u64> {
        self.header("etag")?.trim_matches('"').parse().ok()
    }

    /// Whether a failed write may have been applied. Only responses to writes say it.
    pub fn outcome(&self) -> Option<Outcome> {
        parse_outcome(self.header(OUTCOME_HEADER)?)
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name)?.to_str().ok()
    }
}

/// The fields of a problem document (RFC 9457) that clients use.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct ProblemDocument {
    /// As [`flotilla_api::ErrorCode::as_str`]. Newer servers may have more codes.
    pub code: String,
    #[serde(default)]
    title: String,
    #[serde(default)]
    pub detail: String,
}

impl ProblemDocument {
    /// The detail, or else the title, in one line.
    pub fn reason(&self) -> String {
        let text = if self.detail.is_empty() { &self.title } else { &self.detail };
        text.replace(char::is_control, " ")
    }
}

/// A successful response whose body is still arriving. Dropping it closes the connection.
#[derive(Debug)]
pub struct ResponseStream {
    pub(crate) endpoint: Endpoint,
    pub(crate) body: Incoming,
    pub(crate) driver: JoinHandle<hyper::Result<()>>,
    /// Limits the wait for each part.
    pub(crate) timeout: Duration,
}

impl ResponseStream {
    /// The next part of the body, or `None` at its end.
    ///
    /// # Errors
    /// If the connection breaks, or no part arrives in time.
    pub async fn next(&mut self) -> Result<Option<Bytes>, ClientError> {
        loop {
            let frame = tokio::time::timeout(self.timeout, self.body.frame()).await;
            let Some(frame) =
                frame.map_err(|_| ClientError::TimedOut { endpoint: self.endpoint.clone() })?
            else {
                return Ok(None);
            };
            // Frames without data are trailers.
            if let Ok(bytes) =
                frame.map_err(|error| ClientError::of_exchange(&self.endpoint, error))?.into_data()
            {
                return Ok(Some(bytes));
            }
        }
    }
}

impl Drop for ResponseStream {
    fn drop(&mut self) {
        self.driver.abort();
    }
}
