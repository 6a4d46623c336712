//! The requests of a search to the leader of one shard (decision 112).
//!
//! Tasks and answers are those of `flotilla-search`. Only the threads that read rows decode them.

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_types::index::IndexId;
use flotilla_types::{Key, Slots, Space};

/// The leader chooses it. So a request that arrives twice cannot replace a view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct ViewId(pub u64);

/// Random for each try of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub struct HoldId(pub u64);

/// The keys that a search reads in one shard.
#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Scope {
    pub slots: Slots,
    pub database: Space,
    /// In order. None begins with another one.
    pub prefixes: Vec<Bytes>,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum SearchRead {
    /// The first round: takes a linearizable view. With a hold, writes in the scope wait from now
    /// until the second round.
    Open {
        index: IndexId,
        scope: Scope,
        hold: Option<HoldId>,
        lifetime_ms: u32,
    },
    /// The second round, also linearizable: runs the task with the changes since the view.
    Check {
        scope: Scope,
        hold: Option<HoldId>,
        view: ViewId,
        task: Bytes,
    },
    /// Runs the task on the view, without a leadership check.
    Evaluate {
        view: ViewId,
        task: Bytes,
    },
    Close {
        hold: Option<HoldId>,
        view: Option<ViewId>,
    },
    /// An index was created or dropped, so the leader should read the definitions.
    Review,
}

#[derive(Clone, Debug, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum SearchReply {
    Opened(ViewId),
    /// The leader allows the next hold after this time.
    HoldLater {
        ms: u32,
    },
    Answer(Bytes),
    /// The leader lacks the view, or cannot list all changes since then.
    InDoubt,
    Closed,
}

impl Scope {
    pub fn has_key(&self, key: &Key) -> bool {
        self.has_name(key.space(), key.as_bytes())
    }

    pub fn has_name(&self, space: Space, name: &[u8]) -> bool {
        space == self.database && self.prefixes.iter().any(|prefix| name.starts_with(prefix))
    }
}

impl SearchRead {
    /// Only the two rounds have one.
    pub fn scope(&self) -> Option<&Scope> {
        match self {
            SearchRead::Open { scope, .. } | SearchRead::Check { scope, .. } => Some(scope),
            SearchRead::Evaluate { .. } | SearchRead::Close { .. } | SearchRead::Review => None,
        }
    }

    /// The memory of its prefixes and its task.
    pub fn bytes(&self) -> usize {
        let prefixes = self.scope().into_iter().flat_map(|scope| &scope.prefixes);
        let task_bytes = match self {
            SearchRead::Check { task, .. } | SearchRead::Evaluate { task, .. } => task.len(),
            SearchRead::Open { .. } | SearchRead::Close { .. } | SearchRead::Review => 0,
        };
        task_bytes + prefixes.map(Bytes::len).sum::<usize>()
    }
}
