//! The results of a search as the rows of a table. Members keep their order, and numbers their
//! digits.

use crate::commands::cluster::table::short_cell;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use flotilla_api::printable;
use serde::de::{MapAccess, Visitor};
use serde::{Deserialize, Deserializer};
use serde_json::value::RawValue;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The column of a document that is not an object.
const WHOLE: &str = "$";
/// In this order, they turn a marked text into a plain one.
const FROM_HTML: [(&str, &str); 7] = [
    ("<mark>", "["),
    ("</mark>", "]"),
    ("&lt;", "<"),
    ("&gt;", ">"),
    ("&quot;", "\""),
    ("&#39;", "'"),
    ("&amp;", "&"),
];

pub(super) struct Results<'a> {
    pub(super) total: u64,
    found: Vec<Found<'a>>,
    /// By their fields: the values with their counts.
    facets: BTreeMap<String, Vec<Members<'a>>>,
}

struct Found<'a> {
    key: String,
    distance: Option<&'a RawValue>,
    /// Of the document, or the fields of the hash that are text.
    members: Members<'a>,
    /// The other fields of the hash, in base64.
    binary: Members<'a>,
    /// As HTML, by their fields.
    highlights: Members<'a>,
}

/// Those of a JSON object, in their order.
#[derive(Default)]
struct Members<'a>(Vec<(String, &'a RawValue)>);

impl<'a> Results<'a> {
    pub(super) fn parse(body: &'a [u8]) -> serde_json::Result<Results<'a>> {
        #[derive(Deserialize)]
        struct Body<'a> {
            total: u64,
            #[serde(borrow)]
            results: Vec<Members<'a>>,
            #[serde(borrow, default)]
            facets: BTreeMap<String, Vec<Members<'a>>>,
        }
        let Body { total, results, facets } = serde_json::from_slice(body)?;
        Ok(Results { total, found: results.iter().map(Found::of).collect(), facets })
    }

    pub(super) fn count(&self) -> u64 {
        self.found.len() as u64
    }

    /// Of all members, in the order in which they first appear.
    pub(super) fn names(&self) -> Vec<String> {
        let members = self.found.iter().flat_map(|one| one.members.0.iter().chain(&one.binary.0));
        let mut seen = BTreeSet::new();
        members.map(|(name, _)| name).filter(|name| seen.insert(*name)).cloned().collect()
    }

    /// Whether any result has this column.
    pub(super) fn has(&self, name: &str) -> bool {
        let parts = self.found.iter().flat_map(|one| [&one.members, &one.binary, &one.highlights]);
        parts.into_iter().any(|members| members.find(name).is_some())
    }

    /// The header, and a row for each result.
    pub(super) fn rows(&self, names: &[String]) -> Vec<Vec<String>> {
        self.rows_with(names, str::to_owned)
    }

    /// Like [`Results::rows`], with only the start of long values. Keys stay whole.
    pub(super) fn short_rows(&self, names: &[String]) -> Vec<Vec<String>> {
        self.rows_with(names, short_cell)
    }

    /// For each, the header and a row for each value.
    pub(super) fn facets(&self) -> impl Iterator<Item = Vec<Vec<String>>> {
        let row =
            |value: &Members| vec![value.name("value"), value.get("count").map_or_default(text_of)];
        self.facets.iter().map(move |(field, values)| {
            let header = vec![field.clone(), "COUNT".to_owned()];
            [header].into_iter().chain(values.iter().map(row)).collect()
        })
    }

    fn rows_with(&self, names: &[String], cell: fn(&str) -> String) -> Vec<Vec<String>> {
        let mut header = vec!["KEY".to_owned()];
        if self.found.iter().any(|one| one.distance.is_some()) {
            header.push("DISTANCE".to_owned());
        }
        header.extend(names.iter().map(|name| cell(name)));
        let mut rows = vec![header];
        for found in &self.found {
            let mut row = vec![found.key.clone()];
            row.extend(found.distance.map(distance_text));
            row.extend(names.iter().map(|name| cell(&found.text(name))));
            rows.push(row);
        }
        rows
    }
}

impl<'a> Found<'a> {
    fn of(result: &Members<'a>) -> Found<'a> {
        let members_of =
            |value| Members::of(value).unwrap_or_else(|| Members(vec![(WHOLE.to_owned(), value)]));
        let content = result.get("document").or_else(|| result.get("hash"));
        Found {
            key: result.name("key"),
            distance: result.get("distance"),
            members: content.map_or_default(members_of),
            binary: result.get("hash_b64").map_or_default(members_of),
            highlights: result.get("highlights").map_or_default(members_of),
        }
    }

    fn text(&self, name: &str) -> String {
        if let Some(html) = self.highlights.get(name) {
            return FROM_HTML.iter().fold(text_of(html), |text, (from, to)| text.replace(from, to));
        }
        if let Some(value) = self.binary.get(name) {
            return format!("({} bytes)", decode(value).len());
        }
        self.members.find(name).map_or_else(|| "-".to_owned(), text_of)
    }
}

/// A string loses its quotes.
fn text_of(value: &RawValue) -> String {
    serde_json::from_str(value.get()).unwrap_or_else(|_| value.get().to_owned())
}

/// Most vectors have 32 bits, so further digits would be noise. An infinite distance is null.
fn distance_text(value: &RawValue) -> String {
    value.get().parse().unwrap_or(f32::INFINITY).to_string()
}

fn decode(value: &RawValue) -> Vec<u8> {
    BASE64_STANDARD.decode(text_of(value)).unwrap_or_default()
}

impl<'a> Members<'a> {
    fn of(value: &'a RawValue) -> Option<Members<'a>> {
        serde_json::from_str(value.get()).ok()
    }

    fn get(&self, name: &str) -> Option<&'a RawValue> {
        self.0.iter().find(|(own, _)| own == name).map(|(_, value)| *value)
    }

    /// A member with any bytes, which are in base64 unless they are text.
    fn name(&self, member: &str) -> String {
        printable::escape(&match self.get(member) {
            Some(text) => text_of(text).into_bytes(),
            None => self.get(&format!("{member}_b64")).map_or_default(decode),
        })
    }

    /// A dot reaches into an object, unless a member has the whole name.
    fn find(&self, name: &str) -> Option<&'a RawValue> {
        self.get(name).or_else(|| {
            let (first, rest) = name.split_once('.')?;
            Members::of(self.get(first)?)?.find(rest)
        })
    }
}

impl<'de: 'a, 'a> Deserialize<'de> for Members<'a> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Members::default())
    }
}

impl<'de: 'a, 'a> Visitor<'de> for Members<'a> {
    type Value = Members<'a>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Members<'a>, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}
