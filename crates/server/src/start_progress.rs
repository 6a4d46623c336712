//! The current step of a starting node, for `/readyz`, systemd and the log.

use std::cell::RefCell;
use std::convert::Infallible;
use std::rc::Rc;
use std::time::Duration;

/// Longer than most starts take.
const LOG_INTERVAL: Duration = Duration::from_secs(3);

/// The current step of start-up. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct StartProgress(Rc<RefCell<String>>);

impl StartProgress {
    /// Sets the current step, such as `reading the Raft log`.
    pub fn set(&self, step: impl Into<String>) {
        *self.0.borrow_mut() = step.into();
        crate::systemd::notify(&format!("STATUS={}", self.0.borrow().replace('\n', " ")));
    }

    /// The current step.
    pub fn step(&self) -> String {
        self.0.borrow().clone()
    }

    /// Logs the current step every few seconds.
    pub async fn log(&self) -> Infallible {
        loop {
            tokio::time::sleep(LOG_INTERVAL).await;
            tracing::warn!("starting: {}", self.0.borrow());
        }
    }
}
