//! Commands that take effect at one moment: collects their facts, and tries their forms.

use super::form::{Content, EDITS_MAX, Form, Source, Work, next_form};
use super::{Queued, Values};
use crate::Session;
use crate::error::BatchError;
use flotilla_commands::{CallRequest, Parsed};
use flotilla_executor::fetch_limit;
use flotilla_types::{Check, IdMap, Key, Operation, ShardId};
use std::borrow::Cow;

/// A command, or the commands of a `MULTI`.
pub(crate) struct Part<'a> {
    pub(crate) commands: &'a [Queued],
    /// `None` unless it is certain to use exactly one.
    pub(crate) shard: Option<ShardId>,
    pub(crate) writes: bool,
    /// Whether it is a transaction by itself.
    pub(crate) is_transaction: bool,
}

pub(super) struct Batch<'a> {
    /// At least one.
    pub(super) parts: &'a [Part<'a>],
    pub(super) watches: &'a [Check],
    pub(super) session: &'a Session<'a>,
}

impl Batch<'_> {
    /// An owned `call` has the commands already. A borrowed one is empty, and gets copies of them
    /// when it is needed, because the caller may run them again.
    pub(super) async fn run(&self, work: &Work, mut call: Cow<'_, CallRequest>) -> Values {
        let mut form = next_form(work, None);
        loop {
            let result = match form {
                Form::Plain { waits_for_space: false } => self.run_plainly().await,
                Form::Plain { waits_for_space: true } => Box::pin(self.run_with_space()).await,
                Form::Transaction { is_try, value_bytes_max } => {
                    self.run_as_transaction(is_try, value_bytes_max).await
                }
                Form::FullTransaction => Box::pin(self.run_as_full_transaction()).await,
                Form::Call { has_lost, has_units } => {
                    if let Cow::Borrowed(_) = call {
                        call.to_mut().commands = self.copy_words();
                    }
                    let call = call.to_mut();
                    call.hints.has_lost = has_lost;
                    call.units = if has_units { self.units() } else { Vec::new() };
                    Box::pin(self.run_as_call(call, work.source)).await
                }
                Form::Divide => return Err(BatchError::Postponed),
                Form::Fail => unreachable!("only a failed form leads to it"),
            };
            let Err(error) = result else { return result };
            form = next_form(work, Some((form, &error)));
            if form == Form::Fail {
                return Err(error);
            }
            assert!(!error.may_have_applied(), "commands that may have written ran again");
        }
    }

    /// Those with keys.
    pub(super) fn commands(&self) -> impl Iterator<Item = &Queued> + Clone {
        self.parts.iter().flat_map(|part| part.commands).filter(|queued| queued.has_keys())
    }

    fn operations(&self) -> impl Iterator<Item = &Operation> + Clone {
        self.commands().flat_map(|queued| queued.parsed.operations())
    }

    fn keys(&self) -> impl Iterator<Item = &Key> {
        self.watches.iter().map(|check| &check.key).chain(self.operations().map(Operation::key))
    }

    pub(super) fn content(&self) -> Content {
        let mut content = Content::Plans;
        for queued in self.commands() {
            match queued.parsed {
                Parsed::NeedsExecutor => return Content::NeedsExecutor,
                Parsed::SetIfAbsent(_) => content = Content::SetIfAbsent,
                _ => {}
            }
        }
        content
    }

    pub(super) fn work(&self, source: Source, content: Content) -> Work {
        let is_joined = self.parts.len() > 1;
        let reads = self.parts.iter().filter(|part| !part.writes).count();
        let mut work = Work {
            format_level: self.session.service.node.format_level(),
            writes: reads < self.parts.len(),
            is_joined,
            has_transaction: self.has_transaction(),
            reads,
            is_one_unit: !is_joined && self.parts[0].is_one_unit(),
            ..Work::new(source, content)
        };
        if content == Content::Plans {
            self.add_facts_of_plans(&mut work);
        }
        work
    }

    fn add_facts_of_plans(&self, work: &mut Work) {
        let service = self.session.service;
        work.has_many_edits = work.is_joined && self.has_many_edits();
        work.has_gets = self.operations().any(Operation::is_get);
        if work.has_gets {
            let commands = self.commands().map(|queued| queued.command);
            let keys = self.operations().map(Operation::key);
            work.fetch_limit = fetch_limit(&*service.node, commands, keys);
        }
        let shard = self.parts[0].shard;
        let may_span = shard.is_none() || self.parts.iter().any(|part| part.shard != shard);
        // For a write, only the keys that can give it a home count.
        work.spans_shards = may_span && (!work.writes || service.spans_shards(self.keys()));
        if !work.spans_shards {
            return;
        }
        work.has_home = work.writes && service.home_of(self.keys()).is_some();
        work.operations = self.commands().map(|queued| queued.parsed.operations().len()).sum();
        if work.writes && !work.is_joined {
            work.bytes = self.operations().map(Operation::data_bytes).sum();
        }
    }

    pub(super) fn has_transaction(&self) -> bool {
        self.parts.iter().any(|part| part.is_transaction)
    }

    fn has_many_edits(&self) -> bool {
        let edits = || {
            self.operations().filter_map(Operation::mutation).filter(|one| one.as_edit().is_some())
        };
        if edits().count() <= EDITS_MAX {
            return false;
        }
        let slots = self.session.service.node.slots();
        let mut counts: IdMap<_, usize> = IdMap::new();
        for edit in edits() {
            *counts.entry(slots.shard_of(&edit.key)).or_default() += 1;
        }
        counts.values().any(|count| *count > EDITS_MAX)
    }
}
