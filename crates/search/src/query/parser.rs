//! Parses the query language, and checks a query against its schema.
//!
//! ```text
//! query      = expression ["=>[" "KNN" count field vector {option} "]" [attributes]]
//! expression = unit {["|"] unit}
//! unit       = ("-" | "~") expression | primary [attributes]
//! primary    = "(" expression ")" | "*" | word | "%" word "%" | phrase | "ismissing(" field ")"
//!            | field {"|" name} ":" (expression | "{" tags "}" | "[" range "]")
//!            | field operator number
//! ```
//!
//! The dialects differ in where an expression ends. `binding` has those rules.

use super::binding::{Inside, Next};
use super::fuzzy::{Fuzzy, TYPOS_MAX};
use super::pattern::{Pattern, Stars};
use super::scanner::{Scanner, Starred, number_length};
use super::{Dialect, Distance, Form, Nearest, Node, Query, Settings, Term};
use crate::arguments::{invalid, keyword, parse_count, parse_weight};
use crate::error::shown;
use crate::language::Stem;
use crate::limits::{CONDITIONS_MAX, DEPTH_MAX, FIELDS_MAX, QUERY_VECTORS_MAX, RESULTS_MAX};
use crate::place::Place;
use crate::text::{escape, for_each_word, normalize, normalize_tag, run_length, stands_alone};
use crate::{Error, Field, Kind, Number, Schema};
use bytes::Bytes;
use flotilla_types::earth::meters_of_unit;
use std::collections::BTreeSet;
use std::ops::Bound::{self, Excluded, Included, Unbounded};
use std::rc::Rc;

/// The fields that an error lists.
const NAMES_SHOWN_MAX: usize = 10;

/// `None` stands for a part that has only stopwords. It is left out.
type Parsed = Result<Option<Node>, Error>;

struct Parser<'a> {
    scanner: Scanner<'a>,
    schema: &'a Schema,
    settings: &'a Settings<'a>,
    /// The fields in which words are looked for at this place.
    text_fields: Rc<[usize]>,
    depth: usize,
    conditions: usize,
    /// The names after a `|` in all lists of fields.
    listed_fields: usize,
    query: Query,
}

/// A query that dialect 1 does not accept is read as dialect 2.
pub(super) fn parse(text: &[u8], schema: &Schema, settings: &Settings) -> Result<Query, Error> {
    let parse_as = |dialect| Parser::new(text, schema, settings, dialect).query();
    match settings.dialect {
        Dialect::One => parse_as(Dialect::One).or_else(|_| parse_as(Dialect::Two)),
        Dialect::Two => parse_as(Dialect::Two),
    }
}

impl<'a> Parser<'a> {
    fn new(text: &'a [u8], schema: &'a Schema, settings: &'a Settings, dialect: Dialect) -> Self {
        let fields = 0..schema.fields.len();
        Parser {
            scanner: Scanner::new(text, settings, dialect),
            schema,
            settings,
            text_fields: fields.filter(|at| schema.fields[*at].has_words()).collect(),
            depth: 0,
            conditions: 0,
            listed_fields: 0,
            query: Query {
                root: Node::Nothing,
                terms: Vec::new(),
                distances: Vec::new(),
                nearest: None,
                expanded_bytes: 0,
            },
        }
    }

    fn query(mut self) -> Result<Query, Error> {
        if !self.scanner.peek().is_empty() {
            self.query.root = self.expression(Inside::Nothing)?.unwrap_or(Node::Nothing);
        }
        if self.scanner.skip_pair("=>", "[") {
            self.nearest()?;
        }
        if !self.scanner.peek().is_empty() {
            return Err(self.scanner.error("the end of the query"));
        }
        Ok(Query { expanded_bytes: self.scanner.expanded_bytes, ..self.query })
    }

    fn expression(&mut self, inside: Inside) -> Parsed {
        let mut all = Vec::from_iter(self.unit()?);
        let mut any = Vec::new();
        while let Some(next) = Next::of(self.scanner.peek())
            && inside.includes(next, self.scanner.dialect)
        {
            if next == Next::Bar {
                self.scanner.expect("|")?;
                any.extend(self.all_of(std::mem::take(&mut all)));
                any.extend(self.expression(Inside::Or)?);
            } else {
                all.extend(any_of(std::mem::take(&mut any)));
                all.extend(self.expression(Inside::And)?);
            }
        }
        Ok(any_of(any).or(self.all_of(all)))
    }

    /// The quick conditions come first, and narrow the work of the others.
    fn all_of(&self, mut nodes: Vec<Node>) -> Option<Node> {
        nodes.sort_by_cached_key(|node| self.query.effort_of(node));
        if nodes.len() > 1 { Some(Node::And(nodes)) } else { nodes.pop() }
    }

    fn unit(&mut self) -> Parsed {
        if self.depth == DEPTH_MAX {
            return Err(Error::over_limit("the query", DEPTH_MAX, "levels"));
        }
        self.depth += 1;
        let first_term = self.query.terms.len();
        let first_distance = self.query.distances.len();
        let is_number = number_length(self.scanner.peek()) > 0;
        let node = if !is_number && self.scanner.skip("-") {
            let negated = self.expression(Inside::Not)?;
            self.weigh_terms_from(first_term, 0.0);
            for term in &mut self.query.terms[first_term..] {
                term.is_negated = !term.is_negated;
            }
            negated.map(|node| Node::Not(Box::new(node)))
        } else if self.scanner.skip("~") {
            // Its terms only raise the score.
            let optional = self.expression(Inside::Optional)?;
            self.weigh_terms_from(first_term, 1.0);
            optional.map(|_| Node::All)
        } else {
            self.primary()?
        };
        if self.scanner.skip_pair("=>", "{") {
            self.attributes(first_term, first_distance)?;
        }
        self.depth -= 1;
        Ok(node)
    }

    fn primary(&mut self) -> Parsed {
        if self.scanner.skip("(") {
            let node = self.expression(Inside::Nothing)?;
            self.scanner.expect(")")?;
            return Ok(node);
        }
        self.add_conditions(1)?;
        if self.scanner.skip_pair("ismissing", "(") {
            self.scanner.need_dialect_2()?;
            return self.missing().map(Some);
        }
        match self.scanner.peek() {
            [b'@', ..] => self.condition_on_field(),
            [b'%', ..] => self.fuzzy_word(),
            [b'w', b'\'', ..] => Err(wildcards_unsupported()),
            [b'*', rest @ ..] if run_length(rest) == 0 && !rest.starts_with(b"$") => {
                // Dialect 1 has it only as the whole query, where both agree.
                self.scanner.need_dialect_2()?;
                self.scanner.expect("*")?;
                Ok(Some(Node::All))
            }
            _ => match self.scanner.quoted()? {
                Some(_) if self.scanner.skip_adjacent("*") => {
                    Err(Error::unsupported("a star after a quoted text"))
                }
                Some(text) => self.phrase(text),
                None => self.words(),
            },
        }
    }

    /// In dialect 1, neighboring plain words are one unit. A stopword ends it, and so does a
    /// number after two words.
    fn words(&mut self) -> Parsed {
        let is_list = self.scanner.dialect == Dialect::One && self.is_at_plain_word();
        let mut nodes = Vec::from_iter(self.word()?);
        while is_list
            && self.is_at_plain_word()
            && (nodes.len() < 2 || number_length(self.scanner.peek()) == 0)
        {
            self.add_conditions(1)?;
            nodes.extend(self.word()?);
        }
        Ok(self.all_of(nodes))
    }

    fn is_at_plain_word(&mut self) -> bool {
        let rest = self.scanner.peek();
        if rest.starts_with(b"w'") || rest.starts_with(b"ismissing(") {
            return false;
        }
        self.scanner.clone().word().is_ok_and(|Starred { bytes, stars }| {
            let is_stopword = self.schema.stopwords.contains(&normalize(&bytes));
            !(stars.is_before || stars.is_after || is_stopword)
        })
    }

    fn word(&mut self) -> Parsed {
        let Starred { bytes, stars } = self.scanner.word()?;
        let word = normalize(&bytes);
        if let Some(words) = self.characters_of(&word)? {
            return self.characters(words, stars);
        }
        let form = match Pattern::new(word.as_bytes(), stars) {
            Some(pattern) => Form::Pattern(pattern),
            None if word.is_empty() => return self.phrase(b""),
            None if self.schema.stopwords.contains(&word) => return Ok(None),
            None => {
                let language = self.settings.language.unwrap_or(self.schema.language);
                let stem = (!self.settings.is_verbatim).then(|| Stem::of(&word, language));
                Form::Word { word, stem }
            }
        };
        Ok(Some(self.add_term(form, Rc::clone(&self.text_fields))))
    }

    fn fuzzy_word(&mut self) -> Parsed {
        self.settings.edition.require_current("a fuzzy word")?;
        let typos = (0..=TYPOS_MAX).take_while(|_| self.scanner.skip("%")).count();
        if typos > TYPOS_MAX {
            return Err(Error::unsupported("a fuzzy word with three typos"));
        }
        let expected = "a word between two percent signs; escape any other one as \\%";
        if run_length(self.scanner.peek()) == 0 && !self.scanner.peek().starts_with(b"$") {
            return Err(self.scanner.error(expected));
        }
        let Starred { bytes, stars } = self.scanner.word()?;
        if stars.is_after || !(0..typos).all(|_| self.scanner.skip("%")) {
            return Err(self.scanner.error(expected));
        }
        let word = normalize(&bytes);
        // With a typo, each such character would match all others.
        if let Some(words) = self.characters_of(&word)? {
            return self.characters(words, stars);
        }
        let form = Form::Pattern(Pattern::Fuzzy(Box::new(Fuzzy::new(word, typos)?)));
        Ok(Some(self.add_term(form, Rc::clone(&self.text_fields))))
    }

    /// The words of a run, if it has Chinese or Japanese characters.
    fn characters_of(&self, run: &str) -> Result<Option<Vec<String>>, Error> {
        if run.is_ascii() {
            return Ok(None);
        }
        let words = self.words_of(&escape(run.as_bytes()))?;
        Ok(words.iter().any(|word| stands_alone(word)).then_some(words))
    }

    /// A run with Chinese or Japanese characters is a phrase. It is found within longer runs, so a
    /// star beside such a character adds nothing.
    fn characters(&mut self, words: Vec<String>, stars: Stars) -> Parsed {
        let is_open = |has_star, word: &String| has_star && !stands_alone(word);
        if is_open(stars.is_before, &words[0]) || is_open(stars.is_after, &words[words.len() - 1]) {
            return Err(Error::unsupported("a star at a word that mixes Chinese or Japanese in"));
        }
        self.add_phrase(words)
    }

    fn phrase(&mut self, text: &[u8]) -> Parsed {
        if text.is_empty() {
            self.scanner.need_dialect_2()?;
            let indexes_empty = |field: &usize| self.schema.fields[*field].indexes_empty;
            if !self.text_fields.iter().any(indexes_empty) {
                return Err(needs_option("INDEXEMPTY", "empty strings"));
            }
            return Ok(Some(self.add_term(Form::EmptyText, Rc::clone(&self.text_fields))));
        }
        self.add_phrase(self.words_of(text)?)
    }

    fn words_of(&self, text: &[u8]) -> Result<Vec<String>, Error> {
        let mut words = Vec::new();
        for_each_word(text, &self.schema.stopwords, |word, _| {
            words.push(word.to_owned());
            check_conditions(words.len())
        })?;
        Ok(words)
    }

    fn add_phrase(&mut self, words: Vec<String>) -> Parsed {
        let Some(further) = words.len().checked_sub(1) else { return Ok(None) };
        self.add_conditions(further)?;
        Ok(Some(self.add_term(Form::Phrase(words), Rc::clone(&self.text_fields))))
    }

    fn missing(&mut self) -> Result<Node, Error> {
        let field = self.field()?;
        self.scanner.expect(")")?;
        if !self.schema.fields[field].indexes_missing {
            return Err(needs_option("INDEXMISSING", "missing values"));
        }
        Ok(self.add_term(Form::Missing, [field].into()))
    }

    fn condition_on_field(&mut self) -> Parsed {
        let field = self.field()?;
        let definition = &self.schema.fields[field];
        let mut is_negated = false;
        let form = match definition.kind {
            Kind::Text { .. } => return self.condition_on_texts(field),
            Kind::Numeric if let Some(operator) = self.operator()? => {
                is_negated = operator == "!=";
                self.comparison(operator)?
            }
            Kind::Numeric => {
                self.open(definition, "[", "[min max]")?;
                self.range()?
            }
            Kind::Tag { is_case_sensitive, .. } => {
                self.open(definition, "{", "{tag}")?;
                self.tags(field, is_case_sensitive)?
            }
            Kind::Geo => {
                self.open(definition, "[", "[longitude latitude radius unit]")?;
                self.circle()?
            }
            Kind::Vector(_) => {
                self.open(definition, "[", "[VECTOR_RANGE radius $vector]")?;
                let node = self.vector_range(field)?;
                return Ok(Some(if definition.is_indexed { node } else { Node::Nothing }));
            }
        };
        if !definition.is_indexed {
            return Ok(Some(Node::Nothing));
        }
        let node = self.add_term(form, [field].into());
        Ok(Some(if is_negated { Node::Not(Box::new(node)) } else { node }))
    }

    /// Reads the colon and the bracket after a field.
    fn open(&mut self, field: &Field, bracket: &str, example: &str) -> Result<(), Error> {
        if self.scanner.skip_pair(":", bracket) {
            return Ok(());
        }
        Err(self.scanner.error(&usage(field, example)))
    }

    fn condition_on_texts(&mut self, first: usize) -> Parsed {
        let mut named = BTreeSet::from([first]);
        while self.scanner.skip("|") {
            self.listed_fields += 1;
            if self.listed_fields >= FIELDS_MAX {
                return Err(Error::over_limit(
                    "the sum of the lists in the query",
                    FIELDS_MAX,
                    "fields",
                ));
            }
            let field = self.field_name()?;
            let definition = &self.schema.fields[field];
            if !matches!(definition.kind, Kind::Text { .. }) {
                return Err(self.scanner.error("only TEXT fields in a list of fields"));
            }
            named.insert(field);
        }
        self.scanner.expect(":")?;
        if let [b'{' | b'[', ..] = self.scanner.peek() {
            return Err(self.scanner.error(&usage(&self.schema.fields[first], "(words)")));
        }
        let inner = self.text_fields.iter().copied().filter(|field| named.contains(field));
        let inner = inner.collect();
        let outer = std::mem::replace(&mut self.text_fields, inner);
        let node = self.expression(Inside::Field)?;
        self.text_fields = outer;
        Ok(node)
    }

    fn tags(&mut self, field: usize, is_case_sensitive: bool) -> Result<Form, Error> {
        let mut whole = BTreeSet::new();
        let mut patterns = Vec::new();
        loop {
            if self.scanner.skip("w'") {
                return Err(wildcards_unsupported());
            }
            let Starred { bytes, stars } = self.scanner.tag()?;
            let tag = normalize_tag(&bytes, is_case_sensitive);
            // Stored tags have no spaces around them.
            let part = if stars.is_after { &tag[..] } else { tag.trim_ascii_end() };
            if let Some(pattern) = Pattern::new(part, stars) {
                self.add_conditions(1)?;
                patterns.push(pattern);
            } else if tag.trim_ascii().is_empty() && !self.schema.fields[field].indexes_empty {
                return Err(needs_option("INDEXEMPTY", "empty strings"));
            } else {
                whole.insert(tag.trim_ascii().to_vec());
            }
            if !self.scanner.skip("|") {
                self.scanner.expect("}")?;
                return Ok(Form::Tags { whole, patterns });
            }
        }
    }

    fn operator(&mut self) -> Result<Option<&'static str>, Error> {
        let operators = ["==", "!=", ">=", "<=", ">", "<"];
        let operator = operators.into_iter().find(|symbol| self.scanner.skip(symbol));
        if operator.is_some() {
            self.scanner.need_dialect_2()?;
        }
        Ok(operator)
    }

    fn comparison(&mut self, operator: &str) -> Result<Form, Error> {
        let number = self.scanner.number()?;
        Ok(match operator {
            ">=" => Form::Range(Included(number), Unbounded),
            "<=" => Form::Range(Unbounded, Included(number)),
            ">" => Form::Range(Excluded(number), Unbounded),
            "<" => Form::Range(Unbounded, Excluded(number)),
            _ => Form::Range(Included(number), Included(number)),
        })
    }

    fn range(&mut self) -> Result<Form, Error> {
        let min = self.bound()?;
        if matches!(min, Included(_)) && self.scanner.skip("]") {
            self.scanner.need_dialect_2()?;
            return Ok(Form::Range(min, min));
        }
        let max = self.bound()?;
        self.scanner.expect("]")?;
        Ok(Form::Range(min, max))
    }

    fn bound(&mut self) -> Result<Bound<Number>, Error> {
        self.scanner.skip(",");
        let is_excluded = self.scanner.skip("(");
        self.scanner.number().map(if is_excluded { Excluded } else { Included })
    }

    fn circle(&mut self) -> Result<Form, Error> {
        let degrees = [self.scanner.number()?, self.scanner.number()?].map(Number::to_f64);
        let center = Place::new(degrees).ok_or_else(|| {
            Error::new("invalid place: expected a longitude up to 180, then a latitude up to 90")
        })?;
        let radius = self.radius()?;
        let unit = self.scanner.value("a unit")?;
        let meters =
            meters_of_unit(unit).ok_or_else(|| invalid("unit", unit, "m, km, mi or ft"))?;
        self.scanner.expect("]")?;
        Ok(Form::Circle { center, meters: radius * meters })
    }

    fn vector_range(&mut self, field: usize) -> Result<Node, Error> {
        if !self.scanner.skip_keyword("VECTOR_RANGE") {
            return Err(self.scanner.error("VECTOR_RANGE"));
        }
        let radius = self.radius()?;
        let distance = self.add_distance(field)?;
        self.scanner.expect("]")?;
        // A distance is rounded, so one that equals the radius must not end up beyond it.
        let radius = self.query.distances[distance].format.precision.round(radius);
        Ok(Node::Within { distance, radius })
    }

    fn radius(&mut self) -> Result<f64, Error> {
        match self.scanner.number()?.to_f64() {
            radius if radius < 0.0 => Err(Error::new(format!("the radius {radius} is negative"))),
            radius => Ok(radius),
        }
    }

    fn nearest(&mut self) -> Result<(), Error> {
        if !self.scanner.skip_keyword("KNN") {
            return Err(self.scanner.error("KNN"));
        }
        let word = self.scanner.value("the number of neighbors")?;
        let count = parse_count(word).ok_or_else(|| invalid("KNN", word, "a whole number"))?;
        if count > RESULTS_MAX {
            return Err(Error::over_limit("KNN", RESULTS_MAX, "results"));
        }
        let field = self.field()?;
        let distance = self.add_distance(field)?;
        while !self.scanner.skip("]") {
            let name = keyword(self.scanner.value("']'")?);
            let value = self.scanner.value("a value")?;
            match name.as_str() {
                "AS" => self.name_distance(distance, value)?,
                _ => check_tuning(&name)?,
            }
        }
        if self.scanner.skip_pair("=>", "{") {
            self.attributes(self.query.terms.len(), distance)?;
        }
        let default_name = [b"__", &self.schema.fields[field].name[..], b"_score"].concat();
        self.query.distances[distance].name.get_or_insert(default_name.into());
        self.query.nearest = Some(Nearest { count, distance });
        Ok(())
    }

    /// They apply to the terms and the distance from these positions on.
    fn attributes(&mut self, first_term: usize, distance: usize) -> Result<(), Error> {
        while !self.scanner.skip("}") {
            self.scanner.expect("$")?;
            let name = keyword(&self.scanner.name()?);
            self.scanner.expect(":")?;
            let value = self.scanner.value("a value")?;
            match name.as_str() {
                "WEIGHT" => {
                    let weight = parse_weight(value)
                        .ok_or_else(|| invalid("$weight", value, "a number from 0"))?;
                    self.weigh_terms_from(first_term, weight);
                }
                "YIELD_DISTANCE_AS" if distance + 1 == self.query.distances.len() => {
                    self.name_distance(distance, value)?;
                }
                "YIELD_DISTANCE_AS" => {
                    return Err(Error::new("$YIELD_DISTANCE_AS must follow one vector"));
                }
                _ => check_tuning(&name)?,
            }
            self.scanner.skip(";");
        }
        Ok(())
    }

    fn field(&mut self) -> Result<usize, Error> {
        self.scanner.expect("@")?;
        self.field_name()
    }

    fn field_name(&mut self) -> Result<usize, Error> {
        let name = self.scanner.name()?;
        let unknown = || {
            let fields = self.schema.fields.iter().take(NAMES_SHOWN_MAX);
            let names = Vec::from_iter(fields.map(|field| shown(&escape(&field.name)))).join(", ");
            let more = if self.schema.fields.len() > NAMES_SHOWN_MAX { ", ..." } else { "" };
            let name = shown(&name);
            Error::new(format!("Unknown field `{name}` in the query: the index has {names}{more}"))
        };
        self.schema.position_of(&name).ok_or_else(unknown)
    }

    fn add_conditions(&mut self, count: usize) -> Result<(), Error> {
        self.conditions += count;
        check_conditions(self.conditions)
    }

    fn add_term(&mut self, form: Form, fields: Rc<[usize]>) -> Node {
        let term = Term { fields, form, weight: 1.0, is_weighed: false, is_negated: false };
        self.query.terms.push(term);
        Node::Term(self.query.terms.len() - 1)
    }

    fn weigh_terms_from(&mut self, first: usize, factor: f64) {
        for term in &mut self.query.terms[first..] {
            term.weight = (term.weight * factor).min(f64::MAX);
            term.is_weighed = true;
        }
    }

    /// Reads the parameter with a vector. Returns the position of the new distance.
    fn add_distance(&mut self, field: usize) -> Result<usize, Error> {
        let Field { name, kind, .. } = &self.schema.fields[field];
        let Kind::Vector(format) = kind else {
            return Err(Error::new(format!("`{}` is not a VECTOR field", shown(name))));
        };
        if self.query.distances.len() == QUERY_VECTORS_MAX {
            return Err(Error::over_limit("the query", QUERY_VECTORS_MAX, "vectors"));
        }
        let Some(blob) = self.scanner.parameter()? else {
            return Err(self.scanner.error("a parameter with the vector"));
        };
        let Some(vector) = format.decode(blob) else {
            return Err(Error::new(format!(
                "query vector blob size ({}) does not match index's expected size ({})",
                blob.len(),
                format.blob_bytes()
            )));
        };
        let (format, probe) = (format.clone(), format.probe(&vector));
        self.query.distances.push(Distance { field, format, vector, probe, name: None });
        Ok(self.query.distances.len() - 1)
    }

    fn name_distance(&mut self, distance: usize, name: &[u8]) -> Result<(), Error> {
        if self.schema.position_of(name).or(self.query.position_of_distance(name)).is_some() {
            return Err(Error::new(format!("Property `{}` already exists", shown(name))));
        }
        self.query.distances[distance].name = Some(Bytes::copy_from_slice(name));
        Ok(())
    }
}

fn any_of(mut nodes: Vec<Node>) -> Option<Node> {
    if nodes.len() > 1 { Some(Node::Or(nodes)) } else { nodes.pop() }
}

fn check_conditions(count: usize) -> Result<(), Error> {
    if count > CONDITIONS_MAX {
        return Err(Error::over_limit("the query", CONDITIONS_MAX, "conditions"));
    }
    Ok(())
}

/// These options tune an approximate search, so an exact one can ignore them.
fn check_tuning(name: &str) -> Result<(), Error> {
    match name {
        "EF_RUNTIME" | "EPSILON" | "HYBRID_POLICY" | "BATCH_SIZE" | "SHARD_K_RATIO" => Ok(()),
        _ => Err(Error::unsupported(format!("the attribute {name}"))),
    }
}

fn usage(field: &Field, example: &str) -> String {
    format!("@{}:{example} for this {} field", shown(&field.name), field.kind.name())
}

/// Clients look for the first five words.
fn needs_option(option: &str, subject: &str) -> Error {
    Error::new(format!("Use `{option}` in field creation to search for {subject}"))
}

fn wildcards_unsupported() -> Error {
    Error::unsupported("a wildcard pattern w'...'")
}
