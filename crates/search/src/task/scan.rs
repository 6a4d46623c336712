//! The step that finds matches. It passes the stored segments, and then the keys that they cannot
//! answer for. From those it builds one more segment, in memory.

use super::collector::{Collector, Goal, Resume};
use super::opened::{Opened, StoredIndex};
use super::run::Run;
use super::{Answer, Cursor, Output, Rejection, Scan, Scanned};
use crate::aggregate::Gatherer;
use crate::entry::{Batch, Entry, Shape, TERM_RULES};
use crate::fields::Fields;
use crate::index::IndexRows;
use crate::stop::{Stop, Valid};
use crate::{Content, Edition, Listing, Statistics};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::{Key, Stored};
use std::collections::BTreeMap;
use std::ops::Bound;

const DUE_KEYS_MAX: usize = 128;
/// One listing of the prefixes passes this much.
const LISTED_BYTES_MAX: usize = 256 << 10;
/// The only step of a shard returns the content of so many hits, up to these bytes.
const EARLY_HITS_MAX: usize = 128;
const EARLY_CONTENT_BYTES_MAX: usize = 64 << 10;

/// The content of a [`Cursor`].
#[derive(BorshSerialize, BorshDeserialize)]
struct Position {
    /// Only for a shard that uses its own statistics.
    own_pass: Option<OwnPass>,
    /// Whether an earlier step has visited the keys outside of the stored segments.
    has_only_segments: bool,
    stretch: Stretch,
}

#[derive(BorshSerialize, BorshDeserialize)]
enum OwnPass {
    /// With the sums so far.
    Counting(Statistics),
    Ranking(Statistics),
}

/// What a pass does next. It has these in their order.
#[derive(Clone, BorshSerialize, BorshDeserialize)]
enum Stretch {
    Entries {
        segment: u32,
        from: Resume,
    },
    /// The keys of its untrusted entries.
    Untrusted {
        segment: u32,
        from: u32,
    },
    /// From this marked key on.
    Marks(Bytes),
    /// After this key under the prefixes.
    Keys(Option<Key>),
}

struct Walker<'r, 'a> {
    run: &'r Run<'a>,
    scan: &'r Scan,
    collector: Collector<'r, 'a>,
    index: Option<StoredIndex<'a>>,
    stored_shape: &'a Shape<'a>,
    /// By their positions. A second pass in this step needs them again.
    opened: BTreeMap<u32, Opened<'a>>,
    has_only_segments: bool,
    /// Of the keys that it has read.
    batch: Batch<'a>,
    due: Vec<Key>,
}

pub(super) fn run(run: &Run, scan: &Scan) -> Result<Answer, Stop> {
    let indexes = run.rows.indexes();
    let found = indexes.find(run.task.index).filter(|(_, own)| own.scope.term_rules == TERM_RULES);
    let index = found.map(|(number, index)| IndexRows { rows: run.rows, number, index });
    let mut answer = run_on(run, scan, index);
    if let (Err(Stop::InvalidIndex), Some((number, _))) = (&answer, found) {
        run.rows.note_invalid_index(number);
    }
    if let (Ok(Answer::Scanned(scanned)), None) = (&mut answer, &scan.from) {
        scanned.indexed = found.map_or(0, |(_, index)| index.state.progress.counts.entries());
        scanned.is_backfilling =
            found.map_or(indexes.has_room(), |(_, index)| !index.is_complete());
    }
    answer
}

fn run_on(run: &Run, scan: &Scan, index: Option<IndexRows>) -> Result<Answer, Stop> {
    let Position { own_pass, has_only_segments, stretch } = match &scan.from {
        None => Position::first(run, scan),
        Some(Cursor::Own(bytes)) => borsh::from_slice(bytes).map_err(|_| Stop::Conflict)?,
        Some(_) => return Err(Stop::Conflict),
    };
    let stored_shape = Shape::whole(run.search.schema);
    let mut walker = Walker {
        run,
        scan,
        collector: Collector::new(run, scan, goal_of(run, scan, own_pass.as_ref())),
        index: index.map(StoredIndex::open).transpose()?.flatten(),
        stored_shape: &stored_shape,
        opened: BTreeMap::new(),
        has_only_segments,
        batch: run.batch(),
        due: Vec::new(),
    };
    let mut next = walker.walk(stretch)?;
    if !walker.due.is_empty() {
        return Ok(Answer::Due(walker.due));
    }
    let in_memory = walker.visit_batch()?;
    let own_pass = match own_pass {
        Some(OwnPass::Counting(mut sums)) => {
            sums.add(&std::mem::take(&mut walker.collector.scanned.statistics));
            if next.is_some() {
                Some(OwnPass::Counting(sums))
            } else {
                next = walker.begin_ranking(sums.clone(), in_memory)?;
                Some(OwnPass::Ranking(sums))
            }
        }
        other => other,
    };
    let has_only_segments = walker.has_only_segments;
    let cursor = next.map(|stretch| {
        let position = borsh::to_vec(&Position { own_pass, has_only_segments, stretch });
        Cursor::Own(position.expect("lengths are below 4 GiB").into())
    });
    walker.finish(cursor)
}

fn goal_of(run: &Run, scan: &Scan, own_pass: Option<&OwnPass>) -> Goal {
    match (own_pass, &scan.output) {
        (Some(OwnPass::Counting(_)), _) => Goal::Statistics,
        (Some(OwnPass::Ranking(sums)), _) | (None, Output::Hits(sums)) => Goal::Hits(sums.clone()),
        (None, Output::Ranked { statistics, .. }) => {
            Goal::Hits(statistics.clone().unwrap_or_default())
        }
        (None, Output::Statistics) if run.search.edition == Edition::Level6 => {
            Goal::StatisticsOfMatches
        }
        (None, Output::Statistics) => Goal::Statistics,
        (None, Output::Counts) => Goal::Counts,
        (None, Output::Rows { statistics, .. }) => Goal::Rows(statistics.clone()),
        (None, Output::Tags(field)) => Goal::Tags((*field).into()),
    }
}

impl Position {
    fn first(run: &Run, scan: &Scan) -> Position {
        let must_count = scan.output.is_of_only_shard() && run.search.needs_statistics();
        let own_pass = must_count.then(|| OwnPass::Counting(Statistics::default()));
        Position { own_pass, has_only_segments: false, stretch: Stretch::FIRST }
    }
}

impl Stretch {
    const FIRST: Stretch = Stretch::Entries { segment: 0, from: Resume::Start };
}

impl<'a> Walker<'_, 'a> {
    /// Returns the stretch with which the next step begins.
    fn walk(&mut self, mut stretch: Stretch) -> Result<Option<Stretch>, Stop> {
        loop {
            let next = match stretch {
                Stretch::Entries { segment, from } => self.visit_entries(segment, from)?,
                Stretch::Untrusted { segment, from } => self.read_untrusted(segment, from)?,
                Stretch::Marks(from) => self.read_marked(from)?,
                Stretch::Keys(after) => self.read_listed(after)?,
            };
            match next {
                Some(next) if !self.run.meter.is_spent() && self.due.is_empty() => stretch = next,
                next => return Ok(next),
            }
        }
    }

    /// Returns the segment of the keys that it has read.
    fn visit_batch(&mut self) -> Result<Option<Opened<'a>>, Stop> {
        if self.batch.is_empty() {
            return Ok(None);
        }
        let segment =
            self.run.open_in_memory(std::mem::replace(&mut self.batch, self.run.batch()))?;
        self.collector.visit_whole(&segment)?;
        Ok(Some(segment))
    }

    /// If this step has counted all keys, it continues with the segments that it has opened.
    fn begin_ranking(
        &mut self,
        statistics: Statistics,
        in_memory: Option<Opened<'a>>,
    ) -> Result<Option<Stretch>, Stop> {
        if self.scan.from.is_some() {
            return Ok(Some(Stretch::FIRST));
        }
        self.collector.goal = Goal::Hits(statistics);
        self.has_only_segments = true;
        if let Some(segment) = in_memory {
            self.collector.visit_whole(&segment)?;
        }
        self.run.meter.extend(self.run.meter.spent());
        self.walk(Stretch::FIRST)
    }

    fn open(&mut self, segment: u32) -> Result<Opened<'a>, Stop> {
        if let Some(opened) = self.opened.remove(&segment) {
            return Ok(opened);
        }
        let Run { plan, meter, .. } = *self.run;
        let index = self.index.as_mut().ok_or(Stop::Conflict)?;
        index.open_segment(segment as usize, plan, self.stored_shape, meter, self.scan.requested_at)
    }

    fn visit_entries(&mut self, segment: u32, from: Resume) -> Result<Option<Stretch>, Stop> {
        if self.index.as_ref().is_none_or(|index| segment as usize >= index.segments()) {
            return Ok((!self.has_only_segments).then(|| Stretch::Marks(Bytes::new())));
        }
        let opened = self.open(segment)?;
        let next = match self.collector.visit(&opened, from)? {
            Some(from) => Stretch::Entries { segment, from },
            None if self.has_only_segments || opened.untrusted.is_empty() => {
                Stretch::Entries { segment: segment + 1, from: Resume::Start }
            }
            None => Stretch::Untrusted { segment, from: 0 },
        };
        if self.collector.is_ending {
            self.run.meter.exhaust();
        }
        self.opened.insert(segment, opened);
        Ok(Some(next))
    }

    fn read_untrusted(&mut self, segment: u32, from: u32) -> Result<Option<Stretch>, Stop> {
        let opened = self.open(segment)?;
        for id in opened.untrusted.ids().skip_while(|id| *id < from as usize) {
            let key = self.run.key(&opened.matcher.reader.key(id)?)?;
            if !self.read(&key, &self.run.find(&key)?.valid()?)? {
                return Ok(Some(Stretch::Untrusted { segment, from: id as u32 }));
            }
        }
        self.opened.insert(segment, opened);
        Ok(Some(Stretch::Entries { segment: segment + 1, from: Resume::Start }))
    }

    fn read_marked(&mut self, from: Bytes) -> Result<Option<Stretch>, Stop> {
        let Some(index) = &self.index else { return Ok(Some(Stretch::Keys(None))) };
        let last_key = index.last_key;
        let names =
            Vec::from_iter(index.marked.range((Bound::Included(from), Bound::Unbounded)).cloned());
        for (position, name) in names.into_iter().enumerate() {
            let key = self.run.key(&name)?;
            let is_late = position > 0 && self.run.meter.is_spent();
            if is_late
                || self.run.find(&key)?.map(|one| self.read(&key, &one)).transpose()? == Some(false)
            {
                return Ok(Some(Stretch::Marks(name)));
            }
        }
        Ok(last_key.map(|last| Stretch::Keys(Some(last.clone()))))
    }

    fn read_listed(&mut self, mut after: Option<Key>) -> Result<Option<Stretch>, Stop> {
        let Run { task, search, rows, meter, .. } = *self.run;
        let ranges = search.schema.ranges_after(task.database, after.as_ref());
        let bytes_max = rows.scale().of(LISTED_BYTES_MAX);
        let Listing { rows, stopped_at } =
            rows.list(&ranges, search.schema.value_type, bytes_max)?;
        for (key, stored) in rows {
            if !self.read(&key, &stored)? {
                return Ok(Some(Stretch::Keys(after)));
            }
            after = Some(key);
        }
        let Some(last) = stopped_at else { return Ok(None) };
        meter.spend(bytes_max / 2);
        Ok(Some(Stretch::Keys(Some(last))))
    }

    /// Adds a key to the batch. Returns false if the step should end before it.
    fn read(&mut self, key: &Key, stored: &Stored) -> Result<bool, Stop> {
        if self.batch.is_full() {
            self.run.meter.exhaust();
            return Ok(false);
        }
        let Some(mut document) = self.run.read_next(key, stored)? else { return Ok(false) };
        if let Some(purged) = document.without_fields_due_at(self.scan.requested_at) {
            let mut probe = self.run.probe();
            probe.add(&document)?;
            probe.add(&purged)?;
            if probe.has_match()? && self.due.len() < DUE_KEYS_MAX {
                self.due.push(key.clone());
            }
            document = purged;
        }
        let fields = Fields::new(self.run.search.schema, &document);
        let entry = Entry { deadline: stored.head.end(), fields: Some(&fields) };
        if let Some(cause) = self.run.add_to(&mut self.batch, key, entry)?
            && self.collector.goal == Goal::Counts
        {
            self.collector.scanned.rejection = Some(Rejection { key: key.clone(), cause });
        }
        Ok(true)
    }

    fn finish(self, next: Option<Cursor>) -> Result<Answer, Stop> {
        let Walker { run, scan, collector, .. } = self;
        let Collector { scanned, ranking, gatherer, tags, .. } = collector;
        let mut scanned = Scanned { hits: ranking.into_candidates(), next, ..scanned };
        if let Output::Rows { .. } | Output::Tags(_) = scan.output {
            let mut gathered = gatherer.map(Gatherer::into_gathered).unwrap_or_default();
            gathered.tags = tags;
            return Ok(Answer::Gathered(Box::new(scanned), gathered));
        }
        if scan.output.has_versions() {
            for hit in &mut scanned.hits {
                hit.version = run.rows.version(&hit.key)?.valid()?;
            }
        }
        let is_only_step = scan.from.is_none() && scanned.next.is_none();
        // Of several shards with many matches, most hits are not on the page.
        let are_likely =
            scan.output.is_of_only_shard() || scanned.matches == scanned.hits.len() as u64;
        if is_only_step
            && are_likely
            && scanned.hits.len() <= EARLY_HITS_MAX
            && run.search.has_content()
        {
            scanned.contents = early_contents(run, &scanned)?;
        }
        Ok(Answer::Scanned(Box::new(scanned)))
    }
}

fn early_contents(run: &Run, scanned: &Scanned) -> Result<Vec<Content>, Stop> {
    let keys = Vec::from_iter(scanned.hits.iter().map(|hit| hit.key.clone()));
    run.meter.extend(run.meter.spent());
    match run.load(&keys, EARLY_CONTENT_BYTES_MAX) {
        Err(Stop::Unreadable) => Err(Stop::Unreadable),
        // An error concerns the search only if that key is on the page.
        contents => {
            let bytes_of = |all: &Vec<Content>| all.iter().map(Content::bytes).sum::<usize>();
            let is_small = |all: &Vec<Content>| bytes_of(all) <= 2 * EARLY_CONTENT_BYTES_MAX;
            Ok(contents.ok().filter(is_small).unwrap_or_default())
        }
    }
}
