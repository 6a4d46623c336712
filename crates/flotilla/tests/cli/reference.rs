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

/// The introduction explains these options too, and a section only names those of its command. An
/// option of the same name with another description stays in its section.
const COMMON_OPTIONS: [(&str, &str); 4] = [
    ("--db", "  The database, from 0 to 15 [default: 0]"),
    ("--dry-run", "  Show what would happen and change nothing"),
    ("--no-wait", "  Return at once and let the cluster finish the task"),
    ("--json", "  Print the JSON of the HTTP API"),
];

/// Splits the help into lines, but keeps the lines of one option together.
fn entries(help: &str) -> Vec<String> {
    let mut entries: Vec<String> = Vec::new();
    let lines = Vec::from_iter(help.lines().map(str::trim_end));
    for (at, &line) in lines.iter().enumerate() {
        // The long form of the help has empty lines within and between options.
        let is_gap = line.is_empty() && lines.get(at + 1).is_some_and(|next| next.starts_with(' '));
        if is_gap {
            continue;
        }
        match entries.last_mut() {
            // A description is indented more than a flag.
            Some(entry) if line.starts_with("        ") => *entry += &format!("\n{line}"),
            _ => entries.push(line.to_owned()),
        }
    }
    entries
}

/// Removes what the introduction says about all options of `serve`: the name of the variable, and
/// the values of a switch.
fn without_variable(option: &str) -> String {
    let flag = option.trim_start().trim_start_matches('-');
    let name = flag.split([' ', '[', '\n']).next().expect("a name");
    let (description, rest) = option.split_once("[env:").expect("each setting has a variable");
    let (variable, rest) = rest.split_once(']').expect("the end of the variable");
    let expected = format!("FLOTILLA_{}", name.to_uppercase().replace('-', "_"));
    assert_eq!(variable.trim().trim_end_matches('='), expected);
    let values = Vec::from_iter(rest.split_whitespace()).join(" ");
    let values = values.replace("[possible values: true, false]", "");
    format!("{description}{values}").trim_end().to_owned()
}

fn subcommands(help: &str) -> Vec<&str> {
    let list = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    let lines = list.map_while(|line| line.strip_prefix("  "));
    // A wrapped description starts with a blank.
    lines.filter_map(|line| line.split(' ').next()).filter(|name| !name.is_empty()).collect()
}

/// Whether a paragraph of the help adds something to the heading and the links of its section.
fn is_needed(command: &str, paragraph: &str) -> bool {
    let usage = paragraph.strip_prefix(&format!("Usage: {command} "));
    let has_no_arguments = matches!(usage, Some("[OPTIONS]" | "<COMMAND>"));
    !has_no_arguments && paragraph != "Options:" && !paragraph.starts_with("Commands:")
}

fn section(command: &str, help: &str) -> String {
    let (summary, details) = help.split_at(help.find("Usage: ").expect("the usage"));
    let mut common = Vec::new();
    let mut own = Vec::new();
    for entry in entries(details) {
        if SHARED_OPTIONS.iter().any(|shared| entry.contains(shared)) {
            continue;
        }
        if let Some((flag, _)) = COMMON_OPTIONS.iter().find(|(_, text)| entry.ends_with(text)) {
            common.push(format!("`{flag}`"));
        } else if command == "flotilla serve" && entry.starts_with("      --") {
            own.push(without_variable(&entry));
        } else {
            own.push(entry);
        }
    }

    let heading = if command.split(' ').count() > 2 { "###" } else { "##" };
    let summary = summary.trim_end().trim_end_matches('.');
    let mut text = format!("{heading} {command}\n{summary}.\n");
    let anchor = command.replace(' ', "-");
    let link = |name: &str| format!("[`{name}`](#{anchor}-{name})");
    let links = Vec::from_iter(subcommands(help).into_iter().map(link));
    if !links.is_empty() {
        text += &format!("\nCommands: {}.\n", links.join(", "));
    }
    if !common.is_empty() {
        text += &format!("[Common options](#common-options): {}.\n", common.join(", "));
    }
    let own = own.join("\n");
    let paragraphs = Vec::from_iter(own.split("\n\n").filter(|part| is_needed(command, part)));
    if !paragraphs.is_empty() {
        text += &format!("```text\n{}\n```\n", paragraphs.join("\n\n"));
    }
    text
}

/// Adds a section for the command, and one for each of its subcommands.
fn add_sections(command: &str, sections: &mut Vec<String>) {
    let arguments = command.split(' ').skip(1);
    // The help shows the values of variables, and `COLUMNS` sets its width.
    let output = Command::new(binary()).args(arguments).arg("--help").env_clear().output();
    let (code, help, error) = outcome(output.expect("the binary runs"));
    assert_eq!(code, 0, "{command}: {error}");

    sections.push(section(command, &help));
    for name in subcommands(&help) {
        add_sections(&format!("{command} {name}"), sections);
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
