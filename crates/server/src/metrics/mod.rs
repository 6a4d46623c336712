//! Metrics in the text format of Prometheus, version 0.0.4.
//!
//! - [`exposition`]: writes the format
//! - [`counter`]: counters and histograms that other threads can read
//! - `process`: the metrics of the process; `runtime::metrics` has those of the node
//!
//! Only one thread changes a counter, so counting needs no lock and no atomic addition.
//! docs/metrics.md lists all metrics, and a test compares it with `/metrics`.

pub mod counter;
pub mod exposition;
pub(crate) mod process;

pub use counter::{Counter, Histogram};
pub use exposition::{CONTENT_TYPE, Exposition, MetricKind, MetricValue, Sample};
