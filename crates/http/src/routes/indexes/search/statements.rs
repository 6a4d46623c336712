//! Translates the parameters of a search into those of `FT.SEARCH`.

use super::{DISTANCE, LIMIT_DEFAULT, Parameters, bad_parameter};
use crate::routes::indexes::problem;
use bytes::Bytes;
use flotilla_api::{ErrorCode, Problem};
use flotilla_search::limits::FUZZY_CHARACTERS_MAX;
use flotilla_search::{Field, HTML_OPTION, Kind, Schema, Statement, VectorFormat};
use flotilla_searcher::{Facets, Index, Ranked, Searcher};
use flotilla_types::ValueType;
use std::ops::Range;
use std::time::Duration;

/// A hybrid search fuses at least so many results of each ranking.
const WINDOW_MIN: usize = 100;
/// With `fuzzy`, a word of so many characters may have one typo, and two.
const CHARACTERS_FOR_TYPOS: [usize; 2] = [4, 9];
const SWAP_WEIGHT: f64 = 0.5;
/// Each swap is a condition, and a query has a limit on those.
const WORDS_WITH_SWAPS_MAX: usize = 64;

pub(super) struct Translator<'a> {
    pub(super) parameters: &'a Parameters,
    pub(super) searcher: &'a Searcher<'a>,
    pub(super) index: &'a Index,
    pub(super) timeout: Duration,
}

/// A query, and the names and values of its `PARAMS`.
struct QueryText(Bytes, Vec<Bytes>);

impl<'a> Translator<'a> {
    pub(super) fn ranking(&self) -> Result<Ranked<'a>, Problem> {
        let (parameters, schema) = (self.parameters, &self.index.schema);
        let offset = parameters.offset.unwrap_or(0);
        let page = offset..offset.saturating_add(parameters.limit.unwrap_or(LIMIT_DEFAULT));
        if parameters.text().is_some() && !schema.fields.iter().any(Field::has_words) {
            return Err(Problem::new(ErrorCode::BadQuery, "the index has no text field"));
        }
        if parameters.fuzzy == Some(true) && parameters.text.is_none() && self.filter().is_some() {
            return Err(bad_parameter("fuzzy applies to text: in a query, write %word%"));
        }
        let mut options = self.order(offset)?;
        if !parameters.highlight.is_empty() {
            options.extend([HTML_OPTION.into(), parameters.highlight.len().to_string().into()]);
            options.extend(parameters.highlight.iter().cloned().map(Bytes::from));
        }
        options.extend((parameters.keys_only == Some(true)).then(|| "NOCONTENT".into()));
        let Some(numbers) = &parameters.vector else {
            if parameters.vector_field.is_some() {
                return Err(bad_parameter("vector_field needs a vector"));
            }
            return Ok(Ranked::One(self.statement(self.by_text(), page, &options)?));
        };
        let (field, format) = parameters.vector_field(schema)?;
        let by_vector =
            |count| Ok::<_, Problem>(self.by_vector(field, pack(numbers, format)?, count));
        if !parameters.is_hybrid() {
            return Ok(Ranked::One(self.statement(by_vector(page.end)?, page, &options)?));
        }
        self.searcher.check_level("a hybrid search").map_err(problem)?;
        // It must not depend on the offset, or each page would be cut from another fusion.
        let window = page.len().max(WINDOW_MIN);
        let first_keys = |query| self.statement(query, 0..window, &["NOCONTENT".into()]);
        Ok(Ranked::Fused {
            both: Box::new([first_keys(self.by_text())?, first_keys(by_vector(window)?)?]),
            metric: format.metric,
            content: self.statement(self.by_text(), page.clone(), &options)?,
            page,
        })
    }

    /// A vector only ranks the keys, and beside one, so does the text.
    pub(super) fn facets(&self) -> Result<Option<Facets<'a>>, Problem> {
        if self.parameters.facet.is_empty() {
            return Ok(None);
        }
        self.searcher.check_level("a facet").map_err(problem)?;
        let field_of = |name: &String| self.index.schema.tag_field(name.as_bytes());
        let fields = self.parameters.facet.iter().map(field_of).collect::<Result<_, _>>();
        let query = if self.parameters.is_hybrid() { self.by_filter() } else { self.by_text() };
        let statement = self.statement(query, 0..0, &[])?;
        Ok(Some(Facets { statement, fields: fields.map_err(|error| problem(error.into()))? }))
    }

    fn order(&self, offset: usize) -> Result<Vec<Bytes>, Problem> {
        let parameters = self.parameters;
        let Some((field, direction)) = parameters.order() else {
            return Ok(Vec::from_iter(parameters.is_by_score().then(|| "WITHSCORES".into())));
        };
        if parameters.is_hybrid() {
            return Err(bad_parameter("sort does not work with both text and vector"));
        }
        if parameters.vector.is_some() && offset > 0 {
            // Each page would sort another set of neighbors.
            return Err(bad_parameter("offset does not work with both vector and sort"));
        }
        if field == "$" && self.index.schema.value_type == ValueType::Json {
            // Its value would replace the document, which has this name in the content.
            return Err(bad_parameter(r#"cannot sort by a field named "$""#));
        }
        Ok(vec!["SORTBY".into(), format!("@{field}").into(), direction.into()])
    }

    fn filter(&self) -> Option<&str> {
        self.parameters.q.as_deref().map(str::trim).filter(|text| !["", "*"].contains(text))
    }

    fn by_filter(&self) -> QueryText {
        QueryText(self.filter().unwrap_or("*").to_owned().into(), Vec::new())
    }

    /// The words are parameters, so no character of the text has a meaning.
    fn by_text(&self) -> QueryText {
        let Some(text) = self.parameters.text() else { return self.by_filter() };
        let (mut names, mut pairs) = (Vec::new(), Vec::new());
        let words = self.index.schema.words_of(text.as_bytes());
        let has_swaps = words.len() <= WORDS_WITH_SWAPS_MAX;
        for (position, word) in words.into_iter().enumerate() {
            names.push(format!("$w{position}"));
            let length = word.chars().count();
            let typos = CHARACTERS_FOR_TYPOS.iter().filter(|least| length >= **least).count();
            if self.parameters.fuzzy == Some(true) && typos > 0 && length <= FUZZY_CHARACTERS_MAX {
                names.push(format!("{0}$w{position}{0}", "%".repeat(typos)));
                // A query counts a swap as two typos, but a person makes it as easily as one.
                for (at, swapped) in swaps_of(&word).filter(|_| has_swaps && typos == 1).enumerate()
                {
                    names.push(format!("($w{position}_{at})=>{{$weight: {SWAP_WEIGHT}}}"));
                    pairs.extend([format!("w{position}_{at}").into(), swapped.into()]);
                }
            }
            pairs.extend([format!("w{position}").into(), word.into()]);
        }
        let any = if names.is_empty() { "-*".to_owned() } else { names.join("|") };
        let query = self.filter().map_or(any.clone(), |filter| format!("({filter}) ({any})"));
        QueryText(query.into(), pairs)
    }

    fn by_vector(&self, field: &[u8], packed: Vec<u8>, count: usize) -> QueryText {
        let filter = self.filter().map_or("*".to_owned(), |text| format!("({text})"));
        let start = format!("{filter}=>[KNN {count} @");
        let escaped: Vec<u8> = field.iter().flat_map(|byte| [b'\\', *byte]).collect();
        let end = format!(" $vector AS {DISTANCE}]");
        let query = [start.as_bytes(), &escaped, end.as_bytes()].concat();
        QueryText(query.into(), vec!["vector".into(), packed.into()])
    }

    fn statement(
        &self,
        QueryText(query, pairs): QueryText,
        page: Range<usize>,
        options: &[Bytes],
    ) -> Result<Statement<'a>, Problem> {
        let ms = self.timeout.as_millis().max(1);
        let shared = format!("LIMIT {} {} TIMEOUT {ms} DIALECT 2", page.start, page.len());
        let mut words = vec![query];
        words.extend(shared.split(' ').map(|word| Bytes::from(word.to_owned())));
        words.extend_from_slice(options);
        if let Some(language) = &self.parameters.language {
            words.extend(["LANGUAGE".into(), language.clone().into()]);
        }
        if !pairs.is_empty() {
            words.extend(["PARAMS".into(), pairs.len().to_string().into()]);
            words.extend(pairs);
        }
        self.searcher.parse(self.index, words).map_err(problem)
    }
}

impl Parameters {
    fn vector_field<'a>(
        &self,
        schema: &'a Schema,
    ) -> Result<(&'a Bytes, &'a VectorFormat), Problem> {
        let is_wanted = |name: &Bytes| self.vector_field.as_ref().is_none_or(|own| name == own);
        let mut fields = schema.fields.iter().filter_map(|field| match &field.kind {
            Kind::Vector(format) if is_wanted(&field.name) => Some((&field.name, format)),
            _ => None,
        });
        let detail = match (fields.next(), fields.next(), &self.vector_field) {
            (Some(field), None, _) => return Ok(field),
            (None, _, Some(name)) => format!("the index has no vector field {name:?}"),
            (None, _, None) => "the index has no vector field".to_owned(),
            (Some(_), Some(_), _) => "the index has several vector fields: name one".to_owned(),
        };
        Err(Problem::new(ErrorCode::BadQuery, detail))
    }
}

fn pack(numbers: &[f64], format: &VectorFormat) -> Result<Vec<u8>, Problem> {
    format.pack(numbers).ok_or_else(|| {
        let (count, dimensions) = (numbers.len(), format.dimensions);
        let detail = if count == dimensions {
            format!("a number of the vector does not fit into {}", format.precision.name())
        } else {
            format!("the vector has {count} numbers, but its field has {dimensions} dimensions")
        };
        Problem::new(ErrorCode::BadQuery, detail)
    })
}

/// The other words that result if two neighboring characters change places.
fn swaps_of(word: &str) -> impl Iterator<Item = String> + use<> {
    let characters = Vec::from_iter(word.chars());
    (1..characters.len()).filter_map(move |at| {
        let mut swapped = characters.clone();
        swapped.swap(at - 1, at);
        (swapped != characters).then(|| String::from_iter(swapped))
    })
}
