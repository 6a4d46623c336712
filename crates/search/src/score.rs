//! Ranks texts by BM25.
//!
//! Only the matches of a search are certain to belong to its moment. So they alone are counted,
//! over all shards, and a split changes no score.

use borsh::{BorshDeserialize, BorshSerialize};

/// How quickly further occurrences of a term stop raising the score.
const SATURATION: f64 = 1.2;
/// How much a long text lowers it.
const LENGTH_EFFECT: f64 = 0.75;

/// Sums over the matches of a search.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Statistics {
    documents: u64,
    words: u64,
    /// For each term of the query.
    documents_with_term: Vec<u64>,
}

/// The text of one document.
pub(crate) struct TermCounts {
    pub(crate) words: u64,
    pub(crate) terms: Vec<TermCount>,
}

pub(crate) struct TermCount {
    /// Each occurrence counts with the weight of its field.
    pub(crate) frequency: f64,
    /// That of the term in the query.
    pub(crate) weight: f64,
}

impl Statistics {
    pub fn add(&mut self, other: &Statistics) {
        self.documents += other.documents;
        self.words += other.words;
        self.add_terms(other.documents_with_term.iter().copied());
    }

    pub(crate) fn count(&mut self, counts: &TermCounts) {
        self.documents += 1;
        self.words += counts.words;
        self.add_terms(counts.terms.iter().map(|term| u64::from(term.frequency > 0.0)));
    }

    /// Never NaN.
    pub(crate) fn score(&self, counts: &TermCounts) -> f64 {
        let length = (counts.words * self.documents) as f64 / self.words.max(1) as f64;
        let damping = SATURATION * (1.0 - LENGTH_EFFECT + LENGTH_EFFECT * length);
        let mut score = 0.0;
        for (term, with_term) in counts.terms.iter().zip(&self.documents_with_term) {
            let without_term = self.documents.saturating_sub(*with_term);
            let rarity = ((without_term as f64 + 0.5) / (*with_term as f64 + 0.5)).ln_1p();
            let presence = (SATURATION + 1.0) / (1.0 + damping / term.frequency);
            score += term.weight * rarity * presence;
        }
        if score.is_finite() { score } else { f64::MAX }
    }

    fn add_terms(&mut self, counts: impl ExactSizeIterator<Item = u64>) {
        let length = self.documents_with_term.len().max(counts.len());
        self.documents_with_term.resize(length, 0);
        for (sum, count) in self.documents_with_term.iter_mut().zip(counts) {
            *sum += count;
        }
    }
}
