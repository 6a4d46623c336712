//! Runs aggregations on shards in memory, with the steps of a client's node.

use super::MemoryShard;
use crate::aggregate::{Aggregation, Bookmark, Page, Table, TableBuilder};
use crate::{
    Answer, Changes, Edition, Error, Hit, Output, Scan, Schema, Statement, Statistics, Step, Task,
};
use bytes::Bytes;
use flotilla_types::Space;
use flotilla_types::index::IndexId;
use std::collections::BTreeMap;

pub struct MemoryCluster<'a> {
    pub shards: &'a [MemoryShard],
    pub definition: &'a [Bytes],
    /// For the rows and groups.
    pub bytes_max: usize,
}

impl MemoryCluster<'_> {
    /// Those of `FT.HYBRID` begin with `SEARCH`. With a cursor, there is a table for each read.
    ///
    /// # Errors
    /// As in a reply.
    pub fn aggregate(&self, words: &[Bytes]) -> Result<Vec<Table>, Error> {
        let schema = Schema::parse(self.definition)?;
        let is_hybrid = words.first().is_some_and(|word| word == "SEARCH");
        let parse = if is_hybrid { Aggregation::parse_hybrid } else { Aggregation::parse };
        let aggregation = parse(&schema, words)?;
        let (mut tables, mut next) = (Vec::new(), Some(Bookmark::default()));
        while let Some(bookmark) = next {
            let page = aggregation.cursor.map(|cursor| Page { bookmark, rows: cursor.rows });
            let table = self.table(&aggregation, page.as_ref())?;
            next = table.next.clone();
            tables.push(table);
        }
        Ok(tables)
    }

    /// How many matches have each tag.
    ///
    /// # Errors
    /// As in a reply.
    pub fn count_tags(&self, words: &[Bytes], field: &str) -> Result<BTreeMap<Bytes, u64>, Error> {
        let schema = Schema::parse(self.definition)?;
        let output = Output::Tags(schema.tag_field(field.as_bytes())?);
        let mut counts = BTreeMap::new();
        for answer in self.scan(&Statement::parse(&schema, words.to_vec())?, &output)? {
            let Answer::Gathered(_, gathered) = answer else { unreachable!("{answer:?}") };
            gathered
                .tags
                .into_iter()
                .for_each(|(tag, count)| *counts.entry(tag).or_default() += count);
        }
        Ok(counts)
    }

    /// With a page, it is one read of a cursor.
    ///
    /// # Errors
    /// As in a reply.
    pub fn table(&self, aggregation: &Aggregation, page: Option<&Page>) -> Result<Table, Error> {
        let Aggregation { statement, hybrid, text, pipeline, .. } = aggregation;
        let mut table = TableBuilder::new(pipeline, page, self.bytes_max);
        if !aggregation.is_ranked() {
            let statistics =
                page.and_then(Page::statistics).map_or_else(|| self.statistics(statement), Ok)?;
            let output = |wanted| Output::Rows {
                statistics: statistics.clone(),
                pipeline: text.clone(),
                wanted,
            };
            self.scan_with(statement, output(table.wanted()), |answer| {
                let Answer::Gathered(_, gathered) = answer else { unreachable!("{answer:?}") };
                table.merge(gathered)?;
                Ok(output(table.wanted()))
            })?;
            return table.finish(Some(statistics));
        }
        let hits = self.rank(statement)?;
        let chosen = match hybrid {
            Some(hybrid) => {
                hybrid.fusion.fuse([hits, self.rank(&hybrid.by_vector)?], hybrid.metric)
            }
            None => aggregation.choose(hits),
        };
        for one in &chosen {
            for shard in self.shards.iter().filter(|shard| shard.keys.contains_key(&one.hit.key)) {
                let answer = self.run(
                    shard,
                    statement,
                    Step::Values(text.clone(), vec![one.hit.key.clone()]),
                )?;
                let Answer::Values(mut rows) = answer else { unreachable!("{answer:?}") };
                table.add(one, rows.remove(0))?;
            }
        }
        table.finish(None)
    }

    fn statistics(&self, statement: &Statement) -> Result<Statistics, Error> {
        let mut sums = Statistics::default();
        if !statement.search.needs_statistics() {
            return Ok(sums);
        }
        for answer in self.scan(statement, &Output::Statistics)? {
            let Answer::Scanned(scanned) = answer else { unreachable!("{answer:?}") };
            sums.add(&scanned.statistics);
        }
        Ok(sums)
    }

    fn rank(&self, statement: &Statement) -> Result<Vec<Hit>, Error> {
        let mut ranking = statement.search.ranking();
        for answer in self.scan(statement, &Output::Hits(self.statistics(statement)?))? {
            let Answer::Scanned(scanned) = answer else { unreachable!("{answer:?}") };
            scanned.hits.into_iter().for_each(|hit| ranking.add(hit));
        }
        Ok(ranking.into_page())
    }

    fn scan(&self, statement: &Statement, output: &Output) -> Result<Vec<Answer>, Error> {
        let mut answers = Vec::new();
        self.scan_with(statement, output.clone(), |answer| {
            answers.push(answer);
            Ok(output.clone())
        })?;
        Ok(answers)
    }

    /// `take` returns the output of the next step.
    fn scan_with(
        &self,
        statement: &Statement,
        output: Output,
        mut take: impl FnMut(Answer) -> Result<Output, Error>,
    ) -> Result<(), Error> {
        let mut scan = Scan { output, ..Scan::default() };
        for shard in self.shards {
            loop {
                let answer = self.run(shard, statement, Step::Scan(scan.clone()))?;
                let (Answer::Scanned(scanned) | Answer::Gathered(scanned, _)) = &answer else {
                    unreachable!("no key has a deadline, or pages elsewhere: {answer:?}")
                };
                scan.from = scanned.next.clone();
                scan.output = take(answer)?;
                if scan.from.is_none() {
                    break;
                }
            }
        }
        Ok(())
    }

    /// The task and its answer pass their encodings.
    fn run(&self, shard: &MemoryShard, statement: &Statement, step: Step) -> Result<Answer, Error> {
        let task = Task {
            edition: Edition::Current,
            index: IndexId::default(),
            database: Space::DEFAULT,
            definition: self.definition.to_vec(),
            search: statement.words.clone(),
            step,
            pages: BTreeMap::new(),
        };
        let answer =
            Task::decode(task.encode()).expect("it was encoded").run(shard, Changes::default());
        match Answer::decode(answer.expect("memory is readable").encode()).expect("it was encoded")
        {
            Answer::Refused(cause) => Err(Error::new(cause)),
            answer => Ok(answer),
        }
    }
}
