//! Commands that take effect at one moment: collects their facts, and tries their forms.

use super::form::{Content, EDITS_MAX, Form, Source, Work, next_form};
use super::{Queued, Values};
use crate::Session;
use crate::error::BatchError;
use flotilla_commands::{CallRequest, Invocation, Parsed};
use flotilla_types::{Check, IdMap, Key, Operation, ShardId};

/// Commands that count or find bits in more bytes run in a call, which sends only their replies.
const BYTES_OF_BITS_MAX: u64 = 64 << 10;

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
    /// A call of the connection, without commands.
    pub(super) empty_call: &'a CallRequest,
    pub(super) session: &'a Session<'a>,
}

impl Batch<'_> {
    /// `taken` has the words for a call, if the caller has given them away. Otherwise a call gets
    /// copies, because the caller may run the commands again.
    pub(super) async fn run(&self, work: &Work, mut taken: Option<Vec<Invocation>>) -> Values {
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
                    let commands = taken.take().unwrap_or_else(|| self.copy_words(work.source));
                    let units = if has_units { self.units() } else { Vec::new() };
                    Box::pin(self.run_as_call(commands, units, has_lost, work.source)).await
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
        self.parts.iter().flat_map(|part| part.commands).flat_map(|one| one.parsed.operations())
    }

    fn keys(&self) -> impl Iterator<Item = &Key> {
        self.watches.iter().map(|check| &check.key).chain(self.operations().map(Operation::key))
    }

    pub(super) fn content(&self) -> Content {
        let mut content = Content::Plans;
        let mut bytes_of_bits = 0;
        for part in self.parts {
            for queued in part.commands {
                match queued.parsed {
                    Parsed::NeedsExecutor => return Content::NeedsExecutor,
                    Parsed::SetIfAbsent(_) => content = Content::SetIfAbsent,
                    // A shard counts each such edit as a copy of its value. A call makes one edit
                    // of all.
                    ref parsed if parsed.edits_bits() && self.commands().nth(1).is_some() => {
                        return Content::NeedsExecutor;
                    }
                    ref parsed => bytes_of_bits += parsed.bytes_of_bits(),
                }
            }
        }
        if bytes_of_bits > BYTES_OF_BITS_MAX { Content::NeedsExecutor } else { content }
    }

    pub(super) fn work(&self, source: Source, content: Content) -> Work {
        let is_joined = self.parts.len() > 1;
        let mut work = Work {
            writes: self.parts.iter().any(|part| part.writes),
            is_joined,
            has_transaction: self.has_transaction(),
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
        let mut edits = 0;
        for part in self.parts {
            for queued in part.commands {
                for operation in queued.parsed.operations() {
                    work.operations += 1;
                    work.has_gets |= operation.is_get();
                    edits += usize::from(is_edit(operation));
                }
            }
        }
        work.has_many_edits = work.is_joined && edits > EDITS_MAX && self.has_many_edits();
        let shard = self.parts[0].shard;
        let may_span = shard.is_none() || self.parts.iter().any(|part| part.shard != shard);
        // For a write, only the keys that can give it a home count.
        work.spans_shards = may_span && (!work.writes || service.spans_shards(self.keys()));
        if work.writes && (work.spans_shards || work.has_transaction) {
            work.has_home = service.home_of(self.keys()).is_some();
            if !work.is_joined && (work.spans_shards || work.has_home) {
                work.bytes = self.operations().map(Operation::data_bytes).sum();
            }
        }
    }

    fn has_transaction(&self) -> bool {
        self.parts.iter().any(|part| part.is_transaction)
    }

    fn has_many_edits(&self) -> bool {
        let slots = self.session.service.node.slots();
        let mut counts: IdMap<_, usize> = IdMap::new();
        for edit in self.operations().filter(|operation| is_edit(operation)) {
            *counts.entry(slots.shard_of(edit.key())).or_default() += 1;
        }
        counts.values().any(|count| *count > EDITS_MAX)
    }
}

fn is_edit(operation: &Operation) -> bool {
    operation.mutation().is_some_and(|mutation| mutation.as_edit().is_some())
}
