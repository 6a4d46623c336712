//! The thread on which the open connections of a peer run.

use super::sender::Sender;
use flotilla_host::async_thread::Spawner;
use flotilla_protocol::message::PeerMessage;
use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::sync::Arc;
use tokio::net::TcpStream;
use tokio::sync::mpsc;

/// Turns of the loop whose messages may wait for a thread. Later messages are refused. Until a
/// message is encoded, its values belong to a request, a reply or an entry, which count them.
pub(super) const TURNS_MAX: usize = 4096;

pub(super) enum LinkThread {
    /// The thread of the node's loop.
    Own,
    Other {
        spawner: Spawner,
        /// The messages of the current turn.
        batches: RefCell<Vec<Batch>>,
        turns: mpsc::Sender<Vec<Batch>>,
    },
}

/// The messages of one turn for one connection.
pub(super) struct Batch {
    sender: Arc<Sender>,
    messages: Vec<PeerMessage>,
}

impl LinkThread {
    pub(super) fn start_all(spawners: &[Spawner]) -> Vec<Rc<LinkThread>> {
        if spawners.is_empty() {
            return vec![Rc::new(LinkThread::Own)];
        }
        spawners.iter().cloned().map(LinkThread::start).map(Rc::new).collect()
    }

    fn start(spawner: Spawner) -> LinkThread {
        let (turns, receiver) = mpsc::channel(TURNS_MAX);
        spawner.spawn(|()| send_turns(receiver));
        LinkThread::Other { spawner, batches: RefCell::default(), turns }
    }

    pub(super) fn is_own(&self) -> bool {
        matches!(self, LinkThread::Own)
    }

    /// Runs a task on the thread. Dropping the future cancels the task, possibly a moment later.
    ///
    /// # Errors
    /// If the thread has ended.
    pub(super) async fn run<F>(&self, task: F) -> io::Result<F::Output>
    where
        F: Future<Output: Send> + Send + 'static,
    {
        match self {
            LinkThread::Own => Ok(task.await),
            LinkThread::Other { spawner, .. } => {
                spawner.call(|()| task).await.map_err(io::Error::other)
            }
        }
    }

    /// Registers a socket with the thread. Otherwise, its traffic would still wake the loop.
    pub(super) async fn adopt(&self, stream: TcpStream) -> io::Result<TcpStream> {
        if self.is_own() {
            return Ok(stream);
        }
        let stream = stream.into_std()?;
        self.run(async { TcpStream::from_std(stream) }).await?
    }

    /// Queues messages and writes the queue. Another thread does so after [`LinkThread::flush`].
    pub(super) fn send(&self, sender: &Arc<Sender>, messages: Vec<PeerMessage>) {
        match self {
            LinkThread::Own => {
                sender.push(messages);
                sender.flush();
            }
            LinkThread::Other { .. } if messages.is_empty() => {}
            LinkThread::Other { batches, .. } => {
                batches.borrow_mut().push(Batch { sender: Arc::clone(sender), messages });
            }
        }
    }

    /// Wakes the thread once for all messages of this turn.
    pub(super) fn flush(&self) {
        let LinkThread::Other { batches, turns, .. } = self else { return };
        if batches.borrow().is_empty() {
            return;
        }
        let Err(refused) = turns.try_send(batches.take()) else { return };
        for Batch { sender, messages } in refused.into_inner() {
            for message in messages {
                sender.remote().refuse(message);
            }
        }
    }
}

/// If the thread is busy, the messages of several turns share a frame and a system call.
async fn send_turns(mut receiver: mpsc::Receiver<Vec<Batch>>) {
    let mut turns = Vec::new();
    let mut senders = Vec::new();
    while receiver.recv_many(&mut turns, TURNS_MAX).await > 0 {
        for Batch { sender, messages } in turns.drain(..).flatten() {
            sender.push(messages);
            senders.push(sender);
        }
        for sender in senders.drain(..) {
            sender.flush();
        }
    }
}
