//! The documents: Debian's packages or the paragraphs of a file, and the changes to them.

use crate::options::Options;
use crate::workload::packages::{field, long_descriptions, packages};
use anyhow::{Context, ensure};
use flotilla_types::Rng;
use std::path::Path;
use xxhash_rust::xxh3::xxh3_64;

const TEXTS_MIN: usize = 100;
/// One of so many documents is updated, and another one of twice as many is deleted.
const UPDATE_SPACING: u64 = 10;
const DELETE_SPACING: u64 = 2 * UPDATE_SPACING;

pub(super) struct Text {
    name: String,
    pub(super) title: String,
    pub(super) body: String,
    pub(super) section: String,
    priority: String,
    pub(super) size: u64,
}

pub(super) struct Corpus {
    pub(super) texts: Vec<Text>,
    copies: u64,
}

pub(super) struct Document<'a> {
    pub(super) number: u64,
    pub(super) name: String,
    pub(super) title: &'a str,
    pub(super) body: &'a str,
    pub(super) section: &'a str,
    pub(super) priority: &'a str,
    pub(super) size: u64,
    pub(super) place: Place,
}

#[derive(Clone, Copy)]
pub(super) struct Place {
    pub(super) longitude: f64,
    pub(super) latitude: f64,
}

impl Corpus {
    pub(super) fn read(options: &Options) -> anyhow::Result<Corpus> {
        let count = options.packages.unwrap_or(usize::MAX);
        let texts = match &options.text {
            Some(file) => read_paragraphs(file, count)?,
            None => read_packages(count)?,
        };
        ensure!(texts.len() >= TEXTS_MIN, "expected {TEXTS_MIN} texts, got {}", texts.len());
        Ok(Corpus { texts, copies: options.copies.into() })
    }

    /// Before the deletes.
    pub(super) fn documents(&self) -> u64 {
        self.texts.len() as u64 * self.copies
    }

    pub(super) fn updates(&self) -> u64 {
        self.documents() / UPDATE_SPACING
    }

    pub(super) fn deletes(&self) -> u64 {
        self.documents() / DELETE_SPACING
    }

    pub(super) fn document(&self, number: u64) -> Document<'_> {
        let text = self.text(number);
        let name = match number / self.texts.len() as u64 {
            0 => text.name.clone(),
            copy => format!("{}-{copy}", text.name),
        };
        Document {
            number,
            place: Place::random(&mut Rng::new(xxh3_64(name.as_bytes()))),
            name,
            title: &text.title,
            body: &text.body,
            section: &text.section,
            priority: &text.priority,
            size: text.size,
        }
    }

    /// A document with the body and the size of another one. It is never deleted.
    pub(super) fn updated(&self, update: u64) -> Document<'_> {
        let other = self.text(Rng::new(update).next_u64());
        Document { body: &other.body, size: other.size, ..self.document(update * UPDATE_SPACING) }
    }

    pub(super) fn deleted_number(delete: u64) -> u64 {
        delete * DELETE_SPACING + 1
    }

    fn text(&self, number: u64) -> &Text {
        &self.texts[(number % self.texts.len() as u64) as usize]
    }
}

impl Place {
    /// Far from the poles and the date line, where a circle has no simple bounding box.
    pub(super) fn random(rng: &mut Rng) -> Place {
        let mut degrees = |max: u64| (rng.below(2_000 * max) as f64 - 1e3 * max as f64) / 1e3;
        Place { longitude: degrees(120), latitude: degrees(50) }
    }
}

/// Takes `count` packages from all over the alphabet.
fn read_packages(count: usize) -> anyhow::Result<Vec<Text>> {
    let descriptions = long_descriptions()?;
    let packages = packages()?;
    let spacing = (packages.len() / count.max(1)).max(1);
    let read = |record: &Vec<u8>| {
        let record = str::from_utf8(record).ok()?;
        let description = descriptions.get(field(record, "Description-md5")?)?;
        let (title, body) = description.split_once('\n').unwrap_or((description, ""));
        let tag = |name| field(record, name).map(|tag| tag.replace(['-', '/'], "_"));
        Some(Text {
            name: field(record, "Package")?.to_owned(),
            title: portable(title),
            body: portable(&body.replace("\n .\n", "\n")),
            section: tag("Section")?,
            priority: tag("Priority")?,
            size: field(record, "Size")?.parse().ok()?,
        })
    };
    Ok(packages.values().step_by(spacing).filter_map(read).take(count).collect())
}

/// The first line of a paragraph is its title. Its tags are random, and some are far more frequent
/// than others.
fn read_paragraphs(file: &Path, count: usize) -> anyhow::Result<Vec<Text>> {
    let bytes = std::fs::read(file).with_context(|| format!("reading {}", file.display()))?;
    let text = String::from_utf8_lossy(&bytes);
    let lines = Vec::from_iter(text.trim_start_matches('\u{feff}').lines().map(str::trim));
    let paragraphs = lines.split(|line| line.is_empty()).filter_map(<[_]>::split_first);
    let read = |(number, (title, body)): (usize, (&&str, &[&str]))| {
        let mut rng = Rng::new(number as u64);
        let body = portable(&body.join(" "));
        Text {
            name: format!("paragraph{number}"),
            title: portable(title),
            section: format!("section{}", (rng.unit().powi(3) * 60.0) as u64),
            priority: if rng.chance(99, 100) { "optional" } else { "extra" }.to_owned(),
            size: (title.len() + body.len()) as u64,
            body,
        }
    };
    Ok(paragraphs.take(count).enumerate().map(read).collect())
}

/// Replaces the characters at which only some of the stores separate words: line breaks,
/// backslashes, and the punctuation outside of ASCII.
fn portable(text: &str) -> String {
    let text = text.replace(['\n', '\\'], " ");
    if text.is_ascii() {
        return text;
    }
    text.replace(|c: char| !c.is_ascii() && !c.is_alphanumeric(), " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paragraphs_do_not_depend_on_how_the_file_was_saved() {
        let read = |text: &str| {
            let file = tempfile::NamedTempFile::new().expect("a temporary file");
            std::fs::write(&file, text).expect("it is writable");
            let texts = read_paragraphs(file.path(), usize::MAX).expect("it is readable");
            Vec::from_iter(texts.iter().map(|text| format!("{}|{}", text.title, text.body)))
        };
        let expected = ["One|a b café", "Two|"];
        assert_eq!(read("One\na—b\ncafé\n\nTwo\n"), expected);
        assert_eq!(read("\u{feff}One \r\na—b\r\ncafé\r\n \r\n\r\nTwo"), expected);
    }
}
