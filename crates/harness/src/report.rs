//! The result of a run: figures, missed bars and faults.

use crate::options::FLOTILLA;
use serde::Serialize;
use serde_json::{Value, json};
use std::fmt::Debug;
use std::ops::RangeBounds;

/// A report has this many faults of one check.
const FAULTS_SHOWN_MAX: usize = 20;

#[derive(Debug, Default)]
pub struct Report {
    figures: Vec<(String, Value)>,
    /// Figures outside their bars. The bars are for a release build on an idle machine.
    pub missed_bars: Vec<String>,
    /// Broken promises of the store, and faults that the run failed to cause.
    pub faults: Vec<String>,
}

impl Report {
    pub fn figure(&mut self, name: impl Into<String>, value: impl Serialize) {
        self.figures.push((name.into(), json!(value)));
    }

    /// A figure with two decimals, and its bar.
    pub fn ratio(&mut self, name: &str, ratio: f64, bar: impl RangeBounds<f64> + Debug) {
        self.figure(name, (ratio * 100.0).round() / 100.0);
        self.bar(bar.contains(&ratio), format!("{name}: {ratio:.2}, expected {bar:?}"));
    }

    /// Adds the report of one build. Only the build under test must reach the bars.
    pub fn add_build(&mut self, build: &str, report: Report) {
        let prefix = if build == FLOTILLA { String::new() } else { format!("{build}: ") };
        for (name, value) in report.figures {
            self.figure(format!("{prefix}{name}"), value);
        }
        self.faults.extend(report.faults.iter().map(|fault| format!("{prefix}{fault}")));
        if build == FLOTILLA {
            self.missed_bars.extend(report.missed_bars);
        }
    }

    /// Adds the report of one case.
    pub fn add_part(&mut self, case: &str, report: Report) {
        let named = |text: String| format!("{case}: {text}");
        self.figures.extend(report.figures.into_iter().map(|(name, value)| (named(name), value)));
        self.faults.extend(report.faults.into_iter().map(named));
        self.missed_bars.extend(report.missed_bars.into_iter().map(named));
    }

    pub fn require(&mut self, holds: bool, fault: impl Into<String>) {
        if !holds {
            self.faults.push(fault.into());
        }
    }

    pub fn bar(&mut self, holds: bool, missed: impl Into<String>) {
        if !holds {
            self.missed_bars.push(missed.into());
        }
    }

    /// Records the result of a check: a description, or the reason why it failed.
    pub fn case(&mut self, name: &str, result: anyhow::Result<String>) {
        match result {
            Ok(description) => self.figure(name, description),
            Err(error) => self.faults.push(format!("{name}: {error:#}")),
        }
    }

    pub fn add_faults(&mut self, faults: Vec<String>) {
        let more = faults.len().saturating_sub(FAULTS_SHOWN_MAX);
        self.faults.extend(faults.into_iter().take(FAULTS_SHOWN_MAX));
        self.require(more == 0, format!("and {more} more"));
    }

    pub fn is_fine(&self) -> bool {
        self.missed_bars.is_empty() && self.faults.is_empty()
    }

    pub fn text(&self) -> String {
        let plain = |value: &Value| value.as_str().map_or_else(|| value.to_string(), str::to_owned);
        let figures = self.figures.iter().map(|(name, value)| format!("{name}: {}", plain(value)));
        let bars = self.missed_bars.iter().map(|bar| format!("MISSED: {bar}"));
        let faults = self.faults.iter().map(|fault| format!("FAULT: {fault}"));
        figures.chain(bars).chain(faults).collect::<Vec<_>>().join("\n")
    }

    pub fn json(&self) -> Value {
        let figures: serde_json::Map<String, Value> = self.figures.iter().cloned().collect();
        json!({"figures": figures, "missed_bars": self.missed_bars, "faults": self.faults})
    }
}

/// Quantiles of measured values.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Summary {
    pub count: usize,
    pub median: f64,
    pub p99: f64,
    pub worst: f64,
}

impl Summary {
    pub fn of(values: impl IntoIterator<Item = f64>) -> Summary {
        let mut sorted: Vec<f64> = values.into_iter().collect();
        sorted.sort_by(f64::total_cmp);
        let at = |share: f64| {
            let rank = (share * sorted.len() as f64).ceil() as usize;
            let value = sorted.get(rank.saturating_sub(1)).copied().unwrap_or(0.0);
            (value * 100.0).round() / 100.0
        };
        Summary { count: sorted.len(), median: at(0.5), p99: at(0.99), worst: at(1.0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quantiles_are_measured_values() {
        assert_eq!(
            Summary::of([4.0, 1.0, 3.0, 2.0]),
            Summary { count: 4, median: 2.0, p99: 4.0, worst: 4.0 }
        );
        assert_eq!(Summary::of([]).worst, 0.0);
    }

    #[test]
    fn fault_or_missed_bar_fails_the_run() {
        let mut report = Report::default();
        report.require(true, "");
        assert!(report.is_fine());
        report.bar(false, "slow");
        assert!(!report.is_fine());
    }

    #[test]
    fn other_builds_add_faults_but_no_missed_bars() {
        let mut report = Report::default();
        for build in [FLOTILLA, "old"] {
            let mut part = Report::default();
            part.ratio("gain", 0.5, 1.0..);
            part.require(false, "lost");
            report.add_build(build, part);
        }
        assert_eq!(report.missed_bars, ["gain: 0.50, expected 1.0.."]);
        assert_eq!(report.faults, ["lost", "old: lost"]);
        assert_eq!(report.json()["figures"], json!({"gain": 0.5, "old: gain": 0.5}));
    }
}
