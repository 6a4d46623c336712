//! Names the writes of a command, for keyspace events.

use super::{Context, Row, Stop};
use crate::events::{Event, EventRule};
use crate::pass::overlay::EntryId;
use flotilla_types::{Change, Edit, EventClasses, Key, Mutation};

impl Context<'_> {
    /// For the further writes of the current command.
    pub(crate) fn set_event(&mut self, rule: EventRule) {
        self.event_rule = Some(rule);
    }

    /// Adds an event of a key that the current command writes.
    pub(crate) fn notify(&mut self, key: &Key, event: Event) -> Result<(), Stop> {
        if self.overlay.recorded.intersects(event.classes) {
            let id = self.touch(key)?;
            self.overlay.add_event(id, event);
        }
        Ok(())
    }

    /// Call this before the entry gets `row`.
    #[inline]
    pub(super) fn note_write(&mut self, id: EntryId, row: Option<&Row>) {
        if self.overlay.recorded != EventClasses::NONE || self.request.is_signed {
            self.record_write(id, row);
        }
    }

    fn record_write(&mut self, id: EntryId, row: Option<&Row>) {
        let entry = self.overlay.entry(id);
        let Some(typed) = row.or(entry.row.as_ref()).filter(|_| !entry.key.space().is_internal())
        else {
            return;
        };
        let own = |name| Some(Event::of_type(typed.tag.value_type, name));
        let removal = row.is_none().then_some(Event::DEL);
        let events = match self.event_rule.unwrap_or(EventRule::Edits(self.command.name)) {
            EventRule::Edits(name) => [own(name), removal],
            EventRule::Stores(name) => [removal.or(own(name)), None],
            EventRule::Generic(name) => [Some(Event::new(EventClasses::GENERIC, name)), None],
            EventRule::Silent => [None, None],
        };
        for event in events.into_iter().flatten() {
            if self.overlay.recorded.intersects(event.classes) {
                self.overlay.add_event(id, event);
            }
        }
        if self.request.is_signed {
            self.overlay.add_event(id, Event::SIGNED);
        }
    }
}

/// The commands on strings share their events, as they share their mutations. `None` for a put.
pub(super) fn rule_of(mutation: &Mutation, is_removed: bool) -> Option<EventRule> {
    Some(match mutation.as_edit() {
        _ if is_removed => EventRule::Generic("del"),
        Some(Edit::SetDeadline { ttl: Some(_), .. }) => EventRule::Generic("expire"),
        Some(Edit::SetDeadline { ttl: None, .. }) => EventRule::Generic("persist"),
        Some(Edit::Splice { offset: None, .. }) => EventRule::Edits("append"),
        Some(Edit::Splice { .. }) => EventRule::Edits("setrange"),
        Some(Edit::Bits { .. }) => EventRule::Edits("setbit"),
        Some(Edit::AddFloat(_)) => EventRule::Edits("incrbyfloat"),
        _ if matches!(mutation.change, Change::Increment { .. }) => EventRule::Edits("incrby"),
        _ => return None,
    })
}
