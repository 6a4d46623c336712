//! The current step of a starting node, for `/readyz`, systemd and the log.

use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Longer than most starts take.
const LOG_INTERVAL: Duration = Duration::from_secs(3);

/// Until the node serves, its errors are this text, a colon and the step.
pub const STARTING: &str = "the node is starting";

/// The current step of start-up. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct StartProgress(Arc<Mutex<String>>);

impl StartProgress {
    /// Sets the current step, such as `reading the Raft log`.
    pub fn set(&self, step: impl Into<String>) {
        *self.0.lock().expect("no thread panics with this lock") = step.into();
        crate::systemd::notify(&format!("STATUS={}", self.step().replace('\n', " ")));
    }

    /// The current step.
    pub fn step(&self) -> String {
        self.0.lock().expect("no thread panics with this lock").clone()
    }

    /// Logs the current step every few seconds.
    pub async fn log(&self) -> ! {
        loop {
            tokio::time::sleep(LOG_INTERVAL).await;
            tracing::warn!("starting: {}", self.step());
        }
    }
}
