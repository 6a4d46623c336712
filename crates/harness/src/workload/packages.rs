//! Real data: the descriptions of all Debian packages that apt knows.

use anyhow::{Context, ensure};
use std::collections::BTreeMap;
use std::process::Command;

/// Descriptions by name. If a name has several descriptions, the last one counts.
pub fn packages() -> anyhow::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let output = Command::new("apt-cache")
        .arg("dumpavail")
        .output()
        .context("running apt-cache dumpavail")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let name = |text: &str| {
        text.lines()
            .find_map(|line| line.strip_prefix("Package: "))
            .map(|name| name.as_bytes().to_vec())
    };
    let packages: BTreeMap<_, _> = text
        .split("\n\n")
        .filter_map(|text| Some((name(text)?, text.as_bytes().to_vec())))
        .collect();
    ensure!(!packages.is_empty(), "apt has no package lists: run apt-get update");
    Ok(packages)
}
