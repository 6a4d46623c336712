//! How the load generator talks to a server.

use crate::LoadPlan;
use crate::request::{Protocol, Requests};
use flotilla_client::{Authorities, Connection, Stream};
use std::io;
use std::net::SocketAddr;

/// The requests of one client to one server. The harness implements it for other stores.
#[allow(async_fn_in_trait, reason = "all clients run on one thread")]
pub trait Transport: 'static {
    type Connection;

    fn new(plan: &LoadPlan, target: SocketAddr) -> Self;

    async fn connect(&self) -> io::Result<Self::Connection>;

    /// Encodes a request for the next exchange. Calls `choose` for the number of each key.
    fn queue(&mut self, is_put: bool, choose: impl FnMut() -> u64);

    /// Sends the queued requests. Passes on each result as an HTTP status and a body.
    /// Returns whether the connection stays open. The queue is empty afterwards, also on errors.
    async fn exchange(
        &mut self,
        connection: &mut Self::Connection,
        take: impl FnMut(u16, &[u8]),
    ) -> io::Result<bool>;
}

/// Speaks the [`Protocol`] of the plan.
pub(super) struct Native {
    target: SocketAddr,
    authorities: Option<Authorities>,
    protocol: Protocol,
    requests: Requests,
    buffer: Vec<u8>,
    queued: usize,
}

impl Transport for Native {
    type Connection = Connection<Box<dyn Stream>>;

    fn new(plan: &LoadPlan, target: SocketAddr) -> Native {
        Native {
            target,
            authorities: plan.authorities.clone(),
            protocol: plan.protocol,
            requests: Requests::new(plan, target),
            buffer: Vec::new(),
            queued: 0,
        }
    }

    async fn connect(&self) -> io::Result<Self::Connection> {
        Connection::open_with(self.target, self.authorities.as_ref()).await
    }

    fn queue(&mut self, is_put: bool, choose: impl FnMut() -> u64) {
        if self.queued == 0 {
            self.buffer.clear();
        }
        self.requests.append(&mut self.buffer, is_put, choose);
        self.queued += 1;
    }

    async fn exchange(
        &mut self,
        connection: &mut Self::Connection,
        mut take: impl FnMut(u16, &[u8]),
    ) -> io::Result<bool> {
        let count = std::mem::take(&mut self.queued);
        if !matches!(self.protocol, Protocol::Redis { .. }) {
            let response = connection.exchange(&self.buffer).await?;
            take(response.status, response.body);
            return Ok(response.keep_alive);
        }
        connection.send(&self.buffer).await?;
        for _ in 0..count {
            match connection.read_redis_reply().await? {
                error @ [b'-', ..] => take(503, error),
                reply => take(if reply.starts_with(b"$-1") { 404 } else { 200 }, reply),
            }
        }
        Ok(true)
    }
}
