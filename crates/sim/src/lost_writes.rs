//! Faults in which a machine loses writes that it has synced: bad sectors, missing files and
//! rollbacks.

use crate::coverage::Fault;
use crate::injection::Ending;
use crate::machine::network::HostNumber;
use crate::verdict;
use crate::world::{SimEvent, World};
use flotilla_control::NodeState;
use flotilla_storage::disk::{SectorFault, SimulatedDisk};
use flotilla_storage::log::damage_tail;
use flotilla_storage::log::remove_newest_segment;
use flotilla_storage::store::{RecentStore, SimulatedStore};
use flotilla_types::NodeId;
use std::collections::BTreeSet;
use std::time::Duration;

/// After this time, the control leader knows of a loss, and has decided on a removal.
const NEWS_TIME: Duration = Duration::from_secs(10);

/// The disks of a machine at one moment.
#[derive(Debug)]
pub struct Image {
    node: Option<NodeId>,
    disk: SimulatedDisk,
    store: SimulatedStore,
}

impl World {
    pub(crate) fn inject_bad_sector(&mut self, host: HostNumber, down: Duration) {
        if self.survives_lost_writes() {
            self.kill(host, true);
            if !self.rng.faults.chance(1, 2) || !self.remove_newest_segment(host) {
                self.damage_last_batch(host);
            }
            self.schedule(down, SimEvent::Start(host, self.hosts[host].incarnation));
        }
    }

    pub(crate) fn begin_rollback(&mut self, host: HostNumber, lost_time: Duration) {
        if self.survives_lost_writes() {
            let image = self.take_image(host);
            self.schedule(lost_time, SimEvent::EndFault(Ending::Rollback(host, image)));
        }
    }

    /// Restores the files, not the whole disk: other faults may end the peers that remember more.
    pub(crate) fn finish_rollback(&mut self, host: HostNumber, image: Image) {
        if !self.healed && self.hosts[host].node_id() == image.node && self.survives_lost_writes() {
            self.restore_image(host, image);
            self.copy_files(host);
            let down = Duration::from_millis(self.rng.faults.between(10, 1_000));
            self.schedule(down, SimEvent::Start(host, self.hosts[host].incarnation));
        }
    }

    pub fn take_image(&self, host: HostNumber) -> Image {
        let host = &self.hosts[host];
        Image {
            node: host.node_id(),
            disk: host.disk.snapshot(),
            store: host.store.engine().snapshot(),
        }
    }

    /// Ends the process.
    pub fn restore_image(&mut self, host: HostNumber, image: Image) {
        self.kill(host, true);
        image.disk.crash(&mut self.rng.faults);
        self.hosts[host].disk = image.disk;
        self.hosts[host].store = RecentStore::new(image.store);
        self.note_lost_writes(Fault::Rollback, host);
    }

    /// Moves the files of a stopped node to a new directory.
    pub fn copy_files(&mut self, host: HostNumber) {
        self.hosts[host].disk = self.hosts[host].disk.copy();
    }

    /// Flips, zeroes or garbles a part of a stopped node's log above its sync mark.
    pub fn damage_last_batch(&mut self, host: HostNumber) {
        let kind = *self.rng.faults.pick(&SectorFault::ALL).expect("not empty");
        if damage_tail(&self.hosts[host].disk, kind, &mut self.rng.faults).is_some() {
            self.note_lost_writes(Fault::BadSector, host);
        }
    }

    /// Of a stopped node. Returns false if the log could not show that.
    pub fn remove_newest_segment(&mut self, host: HostNumber) -> bool {
        let is_removed = remove_newest_segment(&self.hosts[host].disk).is_some();
        if is_removed {
            self.note_lost_writes(Fault::BadSector, host);
        }
        is_removed
    }

    fn note_lost_writes(&mut self, fault: Fault, host: HostNumber) {
        self.trace
            .note(self.now, "lost writes", &[host as u64], || format!("n{}: {fault:?}", host + 1));
        self.coverage.fault(fault, self.now);
        self.disk_lost = Some(self.now);
        self.writes_lost = Some(self.now);
    }

    pub fn has_unsure_replicas(&mut self) -> bool {
        let mut running = self.hosts.iter_mut().filter_map(|host| host.running());
        running.any(|running| running.node.stats().unsure > 0)
    }

    /// Whether the control leader may take an unsure replica for a healthy voter.
    pub(crate) fn has_unreported_loss(&self) -> bool {
        self.writes_lost.is_some_and(|lost| self.now.since(lost) < NEWS_TIME)
    }

    /// Whether each group has at least three voters, all intact. They may be changing.
    fn survives_lost_writes(&mut self) -> bool {
        let now = self.now;
        let are_intact = self.hosts.iter_mut().all(|host| {
            host.flipped_rows.is_empty()
                && host.running().is_some_and(|running| {
                    running.node.stats().damaged == 0 && running.log.has_sector_checksums()
                })
        });
        let has_recent_loss = [self.disk_lost, self.removal_forced]
            .into_iter()
            .flatten()
            .any(|at| now.since(at) < NEWS_TIME);
        let Some((control, _)) = verdict::desired(self) else { return false };
        let has_all_members = control.groups.values().all(|record| {
            let mut nodes = record.all().filter_map(|member| control.nodes.get(&member.node));
            record.voters.len() >= 3
                && record.lost.is_empty()
                && nodes.all(|node| node.state != NodeState::Removed)
        });
        let views = verdict::views(self);
        let has_few_voters = views.iter().any(|(_, view)| {
            let halves = [&view.membership.voters, &view.membership.outgoing];
            halves.iter().any(|half| (1..3).contains(&half.len()))
        });
        // A node reports a replica that a rollback has erased only after the control leader has
        // confirmed its state, which other faults can delay.
        let running: BTreeSet<_> =
            views.iter().map(|(_, view)| (view.group, view.replica)).collect();
        let has_erased_voter = views.iter().any(|(_, view)| {
            let Some(record) = control.groups.get(&view.group) else { return false };
            record.voters.iter().any(|voter| {
                view.membership.voters.contains_key(&voter.replica)
                    && !running.contains(&(view.group, voter.replica))
            })
        });
        are_intact
            && has_all_members
            && !has_recent_loss
            && !has_few_voters
            && !has_erased_voter
            && !self.has_unsure_replicas()
    }
}
