//! Tells the anonymous connections that were rightly let in from those of an outdated node. Only
//! the first kind outlasts the first password of the user `default`.

use flotilla_redis::DEFAULT_USER;
use flotilla_runtime::handle::NodeHandle;
use std::cell::Cell;

/// Counts how often a confirmed list of users had no user `default`.
#[derive(Default)]
pub(super) struct OpenPort(Cell<u64>);

/// A moment, by that count.
#[derive(Clone, Copy)]
pub(super) struct Opening(u64);

impl OpenPort {
    pub(super) fn begin(&self, node: &NodeHandle) -> Opening {
        let before = Opening(self.0.get());
        self.observe(node);
        before
    }

    /// Call this regularly, for the connections that came before the list was confirmed.
    pub(super) fn observe(&self, node: &NodeHandle) {
        // The first look only spares the node's lock. The list may be confirmed after it.
        if lacks_default_user(node) && !node.may_lack_users() && lacks_default_user(node) {
            self.0.update(|count| count + 1);
        }
    }

    pub(super) fn was_open_since(&self, Opening(before): Opening) -> bool {
        self.0.get() > before
    }
}

/// A stored user `default` always needs credentials. Otherwise a client could avoid its rules.
pub(super) fn lacks_default_user(node: &NodeHandle) -> bool {
    !node.users().contains_key(DEFAULT_USER)
}
