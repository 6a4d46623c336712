//! The accept loop of a listener. It applies the limits on connections, so these hold for all
//! threads together.

use crate::bind::Listener;
use crate::clients::Clients;
use crate::options::ListenerOptions;
use crate::serve::{Accepted, Command, ConnectionQueue};
use crate::trust::{Trust, Trusted};
use flotilla_gateway::Admission;
use flotilla_host::async_thread::Task;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::sync::watch;

/// If a thread has this many commands waiting, further connections wait in the kernel.
const COMMANDS_MAX: usize = 32;

const ERROR_PAUSE: Duration = Duration::from_millis(50);

pub struct AcceptLoop {
    admission: Arc<Admission>,
    connections_max: usize,
    trusted: Trusted,
    is_open: watch::Receiver<bool>,
    threads: Vec<mpsc::Sender<Command>>,
    clients: Clients,
}

impl AcceptLoop {
    pub fn new(admission: Arc<Admission>, options: &ListenerOptions) -> AcceptLoop {
        AcceptLoop {
            admission,
            connections_max: options.connections_max,
            trusted: Trusted::of(options),
            is_open: watch::channel(true).1,
            threads: Vec::new(),
            clients: Clients::new(0),
        }
    }

    pub fn clients(&self) -> Clients {
        self.clients.clone()
    }

    /// While this is false, the port refuses connections, and the open ones end after their current
    /// requests.
    pub fn listen_while(&mut self, is_open: watch::Receiver<bool>) {
        self.is_open = is_open;
    }

    /// Returns the queue from which one more thread takes its connections.
    pub fn add_thread(&mut self) -> ConnectionQueue {
        let (sender, receiver) = mpsc::channel(COMMANDS_MAX);
        self.threads.push(sender);
        self.clients.add_thread();
        ConnectionQueue::new(receiver)
    }

    /// Accepts until `shutdown` resolves, and then waits until all connections have ended.
    pub fn run(self, listener: Listener, shutdown: Task) -> Task {
        Box::pin(self.accept_until(listener, shutdown))
    }

    async fn accept_until(mut self, mut listener: Listener, mut shutdown: Task) {
        let mut was_open = true;
        loop {
            let is_open = *self.is_open.borrow_and_update();
            if is_open != was_open {
                was_open = is_open;
                for thread in 0..self.threads.len() {
                    self.send(thread, if is_open { Command::Resume } else { Command::Drain }).await;
                }
            }
            let accepting = async {
                listener.set_open(is_open)?;
                listener.accept().await
            };
            let accepted = tokio::select! {
                () = &mut shutdown => break,
                Ok(()) = self.is_open.changed() => continue,
                accepted = accepting => accepted,
            };
            match accepted {
                Ok((socket, from)) => {
                    let trust = self.trusted.judge(&socket);
                    self.admit(Accepted::new(socket, from.ip()), trust).await;
                }
                Err(error) => {
                    // Usually, the process has run out of file descriptors.
                    tracing::warn!(
                        %error,
                        "cannot accept a client's connection"
                    );
                    tokio::time::sleep(ERROR_PAUSE).await;
                }
            }
        }
        // New clients are refused at once, so they can safely try another node.
        drop(listener);
        for thread in 0..self.threads.len() {
            self.send(thread, Command::Stop).await;
        }
        for thread in &self.threads {
            thread.closed().await;
        }
    }

    async fn admit(&self, accepted: Accepted, trust: Trust) {
        let clients = &self.clients;
        if let Some((id, thread)) = clients.evict_unauthenticated(self.connections_max) {
            self.send(thread, Command::Close { id }).await;
        }
        let Some(place) = self.admission.connect(self.connections_max) else {
            let client = clients.add_surplus(trust);
            return self.send(client.thread(), Command::ServeSurplus(accepted, client)).await;
        };
        let client = clients.add(place, trust);
        if trust != Trust::Full {
            client.mark_unauthenticated();
        }
        self.send(client.thread(), Command::Serve(accepted, client)).await;
    }

    async fn send(&self, thread: usize, command: Command) {
        // A thread ends early only after a panic, which stops the node.
        let _ = self.threads[thread].send(command).await;
    }
}
