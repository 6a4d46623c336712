//! A search: the arguments of `FT.SEARCH` after the name of its index.

use crate::arguments::{Arguments, keyword, parse_weight};
use crate::content::Returned;
use crate::error::shown;
use crate::fields::Fields;
use crate::limits::{RESULTS_MAX, SEARCH_BYTES_MAX, TIMEOUT_DEFAULT, TIMEOUT_MAX};
use crate::query::{Query, Settings};
use crate::ranking::Order;
use crate::{Error, Hit, Kind, Ranking, Schema, SortValue, Statistics};
use bytes::Bytes;
use flotilla_types::{Key, Version};
use std::ops::Range;
use std::time::Duration;

const PAGE_DEFAULT: Range<usize> = 0..10;
/// Each of them selects BM25.
const SCORERS: [&str; 8] = [
    "BM25",
    "BM25STD",
    "BM25STD.NORM",
    "BM25STD.TANH",
    "TFIDF",
    "TFIDF.DOCNORM",
    "DISMAX",
    "DOCSCORE",
];

#[derive(Debug)]
pub struct Search<'a> {
    pub timeout: Duration,
    pub shows_scores: bool,
    pub shows_sort_keys: bool,
    /// The most that it takes until its reply, without its schema and its results.
    pub memory_bytes: usize,
    pub(crate) schema: &'a Schema,
    pub(crate) query: Query,
    pub(crate) returned: Returned,
    pub(crate) sort_by: Option<Column>,
    order: Order,
    page: Range<usize>,
}

/// A value that a name in an option stands for.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Column {
    /// A position in the schema.
    Field(usize),
    /// A position in the distances of the query.
    Distance(usize),
}

/// The options before their names are looked up.
#[derive(Default)]
struct Options<'a> {
    settings: Settings<'a>,
    page: Option<Range<usize>>,
    sort_by: Option<(&'a Bytes, Order)>,
    returned: Option<&'a [Bytes]>,
    omits_content: bool,
    shows_scores: bool,
    shows_sort_keys: bool,
    timeout: Option<Duration>,
}

impl<'a> Search<'a> {
    /// # Errors
    /// If the words are invalid, exceed a limit, or ask for a feature that is not supported.
    pub fn parse(schema: &'a Schema, words: &[Bytes]) -> Result<Search<'a>, Error> {
        let mut arguments = Arguments::new(words);
        if arguments.bytes() > SEARCH_BYTES_MAX {
            return Err(Error::over_limit("the search", SEARCH_BYTES_MAX, "bytes"));
        }
        let text = arguments.value("FT.SEARCH")?;
        let options = Options::parse(arguments)?;
        let query = Query::parse(text, schema, &options.settings)?;
        let (sort_by, order) = match options.sort_by {
            Some((name, order)) => (Some(sort_column(name, schema, &query)?), order),
            None if query.nearest.is_some() => (None, Order::Distance),
            None => (None, Order::Score),
        };
        let returned = match options.returned {
            _ if options.omits_content => Returned::Nothing,
            Some(words) => Returned::parse(words, schema, &query)?,
            None => Returned::All,
        };
        // A word is kept with its stem, and each number of a vector with 64 bits.
        let memory_bytes = Arguments::new(words).memory_bytes(options.settings.parameter_bytes())
            + 3 * query.expanded_bytes;
        Ok(Search {
            memory_bytes,
            timeout: options.timeout.unwrap_or(TIMEOUT_DEFAULT),
            shows_scores: options.shows_scores,
            shows_sort_keys: options.shows_sort_keys,
            schema,
            query,
            returned,
            sort_by,
            order,
            page: options.page.unwrap_or(PAGE_DEFAULT),
        })
    }

    pub fn has_content(&self) -> bool {
        !matches!(self.returned, Returned::Nothing)
    }

    /// Whether the matches must be counted before they can be ranked.
    pub fn needs_statistics(&self) -> bool {
        let uses_scores = self.shows_scores || self.order == Order::Score;
        uses_scores && self.query.has_text() && !self.page.is_empty()
    }

    pub fn ranking(&self) -> Ranking {
        let nearest = self.query.nearest.map(|nearest| nearest.count);
        Ranking::new(self.order, self.page.clone(), nearest)
    }

    /// The document must match.
    pub(crate) fn hit(
        &self,
        key: Key,
        version: Version,
        fields: &Fields,
        statistics: &Statistics,
    ) -> Hit {
        let own_score = self.schema.score_field.as_ref().and_then(|location| {
            parse_weight(&fields.document().shown_value(location)?).map(|score| score.min(1.0))
        });
        let mut score = own_score.unwrap_or(self.schema.score);
        if self.needs_statistics() {
            score *= statistics.score(&self.query.count_terms(fields));
        }
        let distance_at = |position| self.query.distance(position, fields);
        let distance = self.query.nearest.and_then(|nearest| distance_at(nearest.distance));
        let sort_value = self.sort_by.and_then(|column| match column {
            Column::Field(field) => fields.sort_value(field),
            Column::Distance(position) => distance_at(position).map(SortValue::Number),
        });
        Hit { key, version, score, distance: distance.unwrap_or(0.0), sort_value }
    }
}

impl Column {
    pub(crate) fn named(name: &[u8], schema: &Schema, query: &Query) -> Option<Column> {
        let distance = query.position_of_distance(name).map(Column::Distance);
        distance.or_else(|| schema.position_of(name).map(Column::Field))
    }
}

fn sort_column(word: &[u8], schema: &Schema, query: &Query) -> Result<Column, Error> {
    let name = word.trim_prefix(b"@");
    match Column::named(name, schema, query) {
        Some(Column::Field(field)) if matches!(schema.fields[field].kind, Kind::Vector(_)) => {
            Err(Error::new(format!("cannot sort by the vector `{}`: use KNN", shown(name))))
        }
        Some(column) => Ok(column),
        None => Err(Error::new(format!("Property `{}` not loaded nor in schema", shown(name)))),
    }
}

impl<'a> Options<'a> {
    fn parse(mut arguments: Arguments<'a>) -> Result<Options<'a>, Error> {
        let mut options = Options::default();
        while let Some(word) = arguments.next() {
            options.parse_option(word, &mut arguments)?;
        }
        Ok(options)
    }

    fn parse_option(&mut self, word: &[u8], arguments: &mut Arguments<'a>) -> Result<(), Error> {
        let option = &*keyword(word);
        match option {
            "NOCONTENT" => self.omits_content = true,
            "VERBATIM" => self.settings.is_verbatim = true,
            "WITHSCORES" => self.shows_scores = true,
            "WITHSORTKEYS" => self.shows_sort_keys = true,
            // The count is always exact.
            "WITHCOUNT" | "WITHOUTCOUNT" => {}
            "RETURN" => self.returned = Some(arguments.list(option)?),
            "LANGUAGE" => arguments.language()?,
            "LIMIT" => {
                let offset = arguments.count(option)?;
                let end = offset.saturating_add(arguments.count(option)?);
                if end > RESULTS_MAX {
                    return Err(Error::over_limit("LIMIT", RESULTS_MAX, "results"));
                }
                self.page = Some(offset..end);
            }
            "SORTBY" => {
                let name = arguments.value(option)?;
                let is_descending = !arguments.skip("ASC") && arguments.skip("DESC");
                let order = if is_descending { Order::Descending } else { Order::Ascending };
                self.sort_by = Some((name, order));
            }
            "PARAMS" => self.settings.add_parameters(arguments.list(option)?)?,
            "SCORER" => {
                let scorer = keyword(arguments.value(option)?);
                if !SCORERS.contains(&scorer.as_str()) {
                    return Err(Error::unsupported(format!("SCORER {scorer}")));
                }
            }
            "TIMEOUT" => {
                let timeout = Duration::from_millis(arguments.count(option)? as u64);
                // In Redis, 0 stands for no limit.
                let is_longest = timeout.is_zero() || timeout > TIMEOUT_MAX;
                self.timeout = Some(if is_longest { TIMEOUT_MAX } else { timeout });
            }
            "DIALECT" => match arguments.count(option)? {
                2 => {}
                _ => return Err(Error::unsupported("a DIALECT other than 2")),
            },
            "FILTER" | "GEOFILTER" | "INKEYS" | "INFIELDS" | "SLOP" | "INORDER" | "NOSTOPWORDS"
            | "HIGHLIGHT" | "SUMMARIZE" | "EXPANDER" | "EXPLAINSCORE" | "PAYLOAD"
            | "WITHPAYLOADS" | "FORMAT" => {
                return Err(Error::unsupported(format!("{option} of FT.SEARCH")));
            }
            _ => {
                return Err(Error::new(format!("Unknown argument `{}` of FT.SEARCH", shown(word))));
            }
        }
        Ok(())
    }
}
