//! The HTTP server: hyper on the node's thread, with one task per connection. `plain_requests`
//! serves the most frequent requests without hyper.
//!
//! `route` finds the route of a request, and `routes` has one function for each. The function turns
//! the request into one for the node and the node's reply into a response. [`Backend`] is the node.
//! `flotilla_api` has the text formats.
//!
//! [`HttpOptions`] limits connections, request heads and times, [`Admission`] requests and their
//! bodies. `access` checks users and their rights.

mod access;
mod api_01;
mod connection;
mod connections;
mod handler;
mod host;
mod metrics;
mod plain_requests;
mod recent_stats;
mod request;
mod request_body;
mod response;
mod response_body;
mod route;
mod routes;
mod stream;
mod surplus;

pub use crate::listener::node::Backend;
pub use crate::listener::options::HttpOptions;
pub(crate) use crate::listener::socket_options::set_socket_options;
pub(crate) use access::USERS_UNKNOWN;
pub use api_01::Api01;
pub use routes::{join, join_tokens_json, users_json};

use crate::host::clock::Clock;
use crate::listener::bind::Listener;
use crate::runtime::admission::Admission;
use crate::runtime::unread_replies::{Budget, UnreadReplies};
use access::Caller;
use connection::serve_connection;
use connections::Connections;
use flotilla_api::{ErrorCode, Problem};
use flotilla_node::protocol::request::{Reply, Request};
use hyper::header::HeaderValue;
use metrics::HttpMetrics;
use recent_stats::RecentStats;
use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, SystemTime};
use surplus::Surplus;
use tokio::task::JoinSet;
use tokio::time::{Instant, MissedTickBehavior};

/// The state that all connections share.
struct HttpServer<B> {
    backend: Rc<B>,
    admission: Arc<Admission>,
    options: HttpOptions,
    metrics: HttpMetrics,
    recent: RecentStats,
    /// Encoded responses that wait for their clients. The node counts values when it reads them.
    unread: UnreadReplies,
    /// The blocks of backups and restores.
    blocks: Budget,
    connections: Rc<Connections>,
    /// Sends the requests that need no credentials.
    anyone: Rc<Caller>,
    /// The header `Date`, as of the last sweep.
    date: RefCell<HeaderValue>,
    /// The last `Host` that passed its check. Most requests have the same one.
    accepted_host: RefCell<Vec<u8>>,
    clock: Clock,
}

/// Serves HTTP on `listener` until `shutdown` resolves and all requests in flight have ended. Runs
/// inside a `LocalSet`.
pub async fn serve<B: Backend>(
    listener: impl Into<Listener>,
    backend: Rc<B>,
    admission: Arc<Admission>,
    options: HttpOptions,
    shutdown: impl Future<Output = ()>,
) {
    let unread = UnreadReplies::new(options.unread_bytes_max);
    let (metrics, recent, connections) =
        (HttpMetrics::new(Rc::clone(&options.redis)), RecentStats::default(), Rc::default());
    let date = RefCell::new(current_date());
    let anyone = Rc::new(Caller::with_all_rights());
    let server = Rc::new(HttpServer {
        backend,
        admission,
        blocks: Budget::new(options.unread_bytes_max / 2),
        options,
        metrics,
        recent,
        unread,
        connections,
        anyone,
        date,
        accepted_host: RefCell::default(),
        clock: Clock::default(),
    });
    let began = Instant::now();
    let mut sweeps = tokio::time::interval(server.options.sweep_interval());
    sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut connections = JoinSet::new();
    let mut surplus = Surplus::default();
    let mut shutdown = pin!(shutdown);
    let mut listener = Some(listener.into());
    while !(server.connections.draining.get() && connections.is_empty()) {
        tokio::select! {
            _ = sweeps.tick() => {
                let now_ms = began.elapsed().as_millis() as u64;
                server.connections.sweep(now_ms, server.unread.watches.is_crowded() || server.backend.is_crowded(), &server.options);
                server.date.replace(current_date());
                if let Some(audit) = &server.options.audit {
                    audit.sweep(server.clock.now().wall.0);
                }
                if let Some(figures) = server.recent.sample(now_ms, &server.metrics) {
                    server.backend.set_figures(figures);
                }
            }
            () = &mut shutdown, if !server.connections.draining.get() => {
                // New clients are refused at once, so they can safely try another node.
                listener = None;
                server.connections.drain();
            }
            Some(accepted) = async { Some(listener.as_ref()?.accept().await) } => match accepted {
                Ok((socket, from)) => {
                    set_socket_options(&socket);
                    if server.options.require_credentials {
                        server.connections.limit_strangers(server.options.connections_max / 4);
                    }
                    if let Some(place) = server.admission.connect(server.options.connections_max) {
                        let registration = server.connections.register(Some(from.ip()));
                        connections.spawn_local(serve_connection(server.clone(), socket, registration, place));
                    } else {
                        surplus.add(Rc::clone(&server), socket, from.ip()).await;
                    }
                }
                Err(error) => {
                    // Usually, the process has run out of file descriptors.
                    tracing::warn!(%error, "cannot accept an HTTP connection");
                    tokio::time::sleep(Duration::from_millis(50)).await;
                }
            },
            Some(_) = connections.join_next() => {}
        }
    }
}

impl<B: Backend> HttpServer<B> {
    /// Runs long work until the deadline, or until the server shuts down, which wakes all
    /// connections.
    async fn until<T>(
        &self,
        deadline: Option<std::time::Instant>,
        work: impl Future<Output = T>,
    ) -> Result<T, Problem> {
        let (mut work, mut timer) =
            (pin!(work), deadline.map(|at| Box::pin(tokio::time::sleep_until(at.into()))));
        poll_fn(|cx| {
            if self.connections.draining.get() {
                Poll::Ready(Err(Problem::new(
                    ErrorCode::ShuttingDown,
                    "this node is shutting down: try another one",
                )))
            } else if timer.as_mut().is_some_and(|timer| timer.as_mut().poll(cx).is_ready()) {
                Poll::Ready(Err(Problem::new(
                    ErrorCode::Timeout,
                    "the time of ?timeout= has run out",
                )))
            } else {
                work.as_mut().poll(cx).map(Ok)
            }
        })
        .await
    }

    /// Executes a request without a body, or a part of a request.
    async fn request(&self, request: Request, timeout: Duration) -> Reply {
        match self.admission.admit() {
            Ok(permit) => self.backend.request(request, permit, timeout).await,
            Err(failure) => Reply::Failed(failure),
        }
    }
}

fn current_date() -> HeaderValue {
    httpdate::fmt_http_date(SystemTime::now()).try_into().expect("dates are visible ASCII")
}
