//! The Helm chart and the commands that it runs accept the same sizes and times.

use super::flotilla;
use crate::cluster::TestCluster;
use flotilla_types::ByteSize;
use serde_json::{Value, json};
use std::process::Command;

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/helm/flotilla");

/// Limits of a database. `None` marks an invalid one.
const SIZES: &[(&str, Option<u64>)] = &[
    ("1Mi", Some(1 << 20)),
    ("1024Ki", Some(1 << 20)),
    ("1048576", Some(1 << 20)),
    ("1048576B", Some(1 << 20)),
    ("1049k", Some(1_049_000)),
    ("2GiB", Some(2 << 30)),
    (" 1.5 gib", Some(3 << 29)),
    ("+2G", Some(2_000_000_000)),
    ("2000000000", Some(2_000_000_000)),
    ("1e9", Some(1_000_000_000)),
    ("1.5E+9", Some(1_500_000_000)),
    (".5Gi", Some(1 << 29)),
    ("5.Gi", Some(5 << 30)),
    ("1Pi", Some(1 << 50)),
    ("0Mi", None),
    ("512Ki", None),
    ("1k", None),
    ("1M", None),
    ("1048575", None),
    ("1e6", None),
    ("1.5Pi", None),
    ("1e99", None),
    ("2GB", None),
    ("2g", None),
    ("1e3Gi", None),
    ("2000000.5", None),
    (".Gi", None),
    ("-1Gi", None),
    ("", None),
];

/// A time, and whether it is valid for `backup.keep` and for `standby.delay`.
const TIMES: &[(&str, [bool; 2])] = &[
    ("14d", [true, true]),
    ("1w0d12h500ms", [true, true]),
    ("3600", [false, true]),
    ("0d", [false, true]),
    ("1m1h", [false, false]),
    ("14days", [false, false]),
];

#[test]
fn commands_accept_exactly_the_valid_values() {
    let cluster = TestCluster::small();
    for (text, bytes) in SIZES {
        let (code, _, errors) = cluster.run(&["db", "set", "1", &format!("--bytes-max={text}")]);
        assert_eq!(code == 0, bytes.is_some(), "{text:?}: {errors}");
        if let Some(bytes) = bytes {
            assert_eq!(text.parse(), Ok(ByteSize(*bytes)), "{text:?}");
        }
    }
    for (text, expected) in TIMES {
        let accepts =
            |[command, flag]: [&str; 2]| flotilla(&[command, flag, text, "--help"]).0 == 0;
        assert_eq!(
            [["backup", "--keep"], ["restore", "--delay"]].map(accepts),
            *expected,
            "{text}"
        );
    }
}

#[test]
#[ignore = "needs Helm"]
fn chart_accepts_exactly_the_valid_values() {
    let limit = |size: Value| {
        let manifests = render(json!({"databases": {"1": {"bytesMax": size}}}))?;
        let (_, rest) = manifests.split_once("--bytes-max=").expect("a job");
        let (text, _) = rest.split_once('"').expect("a quoted flag");
        Some(text.parse::<ByteSize>().expect("a valid size").0)
    };
    for (text, bytes) in SIZES {
        assert_eq!(limit(json!(text)), *bytes, "{text:?}");
        if let Ok(number) = text.parse::<u64>() {
            assert_eq!(limit(json!(number)), *bytes, "{text} without quotes");
        }
    }
    let removal = render(json!({"databases": {"1": {"bytesMax": "none", "cache": true}}}));
    assert!(removal.expect("valid values").contains(r#""1","--none","--timeout"#));
    for (text, expected) in TIMES {
        let accepts = |[part, field]: [&str; 2]| {
            render(json!({part: {"existingClaim": "backups", field: text}})).is_some()
        };
        assert_eq!([["backup", "keep"], ["standby", "delay"]].map(accepts), *expected, "{text}");
    }
}

/// `None` if Helm refuses the values.
fn render(values: Value) -> Option<String> {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, values.to_string()).expect("space");
    let mut helm = Command::new("helm");
    helm.args(["template", "kv", CHART, "--set=tls.enabled=false", "--values"]).arg(file.path());
    let output = helm.output().expect("Helm is installed");
    output.status.success().then(|| String::from_utf8(output.stdout).expect("text"))
}
