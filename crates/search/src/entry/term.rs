//! The terms of the dictionary. Each begins with its class, and is never cut.

use flotilla_types::Timestamp;
use std::ops::Range;

/// A field follows the classes from `Missing` to `Tag`, as a big-endian u16, and then a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Class {
    /// A time follows: the end of the key.
    Deadline,
    /// A time follows: the first deadline of its fields.
    Due,
    /// A value does not fit the schema, so no search finds the key.
    Rejected,
    /// The entry lacks its terms, so each search reads the key.
    Unlisted,
    Missing,
    Number,
    Place,
    Tag,
    /// The text follows, a zero, its [`Role`], and the field. So one lookup serves all fields.
    Text,
}

/// The classes of [`crate::segment::Segment::first_times`]. Each is at the position of its number.
pub(crate) const TIMES: [Class; 2] = [Class::Deadline, Class::Due];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum Role {
    /// Only these have positions.
    Word,
    /// Of a word that differs from it.
    Stem,
    /// A whole text without any character.
    Empty,
}

/// The parts of a term of the class [`Class::Text`].
pub(crate) struct TextTerm<'a> {
    pub(crate) text: &'a [u8],
    pub(crate) role: Role,
    pub(crate) field: usize,
}

pub(crate) fn of_time(class: Class, time: Timestamp) -> Vec<u8> {
    [&[class as u8][..], &time.0.to_be_bytes()].concat()
}

/// The inverse of [`of_time`].
pub(crate) fn time_of(class: Class, term: &[u8]) -> Option<Timestamp> {
    let time = term.strip_prefix(&[class as u8])?.try_into().ok()?;
    Some(Timestamp(u64::from_be_bytes(time)))
}

pub(crate) fn of_value(class: Class, field: usize, value: &[u8]) -> Vec<u8> {
    let mut term = Vec::with_capacity(3 + value.len());
    write_value(class, field, value, &mut term);
    term
}

/// Like [`of_value`], into a buffer whose content it replaces.
pub(crate) fn write_value(class: Class, field: usize, value: &[u8], term: &mut Vec<u8>) {
    term.clear();
    term.push(class as u8);
    term.extend((field as u16).to_be_bytes());
    term.extend_from_slice(value);
}

/// The inverse of [`of_value`].
pub(crate) fn value_of(term: &[u8]) -> &[u8] {
    term.get(3..).unwrap_or_default()
}

/// The start of the terms whose text begins like this.
pub(crate) fn text_prefix(text: &[u8]) -> Vec<u8> {
    [&[Class::Text as u8], text].concat()
}

/// The range with all roles and fields of this text. It may also have texts with a zero.
pub(crate) fn with_text(text: &[u8]) -> Range<Vec<u8>> {
    with_prefix([&[Class::Text as u8], text, &[0]].concat())
}

pub(crate) fn with_prefix(prefix: Vec<u8>) -> Range<Vec<u8>> {
    let last = prefix.iter().rposition(|byte| *byte != u8::MAX).expect("it begins with a class");
    let mut end = prefix[..=last].to_vec();
    end[last] += 1;
    prefix..end
}

pub(crate) fn exactly(term: Vec<u8>) -> Range<Vec<u8>> {
    let end = after(term.clone());
    term..end
}

/// The first byte string that follows the term.
pub(crate) fn after(mut term: Vec<u8>) -> Vec<u8> {
    term.push(0);
    term
}

impl Class {
    /// Whether it is the term of rejected or of unlisted entries.
    pub(crate) fn is_exception(term: &[u8]) -> bool {
        term == [Class::Rejected as u8] || term == [Class::Unlisted as u8]
    }
}

impl<'a> TextTerm<'a> {
    #[inline]
    pub(crate) fn of(term: &'a [u8]) -> Option<TextTerm<'a>> {
        let [text @ .., 0, role, high, low] = term.strip_prefix(&[Class::Text as u8])? else {
            return None;
        };
        let role = *[Role::Word, Role::Stem, Role::Empty].get(usize::from(*role))?;
        Some(TextTerm { text, role, field: u16::from_be_bytes([*high, *low]).into() })
    }

    /// It replaces the content of the buffer.
    #[inline]
    pub(crate) fn write(&self, term: &mut Vec<u8>) {
        let [high, low] = (self.field as u16).to_be_bytes();
        term.clear();
        term.push(Class::Text as u8);
        term.extend_from_slice(self.text);
        term.extend([0, self.role as u8, high, low]);
    }
}
