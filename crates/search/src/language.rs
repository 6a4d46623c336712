//! The languages of texts, and the stems of their words. Any change of a stem needs new
//! [`crate::entry::TERM_RULES`].

use crate::Error;
use crate::arguments::{invalid, is};
use frostem::{Algorithm, Stemmer};
use std::borrow::Cow;

/// As in Redis, a shorter English word of a stored text is its own stem.
const STORED_ENGLISH_BYTES_MIN: usize = 4;
/// No language has longer words, and a stemmer would copy them many times.
const STEMMED_BYTES_MAX: usize = 128;
/// The lower case of a Turkish capital I with a dot.
const DOTTED_I: &str = "i\u{307}";

const LANGUAGES: [(&str, Option<Algorithm>); 35] = [
    ("english", Some(Algorithm::English)),
    ("arabic", Some(Algorithm::Arabic)),
    ("armenian", Some(Algorithm::Armenian)),
    ("basque", Some(Algorithm::Basque)),
    ("catalan", Some(Algorithm::Catalan)),
    ("chinese", None),
    ("czech", Some(Algorithm::Czech)),
    ("danish", Some(Algorithm::Danish)),
    ("dutch", Some(Algorithm::Dutch)),
    ("estonian", Some(Algorithm::Estonian)),
    ("finnish", Some(Algorithm::Finnish)),
    ("french", Some(Algorithm::French)),
    ("german", Some(Algorithm::German)),
    ("greek", Some(Algorithm::Greek)),
    ("hindi", Some(Algorithm::Hindi)),
    ("hungarian", Some(Algorithm::Hungarian)),
    ("indonesian", Some(Algorithm::Indonesian)),
    ("irish", Some(Algorithm::Irish)),
    ("italian", Some(Algorithm::Italian)),
    ("japanese", None),
    ("lithuanian", Some(Algorithm::Lithuanian)),
    ("nepali", Some(Algorithm::Nepali)),
    ("norwegian", Some(Algorithm::Norwegian)),
    ("persian", Some(Algorithm::Persian)),
    ("polish", Some(Algorithm::Polish)),
    ("portuguese", Some(Algorithm::Portuguese)),
    ("romanian", Some(Algorithm::Romanian)),
    ("russian", Some(Algorithm::Russian)),
    ("serbian", Some(Algorithm::Serbian)),
    ("spanish", Some(Algorithm::Spanish)),
    ("swedish", Some(Algorithm::Swedish)),
    ("tamil", Some(Algorithm::Tamil)),
    ("turkish", Some(Algorithm::Turkish)),
    ("ukrainian", Some(Algorithm::Ukrainian)),
    ("yiddish", Some(Algorithm::Yiddish)),
];

/// The default is English.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Language(u8);

/// The stem of a query's word.
#[derive(Debug)]
pub(crate) struct Stem {
    pub(crate) text: String,
    /// Whether a stored word that equals it is a form of the query's word. A stem can be a word
    /// with another stem. In English that counts too, as in Redis.
    pub(crate) is_form: bool,
    /// Whether each use of the query's word in a text of its language also stores this stem.
    pub(crate) is_stored: bool,
}

impl Language {
    pub const ENGLISH: Language = Language(0);

    pub fn all() -> impl Iterator<Item = Language> {
        (0..LANGUAGES.len() as u8).map(Language)
    }

    pub fn name(self) -> &'static str {
        LANGUAGES[usize::from(self.0)].0
    }

    /// In any case.
    pub(crate) fn named(name: &[u8]) -> Option<Language> {
        Language::all().find(|language| is(name, language.name()))
    }

    pub(crate) fn parse(name: &[u8]) -> Result<Language, Error> {
        let names = || Vec::from_iter(Language::all().map(Language::name)).join(", ");
        Language::named(name)
            .ok_or_else(|| invalid("LANGUAGE", name, &format!("one of {}", names())))
    }

    /// For a word in lower case. An English stem begins with the same byte as its word.
    pub fn stem(self, word: &str) -> Cow<'_, str> {
        let is_stemmed = word.len() <= STEMMED_BYTES_MAX
            && word.starts_with(|first: char| first.is_alphabetic());
        let Some(algorithm) = LANGUAGES[usize::from(self.0)].1.filter(|_| is_stemmed) else {
            return Cow::Borrowed(word);
        };
        let stemmer = Stemmer::new(algorithm);
        let stem = match algorithm {
            // The capital of `ı` is `I`, whose lower case here is `i`.
            Algorithm::Turkish => {
                stemmer.stem(&word.replace(DOTTED_I, "i")).replace('ı', "i").into()
            }
            _ => stemmer.stem(word),
        };
        if stem.is_empty() { Cow::Borrowed(word) } else { stem }
    }

    /// Like [`Language::stem`], for a word of a stored text.
    pub(crate) fn stored_stem(self, word: &str) -> Cow<'_, str> {
        let is_short = self == Language::ENGLISH && word.len() < STORED_ENGLISH_BYTES_MIN;
        if is_short { Cow::Borrowed(word) } else { self.stem(word) }
    }
}

impl Stem {
    pub(crate) fn of(word: &str, language: Language) -> Stem {
        let text = language.stem(word).into_owned();
        Stem {
            is_form: language == Language::ENGLISH || language.stem(&text) == text,
            is_stored: text != word && language.stored_stem(word) == text,
            text,
        }
    }

    /// Whether a stored word with this stem of its own is a form of the query's word.
    pub(crate) fn relates(&self, word: &str, own_stem: &str) -> bool {
        if word == self.text { self.is_form } else { own_stem == self.text }
    }
}
