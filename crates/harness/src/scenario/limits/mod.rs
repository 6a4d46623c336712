//! Runs at the sizes where limits matter. Each has a table of cases, logs a line for each case, and
//! continues after a failure.

pub mod backlogs;
pub mod commands;
pub mod linear;
mod nodes;
pub mod returning_node;
pub mod searches;
pub mod tag_search;
pub(super) mod template;
pub mod text_search;

use crate::options::Options;
use crate::progress::log;
use crate::report::Report;
use anyhow::Context;

/// Fails a case that does not end.
async fn in_time<T>(
    options: &Options,
    case: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let time_max = options.settle_time_max;
    let result = tokio::time::timeout(time_max, case).await;
    result.with_context(|| format!("no result after {time_max:?} (--settle-time-max)"))?
}

fn record(report: &mut Report, name: &str, result: anyhow::Result<String>) {
    match &result {
        Ok(description) => log(format!("done    {name}: {description}")),
        Err(error) => log(format!("FAILED  {name}: {error:#}")),
    }
    report.case(name, result);
}
