//! Chooses the parts of a text for its summary.

use super::{Mark, Summary};
use crate::text::{Stopwords, for_each_word};
use std::cmp::Reverse;
use std::ops::Range;

/// The bytes of the fragments with the most marks, in their order. Without a mark, it is the start
/// of the text.
pub(super) fn choose(
    text: &[u8],
    marks: &[Mark],
    summary: &Summary,
    stopwords: &Stopwords,
) -> Vec<Range<usize>> {
    let mut windows = windows_around(marks, summary.words);
    windows.sort_by_key(|(_, marks)| Reverse(*marks));
    windows.truncate(summary.fragments);
    let mut windows = Vec::from_iter(windows.into_iter().map(|(words, _)| words));
    windows.sort_by_key(|words| words.start);
    if windows.is_empty() {
        windows.push(0..summary.words.saturating_mul(summary.fragments));
    }

    // A fragment with the first or the last word also has the stopwords and punctuation there.
    let mut fragments = vec![0..text.len(); windows.len()];
    let mut present = 0;
    let mut number = 0;
    let mut last_end = 0;
    let _ = for_each_word(text, stopwords, |_, bytes| {
        if number == windows[present].end {
            fragments[present].end = last_end;
            present += 1;
        }
        if number == windows.get(present).ok_or(())?.start && number > 0 {
            fragments[present].start = bytes.start;
        }
        number += 1;
        last_end = bytes.end;
        Ok::<(), ()>(())
    });
    fragments
}

/// Ranges of so many words that do not overlap, each with the number of its marks.
fn windows_around(marks: &[Mark], words: usize) -> Vec<(Range<usize>, usize)> {
    let mut windows: Vec<(Range<usize>, usize)> = Vec::new();
    for word in marks.iter().map(|mark| mark.word()) {
        match windows.last_mut() {
            Some((last, count)) if word < last.end => *count += 1,
            last => {
                let free = last.map_or(0, |(last, _)| last.end);
                let start = word.saturating_sub(words / 2).max(free);
                windows.push((start..start.saturating_add(words), 1));
            }
        }
    }
    windows
}
