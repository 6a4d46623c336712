//! Files as other programs write them, through `import`, `txn` and `restore`.

use super::{TestCluster, binary, flotilla, outcome};
use flate2::write::GzEncoder;
use std::io::Write;
use std::process::{Command, Stdio};

const EXPECTED: &str = "city\tZürich\nuser/1\tAda\n";

fn path(name: &str) -> String {
    format!("{}/tests/inputs/{name}", env!("CARGO_MANIFEST_DIR"))
}

fn content(name: &str) -> Vec<u8> {
    std::fs::read(path(name)).expect("a fixture")
}

impl TestCluster {
    /// Runs a command whose standard input is a pipe.
    pub(super) fn pipe(&self, input: &[u8], arguments: &[&str]) -> (i32, String, String) {
        let mut child = Command::new(binary())
            .args(arguments)
            .args(["--endpoint", &self.endpoints(), "--timeout", "30s"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the binary runs");
        // A command that fails may not read everything.
        let _ = child.stdin.take().expect("a pipe").write_all(input);
        outcome(child.wait_with_output().expect("the command ends"))
    }

    /// Lists all keys, and deletes those of the fixtures.
    fn take_keys(&self) -> String {
        let (_, keys, _) = self.pipe(b"", &["scan"]);
        for key in ["city", "user/1"] {
            assert_eq!(self.pipe(b"", &["del", key]).0, 0);
        }
        keys
    }
}

#[test]
fn import_reads_ordinary_files_and_pipes() {
    let cluster = TestCluster::start(1);
    for name in [
        "import-expected.ndjson",
        "import-bom.ndjson",
        "import-utf16.ndjson",
        "import-array.json",
        "import-indented.json",
        "import-consul.json",
        "import-etcd.json",
        "import.csv",
        "import.csv.zip",
        "import.ndjson.gz",
    ] {
        let copy = cluster.path("keys");
        std::fs::copy(path(name), &copy).expect("copied");
        for file in [copy.to_str().expect("text"), "/dev/fd/0"] {
            let (code, _, error) = cluster.pipe(&content(name), &["import", file]);
            assert_eq!((code, &*error, &*cluster.take_keys()), (0, "", EXPECTED), "{name} {file}");
        }
    }
    // Too long to be checked first.
    let long = format!("key,value\ncity,Zürich\n{}\nuser/1,Ada", " ".repeat(17 << 20));
    assert_eq!(cluster.pipe(long.as_bytes(), &["import"]).0, 0);
    assert_eq!(cluster.take_keys(), EXPECTED);
}

#[test]
fn refusal_names_the_file_and_the_cause() {
    for (name, cause) in [
        ("import-seconds.ndjson", "looks like seconds"),
        ("import-latin1.ndjson", "line 1 is not UTF-8"),
        ("import-number.ndjson", "line 1: `value` is a number"),
        ("two-files.zip", "the ZIP archive has 2 files"),
    ] {
        let (code, _, error) = flotilla(&["import", "--dry-run", &path(name)]);
        assert!(code == 1 && error.contains(name) && error.contains(cause), "{name}: {error}");
    }
}

#[test]
fn import_writes_nothing_if_the_last_line_is_invalid() {
    let cluster = TestCluster::start(1);
    let line = |number| format!("{{\"key\":\"k{number}\",\"value\":\"v\"}}\n");
    let input = (0..2_500).map(line).collect::<String>() + "{";
    let (code, _, error) = cluster.pipe(input.as_bytes(), &["import", "--jobs", "1"]);
    assert!(code == 1 && error.contains("line 2501"), "{error}");
    assert_eq!(cluster.take_keys().lines().count(), 0);
}

#[test]
fn summary_counts_all_lines_of_ndjson() {
    let cluster = TestCluster::start(1);
    for (text, lines) in
        [("@", 1), ("\n@\r\n\r\n@\n\n", 5), ("\n\n", 2), ("@\nx\n@", 2), ("[@,@]", 2)]
    {
        let input = text.replace('@', r#"{"key":"a","value":"1"}"#);
        for flag in ["--dry-run", "--jobs=1"] {
            let (_, out, error) = cluster.pipe(input.as_bytes(), &["import", "--json", flag]);
            let summary: serde_json::Value = serde_json::from_str(&out).expect(&error);
            assert_eq!(summary["lines"], lines, "{text:?} {flag}");
        }
    }
}

#[test]
fn import_ignores_the_hidden_files_of_macos_in_an_archive() {
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    let mut archive = zip::ZipWriter::new(file.as_file());
    for name in ["data/.DS_Store", "data/keys.csv", "__MACOSX/data/._keys.csv"] {
        archive.start_file(name, zip::write::SimpleFileOptions::default()).expect("started");
        archive.write_all(b"key,value\na,1").expect("written");
    }
    archive.finish().expect("written");
    let (code, _, error) = flotilla(&["import", "--dry-run", &file.path().to_string_lossy()]);
    assert_eq!(code, 0, "{error}");
}

#[test]
fn import_reads_an_archive_whose_names_are_not_utf8() {
    let mut archive = zip::ZipWriter::new(std::io::Cursor::new(Vec::new()));
    archive.start_file("schl_ssel.csv", zip::write::SimpleFileOptions::default()).expect("started");
    archive.write_all(b"key,value\na,1").expect("written");
    let mut bytes = archive.finish().expect("written").into_inner();
    for at in 0..bytes.len() {
        if bytes[at..].starts_with(b"_ssel") {
            // The letter ü, as Windows stores it.
            bytes[at] = 0x81;
        }
    }
    let file = tempfile::NamedTempFile::new().expect("a temporary file");
    std::fs::write(&file, bytes).expect("written");
    let (code, _, error) = flotilla(&["import", "--dry-run", &file.path().to_string_lossy()]);
    assert_eq!(code, 0, "{error}");
}

#[test]
fn txn_reads_utf8_and_utf16() {
    let cluster = TestCluster::start(1);
    for input in
        [content("txn-bom.json"), content("txn-utf16.json"), gzip(&content("txn-bom.json"))]
    {
        let (code, _, error) = cluster.pipe(&input, &["txn"]);
        assert_eq!((code, &*error, &*cluster.take_keys()), (0, "", EXPECTED));
    }
    let (code, _, error) = cluster.pipe(b"{\n\"\xfc\"}", &["txn"]);
    assert!(code == 1 && error.contains("line 2 is not UTF-8"), "{error}");
    let (code, _, error) = cluster.pipe("{\n“then”:[]}".as_bytes(), &["txn"]);
    assert!(code == 2 && error.contains("key must be a string at line 2 column 1"), "{error}");
}

#[test]
fn utf32_and_unmarked_utf16_write_nothing() {
    let cluster = TestCluster::start(1);
    for (text, arguments, step) in [
        (r#"{"key":"city","value":"Bern"}"#, &["import"][..], "--encoding"),
        ("city,Bern\n", &["import", "--no-header"], "--encoding"),
        (r#"{"then":[{"put":{"key":"city","value":"Bern"}}]}"#, &["txn"], "as UTF-8"),
    ] {
        let marked = format!("\u{feff}{text}");
        let inputs: [Vec<u8>; 4] = [
            text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
            text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
            marked.chars().map(u32::from).flat_map(u32::to_le_bytes).collect(),
            marked.chars().map(u32::from).flat_map(u32::to_be_bytes).collect(),
        ];
        for input in inputs {
            let (code, _, error) = cluster.pipe(&input, arguments);
            assert!(code == 1 && error.contains("line 1 ") && error.contains(step), "{error}");
        }
    }
    assert_eq!(cluster.take_keys(), "");
}

#[test]
fn export_writes_to_a_pipe() {
    let cluster = TestCluster::start(1);
    cluster.pipe(&content("import-expected.ndjson"), &["import"]);
    let (code, lines, error) = cluster.pipe(b"", &["export", "/dev/fd/1"]);
    assert_eq!((code, lines.lines().count()), (0, 2), "{error}");
}

#[test]
fn restore_reads_a_compressed_backup() {
    let [source, target] = [TestCluster::start(1), TestCluster::start(1)];
    source.pipe(&content("import-expected.ndjson"), &["import"]);
    let backup = super::run(&["backup", "-", "--endpoint", &source.endpoints()]).stdout;
    let (code, _, error) = target.pipe(&gzip(&backup), &["restore", "-"]);
    assert_eq!((code, &*target.take_keys()), (0, EXPECTED), "{error}");
}

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).expect("memory");
    encoder.finish().expect("memory")
}
