//! Metrics in the text format of Prometheus, version 0.0.4.
//!
//! - [`exposition`]: writes the format
//! - `process`: the metrics of the process; `flotilla-runtime` has those of the node
//!
//! Only one thread changes a counter, so counting needs no lock and no atomic addition.
//! docs/reference/metrics.md lists all metrics, and a test compares it with `/metrics`.

pub mod exposition;
pub mod process;

pub use exposition::{CONTENT_TYPE, Exposition, MetricKind, MetricValue, Sample};
pub use flotilla_types::{Counter, Histogram};
