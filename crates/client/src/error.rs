//! Reasons why a request has no response.

use crate::{Endpoint, Response, is_temporary};
use flotilla_types::Outcome;
use std::io;
use std::time::Duration;

/// Why [`crate::Client`] has no response to return.
#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    /// The request was not sent.
    #[error("cannot connect to {endpoint}")]
    Connect { endpoint: Endpoint, source: io::Error },
    /// The server accepted the connection, but the request was not sent.
    #[error("{endpoint} did not finish the TLS handshake in time")]
    HandshakeTimedOut { endpoint: Endpoint },
    /// The server closed the connection before the end of its response.
    #[error("{endpoint} closed the connection")]
    Disconnected { endpoint: Endpoint, source: hyper::Error },
    /// The server sent something other than an HTTP response.
    #[error("{endpoint} is not an HTTP server")]
    NotHttp { endpoint: Endpoint, source: hyper::Error },
    #[error("{endpoint} did not respond in time")]
    TimedOut { endpoint: Endpoint },
    #[error("no endpoint responded within {} ms", timeout.as_millis())]
    OutOfTime { timeout: Duration },
    /// The request has an invalid path or header.
    #[error("invalid request")]
    InvalidRequest(#[source] hyper::http::Error),
    /// A write was sent and has no response.
    #[error("no response: the write may have been applied, so it is not retried")]
    WriteUnknown(#[source] Box<ClientError>),
    /// The response is an error. Only methods that return the body alone fail with it.
    #[error("{}", .0.error_text())]
    Refused(Box<Response>),
}

impl ClientError {
    /// Whether a write may have been applied.
    pub fn outcome(&self) -> Outcome {
        match self {
            ClientError::WriteUnknown(_) => Outcome::Unknown,
            ClientError::Refused(response) => response.outcome().unwrap_or(Outcome::Unknown),
            _ => Outcome::NotApplied,
        }
    }

    /// Whether the request may succeed later. That does not make a write safe to repeat.
    pub fn is_temporary(&self) -> bool {
        match self {
            ClientError::Refused(response) => is_temporary(response.status),
            ClientError::WriteUnknown(cause) => cause.is_temporary(),
            ClientError::InvalidRequest(_) => false,
            _ => true,
        }
    }

    /// An error of an exchange with `endpoint` that had begun.
    pub(crate) fn of_exchange(endpoint: &Endpoint, source: hyper::Error) -> ClientError {
        let endpoint = endpoint.clone();
        if source.is_parse() {
            ClientError::NotHttp { endpoint, source }
        } else {
            ClientError::Disconnected { endpoint, source }
        }
    }
}
