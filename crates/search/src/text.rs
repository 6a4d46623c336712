//! Divides text into words. Any change needs new [`crate::entry::TERM_RULES`].

use bytes::Bytes;
use std::borrow::Cow;
use std::collections::BTreeSet;
use std::ops::Range;
use unicode_normalization::char::is_combining_mark;
use unicode_normalization::{UnicodeNormalization, is_nfc};
use unicode_properties::{GeneralCategoryGroup, UnicodeGeneralCategory};

/// The words that are left out of texts and queries.
#[derive(Debug)]
pub(crate) enum Stopwords {
    English,
    /// The default of all other languages, in which `but` or `was` mean something else.
    None,
    Own(BTreeSet<String>),
}

/// What a character does in a text.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    Continues,
    Separates,
    /// Chinese and Japanese have no spaces, so each of their characters is a word.
    StandsAlone,
}

impl Stopwords {
    pub(crate) fn of(words: &[Bytes]) -> Stopwords {
        Stopwords::Own(words.iter().map(|word| normalize(word)).collect())
    }

    #[inline]
    pub(crate) fn contains(&self, word: &str) -> bool {
        match self {
            // The list that Redis documents.
            #[rustfmt::skip]
            Stopwords::English => matches!(word,
                "a" | "an" | "and" | "are" | "as" | "at" | "be" | "but" | "by" | "for" | "if" | "in"
                | "into" | "is" | "it" | "no" | "not" | "of" | "on" | "or" | "such" | "that" | "the"
                | "their" | "then" | "there" | "these" | "they" | "this" | "to" | "was" | "will"
                | "with"
            ),
            Stopwords::None => false,
            Stopwords::Own(words) => words.contains(word),
        }
    }
}

/// Whether the byte belongs to a name without a backslash before it.
pub(crate) fn is_name_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

/// The length of the name at the start of `text`, with its backslashes.
pub(crate) fn name_length(text: &[u8]) -> usize {
    let mut length = 0;
    loop {
        match text[length..] {
            [b'\\', _, ..] => length += 2,
            [byte, ..] if is_name_byte(byte) => length += 1,
            _ => return length,
        }
    }
}

/// `None` unless the text begins with valid UTF-8.
fn first_char(text: &[u8]) -> Option<char> {
    text[..text.len().min(4)].utf8_chunks().next()?.valid().chars().next()
}

/// The effect and the length of the first character, with its backslash.
#[inline]
fn first_effect(text: &[u8]) -> Option<(Effect, usize)> {
    Some(match *text {
        [] => return None,
        [b'\\', _, ..] => (Effect::Continues, 2),
        [byte @ ..0x80, ..] if is_name_byte(byte) => (Effect::Continues, 1),
        [..0x80, ..] => (Effect::Separates, 1),
        _ => first_char(text).map_or((Effect::Continues, 1), |c| (effect_of(c), c.len_utf8())),
    })
}

fn effect_of(character: char) -> Effect {
    use GeneralCategoryGroup::{Punctuation, Separator};
    match character {
        // A line break, and the spaces without a width.
        '\u{85}' | '\u{200b}' | '\u{feff}' => Effect::Separates,
        _ if matches!(character.general_category_group(), Punctuation | Separator) => {
            Effect::Separates
        }
        // Kana, and the ideographs.
        '\u{3005}'..='\u{3007}'
        | '\u{3041}'..='\u{30ff}'
        | '\u{31f0}'..='\u{31ff}'
        | '\u{3400}'..='\u{4dbf}'
        | '\u{4e00}'..='\u{9fff}'
        | '\u{f900}'..='\u{faff}'
        | '\u{ff66}'..='\u{ff9f}'
        | '\u{20000}'..='\u{3ffff}' => Effect::StandsAlone,
        _ => Effect::Continues,
    }
}

/// The length of the first character if it separates words, and otherwise 0.
pub(crate) fn separator_length(text: &[u8]) -> usize {
    match first_effect(text) {
        Some((Effect::Separates, length)) => length,
        _ => 0,
    }
}

/// The length up to the first separator.
pub(crate) fn run_length(text: &[u8]) -> usize {
    let mut length = 0;
    while let Some((Effect::Continues | Effect::StandsAlone, more)) = first_effect(&text[length..])
    {
        length += more;
    }
    length
}

/// Whether the word is a Chinese or Japanese character.
pub(crate) fn stands_alone(word: &str) -> bool {
    word.starts_with(|first: char| !first.is_ascii() && effect_of(first) == Effect::StandsAlone)
}

/// The text as a query must have it, so that no separator ends it.
pub(crate) fn escape(mut text: &[u8]) -> Vec<u8> {
    let mut escaped = Vec::with_capacity(text.len());
    while let Some((byte, rest)) = text.split_first() {
        if *byte == b'\\' || separator_length(text) > 0 {
            escaped.push(b'\\');
        }
        escaped.push(*byte);
        text = rest;
    }
    escaped
}

/// Replaces each backslash and the byte after it by that byte.
pub(crate) fn unescape(text: &[u8]) -> Cow<'_, [u8]> {
    remove_backslashes(text, |_| true)
}

/// For tags and parameters. As in Redis, only punctuation and white space have escapes.
pub(crate) fn unescape_punctuation(text: &[u8]) -> Cow<'_, [u8]> {
    remove_backslashes(text, |next| next.is_ascii_punctuation() || next.is_ascii_whitespace())
}

fn remove_backslashes(text: &[u8], is_escaped: impl Fn(&u8) -> bool) -> Cow<'_, [u8]> {
    if !text.contains(&b'\\') {
        return Cow::Borrowed(text);
    }
    let mut bytes = text.iter().copied().peekable();
    let next = || match bytes.next()? {
        b'\\' => bytes.next_if(&is_escaped).or(Some(b'\\')),
        byte => Some(byte),
    };
    Cow::Owned(std::iter::from_fn(next).collect())
}

pub(crate) fn normalize(word: &[u8]) -> String {
    fold(&String::from_utf8_lossy(word))
}

/// The lower case of a Greek sigma depends on its place in the word, so a prefix would not match.
fn fold(text: &str) -> String {
    let lower = text.to_lowercase().replace('ς', "σ");
    if is_nfc(&lower) { lower } else { lower.nfc().collect() }
}

/// Like [`normalize`], but bytes that are not UTF-8 stay distinct.
pub(crate) fn lower_case(text: &[u8]) -> Cow<'_, [u8]> {
    if text.iter().all(|byte| byte.is_ascii() && !byte.is_ascii_uppercase()) {
        return Cow::Borrowed(text);
    }
    Cow::Owned(match str::from_utf8(text) {
        Ok(text) if !text.is_ascii() => fold(text).into_bytes(),
        _ => text.to_ascii_lowercase(),
    })
}

/// The tag in NFC, and in lower case unless its case matters.
pub(crate) fn normalize_tag(tag: &[u8], is_case_sensitive: bool) -> Cow<'_, [u8]> {
    match str::from_utf8(tag) {
        _ if !is_case_sensitive => lower_case(tag),
        Ok(text) if !is_nfc(text) => Cow::Owned(String::from_iter(text.nfc()).into_bytes()),
        _ => Cow::Borrowed(tag),
    }
}

/// Visits the words in order, in lower case and NFC, each with its bytes in the text.
#[inline]
pub(crate) fn for_each_word<E>(
    mut text: &[u8],
    stopwords: &Stopwords,
    mut visit: impl FnMut(&str, Range<usize>) -> Result<(), E>,
) -> Result<(), E> {
    let text_bytes = text.len();
    let mut word = String::new();
    while let Some((effect, mut length)) = first_effect(text) {
        match effect {
            Effect::Separates => {
                text = &text[length..];
                continue;
            }
            Effect::Continues => {
                while let Some((Effect::Continues, more)) = first_effect(&text[length..]) {
                    length += more;
                }
            }
            Effect::StandsAlone => {
                while let Some(mark) = first_char(&text[length..]).filter(|c| is_combining_mark(*c))
                {
                    length += mark.len_utf8();
                }
            }
        }
        let (spelled, rest) = text.split_at(length);
        text = rest;
        if spelled.iter().all(|byte| byte.is_ascii() && *byte != b'\\') {
            word.clear();
            word.extend(spelled.iter().map(|byte| char::from(byte.to_ascii_lowercase())));
        } else {
            word = normalize(&unescape(spelled));
        }
        if !stopwords.contains(&word) {
            let end = text_bytes - text.len();
            visit(&word, end - length..end)?;
        }
    }
    Ok(())
}
