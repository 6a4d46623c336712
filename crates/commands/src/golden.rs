//! Runs the golden scripts in `testscripts/FAMILY/`. `UPDATE_GOLDENFILES=1` rewrites the replies.
//!
//! A line that begins with `> ` is an inline command, and the next line is its reply. `#` begins a
//! comment. Three commands control the store: `!advance MS`, `!resp 2|3`, and `!tiny` for pages
//! with few items.
#![expect(clippy::disallowed_methods, reason = "the scripts are files")]

use crate::MemoryStore;
use crate::arguments::{database, is};
use flotilla_api::redis::{Protocol, Value};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

#[test]
fn scripts_get_their_replies() {
    let paths: Vec<_> = list("testscripts".as_ref()).flat_map(|family| list(&family)).collect();
    assert!(!paths.is_empty());
    for path in paths {
        let script = fs::read_to_string(&path).unwrap();
        let played = play(&script);
        if std::env::var("UPDATE_GOLDENFILES").is_ok() {
            fs::write(&path, played).unwrap();
            continue;
        }
        for (number, (found, expected)) in (1..).zip(played.lines().zip(script.lines())) {
            assert_eq!(found, expected, "{}:{number}", path.display());
        }
        assert_eq!(played.lines().count(), script.lines().count(), "{}", path.display());
    }
}

fn list(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path())
}

fn play(script: &str) -> String {
    let mut store = MemoryStore::default();
    let mut lines = Vec::new();
    for line in script.lines().filter(|line| line.is_empty() || line.starts_with(['>', '#'])) {
        lines.push(line.to_owned());
        if let Some(directive) = line.strip_prefix("> !") {
            control(&mut store, directive);
        } else if let Some(command) = line.strip_prefix("> ") {
            let words = MemoryStore::words(command);
            let reply = store.run_words(&words);
            if is(&words[0], "select") && reply == Value::OK {
                store.space = database(&words[1]).unwrap();
            }
            lines.push(show(&reply));
        }
    }
    lines.join("\n") + "\n"
}

fn control(store: &mut MemoryStore, directive: &str) {
    match directive.split(' ').collect::<Vec<_>>()[..] {
        ["advance", ms] => store.advance(Duration::from_millis(ms.parse().unwrap())),
        ["resp", "2"] => store.protocol = Protocol::Resp2,
        ["resp", "3"] => store.protocol = Protocol::Resp3,
        ["tiny"] => {
            store.limits.page_bytes = 64;
            store.limits.small_items_max = 2;
            store.limits.freed_items_max = 1;
        }
        _ => panic!("unknown directive {directive:?}"),
    }
}

/// A reply in one line.
pub(crate) fn show(value: &Value) -> String {
    let join = |items: &[Value]| items.iter().map(show).collect::<Vec<_>>().join(", ");
    let map = |fields: Vec<String>| format!("{{{}}}", fields.join(", "));
    match value {
        Value::Status(text) => format!("+{text}"),
        Value::Line(text) => format!("+{}", text.escape_ascii()),
        Value::Error(text) => format!("-{}", text.replace(['\r', '\n'], " ")),
        Value::Integer(number) => number.to_string(),
        Value::Bulk(bytes) => format!("\"{}\"", bytes.escape_ascii()),
        Value::Null => "null".to_owned(),
        Value::NullArray => "null array".to_owned(),
        Value::Array(items) => format!("[{}]", join(items)),
        Value::Set(items) => format!("set[{}]", join(items)),
        Value::Map(fields) => {
            map(fields.iter().map(|(a, b)| format!("{a}: {}", show(b))).collect())
        }
        Value::Pairs(pairs) => map(pairs.iter().map(|(a, b)| show(a) + ": " + &show(b)).collect()),
        Value::Double(number) => format!("{number:?}"),
        other => format!("{other:?}"),
    }
}
