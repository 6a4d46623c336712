//! The part of one shard, which the coordinator shares with its request to that shard. A copy would
//! cost about 300 bytes for each key.

use flotilla_protocol::transaction::{Part, Prepare, ShardWrite};
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// Invariant: the step is a run or a prepare.
#[derive(Debug)]
pub(super) struct SharedPart(Arc<ShardWrite>);

impl SharedPart {
    pub(super) fn new(part: Part) -> SharedPart {
        SharedPart(Arc::new(ShardWrite::Run(part)))
    }

    /// Copies the part only if an earlier request still has it.
    pub(super) fn share(&mut self, step: impl FnOnce(Part) -> ShardWrite) -> Arc<ShardWrite> {
        let part = std::mem::take(&mut **self);
        *Arc::make_mut(&mut self.0) = step(part);
        Arc::clone(&self.0)
    }
}

impl Deref for SharedPart {
    type Target = Part;

    fn deref(&self) -> &Part {
        match &*self.0 {
            ShardWrite::Run(part) | ShardWrite::Prepare(Prepare { part, .. }) => part,
            _ => unreachable!("the step has a part"),
        }
    }
}

impl DerefMut for SharedPart {
    fn deref_mut(&mut self) -> &mut Part {
        match Arc::make_mut(&mut self.0) {
            ShardWrite::Run(part) | ShardWrite::Prepare(Prepare { part, .. }) => part,
            _ => unreachable!("the step has a part"),
        }
    }
}
