//! Results that are more than a ranking: the rows of a pipeline, and a page with facets. All their
//! parts come from the same views, so they belong to one moment.

use crate::evaluation::{Evaluation, Memory, for_each_view, load_contents, read_keys, scan_all};
use crate::views::{Setback, View, Views, wrong_answer};
use crate::{Error, Index, Results, Searcher, Versions};
use bytes::Bytes;
use flotilla_search::aggregate::{
    Aggregation, Chosen, Fusion, Gathered, Page, Table, TableBuilder, Value,
};
use flotilla_search::{Answer, Metric, Output, Scan, Statement, Step};
use flotilla_types::{Key, Timestamp};
use futures_util::future::try_join;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

/// The memory of a counted tag, besides its bytes.
const TAG_BYTES: usize = 96;

/// How many matches have each tag of a field.
pub type TagCounts = BTreeMap<Bytes, u64>;

/// The fields whose tags are counted among the matches of a search.
pub struct Facets<'a> {
    pub statement: Statement<'a>,
    /// Their positions in the schema.
    pub fields: Vec<u16>,
}

pub enum Ranked<'a> {
    One(Statement<'a>),
    /// By text and by vectors. `content` is any search that returns what the page should have.
    Fused {
        both: Box<[Statement<'a>; 2]>,
        metric: Metric,
        page: Range<usize>,
        content: Statement<'a>,
    },
}

impl<'a> Ranked<'a> {
    /// Those that choose keys.
    pub fn statements(&self) -> &[Statement<'a>] {
        match self {
            Ranked::One(statement) => std::slice::from_ref(statement),
            Ranked::Fused { both, .. } => &both[..],
        }
    }
}

impl Searcher<'_> {
    /// With a page, it is one read of a cursor.
    pub async fn aggregate(
        &self,
        index: &Index,
        aggregation: &Aggregation<'_>,
        page: Option<&Page>,
    ) -> Result<Table, Error> {
        let Aggregation { statement, hybrid, pipeline, .. } = aggregation;
        let statements = [statement].into_iter().chain(hybrid.as_ref().map(|own| &own.by_vector));
        let evaluation = Evaluation::new(self, index, statements.collect());
        let work = async |views: &Views<'_>, time| {
            let table = RefCell::new(TableBuilder::new(pipeline, page, self.result_bytes_max));
            let memory = RefCell::new(self.memory()?);
            let note_size = || memory.borrow_mut().raise_to(table.borrow().bytes());
            let mut statistics = page.and_then(Page::statistics);
            if aggregation.is_ranked() {
                let chosen = evaluation.choose(views, aggregation, time).await?;
                let add = |one: &Chosen, values| {
                    table.borrow_mut().add(one, values).map_err(Error::from)?;
                    note_size()
                };
                read_values(views, aggregation, &chosen, add).await?;
            } else {
                if statistics.is_none() {
                    statistics = Some(evaluation.statistics(views, statement, time).await?);
                }
                let output = || Output::Rows {
                    statistics: statistics.clone().unwrap_or_default(),
                    pipeline: aggregation.text.clone(),
                    wanted: table.borrow_mut().wanted(),
                };
                let add = |gathered| {
                    table.borrow_mut().merge(gathered).map_err(Error::from)?;
                    note_size()
                };
                gather(views, statement, output, time, add).await?;
            }
            Ok(table.into_inner().finish(statistics).map_err(Error::from)?)
        };
        evaluation.at_one_moment(work).await
    }

    /// Without a ranking, the results are empty.
    pub async fn browse(
        &self,
        index: &Index,
        ranked: Option<&Ranked<'_>>,
        facets: Option<&Facets<'_>>,
    ) -> Result<(Results, Vec<TagCounts>), Error> {
        let ranking = ranked.map_or_default(Ranked::statements);
        let statements = ranking.iter().chain(facets.map(|facets| &facets.statement));
        let evaluation = Evaluation::new(self, index, statements.collect());
        let work = async |views: &Views<'_>, time| {
            let memory = RefCell::new(self.memory()?);
            let mut counts = Vec::new();
            if let Some(Facets { statement, fields }) = facets {
                for field in fields {
                    counts.push(count_tags(views, statement, *field, time, &memory).await?);
                }
            }
            let results = match ranked {
                None => Results::default(),
                Some(Ranked::One(one)) => {
                    evaluation.collect(views, one, time, Versions::Needed).await?
                }
                Some(Ranked::Fused { both, metric, page, content }) => {
                    let rankings =
                        evaluation.rank_both(views, both.each_ref(), time, Versions::Needed);
                    let rankings = rankings.await?;
                    let rejected = rankings[0].rejected;
                    let fused = Fusion::default().fuse(rankings.map(|own| own.hits), *metric);
                    let total = fused.len() as u64;
                    let hits = fused.into_iter().map(|one| one.hit);
                    let hits = Vec::from_iter(hits.skip(page.start).take(page.len()));
                    let contents = RefCell::default();
                    load_contents(views, content, &hits, &contents, &memory).await?;
                    Results { total, rejected, hits, contents: contents.into_inner() }
                }
            };
            Ok((results, counts))
        };
        evaluation.at_one_moment(work).await
    }
}

impl Evaluation<'_> {
    async fn choose(
        &self,
        views: &Views<'_>,
        aggregation: &Aggregation<'_>,
        time: Timestamp,
    ) -> Result<Vec<Chosen>, Setback> {
        let (statement, versions) = (&aggregation.statement, Versions::Needless);
        Ok(match &aggregation.hybrid {
            None => aggregation.choose(self.collect(views, statement, time, versions).await?.hits),
            Some(hybrid) => {
                let both = self.rank_both(views, [statement, &hybrid.by_vector], time, versions);
                hybrid.fusion.fuse(both.await?.map(|own| own.hits), hybrid.metric)
            }
        })
    }

    async fn rank_both(
        &self,
        views: &Views<'_>,
        both: [&Statement<'_>; 2],
        time: Timestamp,
        versions: Versions,
    ) -> Result<[Results; 2], Setback> {
        let [first, second] = both.map(|one| self.collect(views, one, time, versions));
        let (first, second) = try_join(first, second).await?;
        Ok([first, second])
    }
}

async fn gather(
    views: &Views<'_>,
    statement: &Statement<'_>,
    output: impl Fn() -> Output,
    time: Timestamp,
    add: impl Fn(Gathered) -> Result<(), Setback>,
) -> Result<(), Setback> {
    let next = || Scan { output: output(), requested_at: time, ..Scan::default() };
    scan_all(views, statement, next, async |_, gathered| add(gathered)).await
}

async fn count_tags(
    views: &Views<'_>,
    statement: &Statement<'_>,
    field: u16,
    time: Timestamp,
    memory: &RefCell<Memory>,
) -> Result<TagCounts, Setback> {
    let counts = RefCell::new(TagCounts::new());
    let add = |gathered: Gathered| {
        let (mut counts, mut bytes) = (counts.borrow_mut(), 0);
        for (tag, count) in gathered.tags {
            let tag_bytes = TAG_BYTES + tag.len();
            let sum = counts.entry(tag).or_default();
            bytes += if *sum == 0 { tag_bytes } else { 0 };
            *sum += count;
        }
        memory.borrow_mut().add(bytes)
    };
    gather(views, statement, || Output::Tags(field), time, add).await?;
    Ok(counts.take())
}

async fn read_values(
    views: &Views<'_>,
    aggregation: &Aggregation<'_>,
    chosen: &[Chosen],
    add: impl Fn(&Chosen, Vec<Option<Value>>) -> Result<(), Setback>,
) -> Result<(), Setback> {
    let read_shard = async |view: &View| {
        let own = Vec::from_iter(chosen.iter().filter(|one| view.has_key(&one.hit.key)));
        let keys: Vec<Key> = own.iter().map(|one| one.hit.key.clone()).collect();
        let step_of = |keys| Step::Values(aggregation.text.clone(), keys);
        let take = |first: usize, answer| {
            let Answer::Values(rows) = answer else { return Err(wrong_answer()) };
            let count = rows.len();
            own[first..].iter().zip(rows).try_for_each(|(one, values)| add(one, values))?;
            Ok(count)
        };
        read_keys(views, view, &aggregation.statement, &keys, step_of, take).await
    };
    for_each_view(views, read_shard).await
}
