//! What a search must return, found without entries or segments: it reads each key, and tests the
//! query on its values. Only tests and the simulation use it.

use crate::document::Document;
use crate::fields::Fields;
use crate::query::{Form, Node, Term};
use crate::request::Property;
use crate::rows::read_document;
use crate::score::{presence, product};
use crate::stop::Stop;
use crate::text::for_each_word;
use crate::{
    Answer, Changes, Edition, Hit, Kind, Output, Rows, Scan, Scanned, Schema, Search, SortValue,
    Statistics, Step, Task, Unreadable,
};
use flotilla_types::{Key, KeyHead};
use std::ops::RangeBounds;

/// No search of a test needs more.
const STEPS_MAX: usize = 1_000_000;

/// The result of a search in one shard.
#[derive(Debug, PartialEq)]
pub struct Found {
    pub total: u64,
    pub hits: Vec<Hit>,
}

/// A key that a search sees.
struct Visible {
    key: Key,
    head: KeyHead,
    is_match: bool,
    /// Whether it has a field that is due, and matches with or without such fields.
    is_due: bool,
    /// Without the fields that are due.
    document: Document,
}

/// Runs the search of a first scan on this shard alone, and compares it with the oracle. Returns
/// whether both had a result. The error describes their difference.
///
/// # Errors
/// See above. Rows that cannot be read are no difference.
pub fn compare(rows: &dyn Rows, task: &Task) -> Result<bool, String> {
    let Step::Scan(scan) = &task.step else { return Ok(false) };
    let Ok(schema) = Schema::parse(&task.definition) else { return Ok(false) };
    let Ok(search) = Search::parse(&schema, &task.search, task.edition) else { return Ok(false) };
    let Ok(keys) = visible_keys(rows, task, &search, scan) else { return Ok(false) };
    let expected = expect(&search, &keys);
    let is_expired = |key: &&Visible| key.is_match && key.head.is_expired(scan.checked_until);
    let is_due = |key: &Key| keys.iter().any(|one| one.key == *key && one.is_due);
    // `KNN` need not notice the matches that are too far.
    let is_noticed = |key: &Visible| {
        search.query.nearest.is_none() || expected.hits.iter().any(|hit| hit.key == key.key)
    };
    let must_repeat =
        keys.iter().any(|key| key.is_due) || keys.iter().filter(is_expired).any(is_noticed);
    let is_alone = task.edition == Edition::Current && task.search.len().is_multiple_of(2);
    let found = match run_steps(rows, task, is_alone) {
        Err(Unreadable) => return Ok(false),
        Ok(Ok(found)) if found == expected && !must_repeat => return Ok(true),
        Ok(Err(Answer::Conflict)) if keys.iter().any(|key| is_expired(&key)) => return Ok(false),
        Ok(Err(Answer::Due(due))) if due.iter().all(is_due) => return Ok(false),
        Ok(found) => found,
    };
    let expected = if must_repeat { "another try".to_owned() } else { format!("{expected:?}") };
    Err(format!("{:?} finds {found:?} instead of {expected}", task.search))
}

/// Takes the steps of a search as its client's node does, from the scan of the task on. With
/// `is_alone`, the shard counts its own statistics. The inner error is an answer that ends a try.
///
/// # Errors
/// If the rows cannot be read.
///
/// # Panics
/// If the task is invalid, or the search does not end.
pub fn run_steps(
    rows: &dyn Rows,
    task: &Task,
    is_alone: bool,
) -> Result<Result<Found, Answer>, Unreadable> {
    let Step::Scan(first) = &task.step else { panic!("the task must be a scan") };
    let schema = Schema::parse(&task.definition).expect("the definition is valid");
    let search = Search::parse(&schema, &task.search, task.edition).expect("the search is valid");
    let pass = |output: Output, add: &mut dyn FnMut(&mut Scan, Scanned)| {
        let mut scan = Scan { from: None, output, horizon: None, ..first.clone() };
        for _ in 0..STEPS_MAX {
            let task = Task { step: Step::Scan(scan.clone()), ..task.clone() };
            let mut scanned = match task.run(rows, Changes::default())? {
                Answer::Scanned(scanned) => *scanned,
                other => return Ok(Some(other)),
            };
            scan.from = scanned.next.take();
            add(&mut scan, scanned);
            if scan.from.is_none() {
                return Ok(None);
            }
        }
        panic!("the search does not end");
    };
    let mut sums = Statistics::default();
    if search.needs_statistics()
        && !is_alone
        && let Some(end) = pass(Output::Statistics, &mut |_, one| sums.add(&one.statistics))?
    {
        return Ok(Err(end));
    }
    let output = match is_alone {
        true => Output::Ranked { statistics: None, has_versions: true },
        false => Output::Hits(sums),
    };
    let mut ranking = search.ranking();
    let mut matches = 0;
    let end = pass(output, &mut |next, scanned| {
        matches += scanned.matches;
        scanned.hits.into_iter().for_each(|hit| ranking.add(hit));
        next.horizon = ranking.horizon();
    })?;
    Ok(end.map_or_else(
        || Ok(Found { total: ranking.total(matches), hits: ranking.into_page() }),
        Err,
    ))
}

fn visible_keys(
    rows: &dyn Rows,
    task: &Task,
    search: &Search,
    scan: &Scan,
) -> Result<Vec<Visible>, Stop> {
    let ranges = search.schema.ranges_after(task.database, None);
    let mut keys = Vec::new();
    for (key, stored) in rows.list(&ranges, search.schema.value_type, usize::MAX)?.rows {
        let matches = |document: &Document| is_match(search, &Fields::new(search.schema, document));
        let whole = read_document(rows, &task.pages, &key, &stored)?;
        let purged = whole.without_fields_due_at(scan.requested_at);
        let is_due = purged.as_ref().is_some_and(|purged| matches(&whole) || matches(purged));
        let document = purged.unwrap_or(whole);
        keys.push(Visible {
            key,
            head: stored.head,
            is_match: matches(&document),
            is_due,
            document,
        });
    }
    Ok(keys)
}

fn expect(search: &Search, keys: &[Visible]) -> Found {
    let all = keys.iter().map(|key| (key, Fields::new(search.schema, &key.document)));
    let accepted = Vec::from_iter(all.filter(|(_, fields)| !fields.is_rejected()));
    let terms = Vec::from_iter(search.scored_terms().map(|term| &search.query.terms[term]));
    let mut statistics = Statistics::default();
    for (key, fields) in &accepted {
        if key.is_match || search.edition == Edition::Current {
            let with_term = terms.iter().map(|term| makes_common(search, term, fields).into());
            statistics.add(&Statistics::new(1, length(search, fields).into(), with_term.collect()));
        }
    }
    let mut ranking = search.ranking();
    let mut matches = 0;
    for (key, fields) in accepted.iter().filter(|(key, _)| key.is_match) {
        let mut score = search.factor(fields.score());
        if search.needs_statistics() {
            let damping = statistics.damping(length(search, fields));
            let parts = terms.iter().enumerate().map(|(position, term)| {
                let weight = product(term.weight, statistics.rarity(position));
                weight * presence(frequency(search, term, fields).unwrap_or(0.0), damping)
            });
            score = product(parts.fold(0.0, |sum, part| sum + part), score);
        }
        let distance_at = |position| search.query.distance(position, fields);
        let distance = search.query.nearest.and_then(|nearest| distance_at(nearest.distance));
        let sort_value = search.sort_by.and_then(|property| match property {
            Property::Field(field) => search.sort_value(field, fields.sort_bytes(field)?.into()),
            Property::Distance(position) => distance_at(position).map(SortValue::Number),
        });
        matches += 1;
        ranking.add(Hit {
            key: key.key.clone(),
            version: key.head.version,
            score: if search.needs_scores() { score } else { 0.0 },
            distance: distance.unwrap_or(0.0),
            sort_value,
        });
    }
    Found { total: ranking.total(matches), hits: ranking.into_page() }
}

fn is_match(search: &Search, fields: &Fields) -> bool {
    let has_vector = |position| search.query.distance(position, fields).is_some();
    !fields.is_rejected()
        && holds(search, &search.query.root, fields)
        && search.query.nearest.is_none_or(|nearest| has_vector(nearest.distance))
}

fn holds(search: &Search, node: &Node, fields: &Fields) -> bool {
    match node {
        Node::All => true,
        Node::Nothing => false,
        Node::And(nodes) => nodes.iter().all(|node| holds(search, node, fields)),
        Node::Or(nodes) => nodes.iter().any(|node| holds(search, node, fields)),
        Node::Not(node) => !holds(search, node, fields),
        Node::Term(term) => frequency(search, &search.query.terms[*term], fields).is_some(),
        Node::Within { distance, radius } => {
            search.query.distance(*distance, fields).is_some_and(|distance| distance <= *radius)
        }
    }
}

/// The words of each text of a field.
fn texts(search: &Search, field: usize, fields: &Fields) -> Vec<Vec<String>> {
    let words_of = |text: &&[u8]| {
        let mut words = Vec::new();
        let Ok(()) = for_each_word::<!>(text, &search.schema.stopwords, |word, _| {
            words.push(word.to_owned());
            Ok(())
        });
        words
    };
    let has_words = search.schema.fields[field].has_words();
    fields.strings(field).iter().filter(|_| has_words).map(words_of).collect()
}

fn length(search: &Search, fields: &Fields) -> u32 {
    let all = (0..search.schema.fields.len()).flat_map(|field| texts(search, field, fields));
    all.map(|words| words.len() as u32).sum()
}

/// Whether the document lowers the rarity of the term.
fn makes_common(search: &Search, term: &Term, fields: &Fields) -> bool {
    let (Form::Phrase(phrase), Edition::Current) = (&term.form, search.edition) else {
        return frequency(search, term, fields).is_some();
    };
    term.fields.iter().any(|field| {
        let words = texts(search, *field, fields).concat();
        phrase.iter().all(|word| words.contains(word))
    })
}

/// `None` if the document does not meet the condition.
fn frequency(search: &Search, term: &Term, fields: &Fields) -> Option<f64> {
    // A word finds itself, also if a foreign stem has left no weight for it.
    let has_word = |field: usize| match &term.form {
        Form::Word { word, .. } => texts(search, field, fields).concat().contains(word),
        _ => false,
    };
    let weighted = |field: &usize| {
        let count = occurrences(search, &term.form, *field, fields);
        let weight = match search.schema.fields[*field].kind {
            Kind::Text { weight, .. } => weight,
            _ => 1.0,
        };
        (count > 0.0 || has_word(*field)).then_some(weight * count)
    };
    term.fields.iter().filter_map(weighted).reduce(|sum, part| sum + part)
}

fn occurrences(search: &Search, form: &Form, field: usize, fields: &Fields) -> f64 {
    let definition = &search.schema.fields[field];
    let texts = texts(search, field, fields);
    let words = || texts.iter().flatten();
    let count = match form {
        Form::Word { word, stem } => {
            let is_stemmed = matches!(definition.kind, Kind::Text { is_stemmed: true, .. });
            let Some(stem) = stem.as_ref().filter(|_| is_stemmed) else {
                return words().filter(|own| *own == word).count() as f64;
            };
            let other_weight = search.edition.other_form_weight();
            let weight_of = |own: &String| {
                let own_stem = fields.language().stored_stem(own);
                if own != word {
                    return if stem.relates(own, &own_stem) { other_weight } else { 0.0 };
                }
                // A text in another language may give the word another stem than the query does.
                let has_stem = own_stem == stem.text && own_stem != *own;
                1.0 + other_weight * (f64::from(has_stem) - f64::from(stem.is_stored))
            };
            return words().map(weight_of).sum();
        }
        Form::Pattern(pattern) => {
            let found = words().map(String::as_bytes).filter(|own| pattern.matches(own));
            return found.map(|own| pattern.weight_of(own)).sum();
        }
        Form::Phrase(phrase) => {
            let runs = texts.iter().flat_map(|words| words.windows(phrase.len()));
            runs.filter(|run| run == phrase).count()
        }
        Form::EmptyText if !definition.indexes_empty => 0,
        Form::EmptyText => fields.strings(field).iter().filter(|text| text.is_empty()).count(),
        Form::Tags { whole, patterns } => {
            let patterns_of = |tag: &[u8]| patterns.iter().filter(|one| one.matches(tag)).count();
            fields
                .tags(field)
                .map(|tag| usize::from(whole.contains(&*tag)) + patterns_of(&tag))
                .sum()
        }
        Form::Range(min, max) => {
            fields.numbers(field).iter().filter(|number| (*min, *max).contains(*number)).count()
        }
        Form::Circle { center, meters } => {
            fields.places(field).iter().filter(|place| center.meters_to(**place) <= *meters).count()
        }
        Form::Missing => fields.is_missing(field).into(),
    };
    count as f64
}
