//! Real data: the descriptions of all Debian packages that apt knows.

use crate::programs::output;
use anyhow::{Context, ensure};
use std::collections::{BTreeMap, HashMap};
use std::process::Command;

/// Descriptions by name. If a name has several descriptions, the last one counts.
pub fn packages() -> anyhow::Result<BTreeMap<Vec<u8>, Vec<u8>>> {
    let output = Command::new("apt-cache")
        .arg("dumpavail")
        .output()
        .context("running apt-cache dumpavail")?;
    let text = String::from_utf8_lossy(&output.stdout);
    let name = |text: &str| field(text, "Package").map(|name| name.as_bytes().to_vec());
    let packages: BTreeMap<_, _> = text
        .split("\n\n")
        .filter_map(|text| Some((name(text)?, text.as_bytes().to_vec())))
        .collect();
    ensure!(!packages.is_empty(), "apt has no package lists: run apt-get update");
    Ok(packages)
}

/// The English descriptions by their `Description-md5`. The first line of each is its summary.
pub fn long_descriptions() -> anyhow::Result<HashMap<String, String>> {
    const ENGLISH: &str = "-oAcquire::Languages=en";
    let query = ["indextargets", ENGLISH, "--format", "$(FILENAME)", "Identifier: Translations"];
    let mut descriptions = HashMap::new();
    for file in output("apt-get", &query)?.lines() {
        let text = output("/usr/lib/apt/apt-helper", &["cat-file", file])?;
        for record in text.split("\n\n") {
            if let Some(md5) = field(record, "Description-md5")
                && let Some((_, description)) = record.split_once("\nDescription-en: ")
            {
                descriptions.insert(md5.to_owned(), description.to_owned());
            }
        }
    }
    ensure!(!descriptions.is_empty(), "apt has no long descriptions: run apt-get update {ENGLISH}");
    Ok(descriptions)
}

/// The first line of a field in the record of a package.
pub fn field<'a>(record: &'a str, name: &str) -> Option<&'a str> {
    record.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}
