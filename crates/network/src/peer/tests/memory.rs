//! The memory of queues and read buffers.

use super::*;
use flotilla_types::Tag;
use frame::FrameWriter;
use receive_budget::PERMIT_TIME;
use receiver::{BUFFER_BYTES_MIN, Gate, IDLE_CHECK_INTERVAL, Receiver};
use send_budget::{Account, OVERDRAFTS_MAX};
use socket2::SockRef;
use tokio::task::yield_now;

const MIB: usize = 1 << 20;

/// The queue of a peer that reads only when the test says so.
struct Queue {
    account: Account,
    frames: FrameWriter,
}

impl Queue {
    fn sharing(bytes_max: usize, count: usize) -> Vec<Queue> {
        let budget = Arc::new(SendBudget::new(bytes_max));
        let queue = |_| Queue { account: Account::new(&budget), frames: FrameWriter::default() };
        (0..count).map(queue).collect()
    }

    fn push(&mut self, message: &PeerMessage) -> bool {
        self.account.try_push(&mut self.frames, message)
    }

    /// Returns how many copies fit.
    fn fill(&mut self, message: &PeerMessage) -> usize {
        (0..1000).position(|_| !self.push(message)).expect("the queue has a limit")
    }

    fn drain(&mut self) {
        while let count @ 1.. = self.frames.chunk().len() {
            self.frames.advance(count);
        }
        self.account.settle(&self.frames);
    }
}

#[test]
fn full_queues_share_one_limit_and_still_take_heartbeats() {
    let mut queues = Queue::sharing(8 * MIB, 20);
    for queue in &mut queues {
        queue.fill(&append(1, 100_000));
        queue.fill(&append(2, 10_000));
    }
    let total: usize = queues.iter().map(|queue| queue.frames.pending_bytes()).sum();
    assert!((7 * MIB..10 * MIB).contains(&total), "{total}");
    for queue in &mut queues {
        assert!(queue.push(&gone(1)));
    }
}

#[test]
fn frozen_peer_leaves_space_and_frees_its_own() {
    let mut queues = Queue::sharing(4 * MIB, 2);
    let mut other = queues.remove(1);
    let small = value(1, 10_000);
    let alone = other.fill(&small);
    other.drain();
    assert_eq!(queues[0].fill(&append(1, 8 * MIB)), 2);
    assert!((alone / 4..alone / 2).contains(&other.fill(&small)));
    assert!(other.push(&append(1, 8 * MIB)));
    other.drain();
    drop(queues);
    assert_eq!(other.fill(&small), alone);
}

#[test]
fn few_queues_at_a_time_exceed_the_budget() {
    let mut queues = Queue::sharing(MIB, OVERDRAFTS_MAX + 1);
    let mut last = queues.remove(0);
    let large = value(1, 2 * MIB);
    for queue in &mut queues {
        assert_eq!(queue.fill(&large), 1);
    }
    assert!(!last.push(&large));
    queues[0].drain();
    assert!(last.push(&large));
}

#[test]
fn large_values_of_clients_and_of_raft_do_not_exclude_each_other() {
    let mut queue = Queue::sharing(MIB, 1).remove(0);
    let mut messages = [value(1, 2 * MIB), append(1, 2 * MIB)];
    for _ in 0..2 {
        assert!(queue.push(&messages[0]));
        assert_eq!(queue.fill(&messages[1]), 1);
        queue.drain();
        messages.reverse();
    }
}

#[test]
fn results_of_one_transaction_fit_together() {
    let memory = flotilla_node::MemoryBudget::of(300 * MIB);
    let mut queue = Queue::sharing(memory.link_bytes / 4 * 3, 1).remove(0);
    let value = vec![0; MIB].into();
    let results = vec![OperationResult::Value {
        version: Version(1),
        tag: Tag::STRING,
        value,
        expires_at: None,
    }];
    let reply = Reply::Transaction(TransactionResult { succeeded: true, results });
    let bytes = MIB * queue.fill(&PeerMessage::Reply { id: 1, reply, leader: None });
    assert!((memory.reply_bytes..2 * memory.reply_bytes).contains(&bytes), "{bytes}");
}

#[test]
fn snapshot_chunks_fit_into_any_budget() {
    let mut queue = Queue::sharing(1, 1).remove(0);
    let mut large = chunk(0);
    if let PeerMessage::SnapshotChunk { bytes, .. } = &mut large {
        *bytes = vec![0; MIB].into();
    }
    for _ in 0..4 {
        assert!(queue.push(&large));
    }
}

#[test]
fn turn_may_send_more_than_the_queue_holds() {
    run(|| async {
        let (a, b) = linked_with(|options| options.buffer_bytes_max = ByteSize(1)).await;
        for id in 0..600 {
            a.links.send(b.node, forward(id));
        }
        a.links.flush();
        assert_eq!(counted(&a).messages_sent, 600);
        assert!(counted(&a).writes > 1, "the queue was full");
    });
}

#[test]
fn receiver_waits_for_the_turn_of_a_busy_loop() {
    run(|| async {
        let (a, b) = linked_with(|options| options.buffer_bytes_max = ByteSize(1)).await;
        a.send(&b, gone(1));
        while counted(&b).messages_received == 0 {
            yield_now().await;
        }
        a.send(&b, gone(2));
        for _ in 0..100 {
            yield_now().await;
        }
        assert_eq!(counted(&b).messages_received, 1);
        assert_eq!(b.next().await, "from 1: gone 1");
        assert_eq!(b.next().await, "from 1: gone 2");
    });
}

#[tokio::test(start_paused = true)]
async fn frozen_peers_delay_a_large_message_only_until_their_permits_end() {
    let budget = ReceiveBudget::new(MIB);
    let start = tokio::time::Instant::now();
    let _frozen = budget.permit().await;
    for _ in 0..10 {
        drop(budget.permit().await);
    }
    let _also_frozen = budget.permit().await;
    assert_eq!(start.elapsed(), Duration::ZERO);
    budget.permit().await;
    assert_eq!(start.elapsed(), PERMIT_TIME);
}

#[tokio::test]
async fn quiet_connection_has_a_small_buffer_and_rare_probes() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("an address");
    let mut peer = TcpStream::connect(address).await.expect("it listens");
    let (stream, _) = listener.accept().await.expect("a connection");
    socket::set_options(&stream).expect("valid options");
    let socket = SockRef::from(&stream).try_clone().expect("a descriptor");
    let probe_after = || socket.tcp_keepalive_time().expect("a TCP socket").as_secs();
    let (sink, mut events) = mpsc::unbounded_channel();
    let remote = Remote::new(NodeId(1), 0, Arc::new(move |event| drop(sink.send(event))));
    let gate = Arc::new(Gate::new(Arc::new(remote)));
    let budget = Arc::new(ReceiveBudget::new(64 * MIB));
    let receiving = tokio::spawn(Receiver::new(stream, None, gate, Arc::clone(&budget)).run());

    for _ in 0..2 {
        peer.write_all(&framed(&value(1, 60_000))).await.expect("it reads");
        events.recv().await.expect("the message");
        assert_eq!(probe_after(), 1);
        assert!(budget.buffer_bytes() > BUFFER_BYTES_MIN);
        tokio::time::pause();
        tokio::time::sleep(3 * IDLE_CHECK_INTERVAL).await;
        tokio::time::resume();
        assert_eq!(probe_after(), 120);
        assert_eq!(budget.buffer_bytes(), BUFFER_BYTES_MIN);
    }
    drop(peer);
    receiving.await.expect("no panic").expect("an orderly end");
    assert_eq!(budget.buffer_bytes(), 0);
}
