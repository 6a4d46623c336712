//! Passes each message from another node to the part that handles it.

use super::Node;
use crate::cluster::recovery;
use crate::time::clock::Relayed;
use crate::turn::ScanPartRequest;
use crate::turn::effect::QuestionJob;
use flotilla_protocol::message::PeerMessage;
use flotilla_protocol::recipient::ClientState;
use flotilla_types::{NodeId, planted_bug};

impl Node {
    pub(super) fn handle_message(&mut self, from: NodeId, message: PeerMessage) {
        let Node { cx, turn, router, shards, cluster, .. } = self;
        let now = cx.now.instant;
        match message {
            // Replicas.
            PeerMessage::Raft { group, message } => {
                shards.handle_raft(from, group, message, cx, turn)
            }
            PeerMessage::Gone { group, replica } => shards.handle_gone(group, replica, cx, turn),
            PeerMessage::ReadConfirm(question) => shards.handle_read_confirm(from, &question, turn),
            PeerMessage::ReadConfirmed(answer) => shards.handle_read_confirmed(from, &answer),
            PeerMessage::SnapshotChunk { .. } => {
                shards.handle_snapshot_chunk(from, message, cx, turn)
            }
            PeerMessage::SnapshotTaken { transfer, number, accepted, .. } => {
                shards.handle_snapshot_taken(from, transfer, number, accepted, cx, turn);
            }
            PeerMessage::LeaderCommits(commits) => shards.handle_commits(from, commits, cx, turn),
            PeerMessage::Allowances(allowances) => shards.handle_allowances(allowances, cx),
            PeerMessage::NeededEntries(groups) => shards.handle_needed_entries(groups, cx),
            PeerMessage::Digest { group, replica, index, hash } => {
                shards.handle_digest(group, replica, index, hash, turn)
            }
            PeerMessage::Scrubbed { group, replica, index, term, hash } => {
                shards.handle_scrub_answer(group, replica, (index, term), hash, cx, turn);
            }
            PeerMessage::Diverged { group, replica, index } => {
                shards.handle_diverged(group, replica, index, turn)
            }
            PeerMessage::StandingAsk(question) => shards.handle_standing_ask(from, question, turn),
            PeerMessage::Standing(question, standing) => {
                shards.handle_standing(question, *standing)
            }
            PeerMessage::InventoryRequest { number } => {
                let inventory = shards.inventory(cx).encode();
                turn.send(from, PeerMessage::Inventory { number, inventory });
            }
            // Requests of clients.
            PeerMessage::Forward(forward) => router.handle_forward(from, forward, shards, cx, turn),
            PeerMessage::Reply { id, reply, leader } => {
                router.handle_reply(from, (id, reply, leader), shards, cx, turn);
            }
            PeerMessage::WritersWait(cache, cause) => shards.note_waiting_writers(cache, cause, cx),
            PeerMessage::GaveUp(ids) => router.handle_report(from, &ids, ClientState::GaveUp),
            PeerMessage::Left(ids) => router.handle_report(from, &ids, ClientState::Left),
            PeerMessage::Scan(scan) => {
                shards.serve_scan(ScanPartRequest::of(from, scan, now), cx, turn)
            }
            PeerMessage::RelayedScan(scan) => router.relay_scan(from, scan, shards, cx, turn),
            PeerMessage::Ask { number, question } => {
                turn.effects.questions.push(QuestionJob { from, number, question })
            }
            PeerMessage::Answer { number, body } => {
                router.questions.handle_answer(from, number, body, turn)
            }
            PeerMessage::Pause(ms) => self.pause(ms),
            PeerMessage::Finish(id, participants) => {
                self.coordinator.finish(id, participants, cx, turn)
            }
            PeerMessage::ScanPart { number, answer } => {
                router.handle_scan_part((from, number), answer, shards, cx, turn);
            }
            // The cluster.
            PeerMessage::Report(bytes) => {
                cluster.handle_report(from, bytes, &shards.control_group(), cx, turn)
            }
            PeerMessage::ReportAsk => self.report_is_due = true,
            PeerMessage::ControlCopy(bytes) => self.handle_control_copy(from, bytes),
            PeerMessage::ControlChanges(bytes) => self.handle_control_changes(from, bytes),
            PeerMessage::ControlFetch { epoch } => {
                cluster.control_sender.handle_fetch(from, epoch, cx, turn)
            }
            PeerMessage::ControlAsk { epoch, orphan } => {
                cluster.control_sender.handle_ask(from, epoch, orphan, cx, turn)
            }
            PeerMessage::ControlEpoch { epoch, report_at } => {
                cluster.control_copy.handle_epoch(
                    from,
                    (epoch, report_at),
                    &shards.control_group(),
                    cx,
                    turn,
                );
            }
            PeerMessage::Inventory { number, inventory } => {
                let control = shards.control_group();
                cluster.handle_inventory(from, number, inventory, &control, cx, turn);
            }
            PeerMessage::RecoveryOrder(order) => recovery::handle_order(order, cx, turn),
            // The other nodes.
            PeerMessage::LogEnds(ends) => self.handle_log_ends(from, ends),
            PeerMessage::Addresses(addresses) => {
                cx.peers.handle_addresses(addresses, &cx.control, &mut turn.effects)
            }
            PeerMessage::LeaderCommitsSeen { asked, clock } => {
                cx.peers.handle_monotonic_clock(from, asked, clock, now)
            }
            PeerMessage::Degraded { reason } => cx.peers.handle_degraded(from, reason, now),
            PeerMessage::Heartbeat(mut heartbeat) => {
                planted_bug!(cx, HeardPeerTrusted, heartbeat.hears_receiver = true);
                cx.peers.time.handle_clock(from, heartbeat.wall, cx.now);
                if let Some(answer) = cx.peers.handle_heartbeat(from, &heartbeat, cx.now) {
                    turn.send(from, answer);
                }
            }
            PeerMessage::ClusterTime { report_at, clocks } => {
                let answer = Relayed { leader: from, clocks, asked: report_at, received: now };
                cx.peers.time.handle_cluster_time(answer, &cx.config);
            }
            PeerMessage::Unreachable(nodes) => {
                cx.peers.handle_unreachable(nodes, &mut turn.effects, cx.now)
            }
        }
    }
}
