//! Waits for a condition.

use anyhow::ensure;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits until `is_done` returns true. `goal` says what did not happen in time.
pub async fn wait_for(
    goal: &str,
    time_max: Duration,
    mut is_done: impl AsyncFnMut() -> bool,
) -> anyhow::Result<()> {
    let began = Instant::now();
    while !is_done().await {
        ensure!(
            began.elapsed() < time_max,
            "after {} s, still waiting for: {goal}",
            time_max.as_secs()
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(())
}
