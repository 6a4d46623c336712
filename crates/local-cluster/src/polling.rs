//! Waits for a condition. All functions share one loop.

use anyhow::{Context, anyhow, ensure};
use std::pin::pin;
use std::task::{self, Poll, Waker};
use std::time::{Duration, Instant};

const INTERVAL: Duration = Duration::from_millis(10);
/// Many blocking probes start a process.
const BLOCKING_INTERVAL: Duration = Duration::from_millis(50);

/// Calls `probe` until it succeeds. After `time_max`, returns its last error.
pub async fn poll<T>(
    time_max: Duration,
    interval: Duration,
    probe: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    repeat(time_max, async || tokio::time::sleep(interval).await, probe).await
}

/// Waits until `is_done` returns true. `goal` says what did not happen in time.
pub async fn wait_for(
    goal: &str,
    time_max: Duration,
    mut is_done: impl AsyncFnMut() -> bool,
) -> anyhow::Result<()> {
    let probe = async || {
        ensure!(is_done().await, "still waiting for: {goal}");
        Ok(())
    };
    poll(time_max, INTERVAL, probe).await
}

/// Blocks until `probe` returns a value. This uses no runtime, so `probe` may start one.
pub fn wait_blocking<T>(
    goal: &str,
    time_max: Duration,
    mut probe: impl FnMut() -> Option<T>,
) -> anyhow::Result<T> {
    let pause = async || std::thread::sleep(BLOCKING_INTERVAL);
    let probe = async || probe().with_context(|| format!("still waiting for: {goal}"));
    let waiting = pin!(repeat(time_max, pause, probe));
    match waiting.poll(&mut task::Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => unreachable!("the pause and the probe block"),
    }
}

async fn repeat<T>(
    time_max: Duration,
    pause: impl AsyncFn(),
    mut probe: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let start = Instant::now();
    loop {
        match probe().await {
            Err(_) if start.elapsed() < time_max => pause().await,
            result => return result.map_err(|error| anyhow!("after {time_max:?}: {error:#}")),
        }
    }
}
