//! Finds hashes and documents by their content (decision 112). This crate has no I/O and no clock.
//!
//! [`Schema::parse`] reads the arguments of `FT.CREATE`, and [`Search::parse`] those of
//! `FT.SEARCH`. The client's node sends both to the leaders in a [`Task`]. They run it on a view of
//! their [`Rows`], one short step at a time, and a [`Ranking`] merges their answers.
//!
//! | Module | Content |
//! |---|---|
//! | `arguments`, `error`, `limits` | reads the words of a command; why they are refused |
//! | `schema`, `request` | `FT.CREATE`; the options of `FT.SEARCH` |
//! | `query` | the query language, and the one function that decides which entries match |
//! | `document`, `hash`, `fields` | a stored value; the pages of a hash; the values of its fields |
//! | `text`, `language` | words; their stems |
//! | `number`, `place`, `vector` | exact numbers; two kinds of distances |
//! | `entry`, `segment` | what an index knows of a key; the rows of many entries |
//! | `definition`, `index` | the rows of an index and its aliases; keeps its segments up to date |
//! | `score`, `ranking`, `content` | BM25; sorting and paging; the values in a reply |
//! | `highlight` | marks the words that have matched, and cuts texts down to them |
//! | `aggregate` | the pipelines of `FT.AGGREGATE` and `FT.HYBRID` |
//! | `rows`, `task` | what a shard's leader reads; the steps that it runs |
//! | `meter`, `stop`, `scale` | the work of a step; why it ends early; smaller sizes for tests |
//! | `oracle`, `testing` | the result of a search, by the plainest method; a shard in memory |

pub mod aggregate;
mod arguments;
mod content;
mod definition;
mod document;
mod entry;
mod error;
mod fields;
mod hash;
mod highlight;
mod index;
mod language;
pub mod limits;
mod meter;
mod number;
pub mod oracle;
mod place;
mod query;
mod ranking;
mod request;
mod rows;
mod scale;
mod schema;
mod score;
mod segment;
mod stop;
mod task;
pub mod testing;
#[cfg(test)]
mod tests;
mod text;
mod vector;

pub use content::Content;
pub use definition::{Alias, Definition};
pub use error::{Error, GUIDE};
pub use hash::{LackingHash, WantedPage};
pub use highlight::HTML_OPTION;
pub use index::{Work, audit, next_updates};
pub use language::Language;
pub use number::Number;
pub use ranking::{Hit, Horizon, Ranking, SortValue};
pub use request::{Edition, Search, Statement};
pub use rows::{IndexVisitor, Listing, Rows, Unreadable};
pub use scale::Scale;
pub use schema::{Field, Kind, Schema};
pub use score::Statistics;
pub use task::{Answer, Changes, Cursor, Output, Rejection, Scan, Scanned, Step, Task, Write};
pub use vector::{Metric, Precision, VectorFormat};
