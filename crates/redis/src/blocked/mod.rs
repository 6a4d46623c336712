//! The blocked clients of a node (docs/decisions/0050-connections-and-blocking.md).
//!
//! A client waits on its own node, and takes nothing while it waits. It joins the queues of its
//! keys, and tries its command. If that finds nothing, the node watches the keys, and the client
//! tries again when it is its turn, with all keys that can affect its reply.

mod queues;
mod waiter;

use waiter::Waiter;

use flotilla_api::redis::Value;
use flotilla_commands::{Blocking, CallRequest};
use flotilla_feed::{Watch, WatchEvent};
use flotilla_gateway::Gateway;
use flotilla_protocol::watch::Filter;
use flotilla_types::planted_bug;
use futures_util::StreamExt;
use futures_util::future::{Either, select};
use futures_util::stream::FuturesUnordered;
use queues::{Interest, Queues};
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::Duration;

/// A worker soon blocks again, so a watch continues for at least this long after a client began to
/// wait.
const LINGER_TIME: Duration = Duration::from_secs(1);

/// Clones share the clients, also between threads.
#[derive(Clone, Default)]
pub struct Blocked(Arc<Mutex<Queues>>);

/// The end of a wait without a result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Interruption {
    Timeout,
    Error,
}

impl Interruption {
    pub fn reply(self) -> Value {
        match self {
            Interruption::Timeout => Value::NullArray,
            Interruption::Error => {
                Value::Error("UNBLOCKED client unblocked via CLIENT UNBLOCK".to_owned())
            }
        }
    }
}

impl Blocked {
    /// `request` has only the blocking command.
    pub(crate) fn join<'a>(
        &'a self,
        node: &'a dyn Gateway,
        command: Blocking,
        request: CallRequest,
    ) -> Waiter<'a> {
        Waiter::new(self, node, command, request)
    }

    /// Ends the wait of the client with this id, after a try in flight. Returns whether it waits.
    pub fn interrupt(&self, client: u64, interruption: Interruption) -> bool {
        self.lock().interrupt(client, interruption)
    }

    /// Watches the keys of the waiting clients, and never returns. At least one thread must run it.
    pub async fn watch_keys(self, node: Rc<dyn Gateway>) {
        let mut watches = FuturesUnordered::new();
        poll_fn(|cx| {
            let unwatched = self.lock().take_unwatched(cx.waker());
            watches.extend(unwatched.into_iter().map(|interest| self.watch(interest, &node)));
            while let Poll::Ready(Some(())) = watches.poll_next_unpin(cx) {}
            Poll::Pending
        })
        .await
    }

    /// The watch begins with the present key, which covers a push since the client's first try.
    async fn watch(&self, interest: Interest, node: &Rc<dyn Gateway>) {
        let mut watch = Watch::with_list(Rc::clone(node), Filter::of_key(&interest.key), None);
        planted_bug!(node, WatchWithoutList, while watch.next().await != Ok(WatchEvent::Synced) {});
        while self.lock().keep_watch(&interest) {
            let mut timer = node.sleep_until(node.now() + LINGER_TIME);
            while let Either::Right((event, _)) = select(&mut timer, pin!(watch.next())).await {
                let value_type = match event.expect("a watch with a list starts again") {
                    WatchEvent::Change(change) if !change.kind.removes() => {
                        Some(change.tag.value_type)
                    }
                    // The list lacks a key that was removed before it.
                    WatchEvent::Synced | WatchEvent::Change(_) => None,
                    WatchEvent::Reset | WatchEvent::Progress { .. } => continue,
                };
                self.lock().note_change(&interest, value_type);
            }
        }
    }

    fn lock(&self) -> MutexGuard<'_, Queues> {
        self.0.lock().expect("no thread panics with this lock")
    }
}
