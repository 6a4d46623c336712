//! Counts the memory that a connection holds while it waits for its client: the incomplete
//! command, queued commands and watched keys. They count as one request.

use crate::Service;
use crate::requests::MEMORY_WAIT_MAX;
use flotilla_gateway::RequestPermit;
use flotilla_protocol::request::{Failure, LARGE_REQUEST_BYTES};
use flotilla_types::{Permit, PoolId, SMALL_BYTES_MAX};

#[derive(Default)]
pub(crate) struct HeldMemory {
    permit: Option<RequestPermit>,
    /// Set while it counts as a small request.
    small: Option<Permit>,
}

pub(crate) struct Held {
    pub(crate) command_bytes: usize,
    pub(crate) transaction_bytes: usize,
    /// Its client decides when the memory is freed.
    pub(crate) is_long_lived: bool,
    /// Further commands have arrived, so the client sends without waiting for replies.
    pub(crate) has_input: bool,
}

impl HeldMemory {
    pub(crate) fn bytes(&self) -> usize {
        self.permit.as_ref().map_or(0, RequestPermit::bytes)
    }

    /// Unlike [`HeldMemory::resize`], it keeps an overdraft.
    pub(crate) fn shrink_to(&mut self, bytes: usize) {
        if let Some(permit) = &mut self.permit {
            permit.shrink_to(bytes);
        }
    }

    /// A short transaction does not wait for memory between its commands, because the client
    /// expects its replies. After an error, nothing is counted.
    pub(crate) async fn resize(&mut self, held: Held, service: &Service) -> Result<(), Failure> {
        let bytes = held.command_bytes + held.transaction_bytes;
        self.small = None;
        let mut permit = match self.permit.take() {
            Some(permit) if permit.bytes() <= bytes => permit,
            // A command has ended, so the connection goes to the end of the queue.
            _ => service.settings().admission.admit()?,
        };
        let is_small = bytes <= LARGE_REQUEST_BYTES;
        let small = if is_small {
            service.settings().pools[PoolId::SmallHeld].reserve(bytes)
        } else {
            None
        };
        if small.is_none() {
            permit.set_large();
        }
        if held.is_long_lived {
            permit.set_long_lived();
        }
        let added = bytes - permit.bytes();
        if !is_small || held.has_input || held.command_bytes > SMALL_BYTES_MAX {
            permit.grow_within(added, MEMORY_WAIT_MAX, |time| service.node.sleep(time)).await?;
        } else {
            permit.grow(added)?;
        }
        self.permit = Some(permit);
        self.small = small;
        Ok(())
    }
}
