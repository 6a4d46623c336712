//! Runs a search on all shards, step by step, and starts again until its result is exact.

use super::definitions::{Index, delete_if};
use super::views::{RETRY_PAUSE, Setback, View, Views, wrong_answer};
use crate::Service;
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_executor::purge;
use flotilla_gateway::{RequestPermit, requests, timeout_at};
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::search::HoldId;
use flotilla_protocol::terms::Relief;
use flotilla_search::{
    Answer, Content, Hit, Output, Rejection, Scan, Scanned, Search, Statistics, Step,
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
const TOO_MANY_KEYS: &str = "the shards did not read the keys of the index in that time";

/// The search for [`Evaluation::count`].
pub(super) const COUNT_ALL: [&str; 6] = ["*", "LIMIT", "0", "0", "TIMEOUT", "0"];
/// The search for [`Evaluation::delete_matches`]. Its limit is more than one step can find.
pub(super) const FIND_ALL: [&str; 6] = ["*", "LIMIT", "0", "1000000", "TIMEOUT", "0"];

pub(super) struct Evaluation<'a> {
    service: &'a Service,
    index: &'a Index,
    words: &'a [Bytes],
    search: &'a Search<'a>,
    deadline: Cell<Instant>,
}

pub(super) struct Results {
    /// Over all pages.
    pub(super) total: u64,
    pub(super) hits: Vec<Hit>,
    /// Empty if the search asks for none.
    pub(super) contents: BTreeMap<Key, Content>,
}

#[derive(Default)]
pub(super) struct Counts {
    pub(super) matches: u64,
    pub(super) rejected: u64,
    pub(super) rejection: Option<Rejection>,
}

/// The results that a try has collected.
struct Memory {
    permit: RequestPermit,
    bytes_max: usize,
}

impl<'a> Evaluation<'a> {
    pub(super) fn new(
        service: &'a Service,
        index: &'a Index,
        words: &'a [Bytes],
        search: &'a Search<'a>,
    ) -> Evaluation<'a> {
        let deadline = Cell::new(service.node.now() + search.timeout);
        Evaluation { service, index, words, search, deadline }
    }

    /// The documents that matched at one moment during this call.
    pub(super) async fn search(&self) -> Result<Results, Value> {
        let requested_at = self.service.node.agreed_time();
        self.repeat(async |needs_hold| {
            let hold = needs_hold.then(|| HoldId(self.service.random_id() as u64));
            let mut views = self.open(hold).await?;
            views.check().await?;
            self.collect(&views, requested_at).await
        })
        .await
    }

    /// Sees each shard at its own moment, so it holds no writer.
    pub(super) async fn count(&self) -> Result<Counts, Value> {
        let scan = Scan::default();
        self.repeat(async |_| {
            let counts = RefCell::new(Counts::default());
            let add = async |scanned: Scanned| {
                let mut counts = counts.borrow_mut();
                counts.matches += scanned.matches;
                counts.rejected += scanned.rejected;
                counts.rejection = scanned.rejection.or(counts.rejection.take());
                Ok(())
            };
            scan_all(&self.open(None).await?, &scan, add).await?;
            Ok(counts.take())
        })
        .await
    }

    /// It is not atomic, and continues for as long as it makes progress.
    pub(super) async fn delete_matches(&self, relief: Relief) -> Result<(), Value> {
        let scan = Scan { output: Output::Hits(Statistics::default()), ..Scan::default() };
        let delete = async |scanned: Scanned| {
            for hits in scanned.hits.chunks(KEYS_MAX) {
                let delete = |hit: &Hit| Operation::Write(delete_if(hit.key.clone(), hit.version));
                let deletes = requests::run(hits.iter().map(delete).collect());
                self.service.submit(deletes.with_relief(relief))?.await?;
                self.deadline.set(self.service.node.now() + self.search.timeout);
            }
            Ok(())
        };
        self.repeat(async |_| scan_all(&self.open(None).await?, &scan, &delete).await).await
    }

    async fn open(&self, hold: Option<HoldId>) -> Result<Views<'a>, Setback> {
        Views::open(&*self.service.node, self.index, self.words, self.deadline.get(), hold).await
    }

    /// `attempt` learns whether it should hold back the writers.
    async fn repeat<T>(
        &self,
        attempt: impl AsyncFn(bool) -> Result<T, Setback>,
    ) -> Result<T, Value> {
        let node = &*self.service.node;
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
            let pause = match setback {
                Setback::Final(reply) => return Err(reply),
                Setback::Failed(failure) if !is_temporary(&failure) => {
                    return Err(self.service.failure_reply(failure));
                }
                // The deadline has ended this try. The cause is the one that has taken more time.
                Setback::Failed(Failure { reason: FailureReason::Timeout, .. })
                    if node.now() >= deadline =>
                {
                    if deadline.saturating_since(began) > self.search.timeout / 2 {
                        cause = TOO_MANY_KEYS.to_owned();
                    }
                    Duration::ZERO
                }
                Setback::Failed(failure) => {
                    cause = failure.detail;
                    RETRY_PAUSE
                }
                Setback::Conflict => {
                    conflicts += 1;
                    cause = "its matches kept changing".to_owned();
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
                let ms = self.search.timeout.as_millis();
                let detail = format!("the search has reached its TIMEOUT of {ms} ms: {cause}");
                let failure = Failure::not_applied(FailureReason::Timeout, detail);
                return Err(self.service.failure_reply(failure));
            }
            if !pause.is_zero() {
                node.sleep(pause).await;
            }
        }
    }

    async fn collect(&self, views: &Views<'_>, time: Timestamp) -> Result<Results, Setback> {
        let mut scan = Scan { requested_at: time, ..Scan::default() };
        let statistics = RefCell::new(Statistics::default());
        if self.search.needs_statistics() {
            let add = async |scanned: Scanned| {
                statistics.borrow_mut().add(&scanned.statistics);
                Ok(())
            };
            scan_all(views, &scan, add).await?;
        }
        scan.output = Output::Hits(statistics.into_inner());

        let bytes_max = self.service.settings().call_limits.reply_bytes_max;
        let memory = RefCell::new(Memory { permit: self.service.admit(0)?, bytes_max });
        let ranking = RefCell::new(self.search.ranking());
        let matches = Cell::new(0);
        let add = async |scanned: Scanned| {
            matches.update(|matches| matches + scanned.matches);
            let mut ranking = ranking.borrow_mut();
            for hit in scanned.hits {
                ranking.add(hit);
            }
            memory.borrow_mut().raise_to(ranking.bytes())
        };
        scan_all(views, &scan, add).await?;
        let total = ranking.borrow().total(matches.get());
        let hits = ranking.into_inner().into_page();

        let contents = RefCell::default();
        if self.search.has_content() {
            for_each_view(views, async |view| load(views, view, &hits, &contents, &memory).await)
                .await?;
        }
        Ok(Results { total, hits, contents: contents.into_inner() })
    }
}

async fn for_each_view<'v>(
    views: &'v Views<'_>,
    work: impl AsyncFn(&'v View) -> Result<(), Setback>,
) -> Result<(), Setback> {
    stream::iter(views.iter()).map(Ok).try_for_each_concurrent(STEPS_MAX, |view| work(view)).await
}

/// Passes the result of each step to `add`.
async fn scan_all(
    views: &Views<'_>,
    scan: &Scan,
    add: impl AsyncFn(Scanned) -> Result<(), Setback>,
) -> Result<(), Setback> {
    let scan_shard = async |view: &View| {
        let mut scan = Scan { checked_until: view.checked_until, ..scan.clone() };
        while !views.is_late() {
            let Answer::Scanned(mut scanned) = views.run(view, Step::Scan(scan.clone())).await?
            else {
                return Err(wrong_answer());
            };
            scan.after = scanned.stopped_at.take();
            add(scanned).await?;
            if scan.after.is_none() {
                return Ok(());
            }
        }
        Err(Failure::not_applied(FailureReason::Timeout, TOO_MANY_KEYS).into())
    };
    for_each_view(views, scan_shard).await
}

/// Adds the contents of the hits in one shard.
async fn load(
    views: &Views<'_>,
    view: &View,
    hits: &[Hit],
    contents: &RefCell<BTreeMap<Key, Content>>,
    memory: &RefCell<Memory>,
) -> Result<(), Setback> {
    let keys: Vec<Key> =
        hits.iter().map(|hit| &hit.key).filter(|key| view.has_key(key)).cloned().collect();
    let mut rest = &keys[..];
    while !rest.is_empty() {
        let asked = &rest[..rest.len().min(KEYS_MAX)];
        let loaded = match views.run(view, Step::Load(asked.to_vec())).await? {
            Answer::Loaded(loaded) if (1..=asked.len()).contains(&loaded.len()) => loaded,
            _ => return Err(wrong_answer()),
        };
        memory.borrow_mut().add(loaded.iter().map(Content::bytes).sum())?;
        rest = &rest[loaded.len()..];
        contents.borrow_mut().extend(asked.iter().cloned().zip(loaded));
    }
    Ok(())
}

impl Memory {
    fn raise_to(&mut self, bytes: usize) -> Result<(), Setback> {
        self.add(bytes.saturating_sub(self.permit.bytes()))
    }

    fn add(&mut self, bytes: usize) -> Result<(), Setback> {
        if self.permit.bytes() + bytes > self.bytes_max {
            return Err(Setback::Final(Value::error(format_args!(
                "the results exceed the limit of {} bytes: lower LIMIT, use RETURN, or raise \
                 --memory-bytes",
                self.bytes_max
            ))));
        }
        Ok(self.permit.grow(bytes)?)
    }
}

fn is_temporary(failure: &Failure) -> bool {
    use FailureReason::{Locked, Moved, NoQuorum, NotLeader, Overloaded, Timeout};
    matches!(failure.reason, Locked | Moved(_) | NoQuorum | NotLeader | Overloaded | Timeout)
}
