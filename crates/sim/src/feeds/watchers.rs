//! Clients that watch a key, a prefix or all keys. They disconnect anywhere, and resume on any
//! node, sometimes with an earlier id.

use super::Port;
use super::truth::{Keys, Truth, apply, compare};
use crate::clients::bank;
use crate::clients::history::KeyNumber;
use crate::clients::workload::Workload;
use flotilla_feed::{FeedError, ShardCursor, Watch, WatchEvent};
use flotilla_protocol::watch::{Filter, KeyChange, Listed};
use flotilla_types::Space;
use std::rc::Rc;
use std::time::Duration;

/// What a client knows after an event.
#[derive(Clone, Default)]
struct Client {
    filter: Filter,
    has_list: bool,
    id: Option<Vec<u8>>,
    places: Vec<ShardCursor>,
    keys: Keys,
}

fn new_client(port: &Port) -> Client {
    let filter = match port.below(3) {
        0 => Filter {
            spaces: Space::DEFAULT.into(),
            prefix: Workload::key(KeyNumber(0)).to_bytes(),
            is_exact: true,
            keys_only: false,
        },
        1 => Filter { prefix: bank::PREFIX.into(), ..Filter::default() },
        _ => Filter::default(),
    };
    Client { filter, has_list: port.below(2) == 0, ..Client::default() }
}

pub(super) async fn watch(port: Rc<Port>) -> Result<(), String> {
    let (mut client, mut earlier) = (new_client(&port), new_client(&port));
    while !(port.is_ending.get() && client.is_current(&port.truth.borrow())) {
        match port.below(5) {
            _ if port.is_ending.get() => {}
            0 | 1 => client = new_client(&port),
            2 => client = earlier.clone(),
            _ => earlier = client.clone(),
        }
        port.reconnect().await;
        port.interrupt(50 << port.below(9), client.follow(&port)).await.transpose()?;
        client.check_keys(&port.truth.borrow())?;
    }
    Ok(())
}

impl Client {
    async fn follow(&mut self, port: &Rc<Port>) -> Result<(), String> {
        let (is_new, began) = (self.id.is_none(), port.moment());
        let opened = match self.has_list {
            true => Ok(Watch::with_list(port.clone(), self.filter.clone(), self.id.as_deref())),
            false => {
                Watch::of_changes(
                    port.clone(),
                    self.filter.clone(),
                    self.id.as_deref(),
                    Duration::from_secs(2),
                )
                .await
            }
        };
        let Ok(mut watch) =
            opened.inspect_err(|error| _ = self.id.take_if(|_| *error == FeedError::Expired))
        else {
            return Ok(());
        };
        while let Ok(event) = watch.next().await {
            if let Some(place) = watch.cursors().iter().find(|place| {
                place.listed != Listed::None
                    && is_new
                    && port
                        .truth
                        .borrow()
                        .after(place.slots, place.position)
                        .next()
                        .is_some_and(|(.., applied)| applied < began)
            }) {
                return Err(format!(
                    "a watch starts at {place:?}, before changes that were applied earlier"
                ));
            }
            self.handle(&event, &watch, &port.truth.borrow())?;
            match port.below(200) {
                0 => break,
                1 => port.sleep(500).await,
                _ => {}
            }
        }
        Ok(())
    }

    /// Its ids must move past no change but that of the event.
    fn handle(&mut self, event: &WatchEvent, watch: &Watch, truth: &Truth) -> Result<(), String> {
        let before = std::mem::replace(&mut self.places, watch.cursors().to_vec());
        if self.id.replace(watch.id()).is_none() || *event == WatchEvent::Reset {
            self.keys = if self.has_list { Keys::new() } else { self.expected_keys(truth) };
            return Ok(());
        }
        let pairs = || {
            before.iter().flat_map(|old| {
                self.places
                    .iter()
                    .filter(|new| new.slots.intersection(old.slots).is_some())
                    .map(move |new| (old, new))
            })
        };
        let passed: Vec<&KeyChange> =
            pairs().flat_map(|(old, new)| self.changes(old, new, truth)).collect();
        let has_listed = pairs().any(|(old, new)| old.listed != new.listed);
        match event {
            WatchEvent::Change(change) if passed == [change] => apply(&mut self.keys, change),
            // A key of the list, or one after its end. `check_keys` finds a wrong one.
            WatchEvent::Change(change) if has_listed && passed.is_empty() => {
                apply(&mut self.keys, change)
            }
            WatchEvent::Synced | WatchEvent::Progress { .. } if passed.is_empty() => {
                self.check_keys(truth)
            }
            _ => Err(format!(
                "{event:?} instead of {passed:?}, from {before:?} to {:?}",
                self.places
            )),
        }
    }

    fn changes<'a>(
        &self,
        from: &ShardCursor,
        to: &ShardCursor,
        truth: &'a Truth,
    ) -> impl Iterator<Item = &'a KeyChange> {
        let changes = truth
            .between(
                from.slots.intersection(to.slots).unwrap_or_default(),
                from.position,
                to.position,
            )
            .take_while(|_| from.listed != Listed::None);
        changes.map(|(_, change, _)| change).filter(|change| {
            self.filter.matches(change.key.space(), change.key.as_bytes())
                && from.listed.contains(&change.key)
        })
    }

    fn expected_keys(&self, truth: &Truth) -> Keys {
        let listed = self.places.iter().flat_map(|place| {
            truth.keys_at(place.slots, place.position).filter(|(key, _)| place.listed.contains(key))
        });
        listed.filter(|(key, _)| self.filter.matches(key.space(), key.as_bytes())).collect()
    }

    fn check_keys(&self, truth: &Truth) -> Result<(), String> {
        compare(&self.keys, &self.expected_keys(truth))
    }

    fn is_current(&self, truth: &Truth) -> bool {
        self.id.is_some()
            && self.places.iter().all(|place| {
                place.listed == Listed::All
                    && truth.after(place.slots, place.position).next().is_none()
            })
    }
}
