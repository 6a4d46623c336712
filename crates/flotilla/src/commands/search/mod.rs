//! `flotilla search`: prints the results of a search as a table, or as the JSON of the HTTP API.

mod hints;
mod results;

use super::cluster::table::table;
use super::index::IndexTarget;
use anyhow::Context;
use clap::Args;
use flotilla_api::http::encode_segment;
use flotilla_client::{Method, Request};
use flotilla_console::CommandError;
use flotilla_console::output::{print_json, print_text, warn};
use flotilla_input::is_same_name;
use results::Results;
use serde_json::{Map, Value, json};
use std::io::{IsTerminal, stdout};
use std::process::ExitCode;

/// Longer parameters go into a body, because proxies limit the length of a URL.
const QUERY_BYTES_MAX: usize = 2_000;
/// Without `--columns`.
const COLUMNS_MAX: usize = 8;

#[derive(Args, Debug)]
pub(crate) struct SearchArgs {
    #[command(flatten)]
    index: IndexTarget,
    /// Words and conditions as for FT.SEARCH, such as 'fold @price<1000'. 'a b' needs both
    /// words, 'a | b' one of them, '-a' excludes one, and '%a%' allows a typo
    /// [default: all keys].
    #[arg(allow_hyphen_values = true, value_parser = parse_query)]
    query: Option<String>,
    /// Find the keys with any word of this text, which has no syntax. With --vector, fuse both
    /// rankings.
    #[arg(long, allow_hyphen_values = true)]
    text: Option<String>,
    /// Let the longer words of --text have typos.
    #[arg(long, requires = "text")]
    fuzzy: bool,
    /// The language of the words, such as german [default: that of the index].
    #[arg(long, value_name = "NAME")]
    language: Option<String>,
    /// Mark the matching words in these text fields. A table puts brackets around them.
    #[arg(long, value_name = "FIELD,FIELD", value_delimiter = ',')]
    highlight: Vec<String>,
    /// Print at most this many results.
    #[arg(long, value_name = "N", default_value_t = 10)]
    limit: u64,
    /// Skip this many results.
    #[arg(long, value_name = "N", default_value_t = 0)]
    offset: u64,
    /// Sort by this field; with a minus sign before it, in descending order [default: the best
    /// matches first].
    #[arg(long, value_name = "FIELD", allow_hyphen_values = true)]
    sort: Option<String>,
    /// Find the matches that are nearest to this vector, such as 0.5,-1 or [0.5, -1].
    #[arg(long, value_name = "NUMBERS", allow_hyphen_values = true, value_parser = parse_vector)]
    vector: Option<Value>,
    /// The field of the vector, if the index has several.
    #[arg(long, value_name = "FIELD", requires = "vector")]
    vector_field: Option<String>,
    /// Also count the values of these tag fields among all matches.
    #[arg(long, value_name = "FIELD,FIELD", value_delimiter = ',')]
    facet: Vec<String>,
    /// Print at most this many values of each facet [default: 10].
    #[arg(long, value_name = "N", requires = "facet")]
    facet_limit: Option<u64>,
    /// Print no documents or hashes.
    #[arg(long)]
    keys_only: bool,
    /// Print a table with these members or fields, at their full length. A dot reaches into an
    /// object, as in address.city.
    #[arg(long, value_name = "NAME,NAME", value_delimiter = ',', conflicts_with = "keys_only")]
    columns: Vec<String>,
    /// Print a table, also in a pipe.
    #[arg(long)]
    table: bool,
    /// Print the JSON of the HTTP API, also on a terminal.
    #[arg(long, conflicts_with_all = ["table", "columns"])]
    json: bool,
}

impl SearchArgs {
    pub(super) async fn run(self) -> Result<ExitCode, CommandError> {
        let response = self.index.target.send_with_retries(&self.request()).await?;
        let asks_for_table = self.table || !self.columns.is_empty();
        if asks_for_table || (stdout().is_terminal() && !self.json) {
            self.print_table(&response.body)?;
        } else {
            print_json(&response.body)?;
        }
        self.print_hints(serde_json::from_slice(&response.body).context("invalid response")?).await;
        Ok(ExitCode::SUCCESS)
    }

    /// A GET if possible, because the client takes a POST for a write.
    fn request(&self) -> Request {
        let parameters = [
            ("q", json!(self.query)),
            ("limit", json!(self.limit)),
            ("offset", json!(self.offset)),
            ("sort", json!(self.sort)),
            ("keys_only", json!(self.keys_only)),
            ("vector", json!(self.vector)),
            ("vector_field", json!(self.vector_field)),
            ("text", json!(self.text)),
            ("facet", json!(Some(&self.facet).filter(|names| !names.is_empty()))),
            ("facet_limit", json!(self.facet_limit)),
            ("fuzzy", json!(self.fuzzy.then_some(true))),
            ("language", json!(self.language)),
            ("highlight", json!(Some(&self.highlight).filter(|names| !names.is_empty()))),
        ];
        let given = parameters.into_iter().filter(|(_, value)| !value.is_null());
        let given = Map::from_iter(given.map(|(name, value)| (name.to_owned(), value)));
        let pair = |(name, value): (&String, &Value)| {
            let items = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
            let text_of =
                |item: &Value| item.as_str().map_or_else(|| item.to_string(), str::to_owned);
            let text = Vec::from_iter(items.iter().map(text_of)).join(",");
            format!("{name}={}", encode_segment(text.as_bytes()))
        };
        let query = Vec::from_iter(given.iter().map(pair)).join("&");
        if query.len() <= QUERY_BYTES_MAX {
            return self.index.request(Method::GET, &format!("/search?{query}"));
        }
        self.index.request(Method::POST, "/search").body(Value::Object(given).to_string())
    }

    fn print_table(&self, body: &[u8]) -> Result<(), CommandError> {
        let results = Results::parse(body).context("invalid response")?;
        let shown = results.count();
        let marked = self.highlight.iter().filter(|name| !self.columns.contains(name));
        let columns = &Vec::from_iter(self.columns.iter().chain(marked).cloned());
        if shown > 0 && columns.is_empty() {
            let mut names = results.names();
            let omitted = names.len().saturating_sub(COLUMNS_MAX);
            names.truncate(COLUMNS_MAX);
            print_text(&table(&results.short_rows(&names)))?;
            if omitted > 0 {
                warn(format!("{omitted} more columns are not shown: choose some with --columns"));
            }
        } else if shown > 0 {
            print_text(&table(&results.rows(columns)))?;
            for column in columns.iter().filter(|name| !results.has(name)) {
                let similar = results.names().into_iter().find(|name| is_same_name(name, column));
                let advice = similar.map_or_default(|name| format!(", but one has {name:?}"));
                warn(format!("no result has {column:?}{advice}"));
            }
        }
        for (position, rows) in results.facets().enumerate() {
            let gap = if position > 0 || shown > 0 { "\n" } else { "" };
            print_text(&format!("{gap}{}", table(&rows)))?;
        }
        if results.total == 0 {
            warn("no matches");
        } else if shown < results.total && self.vector.is_none() {
            warn(format!("{shown} of {} matches: see --limit and --offset", results.total));
        }
        Ok(())
    }
}

/// A query can begin with a minus sign, so a misspelled flag arrives here.
fn parse_query(text: &str) -> Result<String, &'static str> {
    if text.starts_with("--") { Err("there is no such flag") } else { Ok(text.to_owned()) }
}

fn parse_vector(text: &str) -> Result<Value, &'static str> {
    let number = |text: &str| text.trim().parse().ok().filter(|number: &f64| number.is_finite());
    let numbers = text.trim().trim_matches(['[', ']']).split(',').map(number);
    numbers.collect::<Option<Value>>().ok_or("expected numbers with commas, such as 0.5,-1")
}
