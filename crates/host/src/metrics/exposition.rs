//! Writes the text format.

use flotilla_types::Histogram;
use std::fmt::{self, Write as _};

/// The `Content-Type` of [`Exposition`].
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MetricKind {
    /// Never decreases. Its name ends with `_total`.
    Counter,
    Gauge,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum MetricValue {
    Count(u64),
    Real(f64),
}

/// One value of a metric.
#[derive(Clone, Debug)]
pub struct Sample<'a> {
    /// With the unit, such as `flotilla_log_bytes_total`.
    pub name: &'a str,
    /// One sentence.
    pub help: &'a str,
    pub kind: MetricKind,
    pub labels: &'a [(&'a str, &'a str)],
    pub value: MetricValue,
}

impl<'a> Sample<'a> {
    /// Has no labels.
    pub fn counter(name: &'a str, help: &'a str, count: u64) -> Sample<'a> {
        Sample {
            name,
            help,
            kind: MetricKind::Counter,
            labels: &[],
            value: MetricValue::Count(count),
        }
    }

    /// Has no labels.
    pub fn gauge(name: &'a str, help: &'a str, count: u64) -> Sample<'a> {
        Sample {
            name,
            help,
            kind: MetricKind::Gauge,
            labels: &[],
            value: MetricValue::Count(count),
        }
    }

    /// A gauge without labels whose value is not an integer.
    pub fn measure(name: &'a str, help: &'a str, real: f64) -> Sample<'a> {
        Sample { name, help, kind: MetricKind::Gauge, labels: &[], value: MetricValue::Real(real) }
    }
}

/// The text. All samples of a metric must be consecutive.
#[derive(Debug, Default)]
pub struct Exposition {
    text: String,
    family: String,
}

impl Exposition {
    /// Writes `HELP` and `TYPE` before the first sample of a metric.
    pub fn sample(&mut self, sample: &Sample<'_>) {
        let kind = match sample.kind {
            MetricKind::Counter => "counter",
            MetricKind::Gauge => "gauge",
        };
        self.family(sample.name, sample.help, kind);
        self.line(sample.name, "", sample.labels, None, sample.value);
    }

    pub fn samples<'a>(&mut self, samples: impl IntoIterator<Item = Sample<'a>>) {
        for sample in samples {
            self.sample(&sample);
        }
    }

    /// The unit is seconds.
    pub fn histogram(
        &mut self,
        name: &str,
        help: &str,
        labels: &[(&str, &str)],
        histogram: &Histogram,
    ) {
        self.family(name, help, "histogram");
        let mut total = 0;
        for (bound, count) in histogram.buckets() {
            total += count;
            let bound =
                bound.map_or_else(|| "+Inf".to_owned(), |bound| bound.as_secs_f64().to_string());
            self.line(name, "_bucket", labels, Some(("le", &bound)), MetricValue::Count(total));
        }
        self.line(name, "_sum", labels, None, MetricValue::Real(histogram.sum().as_secs_f64()));
        self.line(name, "_count", labels, None, MetricValue::Count(total));
    }

    pub fn into_text(self) -> String {
        self.text
    }

    fn family(&mut self, name: &str, help: &str, kind: &str) {
        if self.family != name {
            debug_assert!(
                !self.text.contains(&format!("# TYPE {name} ")),
                "the samples of {name} must be consecutive"
            );
            self.family = name.to_owned();
            let help = help.replace('\\', "\\\\").replace('\n', "\\n");
            self.write(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}\n"));
        }
    }

    fn line(
        &mut self,
        name: &str,
        suffix: &str,
        labels: &[(&str, &str)],
        last: Option<(&str, &str)>,
        value: MetricValue,
    ) {
        self.write(format_args!("{name}{suffix}"));
        let mut separator = '{';
        for (label, text) in labels.iter().copied().chain(last) {
            let text = text.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            self.write(format_args!("{separator}{label}=\"{text}\""));
            separator = ',';
        }
        let close = if separator == ',' { "}" } else { "" };
        match value {
            MetricValue::Count(count) => self.write(format_args!("{close} {count}\n")),
            MetricValue::Real(real) => self.write(format_args!("{close} {real}\n")),
        }
    }

    fn write(&mut self, arguments: fmt::Arguments<'_>) {
        self.text.write_fmt(arguments).expect("writing into a String cannot fail");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn metrics_have_one_description_and_escaped_labels() {
        let mut exposition = Exposition::default();
        let sample = |labels, value| Sample {
            name: "x_total",
            help: "Things\nseen.",
            kind: MetricKind::Counter,
            labels,
            value,
        };
        exposition.samples([
            sample(&[("a", "q\"\\\n")], MetricValue::Count(1)),
            sample(&[("a", "b"), ("c", "d")], MetricValue::Count(2)),
        ]);
        exposition.sample(&Sample {
            name: "y",
            help: "Y.",
            kind: MetricKind::Gauge,
            labels: &[],
            value: MetricValue::Real(0.5),
        });
        let expected = "# HELP x_total Things\\nseen.\n# TYPE x_total \
                        counter\nx_total{a=\"q\\\"\\\\\\n\"} 1\nx_total{a=\"b\",c=\"d\"} 2\n# \
                        HELP y Y.\n# TYPE y gauge\ny 0.5\n";
        assert_eq!(exposition.into_text(), expected);
    }

    #[test]
    fn buckets_are_cumulative_and_include_their_bound() {
        let histogram = Histogram::default();
        for micros in [1, 50, 51, 20_000_000] {
            histogram.record(Duration::from_micros(micros));
        }
        let mut exposition = Exposition::default();
        exposition.histogram("t_seconds", "T.", &[("route", "kv")], &histogram);
        let text = exposition.into_text();
        assert!(text.contains("t_seconds_bucket{route=\"kv\",le=\"0.00005\"} 2\n"), "{text}");
        assert!(text.contains("t_seconds_bucket{route=\"kv\",le=\"0.0001\"} 3\n"), "{text}");
        assert!(text.contains("t_seconds_bucket{route=\"kv\",le=\"10\"} 3\n"), "{text}");
        assert!(text.contains("t_seconds_bucket{route=\"kv\",le=\"+Inf\"} 4\n"), "{text}");
        assert!(
            text.contains(
                "t_seconds_sum{route=\"kv\"} 20.000102\nt_seconds_count{route=\"kv\"} 4\n"
            ),
            "{text}"
        );
    }
}
