//! Checks rules that the compiler cannot check: the direction of imports, the deterministic core,
//! the places for old formats, the width of lines, module docs, and the links of the docs.

mod earlier;
mod imports;
mod links;

use anyhow::{Context, Result, bail};
use std::fs;
use std::path::{Path, PathBuf};

/// rustfmt does not wrap comments, strings and macros.
const COLUMNS_MAX: usize = 100;

/// Build output and installed libraries.
const FOREIGN_DIRECTORIES: &[&str] = &["target", "node_modules", ".venv"];

/// Crates whose code must be deterministic.
const DETERMINISTIC: &[&str] = &[
    "types",
    "consensus",
    "protocol",
    "control",
    "state-machine",
    "node",
    "api",
    "json",
    "lua",
    "commands",
    "search",
    "storage",
];
/// These must be deterministic too, but they have futures.
const CLIENTS_OF_A_NODE: &[&str] = &["gateway", "feed", "executor", "searcher", "redis"];
/// Files of these crates that may use files and threads. `memtable.rs` and `overlay.rs` have hash
/// maps, whose order nothing depends on.
const EXCEPTIONS: &[&str] = &[
    "crates/commands/src/golden.rs",
    "crates/json/src/tests.rs",
    "crates/lua/src/tests/limits.rs",
    "crates/state-machine/src/apply/overlay.rs",
    "crates/storage/src/disk/file_disk.rs",
    "crates/storage/src/store/engine/copies.rs",
    "crates/storage/src/store/engine/merge/garbage.rs",
    "crates/storage/src/store/engine/merge/mod.rs",
    "crates/storage/src/store/engine/merge/pacing.rs",
    "crates/storage/src/store/engine/mod.rs",
    "crates/storage/src/store/engine/reserve.rs",
    "crates/storage/src/store/engine/tests/backlog.rs",
    "crates/storage/src/store/engine/tests/faults.rs",
    "crates/storage/src/store/engine/tests/filters.rs",
    "crates/storage/src/store/engine/tests/mod.rs",
    "crates/storage/src/store/engine/tests/size.rs",
    "crates/storage/src/store/memtable.rs",
    "crates/storage/src/store/recent/tests.rs",
];
/// Libraries, and the only place that may use each.
const LIBRARIES: &[(&str, &str)] = &[
    ("lsm_tree::", "crates/storage/src/store/engine/"),
    ("raft::", "crates/consensus/"),
    ("mlua_sys", "crates/lua/"),
];

/// Forbidden in deterministic code.
const FORBIDDEN: &[&str] = &[
    "std::fs",
    "std::net",
    "std::thread",
    "std::env::",
    "std::process",
    "Instant::now",
    "SystemTime",
    "HashMap",
    "HashSet",
    "thread_rng",
    "rand::",
    "tokio::net",
    "tokio::spawn",
    "tokio::task",
    "tokio::time",
];
const ASYNC: &[&str] = &["tokio", "async fn"];

pub(crate) fn run() -> Result<()> {
    let root =
        Path::new(env!("CARGO_MANIFEST_DIR")).parent().context("xtask is in the workspace")?;
    let mut errors = Vec::new();
    imports::check(root, &mut errors)?;
    links::check(root, &mut errors)?;
    check_tests(&root.join("crates"), &mut errors)?;
    let mut files = Vec::new();
    collect(&root.join("crates"), "rs", &mut files)?;
    collect(&root.join("xtask"), "rs", &mut files)?;
    for path in files {
        let relative = path.strip_prefix(root)?.to_string_lossy().replace('\\', "/");
        let text = fs::read_to_string(&path)?;
        check_file(&relative, &text, &mut errors);
    }
    if errors.is_empty() {
        return Ok(());
    }
    for error in &errors {
        eprintln!("tidy: {error}");
    }
    bail!("{} errors", errors.len())
}

/// Checks that `tests/all.rs` contains each test file of its crate. Otherwise cargo would ignore
/// the file.
fn check_tests(crates: &Path, errors: &mut Vec<String>) -> Result<()> {
    for entry in fs::read_dir(crates)? {
        let tests = entry?.path().join("tests");
        let Ok(all) = fs::read_to_string(tests.join("all.rs")) else { continue };
        for entry in fs::read_dir(&tests)? {
            let path = entry?.path();
            let name = path.file_stem().unwrap_or_default().to_string_lossy().into_owned();
            let is_module = path.join("mod.rs").exists()
                || path.extension().is_some_and(|extension| extension == "rs");
            if is_module && name != "all" && !all.contains(&format!("mod {name};")) {
                errors.push(format!("{}: add `mod {name};` to all.rs", path.display()));
            }
        }
    }
    Ok(())
}

fn check_file(relative: &str, text: &str, errors: &mut Vec<String>) {
    let is_source = relative.contains("/src/");
    if is_source && !text.starts_with("//!") && !relative.ends_with("/tests.rs") {
        errors.push(format!("{relative}: the module doc (//!) is missing"));
    }
    for (number, line) in (1..).zip(text.lines()) {
        if line.chars().count() > COLUMNS_MAX {
            errors.push(format!("{relative}:{number}: more than {COLUMNS_MAX} columns"));
        }
    }
    for (library, place) in LIBRARIES {
        let is_allowed = relative.starts_with("xtask") || relative.starts_with(place);
        if is_source
            && !is_allowed
            && code_lines(text).any(|(_, line)| contains_word(line, library))
        {
            errors.push(format!("{relative}: {library} is allowed only in {place}"));
        }
    }
    earlier::check(relative, text, errors);
    let is_in = |crates: &[&str]| {
        crates.iter().any(|name| relative.starts_with(&format!("crates/{name}/src/")))
    };
    let forbidden = if is_in(CLIENTS_OF_A_NODE) {
        FORBIDDEN.to_vec()
    } else if is_in(DETERMINISTIC) && !EXCEPTIONS.contains(&relative) {
        [FORBIDDEN, ASYNC].concat()
    } else {
        return;
    };
    for (number, line) in code_lines(text) {
        for word in &forbidden {
            if contains_word(line, word) {
                errors.push(format!("{relative}:{number}: `{word}` in deterministic code"));
            }
        }
    }
}

/// Whether `word` occurs, but not as the end of a longer one.
fn contains_word(line: &str, word: &str) -> bool {
    line.match_indices(word)
        .any(|(at, _)| !line[..at].ends_with(|c: char| c.is_alphanumeric() || c == '_'))
}

/// Lines of code before the unit tests, without comments.
fn code_lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    text.lines()
        .enumerate()
        .take_while(|(_, line)| *line != "mod tests {")
        .map(|(number, line)| (number + 1, line.split("//").next().unwrap_or_default()))
}

/// Adds all files in `directory` with this extension to `files`.
fn collect(directory: &Path, extension: &str, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            if !FOREIGN_DIRECTORIES.iter().any(|name| path.ends_with(name)) {
                collect(&path, extension, files)?;
            }
        } else if path.extension().is_some_and(|found| found == extension) {
            files.push(path);
        }
    }
    files.sort();
    Ok(())
}
