//! Connections on other threads than the loop.

use super::*;
use flotilla_host::async_thread::AsyncThread;
use std::assert_matches;

fn start_thread() -> AsyncThread {
    AsyncThread::start("links").expect("a thread")
}

/// Blocks the thread until the result is dropped.
async fn stall(thread: &AsyncThread) -> std::sync::mpsc::Sender<()> {
    let (resume, resumed) = std::sync::mpsc::channel();
    let (report, stalled) = tokio::sync::oneshot::channel();
    thread.spawner().spawn(|()| async move {
        report.send(()).expect("the test waits");
        let _ = resumed.recv();
    });
    stalled.await.expect("the thread runs");
    resume
}

#[test]
fn messages_travel_while_the_loop_is_blocked() {
    for accepts_plain in [true, false] {
        let thread = start_thread();
        run(|| async {
            let (a, b) = linked_with(|options| {
                options.accepts_plain = accepts_plain;
                options.threads = vec![thread.spawner()];
            })
            .await;
            a.send(&b, chunk(0));
            assert_eq!(b.next().await, "from 1: chunk 9/0");
            a.send(&b, gone(1));
            assert_eq!(b.next().await, "from 1: gone 1");

            a.send(&b, value(1, 9 << 20));
            let deadline = Instant::now() + Duration::from_secs(60);
            while counted(&b).messages_received < 3 {
                assert!(Instant::now() < deadline, "the connection needs the loop");
                std::thread::yield_now();
            }
            assert_eq!(b.next().await, format!("from 1: value 1 of {}", 9 << 20));
            b.kill();
            while a.next().await != "down 2 refused=true" {}
        });
    }
}

#[test]
fn request_for_a_stalled_thread_is_either_refused_or_sent_in_order() {
    let thread = start_thread();
    run(|| async {
        let (a, b) = linked_with(|options| options.threads = vec![thread.spawner()]).await;
        let accepted = thread::TURNS_MAX as u64;
        let stalled = stall(&thread).await;
        for id in 0..=accepted {
            a.send(&b, forward(id));
        }
        assert_eq!(a.next().await, format!("for 2: failed {accepted} Overloaded not-applied"));
        drop(stalled);

        let mut next_id = 0;
        while next_id < accepted {
            let Event::Messages { messages, .. } = b.event().await else { panic!("no messages") };
            for message in messages {
                assert_matches!(message, PeerMessage::Forward(forward) if forward.id == next_id);
                next_id += 1;
            }
        }
        assert_eq!(next_id, accepted);
        a.send(&b, gone(1));
        assert_eq!(b.next().await, "from 1: gone 1");
        assert!(counted(&a).frames_sent < 10, "the turns share frames");
    });
}

#[test]
fn no_message_follows_the_end_of_its_connection() {
    let thread = start_thread();
    run(|| async {
        let end = End::with(1, |options| options.threads = vec![thread.spawner()]);
        let _outgoing = blocked_peer(&end).await;
        let connect =
            async |number| dial(&end, &Hello { node: NodeId(2), ..hello(&end, number) }).await.0;
        let mut stream = connect(0).await;
        // The thread finds both bytes and its cancellation, and takes either first.
        for number in 1..30 {
            stream.write_all(&framed(&gone(1))).await.expect("it reads");
            assert_eq!(end.next().await, "up 2");
            assert_eq!(end.next().await, "from 2: gone 1");
            let _stalled = stall(&thread).await;
            stream.write_all(&framed(&gone(2))).await.expect("the kernel reads");
            stream = connect(number).await;
            assert_eq!(end.next().await, "down 2 refused=false");
        }
    });
}
