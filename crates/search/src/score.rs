//! Ranks texts by BM25.
//!
//! The statistics count the visible documents of all shards. So no merge, split or failover changes
//! a score.

use borsh::{BorshDeserialize, BorshSerialize};

/// How quickly further occurrences of a term stop raising the score.
const SATURATION: f64 = 1.2;
/// How much a long text lowers it.
const LENGTH_EFFECT: f64 = 0.75;

/// `BM25STD.TANH` divides by it, as Redis does by default.
const TANH_FACTOR: f64 = 4.0;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Scorer {
    #[default]
    Bm25,
    /// BM25, divided by the highest score.
    Normalized,
    /// The hyperbolic tangent of a part of BM25.
    Tanh,
    /// Only the factor of the document.
    Document,
}

/// Sums over the documents of an index.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Statistics {
    documents: u64,
    words: u64,
    /// For each scored term of the query.
    documents_with_term: Vec<u64>,
}

impl Scorer {
    /// The score in the reply.
    pub(crate) fn finish(self, score: f64, highest: f64) -> f64 {
        match self {
            Scorer::Normalized if highest > 0.0 => score / highest,
            Scorer::Tanh => (score / TANH_FACTOR).tanh(),
            Scorer::Bm25 | Scorer::Normalized | Scorer::Document => score,
        }
    }
}

impl Statistics {
    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&self.documents_with_term[..])
    }

    pub(crate) fn new(documents: u64, words: u64, documents_with_term: Vec<u64>) -> Statistics {
        Statistics { documents, words, documents_with_term }
    }

    pub fn add(&mut self, other: &Statistics) {
        self.documents = self.documents.saturating_add(other.documents);
        self.words = self.words.saturating_add(other.words);
        let length = self.documents_with_term.len().max(other.documents_with_term.len());
        self.documents_with_term.resize(length, 0);
        for (sum, count) in self.documents_with_term.iter_mut().zip(&other.documents_with_term) {
            *sum = sum.saturating_add(*count);
        }
    }

    /// How much a document with so many words needs of a term for half of its effect.
    pub(crate) fn damping(&self, words: u32) -> f64 {
        let length = f64::from(words) * self.documents as f64 / self.words.max(1) as f64;
        SATURATION * (1.0 - LENGTH_EFFECT + LENGTH_EFFECT * length)
    }

    /// That of a scored term of the query.
    pub(crate) fn rarity(&self, term: usize) -> f64 {
        let with_term = self.documents_with_term.get(term).copied().unwrap_or(0);
        let without_term = self.documents.saturating_sub(with_term);
        ((without_term as f64 + 0.5) / (with_term as f64 + 0.5)).ln_1p()
    }
}

/// The factor of a term's rarity. Each occurrence adds the weight of its field to the frequency.
#[inline]
pub(crate) fn presence(frequency: f64, damping: f64) -> f64 {
    let frequency = frequency.min(f64::MAX);
    (SATURATION + 1.0) * (frequency / (frequency + damping))
}

/// Huge weights must give neither infinity nor NaN.
#[inline]
pub(crate) fn product(a: f64, b: f64) -> f64 {
    (a.min(f64::MAX) * b).min(f64::MAX)
}
