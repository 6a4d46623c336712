//! Runs calls on rows in memory, for tests. Commits are applied by the state machine's `evaluate`.

use crate::{
    Attempt, CallLimits, CallReply, CallRequest, Caller, Context, Delay, DetachedPages,
    Environment, FIRST_SAVED_CURSOR, Found, KeyList, KeyQuery, NoReplicas, Pass, ScanStart,
    ScanStep, Scripts, Source, Stop, SweepStep,
};
use bytes::Bytes;
use flotilla_api::redis::{Frame, Protocol, Reader, Value};
use flotilla_types::{
    Change, Edit, Key, KeyUpdate, Mutation, MutationResult, Purpose, Rng, Slot, Space, Stored,
    Timestamp, Ttl, Version, evaluate,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

const START: Timestamp = Timestamp(1_700_000_000_000);
const SCRIPT_STATE_BYTES: usize = 16 << 20;

pub struct MemoryStore {
    pub caller: Arc<Caller>,
    pub space: Space,
    pub protocol: Protocol,
    pub limits: CallLimits,
    /// Whether detached pages stay until [`MemoryStore::sweep`].
    pub delays_sweeps: bool,
    scripts: Scripts,
    rows: BTreeMap<Key, Stored>,
    lists: Vec<Arc<KeyList>>,
    clock: Timestamp,
    version: Version,
    rng: Rng,
}

impl Default for MemoryStore {
    fn default() -> MemoryStore {
        MemoryStore::new(CallLimits::default())
    }
}

impl MemoryStore {
    pub fn new(limits: CallLimits) -> MemoryStore {
        MemoryStore {
            caller: Caller::admin(),
            space: Space::DEFAULT,
            protocol: Protocol::Resp2,
            limits,
            delays_sweeps: false,
            scripts: Scripts::new(SCRIPT_STATE_BYTES),
            rows: BTreeMap::new(),
            lists: Vec::new(),
            clock: START,
            version: Version(0),
            rng: Rng::new(1),
        }
    }

    /// Splits an inline command of the Redis protocol.
    pub fn words(line: &str) -> Vec<Bytes> {
        match Reader::default().next(&mut format!("{line}\r\n").as_bytes()) {
            Some(Frame::Command(words)) => words,
            other => panic!("{line:?} is not a command: {other:?}"),
        }
    }

    pub fn run(&mut self, line: &str) -> Value {
        self.run_words(&MemoryStore::words(line))
    }

    pub fn run_words(&mut self, words: &[Bytes]) -> Value {
        match self.call(&self.request(vec![words.to_vec()])) {
            CallReply::Done(mut answer) => answer.values.remove(0),
            CallReply::WatchFailed => Value::NullArray,
            CallReply::Refused(error) => error,
            CallReply::NeedsSpace(_) => unreachable!("the call does not limit its reply"),
            CallReply::NeedsScript(_) => Value::Error("NOSCRIPT No matching script.".to_owned()),
        }
    }

    pub fn request(&self, commands: Vec<Vec<Bytes>>) -> CallRequest {
        CallRequest::from_words(self.caller.clone(), self.space, self.protocol, commands)
    }

    pub fn call(&mut self, request: &CallRequest) -> CallReply {
        self.lists.clear();
        loop {
            match self.in_pass(request, |pass, attempt| pass.run(attempt)) {
                Ok(reply) => return reply,
                Err(Delay::NeedsSpace(bytes)) => return CallReply::NeedsSpace(bytes),
                Err(Delay::NeedsScript(sha)) => return CallReply::NeedsScript(sha),
                Err(Delay::Missing(ref wanted)) if let Some(query) = &wanted.query => {
                    self.fetch(query, wanted.scan)
                }
                Err(delay) => return CallReply::Refused(Value::error(format_args!("{delay:?}"))),
            }
        }
    }

    /// Runs `body` as a call, and commits it.
    pub fn with<T>(
        &mut self,
        body: impl FnOnce(&mut Context) -> Result<T, Stop>,
    ) -> Result<T, Stop> {
        let mut stopped = None;
        let body = |cx: &mut Context| body(cx).inspect_err(|stop| stopped = Some(stop.clone()));
        match self.in_pass(&self.request(Vec::new()), |pass, attempt| pass.run_with(attempt, body))
        {
            Ok(Ok(value)) => Ok(value),
            Ok(Err(error)) => Err(stopped.unwrap_or(Stop::Error(error))),
            Err(_) => Err(stopped.unwrap_or(Stop::Busy)),
        }
    }

    /// Includes pages. Those of a removed head are swept at once.
    pub fn rows(&self) -> &BTreeMap<Key, Stored> {
        &self.rows
    }

    pub fn now(&self) -> Timestamp {
        self.clock
    }

    /// Advances the clock, and deletes the expired keys.
    pub fn advance(&mut self, time: Duration) {
        self.clock = Ttl::For(time).deadline(self.clock);
        let expired = self.rows.iter().filter(|(_, stored)| stored.head.is_expired(self.clock));
        for key in expired.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.apply([&Mutation::new(key, Change::Expire)]);
        }
    }

    pub fn apply<'a>(&mut self, mutations: impl IntoIterator<Item = &'a Mutation>) {
        let mut garbage = Vec::new();
        for mutation in mutations {
            let key = &mutation.key;
            self.version.0 += 1;
            let (result, update) = evaluate(mutation, self.rows.get(key), self.clock, self.version);
            let is_applied =
                matches!(result, MutationResult::Put { .. } | MutationResult::Deleted { .. });
            assert!(is_applied, "{mutation:?} has failed: {result:?}");
            let old = match update {
                KeyUpdate::Keep => continue,
                KeyUpdate::Set(Some(stored)) => self.rows.insert(key.clone(), stored),
                KeyUpdate::Set(None) => self.rows.remove(key),
            };
            let is_detached = mutation.as_edit() == Some(&Edit::Detach);
            let old_pages = old.as_ref().and_then(Stored::pages);
            if !is_detached && old_pages != self.rows.get(key).and_then(Stored::pages) {
                garbage.extend(old_pages);
            }
        }
        for pages in garbage {
            let keys = pages.key(0)..=pages.key(u64::MAX);
            self.rows.extract_if(keys, |_, _| true).for_each(drop);
        }
        if !self.delays_sweeps {
            self.sweep(usize::MAX);
        }
    }

    /// Deletes detached pages, like a sweeper that fails after this many steps for each marker.
    pub fn sweep(&mut self, steps_max: usize) {
        let rows = self.rows.range(Key::internal(Purpose::Detached, Slot(0), &[])..);
        let markers = rows.filter(|(key, _)| key.internal_name(Purpose::Detached).is_some());
        let sweeps: Vec<_> = markers
            .map(|(key, stored)| DetachedPages::decode(key, &stored.value).expect("a valid marker"))
            .collect();
        for mut detached in sweeps {
            for _ in 0..steps_max {
                match detached.next_step() {
                    SweepStep::Read(keys) => {
                        let pages = keys.iter().map(|key| self.rows.get(key).cloned());
                        detached.handle_read(pages.collect());
                    }
                    SweepStep::Delete(keys) => {
                        for key in keys {
                            self.rows.remove(&key);
                        }
                    }
                    SweepStep::Done => break,
                }
            }
        }
    }

    pub(crate) fn in_pass<T>(
        &mut self,
        request: &CallRequest,
        run: impl FnOnce(&mut Pass, &Attempt) -> T,
    ) -> T {
        let attempt = Attempt {
            seed: self.rng.next_u64(),
            request,
            source: self,
            now_micros: self.clock.0 * 1000,
            node_time: self.clock,
            time_max: self.limits.time_max,
            is_repeated: false,
            locks_premises: false,
        };
        let environment = Environment {
            local_store: &NoReplicas,
            scripts: &self.scripts,
            limits: &self.limits,
            format_level: u32::MAX,
        };
        let mut pass = Pass::new(environment);
        let result = run(&mut pass, &attempt);
        for commit in pass.finish().commits {
            self.apply(commit.transaction.mutations());
        }
        result
    }

    fn fetch(&mut self, query: &KeyQuery, scan: Option<ScanStart>) {
        let rows = self.rows.iter().filter(|(key, _)| query.matches(key));
        let keys = rows.map(|(key, stored)| (key.clone(), stored.head.tag.value_type)).collect();
        let list = match scan {
            // It has saved no cursor, so the scan starts again.
            Some(ScanStart { cursor: cursor @ FIRST_SAVED_CURSOR.., .. }) => KeyList::of_steps(
                query.clone(),
                [(cursor, ScanStep { keys, ..ScanStep::default() })].into(),
            ),
            _ => KeyList::whole(query.clone(), keys),
        };
        self.lists.push(Arc::new(list));
    }
}

impl Source for MemoryStore {
    fn row(&self, key: &Key) -> Found {
        self.rows.get(key).filter(|stored| !stored.head.is_expired(self.clock)).cloned().into()
    }

    fn page(&self, key: &Key, is_valid: &dyn Fn(&[u8]) -> bool) -> Option<Bytes> {
        self.rows.get(key).map(|stored| stored.value.clone()).filter(|page| is_valid(page))
    }

    fn lists(&self) -> &[Arc<KeyList>] {
        &self.lists
    }
}
