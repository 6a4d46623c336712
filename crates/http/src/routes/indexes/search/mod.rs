//! `GET` and `POST /v1/indexes/{name}/search`. A body suits vectors, which are too long for a URL.

mod reply;
mod statements;

use super::{Indexes, json_response, problem};
use crate::request::HttpRequest;
use crate::request_body::RequestBody;
use crate::response::{Response, problem_of};
use flotilla_api::http::{JsonBody, Query};
use flotilla_api::{ErrorCode, Problem};
use flotilla_searcher::{Access, Error};
use serde::Deserialize;
use statements::Translator;
use std::collections::BTreeSet;

pub(crate) const PARAMETERS: &[&str] = &[
    "timeout",
    "db",
    "q",
    "text",
    "limit",
    "offset",
    "sort",
    "keys_only",
    "vector",
    "vector_field",
    "facet",
    "facet_limit",
    "fuzzy",
    "language",
    "highlight",
];
const BODY_BYTES_MAX: usize = 1 << 20;
const LIMIT_DEFAULT: usize = 10;
/// The name of the distance in the query. Results have it in their own field.
const DISTANCE: &str = "__distance";

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Parameters {
    q: Option<String>,
    /// What a person has typed. Any of its words matches.
    text: Option<String>,
    limit: Option<usize>,
    offset: Option<usize>,
    /// A field, after a minus sign for the descending order.
    sort: Option<String>,
    keys_only: Option<bool>,
    vector: Option<Vec<f64>>,
    vector_field: Option<String>,
    /// The tag fields whose values are counted.
    #[serde(default)]
    facet: BTreeSet<String>,
    facet_limit: Option<usize>,
    /// Whether the words of `text` may have typos.
    fuzzy: Option<bool>,
    /// That of the words in `q` and `text`.
    language: Option<String>,
    /// The text fields of which each result gets a marked copy.
    #[serde(default)]
    highlight: BTreeSet<String>,
}

pub(crate) async fn get(request: &HttpRequest<'_>, name: &str) -> Result<Response, Problem> {
    search(request, name, Parameters::of_query(&request.query)?).await
}

pub(crate) async fn post(
    request: &HttpRequest<'_>,
    name: &str,
    body: &mut RequestBody,
) -> Result<Response, Problem> {
    let text = request.read_body(body, BODY_BYTES_MAX).await?;
    let parameters = JsonBody::decode("search", &text)?.parse()?;
    search(request, name, parameters).await
}

async fn search(
    request: &HttpRequest<'_>,
    name: &str,
    parameters: Parameters,
) -> Result<Response, Problem> {
    let indexes = Indexes::of(request)?;
    loop {
        let (index, mut memory) = indexes.load(name, Access::Search).await?;
        let searcher = indexes.searcher()?;
        let timeout = request.time_left()?;
        let translator =
            Translator { parameters: &parameters, searcher: &searcher, index: &index, timeout };
        let (ranked, facets) = (translator.ranking()?, translator.facets()?);
        let statements =
            ranked.statements().iter().chain(facets.as_ref().map(|own| &own.statement));
        memory.grow(statements.map(|one| one.search.memory_bytes).sum()).map_err(problem_of)?;
        let found = searcher.browse(&index, Some(&ranked), facets.as_ref()).await;
        if !matches!(found, Err(Error::Changed)) {
            let (results, counts) = found.map_err(problem)?;
            return json_response(request, parameters.encode(results, counts, &index.schema));
        }
    }
}

fn bad_parameter(detail: impl Into<String>) -> Problem {
    Problem::new(ErrorCode::BadParameter, detail.into())
}

impl Parameters {
    fn of_query(query: &Query) -> Result<Parameters, Problem> {
        let text = |name| Ok::<_, Problem>(query.text(name)?.map(str::to_owned));
        let count = |name| {
            let invalid = |_| bad_parameter(format!("invalid {name}: expected a whole number"));
            query.text(name)?.map(|text| text.parse().map_err(invalid)).transpose()
        };
        let numbers = |text: &str| {
            let numbers = text.trim_matches(['[', ']']).split(',');
            let numbers =
                numbers.map(|one| one.trim().parse().ok().filter(|n: &f64| n.is_finite()));
            let invalid = || bad_parameter("invalid vector: expected numbers such as 0.5,-1");
            numbers.collect::<Option<_>>().ok_or_else(invalid)
        };
        let names = |text: &str| {
            Vec::from_iter(text.split(',').filter(|name| !name.is_empty()).map(str::to_owned))
        };
        Ok(Parameters {
            q: text("q")?,
            text: text("text")?,
            limit: count("limit")?,
            offset: count("offset")?,
            sort: text("sort")?,
            keys_only: query.switch("keys_only")?,
            vector: query.text("vector")?.map(numbers).transpose()?,
            vector_field: text("vector_field")?,
            facet: query.text("facet")?.into_iter().flat_map(names).collect(),
            facet_limit: count("facet_limit")?,
            fuzzy: query.switch("fuzzy")?,
            language: text("language")?,
            highlight: query.text("highlight")?.into_iter().flat_map(names).collect(),
        })
    }

    fn is_by_score(&self) -> bool {
        self.sort.is_none() && !self.is_by_distance()
    }

    fn is_by_distance(&self) -> bool {
        self.vector.is_some() && !self.is_hybrid()
    }

    fn is_hybrid(&self) -> bool {
        self.vector.is_some() && self.text().is_some()
    }

    /// An empty search box narrows nothing.
    fn text(&self) -> Option<&str> {
        self.text.as_deref().filter(|text| !text.trim().is_empty())
    }

    /// The field to sort by, and the word for its direction.
    fn order(&self) -> Option<(&str, &'static str)> {
        let sort = self.sort.as_deref()?;
        Some(sort.strip_prefix('-').map_or((sort, "ASC"), |field| (field, "DESC")))
    }
}
