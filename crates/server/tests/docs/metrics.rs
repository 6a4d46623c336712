//! Checks the format of `/metrics`, and compares it with docs/reference/metrics.md and with the
//! queries in deploy/.

use super::promql::{read_expression, read_rules};
use crate::servers::{config, on_one_thread, start};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

type Labels = BTreeMap<String, String>;

/// All samples of one metric.
#[derive(Debug, Default)]
struct Family {
    help: String,
    kind: String,
    /// The suffix of the name, the labels and the value.
    samples: Vec<(String, Labels, f64)>,
}

/// Parses the text format. Panics if it is invalid.
fn parse(text: &str) -> BTreeMap<String, Family> {
    let mut families = BTreeMap::<String, Family>::new();
    let mut current = String::new();
    let mut series = BTreeSet::new();
    assert!(text.ends_with('\n'), "the last line has no end");
    for line in text.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let (name, help) = rest.split_once(' ').unwrap_or_else(|| panic!("no help: {line}"));
            assert!(help.ends_with('.') && help.len() > 5, "not a sentence: {line}");
            let family = Family { help: help.to_owned(), ..Family::default() };
            assert!(families.insert(name.to_owned(), family).is_none(), "duplicate {name}");
            name.clone_into(&mut current);
        } else if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').unwrap_or_else(|| panic!("no type: {line}"));
            assert_eq!(name, current, "the type follows the help");
            kind.clone_into(&mut families.get_mut(name).expect("the help comes first").kind);
        } else {
            let (name_and_labels, value) =
                line.rsplit_once(' ').unwrap_or_else(|| panic!("no value: {line}"));
            let (name, labels) = match name_and_labels.split_once('{') {
                Some((name, labels)) => (
                    name,
                    parse_labels(
                        labels.strip_suffix('}').unwrap_or_else(|| panic!("open labels: {line}")),
                    ),
                ),
                None => (name_and_labels, Labels::new()),
            };
            let suffix = name
                .strip_prefix(current.as_str())
                .unwrap_or_else(|| panic!("{name} is below {current}"));
            assert!(
                series.insert((name.to_owned(), labels.clone())),
                "duplicate {name_and_labels}"
            );
            let family = families.get_mut(&current).expect("samples follow the help");
            assert!(!family.kind.is_empty(), "{name} has no type");
            let value: f64 = value.parse().unwrap_or_else(|_| panic!("invalid number: {line}"));
            assert!(value >= 0.0, "negative value: {line}");
            family.samples.push((suffix.to_owned(), labels, value));
        }
    }
    families
}

fn parse_labels(text: &str) -> Labels {
    let mut labels = Labels::new();
    let mut rest = text;
    while let Some((name, after)) = rest.split_once("=\"") {
        let (value, after) =
            after.split_once('"').unwrap_or_else(|| panic!("missing quote: {text}"));
        assert!(!value.contains('\\') && !value.is_empty(), "unexpected escape: {text}");
        assert!(is_name(name), "invalid label {name}");
        assert!(labels.insert(name.to_owned(), value.to_owned()).is_none(), "duplicate {name}");
        rest = after.trim_prefix(',');
    }
    assert!(rest.is_empty(), "invalid label {rest}");
    labels
}

fn is_name(name: &str) -> bool {
    name.starts_with(|c: char| c.is_ascii_lowercase())
        && name.chars().all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_')
}

/// Checks names, units and types.
fn check(name: &str, family: &Family) {
    let Family { help, kind, samples } = family;
    assert!(is_name(name) && !name.contains("__"), "{name}");
    assert!(name.starts_with("flotilla_") || name.starts_with("process_"), "{name}");
    for unit in [
        "ms", "millis", "micros", "us", "nanos", "ns", "minutes", "kb", "mb", "mib", "kib",
        "percent",
    ] {
        assert!(!name.split('_').any(|word| word == unit), "{name} has no base unit");
    }
    let unit = name.trim_suffix("_total");
    if name.split('_').any(|word| word == "bytes" || word == "seconds") {
        assert!(
            unit.ends_with("_bytes") || unit.ends_with("_seconds"),
            "the unit of {name} is not last"
        );
    }
    let words = help.to_ascii_lowercase();
    assert!(
        !words.starts_with("bytes ") && !words.starts_with("about how many bytes")
            || unit.ends_with("_bytes"),
        "{name}: {help}"
    );
    assert!(!words.starts_with("time ") || unit.ends_with("_seconds"), "{name}: {help}");
    match kind.as_str() {
        "counter" => assert!(name.ends_with("_total"), "invalid name of a counter: {name}"),
        "gauge" => {
            assert!(
                ["_total", "_count", "_sum", "_bucket"].iter().all(|end| !name.ends_with(end)),
                "invalid name of a gauge: {name}"
            )
        }
        "histogram" => return check_histogram(name, samples),
        other => panic!("{name} is a {other}"),
    }
    assert!(
        samples.iter().all(|(suffix, labels, _)| suffix.is_empty() && !labels.contains_key("le")),
        "{name}"
    );
    assert!(!samples.is_empty(), "{name} has no samples");
}

/// The suffix of the name, the bound of the bucket and the value.
type Point<'a> = (&'a str, Option<f64>, f64);

fn check_histogram(name: &str, samples: &[(String, Labels, f64)]) {
    assert!(name.ends_with("_seconds") || name.ends_with("_bytes"), "{name} has no unit");
    let mut by_labels: BTreeMap<Labels, Vec<Point<'_>>> = BTreeMap::new();
    for (suffix, labels, value) in samples {
        let mut labels = labels.clone();
        let bound = labels.remove("le").map(|bound| {
            if bound == "+Inf" { f64::INFINITY } else { bound.parse().expect("a bound") }
        });
        assert_eq!(bound.is_some(), suffix == "_bucket", "{name}");
        by_labels.entry(labels).or_default().push((suffix, bound, *value));
    }
    for (labels, samples) in by_labels {
        let buckets: Vec<(f64, f64)> =
            samples.iter().filter_map(|(_, bound, value)| Some(((*bound)?, *value))).collect();
        assert!(
            buckets.is_sorted_by(|a, b| a.0 < b.0 && a.1 <= b.1),
            "{name} {labels:?}: {buckets:?}"
        );
        let of = |suffix| {
            samples
                .iter()
                .filter(|sample| sample.0 == suffix)
                .map(|sample| sample.2)
                .collect::<Vec<_>>()
        };
        let (last, count) = (buckets.last().expect("buckets"), of("_count"));
        assert_eq!((last.0, vec![last.1]), (f64::INFINITY, count), "{name} {labels:?}");
        assert_eq!(of("_sum").len(), 1, "{name} {labels:?}");
    }
}

/// The type that docs/reference/metrics.md derives from a name.
fn documented_kind(name: &str) -> &'static str {
    if name.ends_with("_total") {
        "counter"
    } else if name.ends_with("_duration_seconds") {
        "histogram"
    } else {
        "gauge"
    }
}

/// The expected row in docs/reference/metrics.md.
fn row(name: &str, family: &Family) -> String {
    let labels: BTreeSet<&str> = family
        .samples
        .iter()
        .flat_map(|(_, labels, _)| labels.keys())
        .map(String::as_str)
        .collect();
    let labels: Vec<&str> = labels.into_iter().filter(|label| *label != "le").collect();
    if labels.is_empty() {
        format!("| `{name}` | {} |", family.help)
    } else {
        format!("| `{name}{{{}}}` | {} |", labels.join(","), family.help)
    }
}

/// Starts two nodes and returns the metrics of the first one, after a write and a read of a missing
/// key.
async fn metrics_of_cluster(directory: &Path) -> BTreeMap<String, Family> {
    let dir = |name: &str| directory.join(name);
    let first =
        start(config(&dir("n1"), |s| s.name = Some("n1".to_owned()))).await.expect("a start");
    first.ask_until(200, "GET", "/readyz", "").await;
    let join =
        config(&dir("n2"), |s| (s.name, s.join) = (Some("n2".to_owned()), Some(first.url())));
    let second = start(join).await.expect("n2 joins");
    second.put("k", "v").await;
    first.ask_leader("PUT", "/v1/indexes/i", r#"{"prefix":"d","fields":{"n":"tag"}}"#).await;
    for role in ["backup", "standby"] {
        let times = "restore_point_ms=1&late_after_ms=9000000000000";
        first.ask_until(200, "POST", &format!("/v1/backup?role={role}&name=a&{times}"), "").await;
    }
    assert_eq!(first.ask("GET", "/v1/kv/absent", "").await.0, 404);
    let old_token = format!("Authorization: Bearer {}", first.create_user("shop").await);
    first.ask_until(200, "POST", "/v1/users/shop/rotate", "").await;
    first.send("PUT", "/v1/kv/w/k", &[&old_token], "").await;
    let is_complete = |text: &str| {
        text.contains("flotilla_link_up{peer=\"n2\"} 1")
            && text.contains("flotilla_certificate_")
            && text.contains("flotilla_database_")
            && text.contains("flotilla_index_")
    };
    // The threads publish their counters once per second.
    let mut text = first.ask_until(200, "GET", "/metrics", "").await;
    while value(&parse(&text), "flotilla_log_batches_total", &[]) < 1.0 || !is_complete(&text) {
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        text = first.ask_until(200, "GET", "/metrics", "").await;
    }
    second.stop().await;
    first.stop().await;
    parse(&text)
}

#[test]
fn metrics_are_valid_and_documented() {
    on_one_thread(async |directory| {
        let families = metrics_of_cluster(directory.path()).await;
        for (name, family) in &families {
            check(name, family);
            assert_eq!(family.kind, documented_kind(name), "the name {name} implies another type");
        }
        let refused = [("route", "kv_get"), ("status", "4xx"), ("outcome", "not-applied")];
        assert_eq!(value(&families, "flotilla_http_requests_total", &refused), 1.0);
        for name in [
            "flotilla_proposals_total",
            "flotilla_elections_begun_total",
            "flotilla_raft_leader_changes_total",
            "flotilla_raft_term_max",
            "flotilla_applied_entries_total",
            "flotilla_log_segments",
            "flotilla_log_disk_bytes",
            "flotilla_keys",
            "flotilla_shards",
            "flotilla_disk_free_bytes",
            "process_resident_memory_bytes",
        ] {
            assert!(value(&families, name, &[]) > 0.0, "{name}");
        }
        for name in [
            "flotilla_link_sent_bytes_total",
            "flotilla_link_frames_received_total",
            "flotilla_link_connects_total",
        ] {
            assert!(value(&families, name, &[("peer", "n2")]) > 0.0, "{name}");
        }
        let page = file("docs/reference/metrics.md");
        let documented: BTreeSet<&str> =
            page.lines().filter(|line| line.starts_with("| `")).collect();
        let expected: BTreeSet<String> =
            families.iter().map(|(name, family)| row(name, family)).collect();
        let missing: Vec<&str> =
            expected.iter().map(String::as_str).filter(|row| !documented.contains(row)).collect();
        let stale: Vec<&&str> = documented.iter().filter(|row| !expected.contains(**row)).collect();
        assert!(
            missing.is_empty() && stale.is_empty(),
            "docs/reference/metrics.md lacks\n{}\nand has outdated rows\n{stale:#?}",
            missing.join("\n")
        );
    });
}

/// The value of one series.
fn value(families: &BTreeMap<String, Family>, name: &str, labels: &[(&str, &str)]) -> f64 {
    let labels: Labels =
        labels.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
    let family = families.get(name).unwrap_or_else(|| panic!("{name} is missing"));
    family
        .samples
        .iter()
        .find(|sample| sample.1 == labels)
        .unwrap_or_else(|| panic!("{name} has no {labels:?}"))
        .2
}

/// A file of the repository.
fn file(path: &str) -> String {
    let full = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path);
    std::fs::read_to_string(full).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The labels of a metric with their values; `None` if the metric does not exist.
fn labels_of(
    families: &BTreeMap<String, Family>,
    metric: &str,
) -> Option<BTreeMap<String, BTreeSet<String>>> {
    // Prometheus adds these labels, and the metric `up`.
    let mut labels: BTreeMap<String, BTreeSet<String>> =
        ["job", "instance"].map(|label| (label.to_owned(), BTreeSet::new())).into();
    let mut exists = metric == "up";
    for (family, Family { samples, .. }) in families {
        let of_metric = samples
            .iter()
            .filter(|(suffix, ..)| metric.strip_prefix(family.as_str()) == Some(suffix));
        for (label, value) in of_metric.inspect(|_| exists = true).flat_map(|(_, labels, _)| labels)
        {
            labels.entry(label.clone()).or_default().insert(value.clone());
        }
    }
    exists.then_some(labels)
}

/// Checks that all metrics and labels in an expression and its legend exist.
fn check_expression(families: &BTreeMap<String, Family>, text: &str, legend: &str) {
    let expression = read_expression(text);
    assert!(!expression.selectors.is_empty(), "no metric: {text}");
    let mut known = BTreeSet::new();
    for selector in &expression.selectors {
        let labels = labels_of(families, &selector.metric)
            .unwrap_or_else(|| panic!("unknown metric {}: {text}", selector.metric));
        for (label, operator, compared) in &selector.matchers {
            let values = labels
                .get(label)
                .unwrap_or_else(|| panic!("{} has no label {label}: {text}", selector.metric));
            let is_regex = operator.ends_with('~');
            let mut compared = compared.split(|c| is_regex && c == '|');
            // Names of nodes and the dashboard's variables are unknown here.
            let is_known = |value: &str| {
                label == "job"
                    || label == "instance"
                    || value.starts_with('$')
                    || values.contains(value)
            };
            assert!(
                compared.all(is_known),
                "{label} of {} has no such value: {text}",
                selector.metric
            );
        }
        known.extend(labels.into_keys());
    }
    assert!(expression.grouping.is_subset(&known), "unknown label for grouping: {text}");
    let grouped = if expression.grouping.is_empty() { known } else { expression.grouping };
    for label in legend.split("{{").skip(1) {
        let label = label.split("}}").next().unwrap_or_default();
        assert!(grouped.contains(label), "unknown label in the legend {legend}: {text}");
    }
}

/// All panels of a dashboard or a row, including those in collapsed rows.
fn panels(of: &Value) -> Vec<&Value> {
    let own = of["panels"].as_array().into_iter().flatten();
    own.flat_map(|panel| [vec![panel], panels(panel)].concat()).collect()
}

fn text<'a>(of: &'a Value, pointer: &str) -> &'a str {
    of.pointer(pointer).and_then(Value::as_str).unwrap_or_default()
}

fn check_dashboard(families: &BTreeMap<String, Family>, dashboard: &Value) {
    let (mut ids, mut queries) = (BTreeSet::new(), 0);
    for panel in panels(dashboard) {
        let title = text(panel, "/title");
        assert!(
            !title.is_empty() && ids.insert(panel["id"].as_u64().expect("an id")),
            "missing title or duplicate id: {title}"
        );
        if text(panel, "/type") == "row" {
            continue;
        }
        let description = text(panel, "/description");
        assert!(
            description.ends_with('.') && description.len() > 20,
            "the description of {title} is not a sentence"
        );
        assert!(!text(panel, "/fieldConfig/defaults/unit").is_empty(), "{title} has no unit");
        let targets = panel["targets"].as_array().unwrap_or_else(|| panic!("{title} has no query"));
        for target in targets {
            check_expression(families, text(target, "/expr"), text(target, "/legendFormat"));
            queries += 1;
        }
    }
    assert!(queries > 0, "no queries");
    let variables: BTreeMap<&str, &Value> = dashboard
        .pointer("/templating/list")
        .and_then(Value::as_array)
        .into_iter()
        .flatten()
        .map(|v| (text(v, "/name"), v))
        .collect();
    for name in ["job", "instance"] {
        let query = text(
            variables.get(name).unwrap_or_else(|| panic!("no variable {name}")),
            "/query/query",
        );
        let query = query.strip_circumfix("label_values(", ')');
        let (selector, label) = query
            .and_then(|query| query.rsplit_once(", "))
            .unwrap_or_else(|| panic!("the variable {name} has no label"));
        assert_eq!(label, name);
        check_expression(families, selector, "");
    }
}

fn check_rules(families: &BTreeMap<String, Family>, rules: &str) {
    let (count, rules) = (rules.matches("- alert:").count(), read_rules(rules));
    assert_eq!(rules.len(), count, "some rules were not parsed");
    assert!(count > 0, "no rules");
    let mut names = BTreeSet::new();
    for rule in &rules {
        let (name, summary, description) =
            (rule.text("alert"), rule.text("summary"), rule.text("description"));
        assert!(names.insert(name), "duplicate {name}");
        check_expression(families, rule.text("expr"), "");
        assert!(
            ["critical", "warning", "info"].contains(&rule.text("severity")),
            "invalid severity of {name}"
        );
        assert!(
            !summary.is_empty() && !summary.ends_with('.'),
            "the summary of {name} must be a heading"
        );
        assert!(description.ends_with('.'), "the description of {name} must be sentences");
        let links: Vec<&str> = description.split("docs/").skip(1).collect();
        assert!(!links.is_empty(), "{name} has no link to the manual");
        for link in links {
            let (page, rest) = link.split_once(", \"").expect("a page and a section");
            let section = rest.split('"').next().unwrap_or_default();
            let text = file(&format!("docs/{page}"));
            assert!(
                text.lines().any(|line| line.ends_with(&format!("## {section}"))),
                "{name}: no section {section}"
            );
        }
    }
}

#[test]
fn queries_of_dashboard_and_alerts_use_existing_metrics() {
    on_one_thread(async |directory| {
        let families = metrics_of_cluster(directory.path()).await;
        check_rules(&families, &file("deploy/prometheus/alerts.yml"));
        let dashboard: Value =
            serde_json::from_str(&file("deploy/grafana/flotilla.json")).expect("JSON");
        check_dashboard(&families, &dashboard);
    });
}
