//! JSON documents, their paths, and the commands on them.

use bytes::Bytes;
use flotilla_api::redis::Value as Reply;
use flotilla_commands::MemoryStore;
use flotilla_json::text::check_size;
use flotilla_json::{Path, Value, Work, memory_bytes_to_parse};

const DOCUMENT: &str = r#"{"a":[1,-2.5e3,[true,{"a":[null]}]],"b":{"a":"\u00e9\n","p":"^.$"}}"#;
const PATHS: [&str; 6] = [
    "$..a",
    "b.a",
    "$..*",
    "$.a[-1,0:3:2]['a',\"b\"]",
    "$..[?(@.a =~ @.p || !(@[0] >= 1.5 && $.b.a != 'x'))]",
    "$.*[?@ =~ '(?i)[a-z]+' || @ == [null]]",
];

/// The text of a document gives the same document again.
pub(super) fn document(input: &[u8]) {
    for path in PATHS {
        // Any stored text may be damaged.
        let _ = Path::parse(path.as_bytes()).expect("a path").select(input, &mut Work::of(10_000));
    }
    let Ok(value) = Value::parse(input) else { return };
    assert_eq!(check_size(value.to_text().as_bytes()), Ok(()));
    assert!(value.size().memory_bytes() <= memory_bytes_to_parse(input));
    assert!(serde_json::from_slice::<&serde_json::value::RawValue>(input).is_ok());
    assert_eq!(Value::parse(value.to_text().as_bytes()), Ok(value));
}

pub(super) fn document_seeds() -> Vec<Vec<u8>> {
    [DOCUMENT, r#" {"a":18446744073709551615, "a":"\ud83d\ude00"}"#].map(Vec::from).into()
}

/// A path selects whole values.
pub(super) fn path(input: &[u8]) {
    let Ok(path) = Path::parse(input) else { return };
    let text = Value::parse(DOCUMENT.as_bytes()).expect("a document").to_text();
    let Ok(matches) = path.select(text.as_bytes(), &mut Work::of(100_000)) else { return };
    assert!(!path.is_static() || matches.len() <= 1);
    for found in matches {
        assert!(Value::parse(text[found.value].as_bytes()).is_ok());
    }
}

pub(super) fn path_seeds() -> Vec<Vec<u8>> {
    PATHS.map(Vec::from).into()
}

/// Each line is an argument of one command. The stored text stays compact and valid.
pub(super) fn command(input: &[u8]) {
    let mut words = Vec::from_iter(input.split(|byte| *byte == b'\n').map(Bytes::copy_from_slice));
    words[0] = [b"json.", &words[0][..]].concat().into();
    words.insert(1, "k".into());
    let mut store = MemoryStore::default();
    store.limits.memory_bytes_max = 1 << 20;
    store.run_words(&["json.set", "k", "$", DOCUMENT].map(Bytes::from));
    store.run_words(&words);
    if let Reply::Bulk(text) = store.run("json.get k") {
        assert_eq!(Value::parse(&text).expect("a document").to_text(), text);
    }
}

pub(super) fn command_seeds() -> Vec<Vec<u8>> {
    let commands = [
        "set % [1] xx",
        "merge % {\"a\":null}",
        "get indent _ % $",
        "del %",
        "clear %",
        "numpowby % 63",
        "strappend % \"s\"",
        "arrinsert % -1 []",
        "arrindex % 1 -9 9",
        "arrpop % 0",
        "arrtrim % 1 -1",
    ];
    let lines = commands.map(|command| command.replace(' ', "\n"));
    lines.iter().flat_map(|line| PATHS.map(|path| line.replace('%', path).into())).collect()
}
