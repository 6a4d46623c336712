//! Generates docs/reference/cli.md from the help. `UPDATE_GOLDENFILES=1` rewrites it.

use super::outcome;
use crate::binary;
use std::process::Command;

const PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/cli.md");
/// The rest of the page is generated.
const MARKER: &str = "<!-- generated: help -->\n";

/// The introduction explains these options once. Each is known by the start of its description.
const SHARED_OPTIONS: [&str; 5] = [
    "  URLs of one or more nodes.",
    "  How long to wait for the cluster,",
    "  Token of a user, if",
    "  Certificate authority of the cluster,",
    "  Print help",
];

fn without_shared_options(help: &str) -> String {
    let mut options: Vec<String> = Vec::new();
    let lines = Vec::from_iter(help.lines().map(str::trim_end));
    // The long form of the help has empty lines within and between options.
    let is_gap = |at: usize| {
        lines[at].is_empty() && lines.get(at + 1).is_some_and(|next| next.starts_with(' '))
    };
    for (at, &line) in lines.iter().enumerate() {
        match options.last_mut() {
            // A description is indented more than a flag.
            Some(option) if line.starts_with("        ") || is_gap(at) => {
                *option += &format!("\n{line}")
            }
            _ => options.push(line.to_owned()),
        }
    }
    options.retain(|option| SHARED_OPTIONS.iter().all(|shared| !option.contains(shared)));
    (options.join("\n") + "\n\n").replace("Options:\n\n", "").trim_end().to_owned()
}

/// Adds a section for the command, and one for each of its subcommands.
fn add_sections(command: &str, sections: &mut Vec<String>) {
    let arguments = Vec::from_iter(command.split(' ').skip(1));
    // The help shows the values of variables, and `COLUMNS` sets its width.
    let output = Command::new(binary()).args(&arguments).arg("--help").env_clear().output();
    let (code, help, error) = outcome(output.expect("the binary runs"));
    assert_eq!(code, 0, "{command}: {error}");

    let heading = if arguments.len() > 1 { "###" } else { "##" };
    let text = without_shared_options(&help);
    sections.push(format!("{heading} {command}\n```text\n{text}\n```\n"));

    let list = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    for line in list.map_while(|line| line.strip_prefix("  ")) {
        // A wrapped description starts with a blank.
        if let Some(name) = line.split(' ').next().filter(|name| !name.is_empty()) {
            add_sections(&format!("{command} {name}"), sections);
        }
    }
}

#[test]
fn page_has_the_help_of_every_command() {
    let stored = std::fs::read_to_string(PATH).expect("the page");
    let (introduction, _) = stored.split_once(MARKER).expect("the marker");
    let mut sections = Vec::new();
    add_sections("flotilla", &mut sections);
    let page = format!("{introduction}{MARKER}{}", sections.join("\n"));
    assert!(page.contains("### flotilla cluster rebalance pause\n"), "subcommands are missing");
    if std::env::var("UPDATE_GOLDENFILES").is_ok() {
        std::fs::write(PATH, page).expect("a writable page");
    } else {
        assert!(page == stored, "{PATH} is outdated: run this test with UPDATE_GOLDENFILES=1");
    }
}
