//! Tests links over loopback sockets, between nodes and with invalid clients.

mod addresses;
mod memory;
mod other_users;
mod threads;

use super::handshake::{self, Answer, Hello, LINK_FORMATS};
use super::*;
use crate::tls::NodeKey;
use bytes::{BufMut, Bytes, BytesMut};
use flotilla_node::turn::effect::PeerAddress;
use flotilla_protocol::message::Forward;
use flotilla_protocol::request::{Failure, LinkSecurity, Reply, Request};
use flotilla_types::wire::{Reader, Write};
use flotilla_types::{
    ByteSize, ClusterId, EntryKind, GroupId, Key, OperationResult, Outcome, ReplicaId, Tag,
    TransactionResult, Version,
};
use std::assert_matches;
use std::future::Future;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Mutex, mpsc};
use tokio::task::{JoinHandle, LocalSet};

const CLUSTER: ClusterId = ClusterId(7);

/// The links of one node, and the events for the node.
struct End {
    node: NodeId,
    address: PeerAddress,
    links: Links,
    events: Mutex<mpsc::UnboundedReceiver<Event>>,
    listening: JoinHandle<()>,
}

impl End {
    fn new(node: u64) -> End {
        End::with(node, |_| ())
    }

    fn with(node: u64, change: impl FnOnce(&mut LinkOptions)) -> End {
        let listener = bind("127.0.0.1:0".parse().expect("an address")).expect("a free port");
        End::on(node, listener, change)
    }

    fn on(node: u64, listener: TcpListener, change: impl FnOnce(&mut LinkOptions)) -> End {
        let node = NodeId(node);
        let key = NodeKey::generate().expect("a key");
        let mut options =
            LinkOptions { accepts_plain: true, ..LinkOptions::new(node, CLUSTER, key) };
        change(&mut options);
        let security = LinkSecurity {
            public_key: options.key.public().to_owned(),
            accepts_plain: options.accepts_plain,
        };
        let address = PeerAddress {
            address: listener.local_addr().expect("an address").to_string(),
            security,
        };
        let (sender, events) = mpsc::unbounded_channel();
        let sink = Arc::new(move |event| drop(sender.send(event)));
        let links = Links::new(options, sink, Rng::new(node.0)).expect("a usable key");
        let listening = tokio::task::spawn_local(listen(links.clone(), listener));
        End { node, address, links, events: Mutex::new(events), listening }
    }

    async fn event(&self) -> Event {
        let event = self.events.lock().await.recv().await.expect("the links exist");
        self.links.flush();
        event
    }

    /// The next event as text.
    async fn next(&self) -> String {
        match self.event().await {
            Event::LinkUp { peer } => format!("up {}", peer.0),
            Event::LinkDown { peer, refused } => format!("down {} refused={refused}", peer.0),
            // A large message takes long to arrive.
            Event::Messages { messages, .. } if messages.is_empty() => Box::pin(self.next()).await,
            Event::Messages { from, messages } => {
                let names: Vec<String> = messages.iter().map(short).collect();
                format!("from {}: {}", from.0, names.join(", "))
            }
            Event::Unsent { to, answer } => format!("for {}: {}", to.0, short(&answer)),
            Event::PeerAt { peer, address } => format!("{} at {address}", peer.0),
            Event::Removed { by } => format!("removed by {}", by.0),
            Event::AppendUnsent { group, to } => format!("unsent {}/{}", group.0, to.0),
            other => panic!("unexpected {other:?}"),
        }
    }

    fn send(&self, to: &End, message: PeerMessage) {
        self.links.send(to.node, message);
        self.links.flush();
    }

    /// Ends all tasks and closes all sockets, as if the process had ended.
    fn kill(self) {
        self.listening.abort();
        self.links.close();
    }
}

fn short(message: &PeerMessage) -> String {
    match message {
        PeerMessage::Gone { group, .. } => format!("gone {}", group.0),
        PeerMessage::Reply { id, reply: Reply::Value { value, .. }, .. } => {
            format!("value {id} of {}", value.len())
        }
        PeerMessage::Reply { id, reply: Reply::Failed(failure), .. } => {
            format!("failed {id} {:?} {}", failure.reason, failure.outcome)
        }
        PeerMessage::SnapshotTaken { transfer, number, accepted, .. } => {
            format!("taken {transfer}/{number} {accepted}")
        }
        PeerMessage::SnapshotChunk { transfer, number, .. } => format!("chunk {transfer}/{number}"),
        other => panic!("unexpected {other:?}"),
    }
}

fn gone(group: u32) -> PeerMessage {
    PeerMessage::Gone { group: GroupId(group), replica: ReplicaId(1) }
}

fn value(id: u64, length: usize) -> PeerMessage {
    PeerMessage::Reply {
        id,
        reply: Reply::Value {
            version: Version(1),
            tag: Tag::STRING,
            value: Bytes::from(vec![1; length]),
            expires_at: None,
        },
        leader: None,
    }
}

fn forward(id: u64) -> PeerMessage {
    let request = Request::Get { key: Key::new("k").expect("a key") };
    PeerMessage::Forward(Forward {
        ticket: None,
        group: flotilla_types::GroupId(1),
        id,
        expires_in_ms: 1000,
        term: None,
        may_relay: false,
        stamp: None,
        privileges: Default::default(),
        request,
    })
}

fn chunk(number: u32) -> PeerMessage {
    let (from, to) = (ReplicaId(1), ReplicaId(2));
    PeerMessage::SnapshotChunk {
        group: GroupId(1),
        from,
        to,
        transfer: 9,
        number,
        bytes: Bytes::from_static(b"rows"),
        finish: None,
        size: None,
    }
}

/// An append of one entry with `length` bytes, to replica 2 of a group.
fn append(group: u32, length: usize) -> PeerMessage {
    // docs/internals/formats.md, "Raft messages": receiver, sender, term; term, index and commit
    // before the entries.
    let mut bytes = BytesMut::new();
    bytes.put_u8(1);
    bytes.put_u32_le(group);
    bytes.put_u8(1);
    [2, 1, 5, 5, 9, 9].into_iter().for_each(|number| bytes.put_u64_le(number));
    bytes.put_u32_le(1);
    bytes.put_u64_le(5);
    bytes.put_u8(EntryKind::Normal as u8);
    bytes.write_bytes(&vec![7; length]);
    PeerMessage::decode(&mut Reader::new(bytes.freeze())).expect("an append")
}

/// A peer of `a` that reads nothing after the handshake.
async fn blocked_peer(a: &End) -> TcpStream {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("an address").to_string();
    a.links.set_peers(vec![(NodeId(2), PeerAddress { address, ..a.address.clone() })]);
    let (mut stream, _) = listener.accept().await.expect("a dials");
    handshake::accept(&mut stream).await.expect("a says hello");
    handshake::answer(&mut stream, &Answer::Accepted { format: LINK_FORMATS.1 })
        .await
        .expect("a listens");
    while counted(a).messages_sent == 0 {
        a.links.send(NodeId(2), gone(0));
        a.links.flush();
        tokio::task::yield_now().await;
    }
    stream
}

/// Runs a test on one thread, as the server does, with a time limit.
fn run<F: Future<Output = ()>>(test: impl FnOnce() -> F) {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    let bounded = async {
        tokio::time::timeout(Duration::from_secs(90), test()).await.expect("the test hangs")
    };
    LocalSet::new().block_on(&runtime, bounded);
}

/// Two ends with an established link.
async fn linked() -> (End, End) {
    linked_with(|_| ()).await
}

async fn linked_with(change: impl Fn(&mut LinkOptions)) -> (End, End) {
    let (a, b) = (End::with(1, &change), End::with(2, &change));
    a.links.set_peers(vec![(b.node, b.address.clone())]);
    b.links.set_peers(vec![(a.node, a.address.clone())]);
    assert_eq!((a.next().await, b.next().await), ("up 2".to_owned(), "up 1".to_owned()));
    (a, b)
}

fn hello(to: &End, number: u64) -> Hello {
    let (formats, channel) = (LINK_FORMATS, Channel::Main);
    Hello {
        http: None,
        formats,
        cluster: CLUSTER,
        node: NodeId(1),
        to: to.node,
        incarnation: 5,
        number,
        channel,
        address: None,
    }
}

async fn dial(end: &End, hello: &Hello) -> (TcpStream, Answer) {
    let mut stream = TcpStream::connect(&end.address.address).await.expect("it listens");
    let answer = handshake::dial(&mut stream, hello).await.expect("an answer");
    (stream, answer)
}

async fn refusal(end: &End, hello: Hello) -> String {
    match dial(end, &hello).await.1 {
        Answer::Refused { reason } => reason,
        other => panic!("{other:?} to {hello:?}"),
    }
}

fn framed(message: &PeerMessage) -> Vec<u8> {
    let mut writer = frame::FrameWriter::default();
    writer.push(message);
    writer.chunk().to_vec()
}

fn pending_bytes(end: &End) -> usize {
    end.links.views().iter().map(|view| view.pending_bytes).sum()
}

/// The counters of the only peer.
fn counted(end: &End) -> LinkStats {
    end.links.views().first().expect("it has a peer").stats
}

#[test]
fn small_and_large_messages_arrive_in_order() {
    run(|| async {
        let (a, b) = linked().await;
        for group in 0..3 {
            a.links.send(b.node, gone(group));
        }
        let writes = counted(&a).writes;
        a.links.flush();
        assert_eq!(counted(&a).writes, writes + 1, "one write for all of a turn");
        assert_eq!(b.next().await, "from 1: gone 0, gone 1, gone 2");
        assert_eq!(
            (counted(&a).messages_sent, counted(&a).frames_sent, counted(&a).connects),
            (3, 1, 1)
        );
        assert_eq!((counted(&b).messages_received, counted(&b).frames_received), (3, 1));
        assert_eq!(counted(&a).bytes_sent, counted(&b).bytes_received);
        a.send(&b, value(7, 20 << 20));
        assert_eq!(b.next().await, format!("from 1: value 7 of {}", 20 << 20));
        b.send(&a, gone(4));
        assert_eq!(a.next().await, "from 2: gone 4");
    });
}

#[test]
fn nodes_prove_their_keys() {
    run(|| async {
        let only_tls = |options: &mut LinkOptions| options.accepts_plain = false;
        let (a, b) = linked_with(only_tls).await;
        for id in 0..3 {
            a.links.send(b.node, value(id, 9 << 20));
            a.links.send(b.node, gone(1));
        }
        a.links.flush();
        let mut received = String::new();
        while received.matches("value").count() < 3 {
            received += &b.next().await;
        }
        assert_eq!(received.matches("gone 1").count(), 3, "{received}");
        assert_eq!(pending_bytes(&a), 0);

        let (_, plain) = dial(&b, &hello(&b, 1)).await;
        assert_eq!(plain, Answer::NeedsTls);
        let own_number = Hello { node: b.node, ..hello(&b, 1) };
        assert_eq!(
            dial(&b, &own_number).await.1,
            Answer::Yourself,
            "copies of a data directory are found without TLS"
        );
        // It has the id of `a`, but not its key.
        let thief = End::with(1, only_tls);
        let answer = async |hello: &Hello, to: &PeerAddress| {
            let stream = TcpStream::connect(&to.address).await.expect("it listens");
            connection::greet(&thief.links.0.options, to, stream, hello)
                .await
                .map(|(_, _, answer)| answer)
        };
        assert_eq!(answer(&hello(&b, 9), &b.address).await.expect("an answer"), Answer::Unknown);
        let other_key =
            PeerAddress { security: thief.address.security.clone(), ..b.address.clone() };
        assert!(
            answer(&hello(&b, 9), &other_key).await.is_err(),
            "the dialed node has another key than expected"
        );

        b.links.set_removed([a.node].into());
        let stream = TcpStream::connect(&b.address.address).await.expect("it listens");
        let greeted =
            connection::greet(&a.links.0.options, &b.address, stream, &hello(&b, 9)).await;
        assert_eq!(greeted.expect("an answer").2, Answer::Removed);
    });
}

#[test]
fn link_recovers_after_peer_restarts() {
    run(|| async {
        let (a, b) = linked().await;
        let address = b.address.address.clone();
        b.kill();
        let down = a.next().await;
        // Either connection may break first. The refusal always follows.
        let refused = if down == "down 2 refused=false" { a.next().await } else { down };
        assert_eq!(refused, "down 2 refused=true");
        a.links.send(NodeId(2), gone(1));
        a.links.send(NodeId(2), forward(3));
        assert_eq!(a.next().await, "for 2: failed 3 Overloaded not-applied");
        let listener = bind(address.parse().expect("an address")).expect("the port is free again");
        let b = End::on(2, listener, |_| ());
        b.links.set_peers(vec![(a.node, a.address.clone())]);
        assert_eq!((a.next().await, b.next().await), ("up 2".to_owned(), "up 1".to_owned()));
    });
}

#[test]
fn queue_for_slow_peer_is_limited() {
    run(|| async {
        let a = End::with(1, |options| options.buffer_bytes_max = ByteSize(1 << 20));
        let _stream = blocked_peer(&a).await;
        for id in 0..200 {
            a.links.send(NodeId(2), value(id, 100_000));
            a.links.flush();
            tokio::task::yield_now().await;
        }
        let pending = pending_bytes(&a);
        assert!(
            ((300 << 10)..(450 << 10)).contains(&pending),
            "a third of the budget, and all further replies without their value: {pending}"
        );
        // Small requests have a separate limit, which leaves space for Raft.
        let dropped_before = counted(&a).messages_dropped;
        let mut forwards = 0;
        while counted(&a).messages_dropped == dropped_before {
            a.links.send(NodeId(2), forward(forwards));
            forwards += 1;
        }
        let pending = pending_bytes(&a) - pending;
        assert!(pending < (200 << 10) && forwards > 1000, "{forwards} in {pending} bytes");
        assert_eq!(
            a.next().await,
            format!("for 2: failed {} Overloaded not-applied", forwards - 1)
        );
        let dropped = counted(&a).messages_dropped;
        a.links.send(NodeId(2), gone(1));
        assert_eq!(counted(&a).messages_dropped, dropped);
        for _ in 0..50_000 {
            a.links.send(NodeId(2), gone(1));
        }
        assert!(counted(&a).messages_dropped > dropped && pending_bytes(&a) <= (1 << 20) + 100);
    });
}

#[test]
fn dropped_append_is_reported_unless_group_has_queued_messages() {
    run(|| async {
        let a = End::with(1, |options| options.buffer_bytes_max = ByteSize(4 << 20));
        a.links.send(NodeId(2), append(7, 10));
        assert_eq!(a.next().await, "unsent 7/2", "there is no link");
        let _stream = blocked_peer(&a).await;
        for _ in 0..20 {
            a.links.send(NodeId(2), append(8, 1 << 20));
        }
        assert!(counted(&a).messages_dropped > 10);
        a.links.send(NodeId(2), append(9, 1 << 20));
        assert_eq!(
            a.next().await,
            "unsent 9/2",
            "group 8 has queued messages, so its follower finds the gap"
        );
        let dropped = counted(&a).messages_dropped;
        a.links.send(NodeId(2), append(9, 10));
        assert_eq!(counted(&a).messages_dropped, dropped, "small messages have a separate limit");
    });
}

#[test]
fn snapshot_transfer_fails_with_its_connection() {
    run(|| async {
        let (a, b) = linked().await;
        a.send(&b, chunk(0));
        assert_eq!(b.next().await, "from 1: chunk 9/0");
        b.kill();
        while a.next().await != "for 2: taken 9/0 false" {}
    });
}

#[test]
fn snapshot_transfer_may_take_long() {
    run(|| async {
        let (a, b) = linked().await;
        for number in 0..10 {
            a.send(&b, chunk(number));
            assert_eq!(b.next().await, format!("from 1: chunk 9/{number}"));
            tokio::time::pause();
            tokio::time::advance(Duration::from_secs(5)).await;
            tokio::time::resume();
        }
        b.send(&a, gone(1));
        assert_eq!(a.next().await, "from 2: gone 1");
    });
}

#[test]
fn previous_link_format_is_offered_only_at_the_previous_level() {
    run(|| async {
        let end = End::new(2);
        for (number, level) in (1..).zip([1, 5, 6, 7]) {
            end.links.set_format_level(level);
            let earlier = Hello { formats: (5, 5), ..hello(&end, number) };
            let mut stream = TcpStream::connect(&end.address.address).await.expect("it listens");
            let answer = handshake::dial(&mut stream, &earlier).await.expect("an answer");
            assert_eq!(answer == Answer::Accepted { format: 5 }, level == 6, "{level}: {answer:?}");
        }
    });
}

#[test]
fn handshake_checks_cluster_formats_and_node() {
    run(|| async {
        let end = End::new(2);
        let usual = hello(&end, 1);
        assert!(
            refusal(&end, Hello { cluster: ClusterId(8), ..usual.clone() })
                .await
                .contains("belongs to cluster")
        );
        assert!(
            refusal(&end, Hello { formats: (8, 9), ..usual.clone() })
                .await
                .contains("supports link formats 8 to 9")
        );
        assert!(
            refusal(&end, Hello { to: NodeId(3), ..usual.clone() })
                .await
                .contains("at this address, but found node")
        );
        assert_eq!(
            dial(&end, &Hello { node: end.node, ..usual.clone() }).await.1,
            Answer::Yourself
        );
        assert_matches!(dial(&end, &usual).await.1, Answer::Accepted { format: 6 });
        assert_eq!(end.links.refused(), 4);
    });
}

#[test]
fn invalid_bytes_end_only_their_connection() {
    run(|| async {
        let end = End::new(2);
        let closed = async |mut stream: TcpStream| stream.read(&mut [0; 16]).await.unwrap_or(0);
        for garbage in
            [&b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"[..], &[0; 64], &[255; 4096], b"FLOTLINK\xff\xff"]
        {
            let mut stream = TcpStream::connect(&end.address.address).await.expect("it listens");
            stream.write_all(garbage).await.expect("it reads");
            assert_eq!(closed(stream).await, 0, "{garbage:?}");
        }
        let mut damaged = framed(&gone(1));
        damaged[9] ^= 1;
        for (number, frame) in
            [damaged, (1u32 << 30).to_le_bytes().to_vec(), vec![0; 64]].into_iter().enumerate()
        {
            let (mut stream, _) = dial(&end, &hello(&end, number as u64)).await;
            stream.write_all(&framed(&gone(0))).await.expect("it reads");
            assert_eq!(end.next().await, "from 1: gone 0");
            stream.write_all(&frame).await.expect("it reads");
            assert_eq!(closed(stream).await, 0, "{number}");
        }
    });
}

#[test]
fn silent_connections_are_limited_and_closed() {
    run(|| async {
        let end = End::with(2, |options| {
            options.handshake_time_max = Duration::from_millis(50);
            options.connections_max = 1;
        });
        let mut silent = TcpStream::connect(&end.address.address).await.expect("it listens");
        let mut one_too_many =
            TcpStream::connect(&end.address.address).await.expect("the kernel accepts");
        assert_eq!(one_too_many.read(&mut [0; 1]).await.unwrap_or(0), 0);
        assert_eq!(silent.read(&mut [0; 1]).await.unwrap_or(0), 0);
        assert_matches!(
            dial(&end, &hello(&end, 1)).await.1,
            Answer::Accepted { .. },
            "the limit is free again"
        );
    });
}

#[test]
fn silent_connections_do_not_lock_members_out() {
    run(|| async {
        let end = End::with(2, |options| options.connections_max = 1);
        let _silent = TcpStream::connect(&end.address.address).await.expect("it listens");
        assert_matches!(dial(&end, &hello(&end, 1)).await.1, Answer::Accepted { .. });
    });
}

#[test]
fn newer_connection_of_peer_replaces_older_one() {
    run(|| async {
        let end = End::new(2);
        let (mut old, _) = dial(&end, &hello(&end, 1)).await;
        old.write_all(&framed(&gone(1))).await.expect("it reads");
        assert_eq!(end.next().await, "from 1: gone 1");
        let (mut new, _) = dial(&end, &hello(&end, 2)).await;
        assert_eq!(old.read(&mut [0; 1]).await.unwrap_or(0), 0, "the older one is closed");
        new.write_all(&framed(&gone(2))).await.expect("it reads");
        assert_eq!(end.next().await, "from 1: gone 2");
        let (mut late, _) = dial(&end, &hello(&end, 1)).await;
        assert_eq!(
            late.read(&mut [0; 1]).await.unwrap_or(0),
            0,
            "an older connection arrives late"
        );
        new.write_all(&framed(&gone(3))).await.expect("it still reads");
        assert_eq!(end.next().await, "from 1: gone 3");
    });
}

#[test]
fn results_without_space_do_not_deny_that_the_transaction_ran() {
    let reply = Reply::Transaction(TransactionResult {
        succeeded: true,
        results: vec![OperationResult::Absent; 100],
    });
    let short = unsent::without_data(&PeerMessage::Reply { id: 1, reply, leader: None });
    assert_matches!(
        short,
        Some(PeerMessage::Reply {
            reply: Reply::Failed(Failure { outcome: Outcome::Unknown, .. }),
            ..
        })
    );
}
