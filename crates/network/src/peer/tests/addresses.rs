//! Finding the right process of a peer.

use super::*;
use std::assert_matches;

#[test]
fn address_in_a_hello_before_the_first_turn_is_used() {
    run(|| async {
        let end = End::new(2);
        let [old, new] = [End::new(8), End::new(1)];
        let address = new.address.address.clone();
        let _early = dial(&end, &Hello { address: Some(address.clone()), ..hello(&end, 1) }).await;
        while end.links.0.incoming.borrow().is_empty() {
            tokio::task::yield_now().await;
        }
        // The second list is that of a control state with the old address.
        for _ in 0..2 {
            end.links.set_peers(vec![(new.node, old.address.clone())]);
            assert!(end.links.0.peers.borrow()[&new.node].main.is_at(&address));
        }
        assert_eq!(end.next().await, format!("1 at {address}"));
        assert_eq!(end.next().await, "up 1");
    });
}

#[test]
fn silent_process_is_replaced_but_one_that_sends_is_not() {
    run(|| async {
        let (a, b) = linked().await;
        let sending = async {
            loop {
                a.send(&b, gone(1));
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        let refusals = async {
            for channel in [Channel::Main, Channel::Bulk] {
                let reason = refusal(&b, Hello { channel, ..hello(&b, 1) }).await;
                assert!(reason.starts_with("another process runs with this node's id"), "{reason}");
            }
        };
        tokio::select! {
            () = sending => {}
            () = refusals => {}
        }
        assert_eq!(counted(&a).connects, 1, "its link was not interrupted");
        assert_matches!(dial(&b, &hello(&b, 2)).await.1, Answer::Accepted { .. });
    });
}

#[test]
fn process_on_a_quiet_link_is_asked_before_it_is_replaced() {
    run(|| async {
        let (a, b) = linked().await;
        let hello = hello(&b, 1);
        let answering = async {
            loop {
                a.event().await;
                a.send(&b, gone(1));
            }
        };
        tokio::select! {
            reason = b.links.find_duplicate(&hello) => assert!(reason.is_some()),
            () = answering => {}
        }
    });
}

#[test]
fn own_stall_does_not_count_as_silence_of_the_linked_process() {
    run(|| async {
        let (a, b) = linked().await;
        let hello = hello(&b, 1);
        let stall_then_send = async {
            std::thread::sleep(duplicate::SILENCE_MAX);
            loop {
                a.send(&b, gone(1));
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::select! {
            biased;
            reason = b.links.find_duplicate(&hello) => assert!(reason.is_some()),
            () = stall_then_send => {}
        }
    });
}

#[test]
fn restarted_process_outlasts_the_last_bytes_of_its_predecessor() {
    run(|| async {
        for (other, seconds, exits) in
            [("127.0.0.1:1", 5, false), ("127.0.0.1:1", 25, true), ("127.0.0.1:2", 5, true)]
        {
            let own = End::with(1, |options| options.advertised = Some("127.0.0.1:1".into()));
            let peer = End::new(2);
            own.links.set_peers(vec![(peer.node, peer.address.clone())]);
            let since = tokio::time::Instant::now() - Duration::from_secs(seconds);
            for peer in own.links.0.peers.borrow_mut().values_mut() {
                peer.prefers_other_since = Some(since);
            }
            own.links.note_refusal(peer.node, Some(&duplicate::reason_for(own.node, other)));
            assert_eq!(own.links.0.duplicate.initialized(), exits, "{other} for {seconds} s");
            own.kill();
        }
    });
}
