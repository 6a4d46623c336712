//! Commands refuse an oversized input before it fills a small container.

use super::{binary, outcome};
use std::io::Write;
use std::process::{Command, Stdio};

const INPUT_MIB: usize = 200;
const PEAK_MIB_MAX: u64 = 150;

/// Writes `start`, and repeats `filler` until the command stops reading.
fn assert_refused(arguments: &[&str], start: &str, filler: &str, expected: &str) {
    let mut child = Command::new(binary())
        .args(arguments)
        .args(["--endpoint", "http://127.0.0.1:1", "--timeout", "100ms"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary runs");
    let mut input = child.stdin.take().expect("a pipe");
    input.write_all(start.as_bytes()).expect("written");
    let mebibyte = filler.repeat((1 << 20) / filler.len());
    for _ in 0..INPUT_MIB {
        if input.write_all(mebibyte.as_bytes()).is_err() {
            break;
        }
        let peak = peak_mib(child.id()).unwrap_or(0);
        assert!(peak < PEAK_MIB_MAX, "{arguments:?} {start}: {peak} MiB");
    }
    drop(input);
    let (code, _, error) = outcome(child.wait_with_output().expect("the command ends"));
    assert!(code != 0 && error.contains(expected), "{arguments:?} {start}: {error}");
}

/// Without the pages of the binary. `None` if the process has ended.
fn peak_mib(process: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{process}/status")).expect("our child");
    let kib = |name| status.split_once(name)?.1.split_whitespace().next()?.parse::<u64>().ok();
    Some(kib("VmHWM:")?.saturating_sub(kib("RssFile:")?) >> 10)
}

#[test]
fn oversized_value_transaction_or_certificate_is_refused_early() {
    assert_refused(&["put", "k", "-"], "", "x", "larger than 64MiB");
    assert_refused(&["put", "k", "--file", "/dev/stdin"], "", "x", "larger than 64MiB");
    assert_refused(&["txn"], "", "x", "larger than 65MiB");
    assert_refused(&["get", "k", "--ca", "/dev/stdin"], "", "x", "larger than 16 MiB");
}

#[test]
fn syntax_error_in_a_long_transaction_is_a_usage_error() {
    let mut child = Command::new(binary())
        .args(["txn", "--endpoint", "http://127.0.0.1:1", "--timeout", "100ms"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary runs");
    let json = format!(r#"{{"then":[{}]}}"#, r#"{"get":"a"},"#.repeat(300_000));
    child.stdin.take().expect("a pipe").write_all(json.as_bytes()).expect("written");
    let (code, _, error) = outcome(child.wait_with_output().expect("the command ends"));
    assert!(code == 2 && error.contains("trailing comma"), "{code}: {error}");
}

#[test]
fn overlong_record_is_refused_with_little_memory() {
    for (start, filler) in [
        ("key,value\na,\"", "a row with an empty cell,\"\",and so much more text after that\n"),
        ("key,value\na,", "x"),
        ("{", "\"a name\":\"and its value\","),
    ] {
        assert_refused(&["import", "--dry-run"], start, filler, "longer than 96MiB");
    }
}
