//! Divides text into words, and finds their stems.

use bytes::Bytes;
use rust_stemmers::{Algorithm, Stemmer};
use std::borrow::Cow;
use std::collections::BTreeSet;

/// As in Redis, a shorter word is its own stem.
const STEMMED_BYTES_MIN: usize = 4;
/// Longer ones are not English, and the stemmer would copy them many times.
const STEMMED_BYTES_MAX: usize = 128;

/// The list that Redis documents, in order.
const ENGLISH_STOPWORDS: [&str; 33] = [
    "a", "an", "and", "are", "as", "at", "be", "but", "by", "for", "if", "in", "into", "is", "it",
    "no", "not", "of", "on", "or", "such", "that", "the", "their", "then", "there", "these",
    "they", "this", "to", "was", "will", "with",
];

/// The words that are left out of texts and queries.
#[derive(Debug)]
pub(crate) enum Stopwords {
    English,
    Own(BTreeSet<String>),
}

impl Stopwords {
    pub(crate) fn of(words: &[Bytes]) -> Stopwords {
        Stopwords::Own(words.iter().map(|word| normalize(word)).collect())
    }

    pub(crate) fn contains(&self, word: &str) -> bool {
        match self {
            Stopwords::English => ENGLISH_STOPWORDS.binary_search(&word).is_ok(),
            Stopwords::Own(words) => words.contains(word),
        }
    }
}

/// Whether the byte belongs to a word without a backslash before it.
pub(crate) fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// The length of the word at the start of `text`, with its backslashes.
pub(crate) fn word_length(text: &[u8]) -> usize {
    let mut length = 0;
    loop {
        match text[length..] {
            [b'\\', _, ..] => length += 2,
            [byte, ..] if is_word_byte(byte) => length += 1,
            _ => return length,
        }
    }
}

/// The word as a query must have it.
pub(crate) fn escape(word: &[u8]) -> Vec<u8> {
    let escaped = |byte: &u8| (!is_word_byte(*byte)).then_some(b'\\').into_iter().chain([*byte]);
    word.iter().flat_map(escaped).collect()
}

/// Replaces each backslash and the byte after it by that byte.
pub(crate) fn unescape(text: &[u8]) -> Cow<'_, [u8]> {
    if !text.contains(&b'\\') {
        return Cow::Borrowed(text);
    }
    let mut bytes = text.iter().copied();
    let next = || match bytes.next()? {
        b'\\' => bytes.next(),
        byte => Some(byte),
    };
    Cow::Owned(std::iter::from_fn(next).collect())
}

pub(crate) fn normalize(word: &[u8]) -> String {
    fold(&String::from_utf8_lossy(word))
}

/// The lower case of a Greek sigma depends on its place in the word, so a prefix would not match.
fn fold(text: &str) -> String {
    text.to_lowercase().replace('ς', "σ")
}

/// Like [`normalize`], but bytes that are not UTF-8 stay distinct.
pub(crate) fn lower_case(text: &[u8]) -> Cow<'_, [u8]> {
    if text.iter().all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase()) {
        return Cow::Borrowed(text);
    }
    Cow::Owned(match str::from_utf8(text) {
        Ok(text) => fold(text).into_bytes(),
        Err(_) => text.to_ascii_lowercase(),
    })
}

/// The words of a text, in order and in lower case. One buffer has them all, so that they need
/// little more memory than the text.
#[derive(Debug, Default)]
pub(crate) struct Words {
    letters: String,
    ends: Vec<u32>,
}

impl Words {
    pub(crate) fn of(mut text: &[u8], stopwords: &Stopwords) -> Words {
        let mut words = Words::default();
        while !text.is_empty() {
            let length = word_length(text);
            if length > 0 {
                words.push(&unescape(&text[..length]), stopwords);
            }
            text = &text[length.max(1)..];
        }
        words
    }

    pub(crate) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Its memory.
    pub(crate) fn bytes(&self) -> usize {
        size_of::<Words>() + self.letters.len() + size_of_val(&self.ends[..])
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &str> {
        (0..self.len()).map(|position| self.get(position))
    }

    pub(crate) fn count_phrase(&self, phrase: &Words) -> usize {
        let begins_at = |start: &usize| {
            phrase.iter().enumerate().all(|(offset, word)| self.get(start + offset) == word)
        };
        (0..(self.len() + 1).saturating_sub(phrase.len())).filter(begins_at).count()
    }

    fn get(&self, position: usize) -> &str {
        let start = position.checked_sub(1).map_or(0, |before| self.ends[before]);
        &self.letters[start as usize..self.ends[position] as usize]
    }

    fn push(&mut self, word: &[u8], stopwords: &Stopwords) {
        let start = self.letters.len();
        if word.is_ascii() {
            self.letters.extend(word.iter().map(|byte| char::from(byte.to_ascii_lowercase())));
        } else {
            self.letters.push_str(&normalize(word));
        }
        if stopwords.contains(&self.letters[start..]) {
            self.letters.truncate(start);
        } else {
            self.ends.push(self.letters.len() as u32);
        }
    }
}

/// The stem begins with the same byte as the word.
pub(crate) fn stem(word: &str) -> Cow<'_, str> {
    let is_stemmed = (STEMMED_BYTES_MIN..=STEMMED_BYTES_MAX).contains(&word.len())
        && word.starts_with(|first: char| first.is_alphabetic());
    if is_stemmed { Stemmer::create(Algorithm::English).stem(word) } else { Cow::Borrowed(word) }
}
