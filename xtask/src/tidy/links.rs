//! Checks the links of Markdown pages: their files, headings and functions must exist.

use anyhow::Result;
use std::fs;
use std::path::Path;

pub(super) fn check(root: &Path, errors: &mut Vec<String>) -> Result<()> {
    let top = ["README.md", "ARCHITECTURE.md", "CHANGELOG.md", "SECURITY.md"];
    let mut pages = Vec::from(top.map(|name| root.join(name)));
    for directory in ["docs", "deploy", "crates"] {
        super::collect(&root.join(directory), "md", &mut pages)?;
    }
    for page in pages {
        let text = Vec::from_iter(prose_lines(&fs::read_to_string(&page)?)).join(" ");
        for (at, separator) in text.match_indices("](") {
            let label = text[..at].rsplit('[').next().unwrap_or_default();
            let target = text[at + separator.len()..].split(')').next().unwrap_or_default();
            if let Some(fault) = fault_of_link(&page, label, target)? {
                errors.push(format!("{}: {fault}", page.strip_prefix(root)?.display()));
            }
        }
    }
    Ok(())
}

fn fault_of_link(page: &Path, label: &str, target: &str) -> Result<Option<String>> {
    if target.contains("://") {
        return Ok(None);
    }
    let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
    let path = if file.is_empty() { page.to_path_buf() } else { page.with_file_name(file) };
    if !path.exists() {
        return Ok(Some(format!("{file} does not exist")));
    }
    if !anchor.is_empty() {
        let text = fs::read_to_string(&path)?;
        let exists = prose_lines(&text).filter_map(anchor_of).any(|name| name == anchor);
        return Ok((!exists).then(|| format!("{target} is not a heading")));
    }
    // Code that links to a Rust file names one of its functions.
    if label.starts_with('`') && path.extension().is_some_and(|extension| extension == "rs") {
        let source = fs::read_to_string(&path)?;
        let function = label.trim_matches('`').rsplit("::").next().unwrap_or_default();
        let exists = ["(", "<"].iter().any(|end| source.contains(&format!("fn {function}{end}")));
        return Ok((!exists).then(|| format!("{file} has no function {function}")));
    }
    Ok(None)
}

/// The lines outside of fenced code.
fn prose_lines(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").step_by(2).flat_map(str::lines)
}

/// The anchor that GitHub gives to the line, if it is a heading.
fn anchor_of(line: &str) -> Option<String> {
    let title = line.strip_prefix('#')?.trim_start_matches('#').trim();
    let mut anchor = title.to_lowercase().replace(' ', "-");
    anchor.retain(|c| c.is_alphanumeric() || "-_".contains(c));
    Some(anchor)
}
