//! `FT.HYBRID`: two searches, and the fusion of their rankings.

use super::clauses::Clause;
use super::table::Chosen;
use super::value::{Rank, Value};
use super::{Aggregation, Options};
use crate::arguments::{Arguments, invalid, keyword, parse_count, parse_number};
use crate::error::shown;
use crate::limits::RESULTS_MAX;
use crate::{Error, Hit, Kind, Metric, Schema, SortValue, Statement};
use bytes::Bytes;
use std::collections::BTreeMap;

/// The defaults are those of Redis.
const NEAREST_DEFAULT: usize = 10;
const WINDOW_DEFAULT: usize = 20;
const CONSTANT_DEFAULT: f64 = 60.0;
const WEIGHTS_DEFAULT: [f64; 2] = [0.3, 0.7];
const ROWS_DEFAULT: u32 = 10;

/// How the ranking by text and that by vectors become one.
#[derive(Clone, Copy, Debug)]
pub enum Fusion {
    /// Each adds one over the sum of this constant and the rank.
    Ranks(f64),
    /// Each adds its score times its weight.
    Scores([f64; 2]),
}

/// The words from `VSIM` on, up to `COMBINE`.
struct VectorPart<'a> {
    field: &'a [u8],
    vector: &'a Bytes,
    nearest: usize,
    radius: Option<f64>,
    filter: Option<&'a Bytes>,
    score_name: Option<Bytes>,
}

impl Default for Fusion {
    fn default() -> Fusion {
        Fusion::Ranks(CONSTANT_DEFAULT)
    }
}

impl Fusion {
    /// The best come first. Each hit has the fused score.
    pub fn fuse(self, rankings: [Vec<Hit>; 2], metric: Metric) -> Vec<Chosen> {
        let mut all = BTreeMap::new();
        for (part, hits) in rankings.into_iter().enumerate() {
            for (hit, rank) in hits.into_iter().zip(1u32..) {
                let score = if part == 0 { hit.score } else { similarity(&hit, metric) };
                let (_, sum, scores) = all.entry(hit.key.clone()).or_insert((hit, 0.0, [None; 2]));
                scores[part] = Some(score);
                *sum += match self {
                    Fusion::Ranks(constant) => 1.0 / (constant + f64::from(rank)),
                    Fusion::Scores(weights) => weights[part] * score,
                };
            }
        }
        let choose = |(hit, score, [text, vector]): (Hit, f64, [Option<f64>; 2])| Chosen {
            hit: Hit { score, ..hit },
            scores: vec![Some(score), text, vector, Some(score)],
            rank: Rank { value: Value::of_float(score), is_descending: true },
        };
        let mut chosen = Vec::from_iter(all.into_values().map(choose));
        chosen.sort_by(|a, b| a.rank.cmp(&b.rank));
        chosen
    }
}

/// From 0 to 1 for unit vectors, and higher for nearer ones.
fn similarity(hit: &Hit, metric: Metric) -> f64 {
    let distance =
        if let Some(SortValue::Number(own)) = hit.sort_value { own } else { hit.distance };
    if metric == Metric::L2 { 1.0 / (1.0 + distance) } else { 1.0 - distance / 2.0 }
}

impl<'a> Aggregation<'a> {
    /// Reads the arguments of `FT.HYBRID` after the name of its index.
    ///
    /// # Errors
    /// If the words are invalid, exceed a limit, or ask for a feature that is not supported.
    pub fn parse_hybrid(schema: &'a Schema, words: &[Bytes]) -> Result<Aggregation<'a>, Error> {
        let mut arguments = Options::begin(words)?;
        arguments.expect("SEARCH")?;
        let text = arguments.value("SEARCH")?;
        let (mut text_options, mut text_name) = (Vec::new(), None);
        loop {
            if arguments.skip("SCORER") {
                text_options = vec!["SCORER".into(), arguments.value("SCORER")?.clone()];
            } else if !take_score_name(&mut arguments, &mut text_name)? {
                break;
            }
        }
        let vector = VectorPart::parse(&mut arguments)?;
        let (mut fusion, mut window, mut fused_name) = (Fusion::default(), WINDOW_DEFAULT, None);
        if arguments.skip("COMBINE") {
            (fusion, window) = parse_fusion(&mut arguments, &mut fused_name)?;
        }
        let mut options = Options::parse("FT.HYBRID", arguments)?;

        let shared = [&["DIALECT".into(), "2".into(), "NOCONTENT".into()], &options.of_search[..]];
        let shared = [&shared.concat()[..], &super::limit(window)].concat();
        let by_text = [std::slice::from_ref(text), &text_options[..], &shared].concat();
        let by_text = Statement::parse(schema, by_text)?;
        if !by_text.search.query.distances.is_empty() {
            return Err(Error::new("the query of SEARCH cannot have a vector: use VSIM"));
        }
        // Its keys all tie, so the few in the window would gain over the others.
        if let Fusion::Scores([alpha, _]) = &mut fusion
            && by_text.search.only_filters()
        {
            *alpha = 0.0;
        }
        let (by_vector, metric) = vector.statement(schema, &options, &shared, window)?;

        let pipeline = &mut options.pipeline;
        let mut loaded = vec!["__key".into()];
        loaded.extend(fused_name.is_none().then(|| "__score".into()));
        let names = [text_name, vector.score_name, fused_name];
        pipeline.scores.push(("__score".into(), false));
        pipeline
            .scores
            .extend(names.map(|name| (name.clone().unwrap_or_default(), name.is_some())));
        if !pipeline.clauses.iter().any(Clause::is_load) {
            pipeline.clauses.insert(0, Clause::Load(loaded));
        }
        if !pipeline.ends_with_limit() {
            pipeline.clauses.push(Clause::Limit { offset: 0, count: ROWS_DEFAULT });
        }
        Aggregation::new(words, options, by_text, Some(Hybrid { by_vector, fusion, metric }))
    }
}

/// What a hybrid search has besides its search by text.
#[derive(Debug)]
pub struct Hybrid<'a> {
    pub by_vector: Statement<'a>,
    pub fusion: Fusion,
    pub metric: Metric,
}

impl<'a> VectorPart<'a> {
    fn parse(arguments: &mut Arguments<'a>) -> Result<VectorPart<'a>, Error> {
        arguments.expect("VSIM")?;
        let mut part = VectorPart {
            field: arguments.value("VSIM")?.trim_prefix(b"@"),
            vector: arguments.value("VSIM")?,
            nearest: NEAREST_DEFAULT,
            radius: None,
            filter: None,
            score_name: None,
        };
        if let Some(method) = ["KNN", "RANGE"].into_iter().find(|method| arguments.skip(method)) {
            for (name, value) in pairs(arguments.list(method)?, method)? {
                match (method, &*name) {
                    ("KNN", "K") => part.nearest = count(&name, value)?,
                    ("RANGE", "RADIUS") => part.radius = Some(number(&name, value)?),
                    (_, "YIELD_SCORE_AS") => part.score_name = Some(value.clone()),
                    // They only tune an approximate search.
                    ("KNN", "EF_RUNTIME" | "SHARD_K_RATIO") | ("RANGE", "EPSILON") => {}
                    _ => return Err(Error::new(format!("Unknown argument `{name}` of {method}"))),
                }
            }
            if method == "RANGE" && part.radius.is_none() {
                return Err(Error::new("RANGE lacks its RADIUS"));
            }
        }
        loop {
            if part.filter.is_none() && arguments.skip("FILTER") {
                // With a count, the words after the query only tune an approximate search.
                let has_count = arguments.rest().first().and_then(|word| parse_count(word));
                part.filter = match has_count {
                    Some(_) => arguments.list("FILTER")?.first(),
                    None => Some(arguments.value("FILTER")?),
                };
            } else if arguments.skip("POLICY") || arguments.skip("BATCH_SIZE") {
                arguments.value("FILTER")?;
            } else if !take_score_name(arguments, &mut part.score_name)? {
                return Ok(part);
            }
        }
    }

    /// `shared` are the options of both searches.
    fn statement<'s>(
        &self,
        schema: &'s Schema,
        options: &Options,
        shared: &[Bytes],
        window: usize,
    ) -> Result<(Statement<'s>, Metric), Error> {
        let kind = schema.position_of(self.field).map(|field| &schema.fields[field].kind);
        let Some(Kind::Vector(format)) = kind else {
            return Err(Error::new(format!("`{}` is not a vector field", shown(self.field))));
        };
        let name = self.vector.strip_prefix(b"$");
        let vector = match name.and_then(|name| options.parameter(name)) {
            Some(vector) => vector,
            None if name.is_none() || self.vector.len() == format.blob_bytes() => self.vector,
            None => return Err(Error::new(format!("No such parameter `{}`", shown(self.vector)))),
        };
        let filter = self.filter.cloned().unwrap_or_else(|| "*".into());
        // Alone, it cannot close the parentheses around it.
        let alone = Statement::parse(schema, [std::slice::from_ref(&filter), shared].concat())?;
        if !alone.search.query.distances.is_empty() {
            return Err(Error::new("the FILTER of VSIM cannot have a vector"));
        }
        let field = Vec::from_iter(self.field.iter().flat_map(|byte| [b'\\', *byte]));
        let (before, after, order) = match self.radius {
            None => {
                (format!(")=>[KNN {} @", self.nearest.min(window)), " $__vector]".into(), &[][..])
            }
            Some(radius) => (
                ") @".to_owned(),
                format!(":[VECTOR_RANGE {radius} $__vector]=>{{$yield_distance_as: __distance}}"),
                &["SORTBY", "__distance"][..],
            ),
        };
        let query = [b"(", &filter[..], before.as_bytes(), &field, after.as_bytes()].concat();
        let mut words = [&[query.into()], shared].concat();
        words.extend(order.iter().chain(&["PARAMS", "2", "__vector"]).copied().map(Bytes::from));
        words.push(vector.clone());
        Ok((Statement::parse(schema, words)?, format.metric))
    }
}

/// Also returns the length of each ranking.
fn parse_fusion(
    arguments: &mut Arguments,
    score_name: &mut Option<Bytes>,
) -> Result<(Fusion, usize), Error> {
    let method = keyword(arguments.value("COMBINE")?);
    let mut fusion = match &*method {
        "RRF" => Fusion::default(),
        "LINEAR" => Fusion::Scores(WEIGHTS_DEFAULT),
        _ => return Err(Error::unsupported(format!("COMBINE {method}"))),
    };
    let mut window = WINDOW_DEFAULT;
    let has_count = arguments.rest().first().is_some_and(|word| parse_count(word).is_some());
    let words = if has_count { arguments.list(&method)? } else { &[] };
    for (name, value) in pairs(words, &method)? {
        match (&mut fusion, &*name) {
            (_, "WINDOW") => window = count(&name, value)?,
            (_, "YIELD_SCORE_AS") => *score_name = Some(value.clone()),
            (Fusion::Ranks(constant), "CONSTANT") => *constant = number(&name, value)?,
            (Fusion::Scores([alpha, _]), "ALPHA") => *alpha = signed(&name, value)?,
            (Fusion::Scores([_, beta]), "BETA") => *beta = signed(&name, value)?,
            _ => return Err(Error::new(format!("Unknown argument `{name}` of {method}"))),
        }
    }
    take_score_name(arguments, score_name)?;
    Ok((fusion, window))
}

fn take_score_name(arguments: &mut Arguments, name: &mut Option<Bytes>) -> Result<bool, Error> {
    let has_name = arguments.skip("YIELD_SCORE_AS");
    if has_name {
        *name = Some(arguments.value("YIELD_SCORE_AS")?.clone());
    }
    Ok(has_name)
}

fn pairs<'a>(
    words: &'a [Bytes],
    option: &str,
) -> Result<impl Iterator<Item = (String, &'a Bytes)> + use<'a>, Error> {
    let (pairs, []) = words.as_chunks() else {
        return Err(Error::new(format!("{option} needs a value for each name")));
    };
    Ok(pairs.iter().map(|[name, value]| (keyword(name), value)))
}

fn count(name: &str, word: &[u8]) -> Result<usize, Error> {
    let count = parse_count(word).filter(|count| (1..=RESULTS_MAX).contains(count));
    count.ok_or_else(|| invalid(name, word, &format!("a whole number from 1 to {RESULTS_MAX}")))
}

fn number(name: &str, word: &[u8]) -> Result<f64, Error> {
    signed(name, word)
        .ok()
        .filter(|own| *own >= 0.0)
        .ok_or_else(|| invalid(name, word, "a number from 0"))
}

fn signed(name: &str, word: &[u8]) -> Result<f64, Error> {
    parse_number(word).filter(|own| own.is_finite()).ok_or_else(|| invalid(name, word, "a number"))
}
