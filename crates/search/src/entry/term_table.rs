//! The distinct terms of a batch, each with the entries that have it.

use crate::Language;
use crate::segment::varint;
use hashbrown::HashTable;
use std::ops::Range;
use xxhash_rust::xxh3::xxh3_64;

/// The memory of a term, besides its bytes and its uses.
const TERM_BYTES: usize = size_of::<Interned>() + 24;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct TermId(u32);

/// Nothing depends on the order of its hash table.
#[derive(Default)]
pub(super) struct TermTable {
    texts: Vec<u8>,
    terms: Vec<Interned>,
    lookup: HashTable<TermId>,
    memory_bytes: usize,
}

struct Interned {
    text: Range<u32>,
    /// One more than the entry of its last use, or 0.
    last_entry: u32,
    last_position: u32,
    /// The term of a word's stem in the latest language, which may be the word itself.
    stem: Option<(Language, TermId)>,
    /// For each entry: a zero, one more than its number, and its positions as in a posting. So no
    /// other byte is zero.
    uses: Vec<u8>,
}

impl Interned {
    fn text<'a>(&self, texts: &'a [u8]) -> &'a [u8] {
        &texts[self.text.start as usize..self.text.end as usize]
    }
}

impl TermTable {
    pub(super) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    #[inline]
    pub(super) fn intern(&mut self, term: &[u8]) -> TermId {
        let TermTable { texts, terms, lookup, memory_bytes } = self;
        let hash = xxh3_64(term);
        if let Some(id) = lookup.find(hash, |id| terms[id.0 as usize].text(texts) == term) {
            return *id;
        }
        let id = TermId(terms.len() as u32);
        let text = texts.len() as u32..(texts.len() + term.len()) as u32;
        texts.extend_from_slice(term);
        terms.push(Interned {
            text,
            last_entry: 0,
            last_position: 0,
            stem: None,
            uses: Vec::new(),
        });
        lookup.insert_unique(hash, id, |id| xxh3_64(terms[id.0 as usize].text(texts)));
        *memory_bytes += TERM_BYTES + term.len();
        id
    }

    pub(super) fn stem_of(&mut self, word: TermId) -> &mut Option<(Language, TermId)> {
        &mut self.terms[word.0 as usize].stem
    }

    /// Entries must arrive in order, and so must the positions of each.
    #[inline]
    pub(super) fn add_use(&mut self, id: TermId, entry: usize, position: u32) {
        let term = &mut self.terms[id.0 as usize];
        let old_bytes = term.uses.capacity();
        if term.last_entry as usize != entry + 1 {
            term.last_entry = entry as u32 + 1;
            term.last_position = 0;
            term.uses.push(0);
            varint::push(&mut term.uses, entry + 1);
        }
        varint::push(&mut term.uses, (position - term.last_position) as usize + 1);
        term.last_position = position;
        self.memory_bytes += term.uses.capacity() - old_bytes;
    }

    /// The terms in order. Each has its entries, with their encoded positions.
    pub(super) fn sorted(
        &self,
    ) -> impl Iterator<Item = (&[u8], impl Iterator<Item = (usize, &[u8])>)> {
        let with_text = self.terms.iter().map(|term| (term.text(&self.texts), &term.uses[..]));
        let mut terms = Vec::from_iter(with_text);
        terms.sort_unstable_by_key(|(text, _)| *text);
        terms.into_iter().map(|(text, uses)| {
            let entries = uses.split(|byte| *byte == 0).filter_map(|mut rest| {
                let entry = varint::take(&mut rest)? - 1;
                Some((entry, rest))
            });
            (text, entries)
        })
    }
}
