//! Runs the `console` blocks of the manual, which show `redis-cli` at the port of the demo.
//!
//! A line that begins with `$` is a command, and the lines after it are its output. If the page
//! shows no output, the command must only succeed.

use super::{TestCluster, outcome};
use std::fs;
use std::path::Path;
use std::process::Command;

const DEMO: &str = "redis-cli -p 6380 ";

struct Example<'a> {
    command: &'a str,
    output: Vec<&'a str>,
}

fn blocks<'a>(page: &'a str, language: &str) -> impl Iterator<Item = &'a str> {
    let blocks = page.split("```").skip(1).step_by(2);
    blocks.filter_map(move |block| block.strip_prefix(language)?.strip_prefix('\n'))
}

fn examples(page: &str) -> Vec<Example<'_>> {
    let mut examples = Vec::new();
    for line in blocks(page, "console").flat_map(str::lines) {
        match line.strip_prefix("$ ") {
            Some(command) => examples.push(Example { command, output: Vec::new() }),
            None => examples.last_mut().expect("a command comes first").output.push(line),
        }
    }
    examples
}

/// Each page gets an empty cluster, and its libraries of functions as files.
fn run_page(path: &Path) -> usize {
    let page = fs::read_to_string(path).expect("a page");
    let examples = examples(&page);
    if examples.is_empty() {
        return 0;
    }
    let cluster = TestCluster::small();
    for code in blocks(&page, "lua") {
        if let Some(name) = code.lines().find_map(|line| line.strip_prefix("#!lua name=")) {
            fs::write(cluster.path(&format!("{name}.lua")), code).expect("written");
        }
    }
    let client = format!("timeout 60 redis-cli --no-raw -u redis://{}", cluster.redis_address());
    for Example { command, output } in &examples {
        let place = format!("{}: {command}", path.display());
        let arguments = command.strip_prefix(DEMO).unwrap_or_else(|| panic!("{place}"));
        let mut shell = Command::new("sh");
        shell.args(["-c", &format!("{client} {arguments}")]).current_dir(&cluster.dir);
        let (code, printed, errors) = outcome(shell.output().expect("a shell"));
        assert_eq!((code, &*errors), (0, ""), "{place}");
        if output.is_empty() {
            assert!(!printed.contains("(error)"), "{place}: {printed}");
        } else {
            assert_eq!(&Vec::from_iter(printed.lines()), output, "{place}");
        }
    }
    examples.len()
}

#[test]
#[ignore = "needs redis-cli"]
fn examples_of_the_manual_print_what_it_shows() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs");
    for part in ["guides", "operations", "reference"] {
        let files = docs.join(part).read_dir().expect("a directory");
        let pages = files.map(|file| file.expect("a file").path()).filter(|path| path.is_file());
        let commands: usize = pages.map(|page| run_page(&page)).sum();
        assert!(commands > 0, "{part} has no examples");
    }
}
