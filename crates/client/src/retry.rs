//! When a command repeats a failed request, and for how long.
//!
//! A temporary failure says nothing about the outcome of a write. For example, a proxy answers 502
//! both if it cannot reach the node and if it loses the node's response. So only requests that are
//! safe to repeat may use this policy.

use crate::{Client, ClientError, Request, Response};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The pause doubles after each failed attempt.
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The holder of the shortest lock has 1.5 s to renew it.
const PAUSE_MAX: Duration = Duration::from_millis(400);

/// Whether a request that failed with this status may succeed later.
pub fn is_temporary(status: u16) -> bool {
    matches!(status, 408 | 429 | 502 | 503 | 504 | 507)
}

/// The attempts of one request. After progress, a command starts a new `Retry`.
#[derive(Debug)]
pub struct Retry {
    start: Instant,
    time_max: Duration,
    pause: Duration,
    retries_without_response: bool,
}

impl Retry {
    /// Allows attempts for `time_max` from now.
    pub fn new(time_max: Duration) -> Retry {
        Retry { start: Instant::now(), time_max, pause: PAUSE_MIN, retries_without_response: true }
    }

    /// For the first request of a command. It is not repeated if no endpoint responds, because the
    /// address is then probably wrong.
    pub fn first_request(time_max: Duration) -> Retry {
        Retry { retries_without_response: false, ..Retry::new(time_max) }
    }

    pub fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    pub fn time_left(&self) -> Duration {
        self.time_max.saturating_sub(self.elapsed())
    }

    /// Waits for the next attempt. Returns false at once if no time is left for one.
    #[must_use]
    pub async fn pause(&mut self) -> bool {
        if self.time_left() <= self.pause {
            return false;
        }
        sleep(self.pause).await;
        self.pause = (self.pause * 2).min(PAUSE_MAX);
        true
    }

    /// Repeats [`Client::send`] after temporary failures, each time from the next endpoint on.
    /// It stops when less time is left than the last attempt took, and returns the last response,
    /// whatever its status.
    ///
    /// # Errors
    /// If the last attempt has no response.
    pub async fn send(
        mut self,
        client: &Client,
        request: &Request,
    ) -> Result<Response, ClientError> {
        let mut client = client.clone();
        loop {
            let sent_at = Instant::now();
            let result = client.send(request).await;
            let may_succeed_later = match &result {
                Ok(response) => is_temporary(response.status),
                Err(error) => error.is_temporary() && self.retries_without_response,
            };
            // The next attempt may take as long as this one.
            let has_time = sent_at.elapsed() < self.time_left();
            if !may_succeed_later || !has_time || !self.pause().await {
                return result;
            }
            client.rotate_endpoints();
        }
    }
}
