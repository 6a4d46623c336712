//! Stops one of two processes that run on copies of a data directory. Both would vote with one id.
//!
//! The two do not know each other's address, but both dial the other nodes. Each of those keeps the
//! process that it already hears from, because that one has the node's latest log and votes. It
//! refuses the other process, which then exits. Decision 34 has the reasons.

use super::Links;
use super::handshake::Hello;
use super::incoming::key_of;
use flotilla_protocol::message::{Channel, LeaderCommits, PeerMessage};
use flotilla_types::NodeId;
use std::cmp::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The start of the reason of a refusal. It is part of the link format.
const REFUSAL: &str = "another process runs with this node's id";
/// For this long after a hello, the last bytes of a process that has ended may still arrive.
const LAST_BYTES_TIME: Duration = Duration::from_millis(500);
/// A linked process answers a probe within this time. Less than the limit of a handshake.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(3);
/// Nodes that share no Raft group send nothing unless they are asked.
const PROBE_INTERVAL: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A longer wait means that this node has stalled, and could not hear the other process.
const POLL_TIME_MAX: Duration = Duration::from_millis(250);
/// Another process at the same address is usually the predecessor. On a slow network, the kernel
/// sends its last bytes for seconds. So such refusals count only after this time.
const PREDECESSOR_TIME: Duration = Duration::from_secs(20);
/// A process exits only if a node still refuses it after this time.
const CONFIRM_TIME: Duration = Duration::from_secs(2);
/// How long the process that most nodes accept waits for the other one to exit.
const WAIT_TIME_MAX: Duration = Duration::from_secs(20);

impl Links {
    /// The reason to refuse a hello, if another process of its node still answers. Waits until that
    /// is clear, which takes no time after an ordinary restart.
    pub(super) async fn find_duplicate(&self, hello: &Hello) -> Option<String> {
        let mut listened = Duration::ZERO;
        let mut bytes_before = None;
        let mut next_probe = LAST_BYTES_TIME;
        while listened < SILENCE_MAX {
            let place = self.other_process(hello)?;
            let bytes = self.remote(hello.node).stats().bytes_received;
            if bytes_before.is_some_and(|before| bytes > before) {
                return Some(reason_for(hello.node, &place));
            }
            if listened >= next_probe {
                bytes_before = Some(bytes);
                next_probe = listened + PROBE_INTERVAL;
                self.send(hello.node, probe());
                self.flush();
            }
            let began = Instant::now();
            sleep(POLL_INTERVAL).await;
            listened += began.elapsed().min(POLL_TIME_MAX);
        }
        None
    }

    /// The address of another process that is connected with the id in `hello`.
    fn other_process(&self, hello: &Hello) -> Option<String> {
        let incoming = self.0.incoming.borrow();
        let current = incoming.get(&key_of(hello.node, Channel::Main))?;
        if current.incarnation == hello.incarnation {
            return None;
        }
        Some(current.address.clone().unwrap_or_else(|| "an unknown address".to_owned()))
    }

    /// Records the result of dialing a peer: the reason if it has refused the link.
    pub(super) fn note_refusal(&self, by: NodeId, reason: Option<&str>) {
        let mut peers = self.0.peers.borrow_mut();
        let Some(peer) = peers.get_mut(&by) else { return };
        let Some(reason) = reason.filter(|reason| reason.starts_with(REFUSAL)) else {
            peer.prefers_other_since = None;
            return;
        };
        let mut refused_for = peer.prefers_other_since.get_or_insert_with(Instant::now).elapsed();
        let own = &self.0.options;
        if own.advertised.as_ref().is_some_and(|place| reason == reason_for(own.node, place)) {
            refused_for = refused_for.saturating_sub(PREDECESSOR_TIME);
        }
        let mut choices = Vec::new();
        for peer in peers.values() {
            if peer.prefers_other_since.is_some() {
                choices.push(Choice::Other);
            } else if peer.main.is_connected() {
                choices.push(Choice::This);
            }
        }
        if must_exit(&choices, refused_for) {
            let _ = self.0.duplicate.set(reason.to_owned());
        }
    }

    /// Resolves when this process must exit in favor of another one, with the reason.
    pub async fn superseded(&self) -> String {
        self.0.duplicate.wait().await.clone()
    }
}

/// A message without any effect that every release answers.
fn probe() -> PeerMessage {
    let unknown = flotilla_types::Instant::ZERO;
    PeerMessage::LeaderCommits(LeaderCommits {
        sent_at: unknown,
        receiver_clock: unknown,
        groups: Vec::new(),
    })
}

/// `place` is the address of the process that stays. The refused one compares it with its own.
pub(super) fn reason_for(node: NodeId, place: &str) -> String {
    format!("{REFUSAL}, {node}, at {place}")
}

/// The process that a peer is linked with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Choice {
    This,
    Other,
}

/// `choices` are ordered by the ids of the peers, so both processes break a tie in the same way.
fn must_exit(choices: &[Choice], refused_for: Duration) -> bool {
    let count = |process| choices.iter().filter(|choice| **choice == process).count();
    let is_preferred = match count(Choice::This).cmp(&count(Choice::Other)) {
        Ordering::Greater => true,
        Ordering::Equal => choices.first() == Some(&Choice::This),
        Ordering::Less => false,
    };
    refused_for >= if is_preferred { WAIT_TIME_MAX } else { CONFIRM_TIME }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exactly_one_process_exits_however_the_peers_are_divided() {
        for peer_count in 1..=5 {
            let choices = |bits: u32| -> Vec<Choice> {
                let choice =
                    |peer: u32| if (bits >> peer) & 1 == 1 { Choice::This } else { Choice::Other };
                (0..peer_count).map(choice).collect()
            };
            for bits in 0..1 << peer_count {
                let [first, second] = [choices(bits), choices(!bits)];
                assert_ne!(must_exit(&first, CONFIRM_TIME), must_exit(&second, CONFIRM_TIME));
                assert!(!must_exit(&first, Duration::ZERO), "one refusal is not enough");
                assert!(must_exit(&first, WAIT_TIME_MAX), "the other process may never exit");
            }
        }
    }
}
