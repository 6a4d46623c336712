//! The public names of a release: commands, flags, variables, settings, routes, fields, codes,
//! metrics and Redis commands. A name of the last release may disappear only if the changelog
//! says so.

use super::{RELEASE_07, current_binary, current_source, fixtures};
use crate::cluster::TestCluster;
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::io::{Read, Write};
use std::path::Path;

type Names = BTreeSet<String>;

/// The removals since the last release: the word in the changelog, and the names that it covers,
/// with all names below them. Aliases and hidden flags are not among the recorded names.
const REMOVALS: [(&str, &[&str]); 17] = [
    // Only the API of 0.1 had this header.
    ("--api", &["flag serve --api", "GET /v1/stats 200 header Access-Control-Allow-Origin"]),
    ("FLOTILLA_API", &["variable FLOTILLA_API"]),
    ("api", &["setting api", "GET /v1/cluster 200 json.api"]),
    ("health", &["GET /v1/cluster 200 json.health[]"]),
    ("health_report", &["GET /v1/cluster 200 json.health_report"]),
    ("upgrade_unfinished", &[r#"error problem+json.code = "upgrade_unfinished""#]),
    ("flotilla_http_body_bytes", &["metric flotilla_http_body_bytes"]),
    ("flotilla_http_requests_in_flight", &["metric flotilla_http_requests_in_flight"]),
    ("--endpoints", &[]),
    ("--key-column", &[]),
    ("--value-column", &[]),
    ("--ignore-column", &[]),
    ("--number-column", &[]),
    ("--delimiter", &[]),
    ("--format ndjson", &[]),
    ("--format jsonl", &[]),
    ("--format tsv", &[]),
];

#[test]
fn only_the_listed_names_of_the_last_release_have_disappeared() {
    let current = collect(current_binary(), &current_source());
    let listed = fs::read_to_string(fixtures(RELEASE_07).join("names.txt")).expect("a list");
    assert!(listed.lines().count() > 500);
    let is_lost = |name: &&str| !current.contains(*name) && !is_removed(name);
    let missing =
        Vec::from_iter(listed.lines().filter(is_lost).filter(|name| !is_hidden_flag(name)));
    assert!(missing.is_empty(), "{missing:#?}");
}

#[test]
fn changelog_names_each_removal() {
    let changelog = fs::read_to_string(current_source().join("CHANGELOG.md")).expect("a file");
    let section = changelog.split("\n## ").find(|section| section.starts_with("Unreleased"));
    let code = Vec::from_iter(section.unwrap_or_default().split('`').skip(1).step_by(2));
    // A flag may follow its command.
    let is_named =
        |word: &str| code.iter().any(|span| *span == word || span.ends_with(&format!(" {word}")));
    let words = REMOVALS.into_iter().map(|(word, _)| word);
    let missing = Vec::from_iter(words.filter(|word| !is_named(word)));
    assert!(missing.is_empty(), "the section \"Unreleased\" does not name {missing:?}");
}

fn is_removed(name: &str) -> bool {
    let removed = REMOVALS.into_iter().flat_map(|(_, names)| names);
    let mut rests = removed.filter_map(|start| name.strip_prefix(start));
    rests.any(|rest| rest.is_empty() || rest.starts_with([' ', '.']))
}

/// Whether the name is a flag that works, although the help does not list it.
fn is_hidden_flag(name: &str) -> bool {
    let Some(words) = name.strip_prefix("flag ") else { return false };
    let (code, output) =
        TestCluster::new(1).try_command(current_binary(), &format!("{words} --help"));
    code == 0 || output.contains("a value is required")
}

/// Other tests tie the OpenAPI document, the sample configuration and the page of metrics to the
/// code.
pub(crate) fn collect(binary: &Path, source: &Path) -> Names {
    let mut cluster = TestCluster::new(1);
    cluster.start_all(binary);
    let mut names = Names::new();
    add_command(&cluster, binary, "", &mut names);
    add_routes(&cluster.json("/openapi.json"), &mut names);

    let read = |file: &str| fs::read_to_string(source.join(file)).expect("a file");
    for line in read("config/flotilla.toml").lines() {
        let key = line.trim_start_matches(['#', ' ']).split_once(" = ").map(|(key, _)| key);
        names.extend(key.filter(|key| !key.contains(' ')).map(|key| format!("setting {key}")));
    }
    for row in read("docs/reference/metrics.md").lines().filter(|line| line.starts_with("| `")) {
        let metrics = words(row).filter(|word| word.starts_with("flotilla_"));
        names.extend(metrics.map(|metric| format!("metric {metric}")));
    }
    let metrics = cluster.ask("GET /metrics", "", b"").body;
    for line in String::from_utf8_lossy(&metrics).lines() {
        names.extend(line.strip_prefix("# TYPE ").map(|metric| format!("metric {metric}")));
    }
    add_redis_commands(&mut cluster, binary, &mut names);
    names
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_ascii_alphanumeric() && !"_-".contains(c))
}

/// `command` is empty, or starts with a blank.
fn add_command(cluster: &TestCluster, binary: &Path, command: &str, names: &mut Names) {
    let help = cluster.command_of(binary, &format!("{command} --help"));
    let variables = words(&help).filter(|word| word.starts_with("FLOTILLA_"));
    names.extend(variables.map(|variable| format!("variable {variable}")));
    let mut section = "";
    for line in help.lines().filter(|line| !line.trim().is_empty()) {
        let indent = line.len() - line.trim_start().len();
        let mut parts = line.split_whitespace();
        if indent == 0 {
            section = line;
        } else if indent == 2 && section == "Commands:" {
            let subcommand = format!("{command} {}", parts.next().expect("a name"));
            names.insert(format!("command{subcommand}"));
            if !subcommand.ends_with(" help") {
                add_command(cluster, binary, &subcommand, names);
            }
        } else if indent <= 6 && !section.starts_with("Example") {
            let flags = parts
                .take_while(|part| part.starts_with('-'))
                .filter_map(|part| words(part).next());
            names.extend(flags.map(|flag| format!("flag{command} {flag}")));
        }
    }
}

fn add_redis_commands(cluster: &mut TestCluster, binary: &Path, names: &mut Names) {
    cluster.add_redis_listeners();
    cluster.kill_all();
    cluster.start_all(binary);
    let address = cluster.spec(0).resp.expect("a Redis port");
    let mut stream = std::net::TcpStream::connect(address).expect("a Redis listener");
    let mut reply = String::new();
    stream.write_all(b"COMMAND\r\nQUIT\r\n").expect("a request");
    stream.read_to_string(&mut reply).expect("a reply");
    // The description of a command is a list that starts with its name and its arity.
    for [list, _, name, arity] in reply.lines().collect::<Vec<_>>().array_windows() {
        if *list == "*10" && arity.starts_with(':') {
            names.insert(format!("redis {name}"));
        }
    }
}

fn add_routes(document: &Value, names: &mut Names) {
    for (path, item) in fields(&document["paths"]) {
        for (method, operation) in fields(item).filter(|(_, value)| value["responses"].is_object())
        {
            let route = format!("{} {path}", method.to_uppercase());
            for parameter in elements(&item["parameters"]).chain(elements(&operation["parameters"]))
            {
                let parameter = resolve(document, parameter);
                let name = format!("{route} parameter {}", parameter["name"]);
                add_schema(document, &parameter["schema"], name, names);
            }
            add_message(document, &operation["requestBody"], &format!("{route} request"), names);
            for (status, response) in fields(&operation["responses"]) {
                // All routes share their errors.
                let place = if status.as_str() < "400" {
                    format!("{route} {status}")
                } else {
                    "error".to_owned()
                };
                names.insert(place.clone());
                add_message(document, response, &place, names);
            }
        }
    }
}

fn add_message(document: &Value, message: &Value, place: &str, names: &mut Names) {
    let message = resolve(document, message);
    names.extend(fields(&message["headers"]).map(|(name, _)| format!("{place} header {name}")));
    for (media_type, content) in fields(&message["content"]) {
        let subtype = media_type.split(['/', ';']).nth(1).expect("a media type");
        add_schema(document, &content["schema"], format!("{place} {subtype}"), names);
    }
}

fn add_schema(document: &Value, schema: &Value, place: String, names: &mut Names) {
    let schema = resolve(document, schema);
    names.extend(elements(&schema["enum"]).map(|value| format!("{place} = {value}")));
    for (name, field) in fields(&schema["properties"]) {
        add_schema(document, field, format!("{place}.{name}"), names);
    }
    if let Some(items) = schema.get("items") {
        add_schema(document, items, format!("{place}[]"), names);
    }
    for variant in ["allOf", "anyOf", "oneOf"].iter().flat_map(|key| elements(&schema[key])) {
        add_schema(document, variant, place.clone(), names);
    }
    names.insert(place);
}

fn resolve<'a>(document: &'a Value, value: &'a Value) -> &'a Value {
    let target = |reference: &str| document.pointer(&reference[1..]).expect("a valid reference");
    value["$ref"].as_str().map_or(value, target)
}

fn fields(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn elements(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}
