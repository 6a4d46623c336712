//! Sends a batch to an executor, as one call.

use super::batch::{Batch, Part};
use super::form::Source;
use super::{Queued, Values};
use crate::calls;
use flotilla_commands::{CallRequest, ConnectionCommand, Invocation, Parsed};
use flotilla_types::{Check, Expected, planted_bug};

impl Queued {
    /// `SELECT` and `HELLO` affect the later commands. They also run on the connection.
    fn is_in_call(&self) -> bool {
        use ConnectionCommand::{Hello, Select};
        self.has_keys() || matches!(self.parsed, Parsed::Connection(Select(_) | Hello { .. }))
    }
}

impl Part<'_> {
    /// A transaction shows each write to watches. So a `MULTI` that could be one has a unit for
    /// each command.
    pub(super) fn is_one_unit(&self) -> bool {
        self.commands.iter().any(|queued| queued.has_keys() && queued.command.needs_executor())
    }
}

impl Batch<'_> {
    pub(super) async fn run_as_call(
        &self,
        commands: Vec<Invocation>,
        units: Vec<u32>,
        has_lost: bool,
        source: Source,
    ) -> Values {
        let call = &mut CallRequest { commands, units, ..self.empty_call.clone() };
        call.hints.has_lost = has_lost;
        self.add_watches(call);
        let space = if let Source::Lane { space } = source { Some(space as usize) } else { None };
        let mut values = calls::run(call, space, self.session).await?;
        // Only this source has commands of the connection, which answers them itself.
        if source == Source::LoneMulti {
            let mut sent = self.commands_in_call();
            values.retain(|_| sent.next().is_some_and(Queued::has_keys));
        }
        Ok(values)
    }

    fn commands_in_call(&self) -> impl Iterator<Item = &Queued> {
        self.parts.iter().flat_map(|part| part.commands).filter(|queued| queued.is_in_call())
    }

    pub(super) fn copy_words(&self, source: Source) -> Vec<Invocation> {
        assert!(source != Source::LoneMulti, "its words are taken, so it has only one call");
        let copy =
            |queued: &Queued| Invocation { command: queued.command, words: queued.words.clone() };
        self.commands().map(copy).collect()
    }

    fn add_watches(&self, call: &mut CallRequest) {
        for Check { key, expected } in self.watches {
            let version = if let Expected::Version(at) = expected { Some(*at) } else { None };
            if let Expected::AbsentSince(version) = expected {
                call.absent_since.push((key.clone(), *version));
            }
            call.watched.push((key.clone(), version));
        }
        planted_bug!(self.session.service.node, WatchedKeysNotSent, call.watched.clear());
    }

    /// See [`CallRequest::units`].
    pub(super) fn units(&self) -> Vec<u32> {
        let mut units = Vec::new();
        for part in self.parts {
            let is_one_unit = part.is_one_unit();
            let first = units.len() as u32;
            let count = part.commands.iter().filter(|queued| queued.is_in_call()).count();
            units.extend((first..).take(count).map(|own| if is_one_unit { first } else { own }));
        }
        units
    }
}

/// Takes the words that a call needs. A transaction needs only the parsed commands.
pub(super) fn take_words(commands: &mut [Queued]) -> Vec<Invocation> {
    let take = |queued: &mut Queued| {
        let mut words = std::mem::take(&mut queued.words);
        if matches!(queued.parsed, Parsed::Connection(ConnectionCommand::Hello { .. })) {
            // The executor needs no credentials.
            words.truncate(2);
        }
        Invocation { command: queued.command, words }
    };
    commands.iter_mut().filter(|queued| queued.is_in_call()).map(take).collect()
}
