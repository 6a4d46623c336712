//! One try of a search: a view of each shard, and the two rounds that give them a common moment.
//!
//! The first round takes the views. The second begins when all have answered, and asks whether a
//! write has affected the result since. If none has, all views were true between the rounds.

use crate::{Error, Index, Searcher};
use bytes::Bytes;
use flotilla_api::http::TIMEOUT_DEFAULT;
use flotilla_gateway::{
    Admission, Gateway, PendingResult, QueuePermit, TypedRequest, on_behalf_of, requests,
    timeout_at,
};
use flotilla_protocol::recipient::Recipient;
use flotilla_protocol::request::{Failure, FailureReason};
use flotilla_protocol::search::{HoldId, Scope, SearchRead, SearchReply, ViewId};
use flotilla_search::limits::{FETCHED_HASH_COPIES, HASH_BYTES_MAX};
use flotilla_search::{Answer, LackingHash, Statement, Step, Task, WantedPage};
use flotilla_types::{Instant, Key, Outcome, ShardId, Timestamp, planted_bug};
use futures_util::future::try_join_all;
use futures_util::lock::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// After a failure, or a conflict in spite of a hold.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// The pages that are fetched at once.
const PAGES_MAX: usize = 64;
const MANY_FETCHES: &str = "too many searches read hashes that were renamed from another shard: \
                            try again, or write those hashes under their own names";

/// Why a try has ended without a result.
pub(crate) enum Setback {
    /// A write may have affected the result.
    Conflict,
    /// A leader lacks the view, or some of the writes since.
    InDoubt,
    HoldLater(Duration),
    /// These matches have expired fields.
    Due(Vec<Key>),
    Failed(Failure),
    Final(Error),
}

impl From<Failure> for Setback {
    fn from(failure: Failure) -> Setback {
        Setback::Failed(failure)
    }
}

impl From<Error> for Setback {
    fn from(error: Error) -> Setback {
        Setback::Final(error)
    }
}

/// What the steps of a search carry.
#[derive(Clone, Copy)]
pub(crate) struct Request<'a> {
    pub(crate) index: &'a Index,
    /// At least one. The second round checks each.
    pub(crate) statements: &'a [&'a Statement<'a>],
    /// `None` if the work must continue without it.
    pub(crate) client: Option<&'a Recipient>,
}

/// Dropping it closes the views, and ends the hold.
pub(crate) struct Views<'a> {
    node: &'a dyn Gateway,
    admission: &'a Arc<Admission>,
    request: Request<'a>,
    deadline: Instant,
    hold: Option<HoldId>,
    shards: Vec<View>,
    /// The steps use it in turns. It lasts for the whole try, so that a search queues only once.
    page_space: Mutex<Option<PageSpace<'a>>>,
}

/// The memory for the pages of one hash from another shard.
struct PageSpace<'a> {
    hash_bytes: usize,
    _permit: QueuePermit<'a>,
}

pub(crate) struct View {
    shard: ShardId,
    scope: Scope,
    id: Option<ViewId>,
    /// The shard's clock in the second round.
    pub(crate) checked_until: Timestamp,
}

impl Request<'_> {
    fn check_client(&self, now: Instant) -> Result<(), Failure> {
        let has_left = self.client.is_some_and(|client| client.has_left(now));
        if has_left { Err(Failure::client_left()) } else { Ok(()) }
    }
}

impl View {
    pub(crate) fn has_key(&self, key: &Key) -> bool {
        self.scope.slots.has_key(key)
    }

    fn id(&self) -> ViewId {
        self.id.expect("the first round has succeeded")
    }
}

impl<'a> Views<'a> {
    /// The first round. One shard needs no second one, and so no hold.
    pub(crate) async fn open(
        searcher: &'a Searcher<'a>,
        request: Request<'a>,
        deadline: Instant,
        hold: Option<HoldId>,
    ) -> Result<Views<'a>, Setback> {
        let (node, admission, index) = (&*searcher.node, searcher.admission, request.index);
        request.check_client(node.now())?;
        let prefixes = index.schema.distinct_prefixes();
        let view_of = |(shard, slots)| {
            let scope = Scope { slots, database: index.database, prefixes: prefixes.clone() };
            View { shard, scope, id: None, checked_until: Timestamp(0) }
        };
        let shards: Vec<View> = node.slots().iter().map(view_of).collect();
        let hold = hold.filter(|_| shards.len() > 1);
        let page_space = Mutex::new(None);
        let mut views = Views { node, admission, request, deadline, hold, shards, page_space };
        let lifetime_ms = deadline.saturating_since(node.now()).as_millis() as u32;
        let open = |view: &View| {
            let scope = view.scope.clone();
            let read = SearchRead::Open { index: index.id, scope, hold, lifetime_ms };
            // Only the reply names the view, so it must arrive even if the client has left.
            on_behalf_of(node, None, || views.send(requests::search(view.shard, read)))
        };
        let replies: Vec<_> = views.shards.iter().map(open).collect();
        // All replies are awaited, so that each view is closed again.
        let mut setback = None;
        let mut wait_ms = 0;
        for (view, reply) in views.shards.iter_mut().zip(replies) {
            match reply.await {
                Ok(SearchReply::Opened(id)) => view.id = Some(id),
                Ok(SearchReply::HoldLater { ms }) => {
                    wait_ms = wait_ms.max(ms);
                    setback = Some(Setback::HoldLater(Duration::from_millis(wait_ms.into())));
                }
                Ok(_) => setback = Some(Setback::InDoubt),
                Err(failure) => setback = Some(Setback::Failed(failure)),
            }
        }
        setback.map_or(Ok(views), Err)
    }

    /// The second round. It also checks that the name still stands for the index, because a flush,
    /// `FT.DROPINDEX DD` or the client that has moved an alias deletes documents one by one.
    pub(crate) async fn check(&mut self) -> Result<(), Setback> {
        let definition = self.send(requests::get(self.request.index.key()));
        let mut needs_round = self.shards.len() > 1;
        planted_bug!(self.node, SearchInOneRound, needs_round = false);
        if needs_round {
            let statements = self.request.statements.iter();
            let tasks = Vec::from_iter(statements.map(|one| self.task(one, Step::Check).encode()));
            let check = async |view: &View, task: &Bytes| {
                let read = SearchRead::Check {
                    scope: view.scope.clone(),
                    hold: self.hold,
                    view: view.id(),
                    task: task.clone(),
                };
                match answer_of(self.ask(view, read).await?)? {
                    Answer::Unchanged(clock) => Ok(clock),
                    _ => Err(wrong_answer()),
                }
            };
            let check_all = |view| try_join_all(tasks.iter().map(move |task| check(view, task)));
            let clocks = try_join_all(self.shards.iter().map(check_all)).await?;
            for (view, clocks) in self.shards.iter_mut().zip(clocks) {
                view.checked_until = clocks.into_iter().max().expect("it has a statement");
            }
        }
        self.request.index.check_row(definition.await?.row).map_err(Setback::Final)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &View> {
        self.shards.iter()
    }

    /// Runs a step, with the pages that it needs from other shards.
    pub(crate) async fn run(
        &self,
        view: &View,
        statement: &Statement<'_>,
        step: Step,
    ) -> Result<Answer, Setback> {
        let mut page_space = None;
        let mut task = self.task(statement, step);
        loop {
            self.request.check_client(self.node.now())?;
            let read = SearchRead::Evaluate { view: view.id(), task: task.encode() };
            let reply = match self.ask(view, read).await {
                // To start again would only add to the load.
                Err(Failure { reason: FailureReason::Overloaded, .. }) if !self.is_late() => {
                    self.node.sleep(RETRY_PAUSE).await;
                    continue;
                }
                reply => reply?,
            };
            let (wanted, bytes, hash) = match answer_of(reply)? {
                Answer::NeedsPages(pages) => (pages, HASH_BYTES_MAX, None),
                Answer::NeedsHash(LackingHash { key, version, bytes, pages }) => {
                    (pages, bytes as usize, Some((key, version)))
                }
                answer => return Ok(answer),
            };
            // A step lacks the pages of at most one hash.
            if page_space.is_none() {
                page_space = Some(self.reserve_pages(bytes).await?);
            }
            if self.fetch(&wanted, &mut task.pages).await? {
                continue;
            }
            // Each write of a page changes the version of its hash.
            let (key, version) = hash.ok_or(Setback::Conflict)?;
            let row = self.send(requests::get(key.clone())).await?.row;
            if row.is_none_or(|row| row.version != version) {
                return Err(Setback::Conflict);
            }
            task.pages.insert(key, Bytes::new());
        }
    }

    /// It has no memory while it waits, so no two searches wait for each other. It gives up while
    /// time is left, or a long queue would admit only searches that are about to time out.
    async fn reserve_pages(
        &self,
        hash_bytes: usize,
    ) -> Result<MutexGuard<'_, Option<PageSpace<'a>>>, Setback> {
        let mut space = self.page_space.lock().await;
        space.take_if(|own| own.hash_bytes < hash_bytes);
        if space.is_none() {
            let now = self.node.now();
            let until = now + self.deadline.saturating_since(now) / 2;
            let reserve = self.admission.fetched_hashes.reserve(FETCHED_HASH_COPIES * hash_bytes);
            let Some(permit) = timeout_at(self.node, until, reserve).await else {
                let failure = Failure::not_applied(FailureReason::Overloaded, MANY_FETCHES);
                return Err(Setback::Final(failure.into()));
            };
            *space = Some(PageSpace { hash_bytes, _permit: permit });
        }
        Ok(space)
    }

    /// Returns false if a page is not the wanted one.
    async fn fetch(
        &self,
        wanted: &[WantedPage],
        pages: &mut BTreeMap<Key, Bytes>,
    ) -> Result<bool, Setback> {
        for wanted in wanted.chunks(PAGES_MAX) {
            let gets = wanted.iter().map(|page| self.send(requests::get(page.key.clone())));
            for (page, found) in wanted.iter().zip(try_join_all(gets).await?) {
                let Some(row) = found.row.filter(|row| page.accepts(&row.value)) else {
                    return Ok(false);
                };
                pages.insert(page.key.clone(), row.value);
            }
        }
        Ok(true)
    }

    fn task(&self, Statement { words, search }: &Statement, step: Step) -> Task {
        let index = self.request.index;
        Task {
            edition: search.edition,
            index: index.id,
            database: index.database,
            definition: index.words.clone(),
            search: words.clone(),
            step,
            pages: BTreeMap::new(),
        }
    }

    /// A thread cannot interrupt its step, so the wait for it ends here.
    async fn ask(&self, view: &View, read: SearchRead) -> Result<SearchReply, Failure> {
        let reply = self.send(requests::search(view.shard, read));
        let late = || Err(Failure::not_applied(FailureReason::Timeout, "a step took too long"));
        timeout_at(self.node, self.deadline, reply).await.unwrap_or_else(late)
    }

    fn send<T>(&self, request: TypedRequest<T>) -> PendingResult<T> {
        let time_left = self.deadline.saturating_since(self.node.now());
        request.send(self.node, time_left.min(TIMEOUT_DEFAULT))
    }

    pub(crate) fn is_late(&self) -> bool {
        self.node.now() >= self.deadline
    }
}

impl Drop for Views<'_> {
    fn drop(&mut self) {
        for view in self.shards.iter().filter(|view| view.id.is_some() || self.hold.is_some()) {
            let close = SearchRead::Close { hold: self.hold, view: view.id };
            // The client may have left. If the request is lost, both end with their time.
            let send = || requests::search(view.shard, close).send(self.node, TIMEOUT_DEFAULT);
            drop(on_behalf_of(self.node, None, send));
        }
    }
}

fn answer_of(reply: SearchReply) -> Result<Answer, Setback> {
    let SearchReply::Answer(bytes) = reply else { return Err(Setback::InDoubt) };
    match Answer::decode(bytes).map_err(|_| wrong_answer())? {
        Answer::Conflict => Err(Setback::Conflict),
        Answer::Due(keys) => Err(Setback::Due(keys)),
        Answer::Refused(message) => Err(Setback::Final(Error::Refused(message))),
        answer => Ok(answer),
    }
}

pub(crate) fn wrong_answer() -> Setback {
    Setback::Failed(Failure::wrong_reply(Outcome::NotApplied))
}
