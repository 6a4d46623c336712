//! The mix of queries. Most words are drawn from the text, so each seed gives other queries.

use super::corpus::{Corpus, Place, Text};
use anyhow::ensure;
use flotilla_types::Rng;
use std::borrow::Borrow;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

const DRAWS_PER_KIND: usize = 2;
/// The frequencies come from about this many texts.
const SAMPLE_TEXTS: usize = 3_000;
const COMMON_WORDS: usize = 30;
const MIDDLING_WORDS: usize = 1_000;
const WORD_BYTES_MIN: usize = 4;
/// The other stopwords are shorter than [`WORD_BYTES_MIN`]. Only SQLite finds them.
const STOPWORDS: [&str; 11] =
    ["into", "such", "that", "their", "then", "there", "these", "they", "this", "will", "with"];
/// The radius that Redis assumes.
const EARTH_RADIUS_KM: f64 = 6_372.797_560_856;

/// Queries whose ratios share a mean.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Group {
    /// Shows the cost of any search, and belongs to no mean.
    Empty,
    BesideRediSearch,
    BesideSqlite,
    Facets,
    /// SQLite has no such words.
    Typos,
}

pub(super) struct Query {
    pub(super) kind: &'static str,
    pub(super) group: Group,
    pub(super) condition: Condition,
    pub(super) output: Output,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Output {
    Best,
    /// In descending order of this field.
    Sorted(&'static str),
    Count,
    /// The most frequent values of this field. The total is the count of the first.
    Facet(&'static str),
}

/// The same condition for `FT.SEARCH` and for SQLite.
#[derive(Default)]
pub(super) struct Condition {
    pub(super) redis: String,
    /// The right side of `MATCH`.
    pub(super) fts: Option<String>,
    /// For the table `documents`.
    pub(super) sql: Option<String>,
}

/// Draws the values of conditions.
struct Source<'a> {
    rng: Rng,
    sample: Vec<&'a Text>,
    /// The most frequent word is first.
    words: Vec<String>,
    sizes: Vec<u64>,
}

type Kind = (&'static str, Output, fn(&mut Source) -> Condition);

const FIXED: &[Kind] = &[
    ("word", Output::Best, |_| all(&["chess"])),
    ("word", Output::Best, |_| all(&["library"])),
    ("or", Output::Best, |_| any(&["tool", "convert", "image", "files", "pdf", "documents"])),
    ("phrase", Output::Best, |_| phrase("command line")),
    ("prefix", Output::Best, |_| prefix("postgr")),
    ("sort", Output::Sorted("size"), |_| everything()),
    ("sort", Output::Sorted("name"), |_| everything()),
];

const BESIDE_REDISEARCH: &[Kind] = &[
    ("word", Output::Best, |s| all(&[s.rare()])),
    ("word", Output::Best, |s| all(&[s.middling()])),
    ("word", Output::Best, |s| all(&[s.common()])),
    ("word", Output::Best, |s| in_title(&s.common())),
    ("and", Output::Best, |s| all(&[s.common(), s.common()])),
    ("and", Output::Best, |s| all(&[s.common(), s.middling()])),
    ("and", Output::Best, |s| all(&s.words_of_one_text(3))),
    ("or", Output::Best, |s| any(&[s.rare(), s.middling(), s.middling()])),
    ("or", Output::Best, |s| all(&[s.common()]).and(any(&[s.middling(), s.middling()]))),
    ("or", Output::Best, |s| any(&s.words_of_one_text(6))),
    ("phrase", Output::Best, |s| phrase(&s.neighbors(2))),
    ("phrase", Output::Best, |s| phrase(&s.neighbors(3))),
    ("prefix", Output::Best, |s| prefix(&s.start(Source::middling))),
    ("prefix", Output::Best, |s| prefix(&s.start(Source::common))),
    ("filter", Output::Best, |s| s.section()),
    ("filter", Output::Best, |s| s.sizes(0.01)),
    ("filter", Output::Best, |s| s.section().and(s.sizes(0.2))),
    ("filter", Output::Best, |s| all(&[s.common()]).and(s.section())),
    ("filter", Output::Best, |s| all(&[s.middling()]).and(s.sizes(0.5))),
    ("sort", Output::Sorted("size"), |s| all(&[s.common()])),
    ("sort", Output::Sorted("name"), |s| s.section()),
];

/// RediSearch does not get these. Its version 1.2 cannot count without returning results.
const BESIDE_SQLITE: &[Kind] = &[
    ("count", Output::Count, |s| all(&[s.common()])),
    ("count", Output::Count, |s| s.section().and(tag("priority", "optional"))),
    ("range", Output::Best, |s| s.sizes(0.5)),
    ("range", Output::Sorted("size"), |s| s.sizes(0.1)),
    ("negation", Output::Best, |s| all(&[s.common()]).not()),
    ("negation", Output::Best, |s| all(&[s.middling()]).and(s.section().not())),
    ("place", Output::Best, |s| s.circle(200.0)),
    ("place", Output::Best, |s| all(&[s.common()]).and(s.circle(2_000.0))),
];

const FACETS: &[Kind] = &[
    ("facet", Output::Facet("section"), |s| all(&[s.common()])),
    ("facet", Output::Facet("priority"), |s| all(&[s.common()])),
];

const TYPOS: &[Kind] = &[
    ("typo", Output::Best, |s| fuzzy(&s.misspelled(Source::rare))),
    ("typo", Output::Best, |s| fuzzy(&s.misspelled(Source::middling))),
    ("typo", Output::Best, |s| fuzzy(&s.misspelled(Source::common))),
];

pub(super) fn kinds() -> Vec<&'static str> {
    let kinds = BESIDE_REDISEARCH
        .iter()
        .chain(BESIDE_SQLITE)
        .chain(FACETS)
        .chain(TYPOS)
        .map(|&(kind, ..)| kind);
    BTreeSet::from_iter(kinds).into_iter().collect()
}

pub(super) fn draw(corpus: &Corpus, seed: u64) -> anyhow::Result<Vec<Query>> {
    let mut source = Source::new(corpus, seed)?;
    let mut queries = Vec::new();
    let mut add = |group, kinds: &[Kind], draws| {
        for &(kind, output, condition) in kinds {
            for _ in 0..draws {
                queries.push(Query { kind, group, condition: condition(&mut source), output });
            }
        }
    };
    add(Group::Empty, &[("word", Output::Best, |_| all(&["qqabsentqq"]))], 1);
    add(Group::BesideRediSearch, FIXED, 1);
    add(Group::BesideRediSearch, BESIDE_REDISEARCH, DRAWS_PER_KIND);
    add(Group::BesideSqlite, &[("count", Output::Count, |_| everything())], 1);
    add(Group::BesideSqlite, BESIDE_SQLITE, DRAWS_PER_KIND);
    add(Group::Facets, FACETS, DRAWS_PER_KIND);
    add(Group::Typos, &[("typo", Output::Best, |_| fuzzy("postgress"))], 1);
    add(Group::Typos, TYPOS, DRAWS_PER_KIND);
    Ok(queries)
}

impl Query {
    pub(super) fn label(&self) -> String {
        let text = &self.condition.redis;
        match self.output {
            Output::Best => text.clone(),
            Output::Sorted(field) => format!("{text}, by {field}"),
            Output::Count => format!("{text}, counted"),
            Output::Facet(field) => format!("{text}, facet {field}"),
        }
    }

    /// The stores differ on phrases that span a stopword or two fields.
    pub(super) fn has_one_meaning(&self) -> bool {
        self.kind != "phrase"
    }
}

impl Condition {
    fn and(self, other: Condition) -> Condition {
        let both = |left: Option<String>, right: Option<String>| {
            left.into_iter().chain(right).reduce(|left, right| format!("{left} AND {right}"))
        };
        Condition {
            redis: format!("{} {}", self.redis, other.redis),
            fts: both(self.fts, other.fts),
            sql: both(self.sql, other.sql),
        }
    }

    /// For a single word or filter.
    fn not(self) -> Condition {
        let matches = |fts| format!("id IN (SELECT rowid FROM texts WHERE texts MATCH '{fts}')");
        let sql = self.fts.map(matches).or(self.sql).expect("a word or a filter");
        filter(format!("-{}", self.redis), format!("NOT {sql}"))
    }
}

fn everything() -> Condition {
    Condition { redis: "*".to_owned(), ..Condition::default() }
}

fn text(redis: String, fts: String) -> Condition {
    Condition { redis, fts: Some(fts), sql: None }
}

fn filter(redis: String, sql: String) -> Condition {
    Condition { redis, fts: None, sql: Some(sql) }
}

fn all<T: Borrow<str>>(words: &[T]) -> Condition {
    text(words.join(" "), words.join(" AND "))
}

fn any<T: Borrow<str>>(words: &[T]) -> Condition {
    text(format!("({})", words.join("|")), format!("({})", words.join(" OR ")))
}

fn in_title(word: &str) -> Condition {
    text(format!("@title:{word}"), format!("title:{word}"))
}

fn phrase(words: &str) -> Condition {
    text(format!("\"{words}\""), format!("\"{words}\""))
}

fn prefix(start: &str) -> Condition {
    text(format!("{start}*"), format!("{start}*"))
}

fn fuzzy(word: &str) -> Condition {
    Condition { redis: format!("%{word}%"), ..Condition::default() }
}

fn tag(field: &str, tag: &str) -> Condition {
    filter(format!("@{field}:{{{tag}}}"), format!("{field} = '{tag}'"))
}

/// The words of a text in order, with `None` for those that no query uses.
fn words(text: &Text) -> Vec<Option<String>> {
    let usable = |word: &str| {
        let word = word.to_ascii_lowercase();
        let is_plain = word.len() >= WORD_BYTES_MIN && word.bytes().all(|b| b.is_ascii_lowercase());
        (is_plain && !STOPWORDS.contains(&word.as_str())).then_some(word)
    };
    [&text.title, &text.body].into_iter().flat_map(|text| text.split(' ')).map(usable).collect()
}

impl<'a> Source<'a> {
    fn new(corpus: &'a Corpus, seed: u64) -> anyhow::Result<Source<'a>> {
        let spacing = corpus.texts.len().div_ceil(SAMPLE_TEXTS);
        let sample = Vec::from_iter(corpus.texts.iter().step_by(spacing));
        let mut counts = BTreeMap::<String, u64>::new();
        let mut has_phrase = false;
        for text in &sample {
            let words = words(text);
            has_phrase = has_phrase || !runs(&words, 3).is_empty();
            for word in BTreeSet::from_iter(words.into_iter().flatten()) {
                *counts.entry(word).or_default() += 1;
            }
        }
        let mut counts = Vec::from_iter(counts);
        counts.sort_by_key(|&(_, count)| Reverse(count));
        let words = Vec::from_iter(counts.into_iter().map(|(word, _)| word));
        ensure!(
            words.len() > MIDDLING_WORDS && has_phrase,
            "expected sentences with more than {MIDDLING_WORDS} different words in ASCII, got {}",
            words.len()
        );
        let mut sizes = Vec::from_iter(sample.iter().map(|text| text.size));
        sizes.sort_unstable();
        Ok(Source { rng: Rng::new(seed), sample, words, sizes })
    }

    fn word(&mut self, ranks: Range<usize>) -> String {
        self.rng.pick(&self.words[ranks]).expect("there are enough words").clone()
    }

    fn common(&mut self) -> String {
        self.word(0..COMMON_WORDS)
    }

    fn middling(&mut self) -> String {
        self.word(COMMON_WORDS..MIDDLING_WORDS)
    }

    fn rare(&mut self) -> String {
        self.word(MIDDLING_WORDS..self.words.len())
    }

    /// The start of a word, but of no stopword.
    fn start(&mut self, word: fn(&mut Self) -> String) -> String {
        loop {
            let start = word(self)[..WORD_BYTES_MIN].to_owned();
            if !STOPWORDS.iter().any(|stopword| stopword.starts_with(&start)) {
                return start;
            }
        }
    }

    /// A word with one letter replaced.
    fn misspelled(&mut self, word: fn(&mut Self) -> String) -> String {
        let mut word = word(self);
        let at = self.rng.below(word.len() as u64) as usize;
        word.replace_range(at..=at, if word[at..].starts_with('x') { "y" } else { "x" });
        word
    }

    fn text(&mut self) -> &'a Text {
        self.rng.pick(&self.sample).expect("there are texts")
    }

    /// Like a question, they mix common and rare words. Middling words fill up a short text.
    fn words_of_one_text(&mut self, count: usize) -> Vec<String> {
        let mut left =
            Vec::from_iter(BTreeSet::from_iter(words(self.text()).into_iter().flatten()));
        let take = |_| match left.len() as u64 {
            0 => self.middling(),
            length => left.swap_remove(self.rng.below(length) as usize),
        };
        (0..count).map(take).collect()
    }

    fn neighbors(&mut self, count: usize) -> String {
        loop {
            let runs = runs(&words(self.text()), count);
            if let Some(run) = self.rng.pick(&runs) {
                return run.clone();
            }
        }
    }

    /// Large sections are drawn more often.
    fn section(&mut self) -> Condition {
        tag("section", &self.text().section)
    }

    /// A range with about this share of the documents.
    fn sizes(&mut self, share: f64) -> Condition {
        let count = (self.sizes.len() as f64 * share) as usize;
        let first = self.rng.below((self.sizes.len() - count) as u64) as usize;
        let (low, high) = (self.sizes[first], self.sizes[first + count]);
        filter(format!("@size:[{low} {high}]"), format!("size BETWEEN {low} AND {high}"))
    }

    /// SQLite first applies a bounding box, for which it has an index.
    fn circle(&mut self, km: f64) -> Condition {
        let Place { longitude, latitude } = Place::random(&mut self.rng);
        let angle = km / EARTH_RADIUS_KM;
        let height = angle.to_degrees();
        let (sine, cosine) = latitude.to_radians().sin_cos();
        let width = (angle.sin() / cosine).asin().to_degrees();
        let sql = format!(
            "latitude BETWEEN {latitude} - {height} AND {latitude} + {height} \
             AND longitude BETWEEN {longitude} - {width} AND {longitude} + {width} \
             AND {sine} * sin(radians(latitude)) + {cosine} * cos(radians(latitude)) \
             * cos(radians(longitude - {longitude})) >= cos({angle})"
        );
        filter(format!("@place:[{longitude} {latitude} {km} km]"), sql)
    }
}

/// Each `count` usable words in a row.
fn runs(words: &[Option<String>], count: usize) -> Vec<String> {
    let run = |run: &[Option<String>]| run.iter().cloned().collect::<Option<Vec<_>>>();
    words.windows(count).filter_map(run).map(|run| run.join(" ")).collect()
}
