//! Finds the mistakes in the name of a backup that a store would accept.

use super::{MARKER, S3};
use anyhow::Context;
use flotilla_console::CommandError;
use flotilla_console::output::warn;
use std::path::Path;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Single,
    Archive,
}

/// The bucket and the key, if the location is a URL. A mistyped one must not become a directory.
pub(crate) fn s3_path(location: &Path) -> Result<Option<&str>, CommandError> {
    match location.to_str().and_then(|text| text.split_once("://")) {
        None => Ok(None),
        Some(("s3", path)) if !path.split('/').next().is_some_and(is_bucket) => {
            Err(CommandError::Usage("invalid bucket: expected s3://BUCKET/NAME".to_owned()))
        }
        Some(("s3", path)) => Ok(Some(path)),
        Some((scheme, _)) => Err(CommandError::Usage(format!(
            "{scheme}:// is not supported: use a path, or s3://BUCKET/NAME with AWS_ENDPOINT_URL"
        ))),
    }
}

fn is_bucket(name: &str) -> bool {
    !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c))
}

/// Without the query of a URL, which may have a secret.
pub(crate) fn display(location: &Path) -> String {
    let text = location.to_string_lossy();
    match text.split_once('?') {
        Some((url, _)) if url.contains(':') => format!("{url}?…"),
        _ => text.trim_end_matches('/').to_owned(),
    }
}

/// Why the name is probably not what its user means.
fn doubt(text: &str) -> Option<&'static str> {
    if text.starts_with('$') || text.contains("${") && !text.starts_with("./") {
        return Some("has a variable that the shell has not expanded");
    }
    if text.starts_with("s3://") {
        return if text.contains('?') {
            Some("has a query, which is only a part of its name: use the AWS_* variables")
        } else {
            (text.trim() != text).then_some("ends with a space")
        };
    }
    if text.starts_with('~') {
        return Some("begins with ~, which the shell has not expanded: use $HOME, or ./ before it");
    }
    let first = text.split('/').next()?;
    let is_time = |(before, after): (&str, &str)| {
        let minutes = after.bytes().take_while(u8::is_ascii_digit).count();
        before.ends_with(|c: char| c.is_ascii_digit())
            && minutes == 2
            && !before.trim().eq_ignore_ascii_case("s3")
            && !before.contains('@')
    };
    let is_remote = first.split_once(':').is_some_and(|parts| !is_time(parts))
        || first.ends_with(".amazonaws.com")
        || text.starts_with("s3//");
    is_remote.then_some("looks remote, but is a local path: use s3://BUCKET/NAME, or ./ before it")
}

/// Unlike a file system, a bucket can have both kinds under one name.
async fn kinds_in(s3: &S3) -> anyhow::Result<Vec<Kind>> {
    // Some stores show a prefix as an empty object.
    let single = (s3.size().await? > Some(0)).then_some(Kind::Single);
    // A policy may allow only the object itself.
    let has_archive = s3.size_of(MARKER).await.is_ok_and(|size| size.is_some());
    Ok(single.into_iter().chain(has_archive.then_some(Kind::Archive)).collect())
}

/// Refuses a doubtful name for a new backup, and warns if the backup exists.
pub(crate) async fn check_target(
    location: &Path,
    s3: Option<&S3>,
    kind: Kind,
) -> Result<(), CommandError> {
    let name = display(location);
    let mut doubt = doubt(&location.to_string_lossy());
    let exists = match s3 {
        // Daily backups have new names in the same directory.
        None if kind == Kind::Single => {
            location.exists() || location.parent().is_some_and(Path::is_dir)
        }
        None => location.join(MARKER).exists(),
        Some(s3) => {
            let kinds = kinds_in(s3).await.with_context(|| format!("cannot read {name}"))?;
            if kinds.iter().any(|other| *other != kind) {
                doubt = Some(match kind {
                    Kind::Single => "is the name of an archive: choose another one",
                    Kind::Archive => "is the name of a single backup: choose another one",
                });
            }
            kinds.contains(&kind)
        }
    };
    match doubt.map(|doubt| format!("{name} {doubt}")) {
        Some(text) if exists => warn(text),
        Some(text) => return Err(CommandError::Usage(text)),
        None => {}
    }
    Ok(())
}

/// What a reader finds there, unless its flags have `chosen`.
pub(crate) async fn source_kind(
    location: &Path,
    chosen: Option<Kind>,
) -> Result<Kind, CommandError> {
    let name = display(location);
    let path = s3_path(location)?;
    if let Some(doubt) = doubt(&location.to_string_lossy()) {
        warn(format!("{name} {doubt}"));
    }
    match (chosen, path) {
        (Some(Kind::Archive), None) if location.is_file() => Err(CommandError::Usage(format!(
            "{name} is a file, but these options need the archive of `flotilla backup --follow`: a \
             single backup has one point"
        ))),
        (Some(kind), _) => Ok(kind),
        (None, None) if location != Path::new("-") && location.is_dir() => Ok(Kind::Archive),
        (None, None) => Ok(Kind::Single),
        (None, Some(path)) => {
            let kinds = kinds_in(&S3::open(path)?).await;
            match kinds.with_context(|| format!("cannot read {name}"))?[..] {
                [] => Ok(Kind::Archive),
                [kind] => Ok(kind),
                _ => Err(CommandError::Usage(format!(
                    "{name} is both a single backup and an archive: add --single or --archive"
                ))),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_with_another_meaning_are_doubtful() {
        for text in [
            "s3:b/p",
            "s3:/b/p",
            "s3:2026/p",
            "b2:b",
            "arn:aws:s3:::b/p",
            "u@host:/p",
            "10.0.0.5:/p",
            "~/a",
            "s3//b",
            "nas1:2027/p",
            "$B/p",
            "s3://b/${P}",
            "s3://b/p ",
            "s3://b/p?region=x",
        ] {
            assert!(doubt(text).is_some(), "{text}");
        }
        for text in
            ["./s3:b/p", "/a/b:c", "full-2026-12-29T14:05:00", "a~", "a?", "-", "s3://b/a b:c"]
        {
            assert_eq!(doubt(text), None, "{text}");
        }
    }
}
