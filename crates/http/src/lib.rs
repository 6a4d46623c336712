//! The HTTP server: hyper, with one task per connection. `plain_requests` serves the most frequent
//! requests without hyper. Each thread that serves connections has its own server.
//!
//! `route` finds the route of a request, and `routes` has one function for each. The function turns
//! the request into one for the node, and the node's reply into a response. [`Backend`] leads to
//! the node. `flotilla_api` has the text formats.
//!
//! [`ListenerOptions`] limits connections, request heads and times. [`Admission`] limits requests
//! and their bodies. `access` checks users and their rights.
#![allow(clippy::disallowed_methods, reason = "this crate uses clocks, files and threads")]

mod access;
mod backend;
mod connection;
mod connections;
mod equivalents;
mod handler;
mod host;
mod metrics;
pub mod node_backend;
mod plain_requests;
mod read_buffer;
mod recent_stats;
mod request;
mod request_body;
mod response;
mod response_body;
mod route;
mod routes;
mod stream;
mod surplus;

pub use backend::Backend;
pub use routes::{join, join_tokens_json};

use access::Caller;
use connection::serve_connection;
use connections::Connections;
use flotilla_api::{ErrorCode, Problem};
use flotilla_gateway::{Admission, TypedRequest, UnreadReplies};
use flotilla_host::async_thread::Task;
use flotilla_host::clock::Clock;
use flotilla_listener::ListenerOptions;
use flotilla_listener::accept::AcceptLoop;
use flotilla_listener::bind::Listener;
use flotilla_listener::clients::Client;
use flotilla_listener::per_thread::PerThread;
use flotilla_listener::serve::{ConnectionQueue, Service, Tasks};
use flotilla_protocol::request::Failure;
use hyper::header::HeaderValue;
use metrics::HttpMetrics;
use recent_stats::RecentStats;
use std::cell::RefCell;
use std::future::{Future, poll_fn};
use std::net::IpAddr;
use std::pin::pin;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::{Duration, SystemTime};
use tokio::net::TcpStream;
use tokio::time::Instant;

/// The state that the servers of all threads share.
pub struct HttpShared {
    admission: Arc<Admission>,
    options: ListenerOptions,
    metrics: PerThread<HttpMetrics>,
    recent: Mutex<RecentStats>,

    since: Instant,
}

/// The state that the connections of one thread share.
struct HttpServer {
    shared: Arc<HttpShared>,
    backend: Rc<dyn Backend>,
    admission: Arc<Admission>,
    options: ListenerOptions,
    metrics: Arc<HttpMetrics>,
    unread: UnreadReplies,
    connections: Rc<Connections>,
    /// The caller of requests that need no credentials.
    anyone: Rc<Caller>,
    /// The header `Date`, as of the last sweep.
    date: RefCell<HeaderValue>,
    /// The last `Host` that passed its check. Most requests have the same one.
    accepted_host: RefCell<Vec<u8>>,
    clock: Clock,
}

/// Serves HTTP on the calling thread, until `shutdown` resolves and all requests in flight have
/// ended. The thread must allow local tasks.
pub async fn serve(
    listener: impl Into<Listener>,
    backend: Rc<dyn Backend>,
    admission: Arc<Admission>,
    options: ListenerOptions,
    shutdown: impl Future<Output = ()> + 'static,
) {
    let mut accept = AcceptLoop::new(Arc::clone(&admission), &options);
    let serving = HttpShared::new(admission, options).serve(accept.add_thread(), backend);
    tokio::join!(accept.run(listener.into(), Box::pin(shutdown)), serving);
}

impl HttpShared {
    pub fn new(admission: Arc<Admission>, options: ListenerOptions) -> Arc<HttpShared> {
        Arc::new(HttpShared {
            admission,
            options,
            metrics: PerThread::default(),
            recent: Mutex::default(),
            since: Instant::now(),
        })
    }

    /// Runs the server of the calling thread.
    pub fn serve(self: Arc<Self>, queue: ConnectionQueue, backend: Rc<dyn Backend>) -> Task {
        Box::pin(async move {
            let metrics = self.metrics.add_thread();
            let server = HttpServer {
                backend,
                admission: Arc::clone(&self.admission),
                options: self.options.clone(),
                unread: self.options.unread.clone(),
                connections: Rc::new(Connections::new(Arc::clone(&metrics))),
                metrics,
                anyone: Rc::new(Caller::with_all_rights()),
                date: RefCell::new(current_date()),
                accepted_host: RefCell::default(),
                clock: Clock::default(),
                shared: self,
            };
            queue.serve(Rc::new(server)).await;
        })
    }

    fn recent(&self) -> MutexGuard<'_, RecentStats> {
        self.recent.lock().expect("no thread panics with this lock")
    }
}

impl Service for HttpServer {
    fn serve(
        self: Rc<Self>,
        socket: TcpStream,
        from: IpAddr,
        client: Client,
    ) -> impl Future<Output = ()> + 'static {
        let registration = self.connections.register(from, client.trust(), Some(client));
        serve_connection(self, socket, registration)
    }

    fn serve_surplus(
        self: Rc<Self>,
        socket: TcpStream,
        from: IpAddr,
        client: Client,
    ) -> impl Future<Output = ()> + 'static {
        self.metrics.connections_refused.increment();
        surplus::serve(self, socket, from, client.trust())
    }

    fn sweep_interval(&self) -> Duration {
        self.options.sweep_interval()
    }

    fn sweep(&self, _tasks: &mut Tasks) {
        let now_ms = self.shared.since.elapsed().as_millis() as u64;
        let is_crowded = self.unread.are_feeds_crowded();
        self.connections.sweep(now_ms, is_crowded, &self.options);
        self.date.replace(current_date());
        if let Some(audit) = &self.options.audit {
            audit.sweep(self.clock.now().wall.0);
        }
        let totals = || self.shared.metrics.sum().totals(&self.options.redis_metrics.sum());
        let figures = self.shared.recent().sample(now_ms, totals);
        if let Some(figures) = figures {
            self.backend.set_figures(figures);
        }
    }

    fn drain(&self, _tasks: &mut Tasks) {
        self.connections.drain();
    }

    fn resume(&self) {
        self.connections.draining.set(false);
    }
}

impl HttpServer {
    /// Runs long work until the deadline, or until the server shuts down, which wakes all
    /// connections.
    async fn until<T>(
        &self,
        deadline: Option<std::time::Instant>,
        work: impl Future<Output = T>,
    ) -> Result<T, Problem> {
        let mut work = pin!(work);
        let mut timer = deadline.map(|at| Box::pin(tokio::time::sleep_until(at.into())));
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
    async fn request<T>(&self, request: TypedRequest<T>, timeout: Duration) -> Result<T, Failure> {
        request.send_admitted(&*self.backend.gateway(), self.admission.admit()?, timeout).await
    }

    /// Repeats a read until there is memory for its reply.
    async fn retry_for_space<T>(
        &self,
        deadline: std::time::Instant,
        read: impl AsyncFn() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let time_max = deadline.saturating_duration_since(std::time::Instant::now());
        self.unread.retry(&*self.backend.gateway(), time_max, read).await
    }
}

fn current_date() -> HeaderValue {
    httpdate::fmt_http_date(SystemTime::now()).try_into().expect("dates are visible ASCII")
}
