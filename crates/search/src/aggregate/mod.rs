//! `FT.AGGREGATE` and `FT.HYBRID`: a search, whose matches become the rows of a pipeline (decision
//! 131).
//!
//! Each shard runs the pipeline up to its first `GROUPBY`, `SORTBY` or `LIMIT`. The client's node
//! merges their groups or rows, and runs the rest. If a ranking chooses the keys, as with `KNN`,
//! the shards only read their values.
//!
//! | Module | Content |
//! |---|---|
//! | `clauses`, `pipeline` | the steps as they are written; with their names looked up |
//! | `value`, `source` | a row and its place in the order; where its first values come from |
//! | `parser`, `expression`, `functions` | `APPLY` and `FILTER` |
//! | `reducer`, `sum` | `REDUCE`; sums without rounding |
//! | `gatherer`, `table` | runs one stage; runs all, and ends a page of a cursor |
//! | `hybrid` | the two searches of `FT.HYBRID`, and their fusion |

mod clauses;
mod expression;
mod functions;
mod gatherer;
mod hybrid;
mod parser;
mod pipeline;
mod reducer;
mod source;
mod sum;
mod table;
mod value;

pub use clauses::PipelineText;
pub(crate) use gatherer::Gatherer;
pub use gatherer::{Gathered, Wanted};
pub use hybrid::{Fusion, Hybrid};
pub use pipeline::Pipeline;
pub(crate) use source::{Source, value_of_sort_bytes};
pub use table::{Bookmark, Chosen, Page, Table, TableBuilder};
pub use value::Value;
pub(crate) use value::{Place, Row};

use crate::arguments::{Arguments, invalid, keyword, parse_number};
use crate::error::shown;
use crate::limits::{CURSOR_IDLE_MAX, SEARCH_BYTES_MAX};
use crate::{Error, Hit, Schema, Statement};
use bytes::Bytes;
use std::time::Duration;
use value::Rank;

/// As in Redis.
const CURSOR_ROWS_DEFAULT: usize = 1_000;

#[derive(Debug)]
pub struct Aggregation<'a> {
    /// It finds the matches. In a hybrid search, it is the search by text.
    pub statement: Statement<'a>,
    pub hybrid: Option<Hybrid<'a>>,
    pub text: PipelineText,
    pub pipeline: Pipeline,
    pub cursor: Option<CursorOptions>,
    /// The most that it takes until its reply, without its schema and its rows.
    pub memory_bytes: usize,
}

#[derive(Clone, Copy, Debug)]
pub struct CursorOptions {
    /// For each read.
    pub rows: usize,
    pub idle_max: Duration,
}

/// The words after the query.
#[derive(Default)]
struct Options<'a> {
    /// Those that `FT.SEARCH` has too.
    of_search: Vec<Bytes>,
    parameters: Vec<&'a [Bytes; 2]>,
    adds_scores: bool,
    pipeline: PipelineText,
    cursor: Option<CursorOptions>,
}

impl<'a> Aggregation<'a> {
    /// Reads the arguments of `FT.AGGREGATE` after the name of its index.
    ///
    /// # Errors
    /// If the words are invalid, exceed a limit, or ask for a feature that is not supported.
    pub fn parse(schema: &'a Schema, words: &[Bytes]) -> Result<Aggregation<'a>, Error> {
        let mut arguments = Options::begin(words)?;
        let query = arguments.value("FT.AGGREGATE")?;
        let mut options = Options::parse("FT.AGGREGATE", arguments)?;
        let mut shared = [&[query.clone(), "NOCONTENT".into()], &options.of_search[..]].concat();
        if options.adds_scores {
            shared.push("WITHSCORES".into());
            options.pipeline.scores.push(("__score".into(), true));
        }
        let with_limit = |count| Statement::parse(schema, [&shared[..], &limit(count)].concat());
        // A search without a page has no scores.
        let mut statement = with_limit(options.adds_scores.into())?;
        if let Some(nearest) = statement.search.query.nearest {
            if options.adds_scores && options.cursor.is_some() {
                return Err(Error::unsupported("WITHCURSOR with both KNN and ADDSCORES"));
            }
            statement = with_limit(nearest.count)?;
        } else if options.adds_scores && statement.search.needs_highest_score() {
            return Err(Error::unsupported("SCORER BM25STD.NORM with ADDSCORES"));
        }
        Aggregation::new(words, options, statement, None)
    }

    fn new(
        words: &[Bytes],
        options: Options,
        statement: Statement<'a>,
        hybrid: Option<Hybrid<'a>>,
    ) -> Result<Aggregation<'a>, Error> {
        let Options { pipeline: text, cursor, parameters, .. } = options;
        let parameter_bytes = parameters.iter().map(|[_, value]| value.len()).sum();
        let memory_bytes = Arguments::new(words).memory_bytes(parameter_bytes)
            + statement.search.memory_bytes
            + hybrid.as_ref().map_or(0, |hybrid| hybrid.by_vector.search.memory_bytes);
        let pipeline = Pipeline::new(&text, &statement.search)?;
        Ok(Aggregation { statement, hybrid, text, pipeline, cursor, memory_bytes })
    }

    /// Whether only the hits of a ranking become rows.
    pub fn is_ranked(&self) -> bool {
        self.hybrid.is_some() || self.statement.search.query.nearest.is_some()
    }

    /// For the hits of its `KNN`.
    pub fn choose(&self, hits: Vec<Hit>) -> Vec<Chosen> {
        let choose = |hit: Hit| Chosen {
            scores: self.text.scores.iter().map(|_| Some(hit.score)).collect(),
            rank: Rank::ascending(Value::of_float(hit.distance)),
            hit,
        };
        hits.into_iter().map(choose).collect()
    }
}

impl<'a> Options<'a> {
    fn begin(words: &[Bytes]) -> Result<Arguments<'_>, Error> {
        let arguments = Arguments::new(words);
        if arguments.bytes() > SEARCH_BYTES_MAX {
            return Err(Error::over_limit("the search", SEARCH_BYTES_MAX, "bytes"));
        }
        Ok(arguments)
    }

    fn parse(command: &str, mut arguments: Arguments<'a>) -> Result<Options<'a>, Error> {
        let mut options = Options::default();
        let is_hybrid = command == "FT.HYBRID";
        loop {
            let before = arguments.rest();
            let Some(word) = arguments.next() else { return Ok(options) };
            let option = &*keyword(word);
            if options.pipeline.parse_clause(option, &mut arguments)? {
                continue;
            }
            let is_of_search = match option {
                "PARAMS" => {
                    options.parameters.extend(arguments.list(option)?.as_chunks().0);
                    true
                }
                "TIMEOUT" | "DIALECT" => arguments.value(option).map(|_| true)?,
                "SCORER" | "LANGUAGE" if !is_hybrid => arguments.value(option).map(|_| true)?,
                "VERBATIM" if !is_hybrid => true,
                "ADDSCORES" if !is_hybrid => {
                    options.adds_scores = true;
                    false
                }
                "WITHCURSOR" if !is_hybrid => {
                    options.cursor = Some(CursorOptions::parse(&mut arguments)?);
                    false
                }
                // The count is always exact, and the rows always have an order.
                "WITHCOUNT" | "WITHOUTCOUNT" | "NOSORT" => false,
                "WITHCURSOR" | "WITHSCHEMA" | "FORMAT" | "SLOP" | "INORDER" | "NOSTOPWORDS"
                | "EXPANDER" | "EXPLAINSCORE" | "INFIELDS" | "INKEYS" | "WITHSCORES" => {
                    return Err(Error::unsupported(format!("{option} of {command}")));
                }
                _ => {
                    return Err(Error::new(format!(
                        "Unknown argument `{}` of {command}",
                        shown(word)
                    )));
                }
            };
            if is_of_search {
                options
                    .of_search
                    .extend_from_slice(&before[..before.len() - arguments.rest().len()]);
            }
        }
    }

    fn parameter(&self, name: &[u8]) -> Option<&'a Bytes> {
        self.parameters.iter().find(|[own, _]| own == name).map(|[_, value]| value)
    }
}

impl CursorOptions {
    fn parse(arguments: &mut Arguments) -> Result<CursorOptions, Error> {
        let mut options = CursorOptions { rows: CURSOR_ROWS_DEFAULT, idle_max: CURSOR_IDLE_MAX };
        options.read(arguments)?;
        Ok(options)
    }

    /// Applies the words of `FT.CURSOR READ` after the id.
    ///
    /// # Errors
    /// If they are invalid.
    pub fn change(&mut self, words: &[Bytes]) -> Result<(), Error> {
        let mut arguments = Arguments::new(words);
        self.read(&mut arguments)?;
        match arguments.next() {
            Some(word) => {
                Err(Error::new(format!("Unknown argument `{}` of FT.CURSOR", shown(word))))
            }
            None => Ok(()),
        }
    }

    fn read(&mut self, arguments: &mut Arguments) -> Result<(), Error> {
        loop {
            if arguments.skip("COUNT") {
                self.rows =
                    Some(arguments.count("COUNT")?).filter(|rows| *rows > 0).unwrap_or(self.rows);
            } else if arguments.skip("MAXIDLE") {
                let word = arguments.value("MAXIDLE")?;
                let ms = parse_number(word).filter(|ms| *ms >= 1.0);
                let ms = ms.ok_or_else(|| invalid("MAXIDLE", word, "milliseconds from 1"))?;
                self.idle_max = Duration::from_millis(ms as u64).min(CURSOR_IDLE_MAX);
            } else {
                return Ok(());
            }
        }
    }
}

fn limit(count: usize) -> [Bytes; 3] {
    ["LIMIT".into(), "0".into(), count.to_string().into()]
}
