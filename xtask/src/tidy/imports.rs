//! Imports only point down: between crates, and between the modules of some crates.

use super::{code_lines, collect};
use anyhow::Result;
use std::fs;
use std::path::Path;

/// Our crates, and the ones of them that each may depend on.
const DEPENDENCIES: &[(&str, &str)] = &[
    ("types", ""),
    ("allocator", "types"),
    ("json", ""),
    ("api", "types json"),
    ("consensus", "types"),
    ("storage", "types"),
    ("search", "types json"),
    ("client", "types api"),
    ("lua", "api"),
    ("protocol", "types consensus"),
    ("commands", "types json api lua"),
    ("control", "types protocol"),
    ("gateway", "types protocol"),
    ("local-cluster", "types api client protocol"),
    ("executor", "types api protocol commands gateway"),
    ("feed", "types search protocol gateway"),
    ("state-machine", "types storage protocol control"),
    ("input", "types api commands feed"),
    ("node", "types search consensus storage protocol control state-machine"),
    ("searcher", "types api search protocol gateway executor"),
    ("redis", "types api search protocol commands gateway executor feed searcher"),
    ("host", "types storage protocol node"),
    (
        "sim",
        "types api storage search protocol commands control gateway executor feed state-machine \
         node redis",
    ),
    ("config", "types api client protocol commands control executor node host"),
    ("load", "types api client protocol host"),
    ("network", "types api client protocol node host config"),
    (
        "runtime",
        "types storage protocol commands control gateway executor state-machine node redis host \
         config network",
    ),
    ("listener", "types api protocol commands gateway node redis host config network runtime"),
    (
        "http",
        "types api search protocol commands control gateway executor feed searcher host config \
         network runtime listener",
    ),
    (
        "redis-listener",
        "types api protocol commands gateway redis host config network runtime listener",
    ),
    (
        "server",
        "types api storage client protocol commands control gateway state-machine node host \
         config network runtime listener http redis-listener",
    ),
    ("console", "types api client protocol host server"),
    ("backup", "types api storage client protocol feed input console"),
    ("redis-source", "types api client commands input console"),
    (
        "transfer",
        "types api search client protocol commands feed input console backup redis-source",
    ),
    (
        "flotilla",
        "types allocator api storage client protocol commands local-cluster state-machine input \
         node host config load runtime server console backup transfer json search",
    ),
    (
        "fuzzing",
        "types json api storage lua protocol commands control state-machine input node redis \
         network search feed http transfer",
    ),
    ("harness", "types api client protocol commands local-cluster sim load transfer"),
];

/// The modules of a crate, from top to bottom. A module may import only those of lower layers.
type Layers = &'static [&'static [&'static str]];

const NODE: Layers = &[
    &["fuzzing", "fixtures"],
    &["node"],
    &["router", "coordinator", "cluster", "shards"],
    &["boot"],
    &["log_worker", "store_worker"],
    &["turn"],
    &["peers"],
    &["time"],
    &["turn::event"],
    &["turn::effect"],
    &["cluster_health"],
    &["config"],
    &["memory"],
];

const SERVER: Layers = &[&["startup"], &["earlier"]];
const NETWORK: Layers = &[&["peer"], &["tls"]];

pub(super) fn check(root: &Path, errors: &mut Vec<String>) -> Result<()> {
    check_crates(root, errors)?;
    check_modules(&root.join("crates/node/src"), NODE, errors)?;
    check_modules(&root.join("crates/network/src"), NETWORK, errors)?;
    check_modules(&root.join("crates/server/src"), SERVER, errors)
}

fn check_crates(root: &Path, errors: &mut Vec<String>) -> Result<()> {
    for entry in fs::read_dir(root.join("crates"))? {
        let directory = entry?.path();
        let listed = DEPENDENCIES.iter().find(|(name, _)| directory.ends_with(name));
        let Some((name, allowed)) = listed else {
            errors.push(format!("{}: add the crate to {}", directory.display(), file!()));
            continue;
        };
        let manifest = fs::read_to_string(directory.join("Cargo.toml"))?;
        let lines = manifest.lines().take_while(|line| *line != "[dev-dependencies]");
        let ours = lines.filter_map(|line| line.strip_prefix("flotilla-")?.split_once(['.', ' ']));
        for (other, _) in ours {
            if !allowed.split(' ').any(|allowed| allowed == other) {
                errors.push(format!("crates/{name} must not depend on {other}"));
            }
        }
    }
    Ok(())
}

fn check_modules(source: &Path, layers: Layers, errors: &mut Vec<String>) -> Result<()> {
    let mut files = Vec::new();
    collect(source, "rs", &mut files)?;
    for path in files {
        let relative = path.strip_prefix(source)?.to_string_lossy();
        if relative == "lib.rs" || relative.contains("tests") {
            continue;
        }
        let module = relative.trim_end_matches(".rs").replace('/', "::");
        if layer_of(&module, layers).is_none() {
            errors.push(format!("{}: add the module to a layer in {}", path.display(), file!()));
            continue;
        }
        for (number, line) in code_lines(&fs::read_to_string(&path)?) {
            let imports = line.split("crate::").skip(1);
            for import in imports.filter(|import| !may_import(&module, import, layers)) {
                errors.push(format!("{}:{number}: must not import {import}", path.display()));
            }
        }
    }
    Ok(())
}

/// Imports that name no module, such as those through `lib.rs`, are refused.
fn may_import(module: &str, import: &str, layers: Layers) -> bool {
    match (layer_of(module, layers), layer_of(import, layers)) {
        (Some(from), Some(to)) => from.name == to.name || from.depth < to.depth,
        _ => false,
    }
}

struct Position {
    name: &'static str,
    depth: usize,
}

/// Finds the innermost listed module that contains `path`.
fn layer_of(path: &str, layers: Layers) -> Option<Position> {
    let continues_name = |c: char| c.is_alphanumeric() || c == '_';
    let contains =
        |name| path.strip_prefix(name).is_some_and(|rest: &str| !rest.starts_with(continues_name));
    layers
        .iter()
        .enumerate()
        .flat_map(|(depth, names)| names.iter().map(move |name| Position { name, depth }))
        .filter(|position| contains(position.name))
        .max_by_key(|position| position.name.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn imports_only_point_down() {
        assert!(may_import("router::scan", "turn::Context;", NODE));
        assert!(may_import("router::scan", "router::merge;", NODE));
        assert!(!may_import("router::mod", "shards::Shards;", NODE));
        assert!(!may_import("tls::mod", "peer::Links;", NETWORK));
        assert!(!may_import("time::mod", "Node;", NODE));
        assert!(!may_import("cluster_health::mod", "cluster::Cluster;", NODE));
    }
}
