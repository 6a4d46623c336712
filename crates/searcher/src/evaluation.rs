//! Runs a search on all shards, step by step, and starts again until its result is exact.

use crate::definitions::delete_if;
use crate::views::{RETRY_PAUSE, Request, Setback, View, Views, wrong_answer};
use crate::{Error, Index, Searcher};
use bytes::Bytes;
use flotilla_executor::{purge, write_timeout};
use flotilla_gateway::{RequestPermit, requests, timeout_at};
use flotilla_protocol::recipient::Recipient;
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::search::HoldId;
use flotilla_protocol::terms::Relief;
use flotilla_search::aggregate::Gathered;
use flotilla_search::{
    Answer, Content, Edition, Hit, Output, Rejection, Scan, Scanned, Statement, Statistics, Step,
};
use flotilla_types::{Instant, Key, Operation, Timestamp};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

/// After so many conflicts, a search holds back the writers.
const CONFLICTS_BEFORE_HOLD: u32 = 2;
/// The steps of one search in flight. Each can return a megabyte.
const STEPS_MAX: usize = 8;
/// The keys that one request loads or deletes.
const KEYS_MAX: usize = 1_000;
/// Of the contents that arrive with their hits. Many of them are not on the page.
const EARLY_CONTENT_BYTES_MAX: usize = 256 << 10;
const TOO_MANY_KEYS: &str = "the shards did not read the keys of the index in that time";
const IN_DOUBT: &str = "the shards kept losing its views, because of many writes or new leaders";

const COUNT_ALL: [&str; 6] = ["*", "LIMIT", "0", "0", "TIMEOUT", "0"];
/// Its limit is more than one step can find.
const FIND_ALL: [&str; 6] = ["*", "LIMIT", "0", "1000000", "TIMEOUT", "0"];

pub(crate) struct Evaluation<'a> {
    searcher: &'a Searcher<'a>,
    index: &'a Index,
    /// Their results belong to one moment.
    statements: Vec<&'a Statement<'a>>,
    timeout: Duration,
    deadline: Cell<Instant>,
    client: Option<Recipient>,
}

/// Whether the hits have the versions of their keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Versions {
    Needed,
    Needless,
}

#[derive(Default)]
pub struct Results {
    /// Over all pages.
    pub total: u64,
    /// The keys of the index that do not fit its schema, whatever the query.
    pub rejected: u64,
    pub hits: Vec<Hit>,
    /// Empty if the search asks for none.
    pub contents: BTreeMap<Key, Content>,
}

#[derive(Default)]
pub struct Counts {
    pub matches: u64,
    pub rejected: u64,
    pub rejection: Option<Rejection>,
    /// Whether a shard still builds the index, or has yet to begin.
    pub is_backfilling: bool,
    /// The keys that have entries.
    indexed: u64,
}

/// The results that a try has collected.
pub(crate) struct Memory {
    permit: RequestPermit,
    bytes_max: usize,
}

impl Counts {
    pub fn backfill_percent(&self) -> u8 {
        let percent = 100 * self.indexed / (self.matches + self.rejected).max(1);
        if self.is_backfilling { percent.min(99) as u8 } else { 100 }
    }

    fn add(&mut self, scanned: Scanned) {
        self.matches += scanned.matches;
        self.rejected += scanned.rejected;
        self.rejection = scanned.rejection.or(self.rejection.take());
        self.is_backfilling |= scanned.is_backfilling;
        self.indexed += scanned.indexed;
    }
}

impl Searcher<'_> {
    /// The documents that matched at one moment during this call.
    pub async fn search(
        &self,
        index: &Index,
        statement: &Statement<'_>,
        versions: Versions,
    ) -> Result<Results, Error> {
        let evaluation = Evaluation::new(self, index, vec![statement]);
        let collect = async |views: &Views<'_>, time| {
            evaluation.collect(views, statement, time, versions).await
        };
        evaluation.at_one_moment(collect).await
    }

    /// Sees each shard at its own moment, so it holds no writer.
    pub async fn count(&self, index: &Index) -> Result<Counts, Error> {
        let statement = self.parse(index, COUNT_ALL.map(Bytes::from).into())?;
        let evaluation = Evaluation::new(self, index, vec![&statement]);
        let scan = || Scan { output: Output::Counts, ..Scan::default() };
        let attempt = async |_| {
            let counts = RefCell::new(Counts::default());
            let add = async |scanned, _| {
                counts.borrow_mut().add(scanned);
                Ok(())
            };
            scan_all(&evaluation.open(None).await?, &statement, scan, add).await?;
            Ok(counts.take())
        };
        evaluation.repeat(attempt).await
    }

    /// It is not atomic, and continues for as long as it makes progress.
    pub async fn delete_documents(&self, index: &Index, relief: Relief) -> Result<(), Error> {
        let statement = self.parse(index, FIND_ALL.map(Bytes::from).into())?;
        let evaluation =
            Evaluation { client: None, ..Evaluation::new(self, index, vec![&statement]) };
        let scan = || Scan { output: Output::Hits(Statistics::default()), ..Scan::default() };
        let delete = async |scanned: Scanned, _| {
            for hits in scanned.hits.chunks(KEYS_MAX) {
                let delete = |hit: &Hit| Operation::Write(delete_if(hit.key.clone(), hit.version));
                let deletes = requests::run(hits.iter().map(delete).collect());
                let timeout = write_timeout(&*self.node, hits.iter().map(|hit| &hit.key));
                self.submit(deletes.with_relief(relief), timeout)?.await?;
                evaluation.deadline.set(self.node.now() + evaluation.timeout);
            }
            Ok(())
        };
        let attempt =
            async |_| scan_all(&evaluation.open(None).await?, &statement, scan, &delete).await;
        evaluation.repeat(attempt).await
    }

    pub(crate) fn memory(&self) -> Result<Memory, Failure> {
        Ok(Memory { permit: self.admission.admit_bytes(0)?, bytes_max: self.result_bytes_max })
    }
}

impl<'a> Evaluation<'a> {
    /// The first statement has the time limit.
    pub(crate) fn new(
        searcher: &'a Searcher<'a>,
        index: &'a Index,
        statements: Vec<&'a Statement<'a>>,
    ) -> Evaluation<'a> {
        let timeout = statements[0].search.timeout;
        let deadline = Cell::new(searcher.node.now() + timeout);
        let client = searcher.node.replace_recipient(None);
        searcher.node.replace_recipient(client.clone());
        Evaluation { searcher, index, statements, timeout, deadline, client }
    }

    /// `work` gets views that were all true at one moment, and the time of the request. It may
    /// have to begin again.
    pub(crate) async fn at_one_moment<T>(
        &self,
        work: impl AsyncFn(&Views<'_>, Timestamp) -> Result<T, Setback>,
    ) -> Result<T, Error> {
        let requested_at = self.searcher.node.agreed_time();
        let attempt = async |needs_hold: bool| {
            let hold = needs_hold.then(|| HoldId(self.searcher.random_number()));
            let mut views = self.open(hold).await?;
            views.check().await?;
            work(&views, requested_at).await
        };
        self.repeat(attempt).await
    }

    async fn open(&self, hold: Option<HoldId>) -> Result<Views<'_>, Setback> {
        let Evaluation { index, statements, client, .. } = self;
        let request = Request { index, statements, client: client.as_ref() };
        Views::open(self.searcher, request, self.deadline.get(), hold).await
    }

    /// `attempt` learns whether it should hold back the writers.
    async fn repeat<T>(
        &self,
        attempt: impl AsyncFn(bool) -> Result<T, Setback>,
    ) -> Result<T, Error> {
        let node = &*self.searcher.node;
        let mut conflicts = 0;
        let mut cause = TOO_MANY_KEYS.to_owned();
        loop {
            let began = node.now();
            let needs_hold = conflicts >= CONFLICTS_BEFORE_HOLD;
            let setback = match attempt(needs_hold).await {
                Ok(result) => return Ok(result),
                Err(setback) => setback,
            };
            let deadline = self.deadline.get();
            // The last moments of a search prove nothing, because its views and requests expire.
            let is_brief_end = node.now() + RETRY_PAUSE >= deadline
                && deadline.saturating_since(began) <= self.timeout / 2;
            let pause = match setback {
                Setback::Final(reply) => return Err(reply),
                Setback::Failed(failure) if !is_temporary(&failure) => {
                    return Err(Error::Failed(failure));
                }
                Setback::Failed(_) | Setback::InDoubt if is_brief_end => RETRY_PAUSE,
                Setback::Failed(Failure { reason: FailureReason::Timeout, .. })
                | Setback::InDoubt
                    if node.now() + RETRY_PAUSE >= deadline =>
                {
                    cause = TOO_MANY_KEYS.to_owned();
                    RETRY_PAUSE
                }
                Setback::Failed(failure) => {
                    cause = failure.detail;
                    RETRY_PAUSE
                }
                Setback::Conflict | Setback::InDoubt => {
                    conflicts += 1;
                    let is_certain = matches!(setback, Setback::Conflict);
                    cause = if is_certain { "its matches kept changing" } else { IN_DOUBT }.into();
                    if needs_hold { RETRY_PAUSE } else { Duration::ZERO }
                }
                Setback::HoldLater(time) => time,
                Setback::Due(keys) => {
                    cause = "fields of its matches kept expiring".to_owned();
                    let purges = join_all(keys.into_iter().map(|key| purge(node, key)));
                    timeout_at(node, deadline, purges).await;
                    Duration::from_millis(1)
                }
            };
            if node.now() + pause >= deadline {
                let ms = self.timeout.as_millis();
                let detail = format!("the search has reached its TIMEOUT of {ms} ms: {cause}");
                let failure = Failure::not_applied(FailureReason::Timeout, detail);
                return Err(Error::Failed(failure));
            }
            if !pause.is_zero() {
                node.sleep(pause).await;
            }
        }
    }

    /// Those of all shards, if the scores need them.
    pub(crate) async fn statistics(
        &self,
        views: &Views<'_>,
        statement: &Statement<'_>,
        time: Timestamp,
    ) -> Result<Statistics, Setback> {
        let statistics = RefCell::new(Statistics::default());
        let add = async |scanned: Scanned, _| {
            statistics.borrow_mut().add(&scanned.statistics);
            Ok(())
        };
        if statement.search.needs_statistics() {
            scan_all(views, statement, || Scan { requested_at: time, ..Scan::default() }, add)
                .await?;
        }
        Ok(statistics.take())
    }

    pub(crate) async fn collect(
        &self,
        views: &Views<'_>,
        statement: &Statement<'_>,
        time: Timestamp,
        versions: Versions,
    ) -> Result<Results, Setback> {
        let is_current = statement.search.edition == Edition::Current;
        // The only shard counts and ranks in the same steps.
        let is_alone = is_current && views.iter().count() == 1;
        let statistics =
            if is_alone { None } else { Some(self.statistics(views, statement, time).await?) };

        let memory = RefCell::new(self.searcher.memory()?);
        let ranking = RefCell::new(statement.search.ranking());
        let contents = RefCell::new(BTreeMap::new());
        let content_bytes = Cell::new(0);
        let matches = Cell::new(0);
        let rejected = Cell::new(0);
        let output = if is_current {
            Output::Ranked { statistics, has_versions: versions == Versions::Needed }
        } else {
            Output::Hits(statistics.unwrap_or_default())
        };
        let find_hits = || Scan {
            output: output.clone(),
            horizon: ranking.borrow_mut().horizon(),
            requested_at: time,
            ..Scan::default()
        };
        let add = async |scanned: Scanned, _| {
            matches.update(|matches| matches + scanned.matches);
            rejected.update(|rejected| rejected + scanned.rejected);
            for (hit, content) in scanned.hits.iter().zip(scanned.contents) {
                if content_bytes.get() < EARLY_CONTENT_BYTES_MAX {
                    content_bytes.update(|bytes| bytes + content.bytes());
                    contents.borrow_mut().insert(hit.key.clone(), content);
                }
            }
            let mut ranking = ranking.borrow_mut();
            for hit in scanned.hits {
                ranking.add(hit);
            }
            memory.borrow_mut().raise_to(ranking.bytes() + content_bytes.get())
        };
        scan_all(views, statement, find_hits, add).await?;
        let total = ranking.borrow().total(matches.get());
        let hits = ranking.into_inner().into_page();

        load_contents(views, statement, &hits, &contents, &memory).await?;
        Ok(Results { total, rejected: rejected.get(), hits, contents: contents.into_inner() })
    }
}

pub(crate) async fn for_each_view<'v>(
    views: &'v Views<'_>,
    work: impl AsyncFn(&'v View) -> Result<(), Setback>,
) -> Result<(), Setback> {
    stream::iter(views.iter()).map(Ok).try_for_each_concurrent(STEPS_MAX, |view| work(view)).await
}

/// Gets each step from `next`, and passes its result to `add`.
pub(crate) async fn scan_all(
    views: &Views<'_>,
    statement: &Statement<'_>,
    next: impl Fn() -> Scan,
    add: impl AsyncFn(Scanned, Gathered) -> Result<(), Setback>,
) -> Result<(), Setback> {
    let scan_shard = async |view: &View| {
        let mut from = None;
        while !views.is_late() {
            let scan = Scan { from: from.take(), checked_until: view.checked_until, ..next() };
            let (mut scanned, gathered) = match views.run(view, statement, Step::Scan(scan)).await?
            {
                Answer::Scanned(scanned) => (scanned, Gathered::default()),
                Answer::Gathered(scanned, gathered) => (scanned, gathered),
                _ => return Err(wrong_answer()),
            };
            from = scanned.next.take();
            add(*scanned, gathered).await?;
            if from.is_none() {
                return Ok(());
            }
        }
        Err(Failure::not_applied(FailureReason::Timeout, TOO_MANY_KEYS).into())
    };
    for_each_view(views, scan_shard).await
}

/// Adds the missing contents of the hits, if the search asks for any.
pub(crate) async fn load_contents(
    views: &Views<'_>,
    statement: &Statement<'_>,
    hits: &[Hit],
    contents: &RefCell<BTreeMap<Key, Content>>,
    memory: &RefCell<Memory>,
) -> Result<(), Setback> {
    let load_shard = async |view: &View| {
        let is_missing = |key: &&Key| view.has_key(key) && !contents.borrow().contains_key(key);
        let keys: Vec<Key> = hits.iter().map(|hit| &hit.key).filter(is_missing).cloned().collect();
        let take = |first: usize, answer| {
            let Answer::Loaded(loaded) = answer else { return Err(wrong_answer()) };
            let count = loaded.len();
            memory.borrow_mut().add(loaded.iter().map(Content::bytes).sum())?;
            contents.borrow_mut().extend(keys[first..].iter().cloned().zip(loaded));
            Ok(count)
        };
        read_keys(views, view, statement, &keys, Step::Load, take).await
    };
    if statement.search.has_content() { for_each_view(views, load_shard).await } else { Ok(()) }
}

/// Takes steps until they have answered for all keys. `take` gets the position of the first key of
/// an answer, and returns how many keys it has.
pub(crate) async fn read_keys(
    views: &Views<'_>,
    view: &View,
    statement: &Statement<'_>,
    keys: &[Key],
    step_of: impl Fn(Vec<Key>) -> Step,
    take: impl Fn(usize, Answer) -> Result<usize, Setback>,
) -> Result<(), Setback> {
    let mut first = 0;
    while first < keys.len() {
        let asked = &keys[first..keys.len().min(first + KEYS_MAX)];
        let count = take(first, views.run(view, statement, step_of(asked.to_vec())).await?)?;
        if !(1..=asked.len()).contains(&count) {
            return Err(wrong_answer());
        }
        first += count;
    }
    Ok(())
}

impl Memory {
    pub(crate) fn raise_to(&mut self, bytes: usize) -> Result<(), Setback> {
        self.add(bytes.saturating_sub(self.permit.bytes()))
    }

    pub(crate) fn add(&mut self, bytes: usize) -> Result<(), Setback> {
        if self.permit.bytes() + bytes > self.bytes_max {
            return Err(Setback::Final(Error::TooManyResults(self.bytes_max)));
        }
        Ok(self.permit.grow(bytes)?)
    }
}

fn is_temporary(failure: &Failure) -> bool {
    use FailureReason::{Locked, Moved, NoQuorum, NotLeader, Overloaded, Timeout};
    matches!(failure.reason, Locked | Moved(_) | NoQuorum | NotLeader | Overloaded | Timeout)
}
