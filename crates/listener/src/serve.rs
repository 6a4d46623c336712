//! Runs the connections that a listener has assigned to one thread, with one task for each.
//!
//! A few times per second, a sweep checks all of them. So a request needs no timer.

use crate::clients::Client;
use crate::socket_options::set_socket_options;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::rc::Rc;
use std::time::Duration;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::MissedTickBehavior;

/// Connections over the limit that get an answer at the same time. A further one replaces the
/// oldest, so silent clients cannot keep a probe or an administrator out.
const SURPLUS_MAX: usize = 64;

/// The server of a protocol on one thread.
pub trait Service: 'static {
    fn serve(
        self: Rc<Self>,
        socket: TcpStream,
        from: IpAddr,
        client: Client,
    ) -> impl Future<Output = ()> + 'static;

    /// Serves an administrator on a connection over the limit, within a limited time. Other clients
    /// get an error.
    fn serve_surplus(
        self: Rc<Self>,
        socket: TcpStream,
        from: IpAddr,
        client: Client,
    ) -> impl Future<Output = ()> + 'static;

    fn sweep_interval(&self) -> Duration;

    /// Finds stalled connections.
    fn sweep(&self, tasks: &mut Tasks);

    /// Ends each connection after its current request.
    fn drain(&self, tasks: &mut Tasks);

    /// Like [`Service::drain`], but the process ends in a few seconds.
    fn stop(&self, tasks: &mut Tasks) {
        self.drain(tasks);
    }

    /// Lets connections stay again, after [`Service::drain`].
    fn resume(&self);
}

/// From the accept loop to a thread.
pub(super) enum Command {
    Serve(Accepted, Client),
    ServeSurplus(Accepted, Client),
    Close { id: u64 },
    Drain,
    Resume,
    Stop,
}

pub(super) struct Accepted {
    socket: TcpStream,
    from: IpAddr,
}

/// The new connections of one thread.
pub struct ConnectionQueue(mpsc::Receiver<Command>);

/// The tasks of the connections on one thread.
#[derive(Default)]
pub struct Tasks {
    /// Each returns the id of its client.
    serving: JoinSet<u64>,
    by_client: BTreeMap<u64, AbortHandle>,
    surplus: JoinSet<()>,
    /// With the ids of their clients, oldest first.
    surplus_order: VecDeque<(u64, AbortHandle)>,
}

impl Accepted {
    pub(super) fn new(socket: TcpStream, from: IpAddr) -> Accepted {
        Accepted { socket, from }
    }

    /// Moves the socket to the calling thread's runtime. That is needed on the accepting thread
    /// too: tokio would read a new socket before it knows whether the client has closed it.
    fn adopt(self) -> Option<(TcpStream, IpAddr)> {
        set_socket_options(&self.socket);

        match self.socket.into_std().and_then(TcpStream::from_std) {
            Ok(socket) => Some((socket, self.from)),
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot pass a client's connection to its thread"
                );
                None
            }
        }
    }
}

impl ConnectionQueue {
    pub(super) fn new(commands: mpsc::Receiver<Command>) -> ConnectionQueue {
        ConnectionQueue(commands)
    }

    /// Serves until the listener shuts down and the last connection has ended.
    pub async fn serve(mut self, service: Rc<impl Service>) {
        let mut sweeps = tokio::time::interval(service.sweep_interval());
        sweeps.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut tasks = Tasks::default();
        let mut is_accepting = true;
        while is_accepting || !tasks.serving.is_empty() {
            tokio::select! {
                _ = sweeps.tick() => service.sweep(&mut tasks),
                command = self.0.recv(), if is_accepting => match command {
                    Some(Command::Serve(accepted, client)) => {
                        tasks.serve(&service, accepted, client);
                    }
                    Some(Command::ServeSurplus(accepted, client)) => {
                        tasks.serve_surplus(&service, accepted, client).await;
                    }
                    Some(Command::Close { id }) => tasks.close(id),
                    Some(Command::Drain) => service.drain(&mut tasks),
                    Some(Command::Resume) => service.resume(),
                    Some(Command::Stop) | None => {
                        is_accepting = false;
                        service.stop(&mut tasks);
                    }
                },
                Some(ended) = tasks.serving.join_next() => match ended {
                    Ok(id) => tasks.close(id),
                    Err(error) => assert!(error.is_cancelled(), "a connection panicked"),
                },
            }
        }
    }
}

impl Tasks {
    /// Ends the connection of a client at once.
    pub fn close(&mut self, id: u64) {
        if let Some(task) = self.by_client.remove(&id) {
            task.abort();
        } else if let Some((_, task)) = self.surplus_order.iter().find(|(own, _)| *own == id) {
            task.abort();
        }
    }

    fn serve(&mut self, service: &Rc<impl Service>, accepted: Accepted, client: Client) {
        let Some((socket, from)) = accepted.adopt() else { return };
        let id = client.id();
        // Without the box, the task would reserve the space of this future twice.
        let serving = Box::pin(Rc::clone(service).serve(socket, from, client));
        let task = self.serving.spawn_local(async move {
            serving.await;
            id
        });
        self.by_client.insert(id, task);
    }

    async fn serve_surplus(
        &mut self,
        service: &Rc<impl Service>,
        accepted: Accepted,
        client: Client,
    ) {
        let Some((socket, from)) = accepted.adopt() else { return };
        while self.surplus.try_join_next().is_some() {}
        self.surplus_order.retain(|(_, task)| !task.is_finished());
        let id = client.id();
        let task = self.surplus.spawn_local(Rc::clone(service).serve_surplus(socket, from, client));
        self.surplus_order.push_back((id, task));
        if self.surplus_order.len() > SURPLUS_MAX
            && let Some((_, oldest)) = self.surplus_order.pop_front()
        {
            // In a burst of connections, each must run before it is replaced.
            tokio::task::yield_now().await;
            oldest.abort();
        }
    }
}
