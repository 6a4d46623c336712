//! Finds the entries in which some words follow each other.

use crate::entry::term::{Role, TextTerm};
use crate::segment::postings::{self, Posting};
use crate::segment::{Bitmap, Reader, Terms};
use crate::stop::{Stop, Valid};

/// Those of `within` that have all the words in this field, in any order.
pub(super) fn candidates(
    reader: &Reader,
    words: &[String],
    field: usize,
    within: &Bitmap,
) -> Result<Bitmap, Stop> {
    let len = reader.segment().len();
    let mut terms = reader.terms()?;
    let mut candidates = within.clone();
    for word in words {
        let mut ids = Bitmap::none(len);
        if find(word, field, &mut terms)? {
            terms.with_list(|list| postings::add_ids(list, len, &mut ids))?.valid()?;
        }
        candidates.keep(&ids);
        if candidates.is_empty() {
            break;
        }
    }
    Ok(candidates)
}

/// The list of the phrase in one field, as if it were a term. `None` if no entry has it.
pub(super) fn list_of(
    reader: &Reader,
    words: &[String],
    field: usize,
    within: &Bitmap,
) -> Result<Option<Vec<u8>>, Stop> {
    let candidates = candidates(reader, words, field, within)?;
    if candidates.is_empty() {
        return Ok(None);
    }
    let len = reader.segment().len();
    let mut terms = reader.terms()?;

    // Ids and positions at which all words so far begin, in order.
    let mut starts: Vec<(u32, u32)> = Vec::new();
    for (word, offset) in words.iter().zip(0..) {
        find(word, field, &mut terms)?;
        let [list, positions] = terms.list_and_positions()?;
        let mut earlier = std::mem::take(&mut starts).into_iter().peekable();
        let add = |posting: Posting| {
            if !candidates.contains(posting.id) {
                return;
            }
            for position in posting.positions().filter_map(|at| at.checked_sub(offset)) {
                let start = (posting.id as u32, position);
                while earlier.next_if(|other| *other < start).is_some() {}
                if offset == 0 || earlier.peek() == Some(&start) {
                    starts.push(start);
                }
            }
        };
        postings::for_each_posting(&list, &positions, len, add).valid()?;
        reader.meter().check()?;
        if starts.is_empty() {
            return Ok(None);
        }
    }

    let posting_of =
        |same: &[(u32, u32)]| Posting { id: same[0].0 as usize, count: same.len(), positions: &[] };
    let found = Vec::from_iter(starts.chunk_by(|a, b| a.0 == b.0).map(posting_of));
    let mut list = Vec::new();
    postings::encode(&found, len, &mut list);
    Ok(Some(list))
}

/// Moves to the term of the word, if there is one.
fn find(word: &str, field: usize, terms: &mut Terms) -> Result<bool, Stop> {
    let mut term = Vec::new();
    TextTerm { text: word.as_bytes(), role: Role::Word, field }.write(&mut term);
    terms.rewind();
    terms.seek(&term)?;
    Ok(terms.term() == Some(&term))
}
