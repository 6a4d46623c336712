//! A search: the arguments of `FT.SEARCH` after the name of its index.

use crate::arguments::{Arguments, keyword};
use crate::content::Returned;
use crate::error::shown;
use crate::highlight::{HTML_OPTION, Highlighting};
use crate::limits::{RESULTS_MAX, SEARCH_BYTES_MAX, TIMEOUT_DEFAULT, TIMEOUT_MAX};
use crate::number::float_of;
use crate::query::{Dialect, Query, Settings};
use crate::ranking::Order;
use crate::score::Scorer;
use crate::{Error, Kind, Language, Number, Ranking, Schema, SortValue};
use bytes::Bytes;
use flotilla_types::Feature;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

const PAGE_DEFAULT: Range<usize> = 0..10;

/// What the words of a search mean. It follows the format level, because each leader parses them.
/// The rules for words, escapes and integers belong to the entries, and so to each leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Edition {
    /// Without [`Feature::RedisSearches`]: dialect 2 is the default, the statistics count only the
    /// matches, nothing but words steers a score, and numbers are sorted as floats.
    Level6,
    #[default]
    Current,
}

#[derive(Debug)]
pub struct Search<'a> {
    pub edition: Edition,
    pub timeout: Duration,
    pub shows_scores: bool,
    pub shows_sort_keys: bool,
    /// The most that it takes until its reply, without its schema and its results.
    pub memory_bytes: usize,
    pub(crate) schema: &'a Schema,
    pub(crate) query: Query,
    pub(crate) returned: Returned,
    pub(crate) highlighting: Highlighting,
    pub(crate) sort_by: Option<Property>,
    pub(crate) order: Order,
    scorer: Scorer,
    page: Range<usize>,
}

/// A search with its words, which each leader parses again.
#[derive(Debug)]
pub struct Statement<'a> {
    pub words: Vec<Bytes>,
    pub search: Search<'a>,
}

/// A value that a name in an option stands for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Property {
    /// A position in the schema.
    Field(usize),
    /// A position in the distances of the query.
    Distance(usize),
}

/// The options before their names are looked up.
#[derive(Default)]
struct Options<'a> {
    settings: Settings<'a>,
    highlighting: Highlighting,
    scorer: Scorer,
    page: Option<Range<usize>>,
    sort_by: Option<(&'a Bytes, Order)>,
    returned: Option<&'a [Bytes]>,
    omits_content: bool,
    shows_scores: bool,
    shows_sort_keys: bool,
    timeout: Option<Duration>,
}

impl Edition {
    /// For what the leaders of an earlier format level cannot do.
    pub(crate) fn require_current(self, subject: &str) -> Result<(), Error> {
        match self {
            Edition::Current => Ok(()),
            Edition::Level6 => Err(Error::new(Feature::RedisSearches.refusal(subject))),
        }
    }
}

impl<'a> Statement<'a> {
    pub(crate) fn parse(schema: &'a Schema, words: Vec<Bytes>) -> Result<Statement<'a>, Error> {
        Ok(Statement { search: Search::parse(schema, &words, Edition::Current)?, words })
    }
}

impl<'a> Search<'a> {
    /// # Errors
    /// If the words are invalid, exceed a limit, or ask for a feature that is not supported.
    pub fn parse(
        schema: &'a Schema,
        words: &[Bytes],
        edition: Edition,
    ) -> Result<Search<'a>, Error> {
        let mut arguments = Arguments::new(words);
        if arguments.bytes() > SEARCH_BYTES_MAX {
            return Err(Error::over_limit("the search", SEARCH_BYTES_MAX, "bytes"));
        }
        let text = arguments.value("FT.SEARCH")?;
        let options = Options::parse(arguments, schema, edition)?;
        let query = Query::parse(text, schema, &options.settings)?;
        let (sort_by, order) = match options.sort_by {
            Some((name, order)) => (Some(sort_property(name, schema, &query)?), order),
            None if query.nearest.is_some() => (None, Order::Distance),
            None => (None, Order::Score),
        };
        let knows_highest_score = order == Order::Score || query.nearest.is_some();
        if options.scorer == Scorer::Normalized && options.shows_scores && !knows_highest_score {
            return Err(Error::unsupported("SCORER BM25STD.NORM with SORTBY"));
        }
        let returned = match options.returned {
            _ if options.omits_content => Returned::Nothing,
            Some(words) => Returned::parse(words, schema, &query)?,
            None => Returned::All,
        };
        // A word is kept with its stem, and each number of a vector with 64 bits.
        let memory_bytes = Arguments::new(words).memory_bytes(options.settings.parameter_bytes())
            + 3 * query.expanded_bytes
            + query.distances.iter().map(|distance| distance.memory_bytes()).sum::<usize>();
        Ok(Search {
            edition,
            memory_bytes,
            timeout: options.timeout.unwrap_or(TIMEOUT_DEFAULT),
            shows_scores: options.shows_scores,
            shows_sort_keys: options.shows_sort_keys,
            schema,
            query,
            returned,
            highlighting: options.highlighting,
            sort_by,
            order,
            scorer: options.scorer,
            page: options.page.unwrap_or(PAGE_DEFAULT),
        })
    }

    pub fn has_content(&self) -> bool {
        !matches!(self.returned, Returned::Nothing) || !self.highlighting.html_fields.is_empty()
    }

    /// Those in which its query looks, as positions in the schema.
    pub fn fields(&self) -> BTreeSet<usize> {
        self.query.terms.iter().flat_map(|term| term.fields.iter().copied()).collect()
    }

    /// Whether the documents must be counted before the matches can be ranked.
    pub fn needs_statistics(&self) -> bool {
        self.needs_scores() && self.scorer != Scorer::Document && !self.only_filters()
    }

    pub(crate) fn needs_scores(&self) -> bool {
        (self.shows_scores || self.order == Order::Score) && !self.page.is_empty()
    }

    /// Whether no part of its query adds to a score.
    pub(crate) fn only_filters(&self) -> bool {
        let has_weight = |term: usize| self.query.terms[term].weight > 0.0;
        self.scorer != Scorer::Document && !self.scored_terms().any(has_weight)
    }

    pub(crate) fn needs_highest_score(&self) -> bool {
        self.scorer == Scorer::Normalized
    }

    /// As the reply has it, unless that [needs the highest one](Search::needs_highest_score).
    pub(crate) fn shown_score(&self, score: f64) -> f64 {
        self.scorer.finish(score, 1.0)
    }

    pub fn ranking(&self) -> Ranking {
        let nearest = self.query.nearest.map(|nearest| nearest.count);
        Ranking::new(self.order, self.scorer, self.page.clone(), nearest)
    }

    /// The terms that the statistics count, as positions in the query.
    pub(crate) fn scored_terms(&self) -> impl Iterator<Item = usize> {
        self.query.scored_terms(self.edition)
    }

    /// The factor of a score, from that of its document.
    pub(crate) fn factor(&self, own: f64) -> f64 {
        if self.edition == Edition::Level6 { own.min(1.0) } else { own }
    }

    /// From the sort bytes of a field. `None` if they are invalid.
    pub(crate) fn sort_value(&self, field: usize, bytes: Vec<u8>) -> Option<SortValue> {
        if self.schema.fields[field].kind != Kind::Numeric {
            return Some(SortValue::String(bytes));
        }
        if self.edition == Edition::Current
            && let number = Number::decode(&bytes)?
            && number.to_large_integer().is_some()
        {
            return Some(SortValue::LargeInteger(number));
        }
        Some(float_of(*bytes.first_chunk()?)).filter(|float| !float.is_nan()).map(SortValue::Number)
    }

    /// How many of the sort bytes of a field decide the order.
    pub(crate) fn sort_bytes_max(&self, field: usize) -> usize {
        match (&self.schema.fields[field].kind, self.edition) {
            (Kind::Numeric, Edition::Level6) => size_of::<f64>(),
            (Kind::Numeric, Edition::Current) => Number::BYTES,
            _ => usize::MAX,
        }
    }
}

impl Property {
    pub(crate) fn named(name: &[u8], schema: &Schema, query: &Query) -> Option<Property> {
        let distance = query.position_of_distance(name).map(Property::Distance);
        distance.or_else(|| schema.position_of(name).map(Property::Field))
    }
}

fn sort_property(word: &[u8], schema: &Schema, query: &Query) -> Result<Property, Error> {
    let name = word.trim_prefix(b"@");
    match Property::named(name, schema, query) {
        Some(Property::Field(field)) if matches!(schema.fields[field].kind, Kind::Vector(_)) => {
            Err(Error::new(format!("cannot sort by the vector `{}`: use KNN", shown(name))))
        }
        Some(property) => Ok(property),
        None => Err(Error::new(format!("Property `{}` not loaded nor in schema", shown(name)))),
    }
}

impl<'a> Options<'a> {
    fn parse(
        mut arguments: Arguments<'a>,
        schema: &Schema,
        edition: Edition,
    ) -> Result<Options<'a>, Error> {
        let mut options = Options::default();
        options.settings.edition = edition;
        if edition == Edition::Current {
            options.settings.dialect = Dialect::One;
        }
        while let Some(word) = arguments.next() {
            options.parse_option(word, &mut arguments, schema)?;
        }
        Ok(options)
    }

    fn parse_option(
        &mut self,
        word: &[u8],
        arguments: &mut Arguments<'a>,
        schema: &Schema,
    ) -> Result<(), Error> {
        let option = &*keyword(word);
        let edition = self.settings.edition;
        match option {
            "NOCONTENT" => self.omits_content = true,
            "VERBATIM" => self.settings.is_verbatim = true,
            "WITHSCORES" => self.shows_scores = true,
            "WITHSORTKEYS" => self.shows_sort_keys = true,
            // The count is always exact.
            "WITHCOUNT" | "WITHOUTCOUNT" => {}
            "RETURN" => self.returned = Some(arguments.list(option)?),
            "LANGUAGE" => {
                let language = Language::parse(arguments.value(option)?)?;
                if language != Language::ENGLISH {
                    edition.require_current("another language than English")?;
                }
                self.settings.language = Some(language);
            }
            "HIGHLIGHT" | "SUMMARIZE" | HTML_OPTION if edition == Edition::Level6 => {
                edition.require_current("highlighting")?;
            }
            "HIGHLIGHT" => self.highlighting.parse_highlight(arguments, schema)?,
            "SUMMARIZE" => self.highlighting.parse_summary(arguments, schema)?,
            HTML_OPTION => self.highlighting.parse_html(arguments, schema)?,
            "LIMIT" => {
                let offset = arguments.count(option)?;
                let end = offset.saturating_add(arguments.count(option)?);
                if end > RESULTS_MAX {
                    return Err(Error::over_limit("LIMIT", RESULTS_MAX, "results"));
                }
                self.page = Some(offset..end);
            }
            "SORTBY" if self.sort_by.is_some() => {
                return Err(Error::new(
                    "Multiple SORTBY steps are not allowed: FT.AGGREGATE sorts by several fields",
                ));
            }
            "SORTBY" => {
                let name = arguments.value(option)?;
                let order =
                    if arguments.is_descending() { Order::Descending } else { Order::Ascending };
                self.sort_by = Some((name, order));
            }
            "PARAMS" => self.settings.add_parameters(arguments.list(option)?)?,
            "SCORER" => {
                let scorer = match &*keyword(arguments.value(option)?) {
                    "BM25" | "BM25STD" | "TFIDF" | "TFIDF.DOCNORM" => Scorer::Bm25,
                    "BM25STD.NORM" => Scorer::Normalized,
                    "BM25STD.TANH" => Scorer::Tanh,
                    "DOCSCORE" => Scorer::Document,
                    "DISMAX" if edition == Edition::Level6 => Scorer::Bm25,
                    other => return Err(Error::unsupported(format!("SCORER {other}"))),
                };
                if edition == Edition::Current {
                    self.scorer = scorer;
                }
            }
            "TIMEOUT" => {
                let timeout = Duration::from_millis(arguments.count(option)? as u64);
                // In Redis, 0 stands for no limit.
                let is_longest = timeout.is_zero() || timeout > TIMEOUT_MAX;
                self.timeout = Some(if is_longest { TIMEOUT_MAX } else { timeout });
            }
            "DIALECT" => match arguments.count(option)? {
                1 => {
                    edition.require_current("DIALECT 1")?;
                    self.settings.dialect = Dialect::One;
                }
                2 => self.settings.dialect = Dialect::Two,
                _ => return Err(Error::unsupported("a DIALECT other than 1 and 2")),
            },
            "FILTER" | "GEOFILTER" | "INKEYS" | "INFIELDS" | "SLOP" | "INORDER" | "NOSTOPWORDS"
            | "EXPANDER" | "EXPLAINSCORE" | "PAYLOAD" | "WITHPAYLOADS" | "FORMAT" => {
                return Err(Error::unsupported(format!("{option} of FT.SEARCH")));
            }
            _ => {
                return Err(Error::new(format!("Unknown argument `{}` of FT.SEARCH", shown(word))));
            }
        }
        Ok(())
    }
}
