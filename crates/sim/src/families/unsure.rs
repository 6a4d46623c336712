//! The family `unsure`: voters lose writes at the worst moment, and power cuts leave a node down.
//!
//! Random faults rarely line up like that, so a run is a series of incidents under the usual load.

use crate::clients::history::Moment;
use crate::coverage::Fault;
use crate::injection::Ending;
use crate::machine::network::HostNumber;
use crate::verdict;
use crate::world::World;
use flotilla_node::GroupView;
use flotilla_protocol::admin::AdminAction;
use flotilla_types::{GroupId, IdSet};
use std::time::Duration;

/// Groups elect leaders without an operator whenever enough of their voters run.
pub(crate) const SERVICE: &str = "service";

const SHARD: GroupId = GroupId(1);
const SERVICE_TIME_MAX: Duration = Duration::from_secs(25);
/// Enough for heartbeats to reach all peers, or for an election.
const NOTICE_TIME: Duration = Duration::from_secs(3);

/// What happens to the voters that still have the forgotten entries.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Witnesses {
    Stay,
    StartLast,
    AnswerAndDie,
    /// All nodes restart on copies of their files.
    BecomeUnsure,
}

impl World {
    pub(crate) fn run_incidents(&mut self, until: Moment) {
        use Witnesses::*;
        while self.now < until && self.violation.is_none() {
            if verdict::is_placed(self) && !self.has_unsure_replicas() {
                match self.rng.faults.below(11) {
                    10 => self.copy_during_split(),
                    0 => self.forget_entries(Stay),
                    1 => self.forget_entries(StartLast),
                    2 | 3 => self.forget_entries(AnswerAndDie),
                    4 => self.forget_entries(BecomeUnsure),
                    5..8 if self.hosts.len() > self.scenario.replicas as usize => {
                        self.forget_move()
                    }
                    _ => self.cut_power_and_keep_one_down(),
                }
            }
            self.run_until(self.now + Duration::from_secs(1));
        }
    }

    /// A bare majority commits entries, and then one of its voters loses them.
    fn forget_entries(&mut self, fate: Witnesses) {
        let mut images: Vec<_> = (0..self.hosts.len()).map(|host| self.take_image(host)).collect();
        let views_at_images = verdict::views(self);
        self.run_until(self.now + NOTICE_TIME);
        let Some(voters) = self.voters_from_leader() else { return };
        if !verdict::is_placed(self) {
            return;
        }
        let (majority, lagging) = voters.split_at(voters.len() / 2 + 1);
        let cuts: Vec<_> = lagging.iter().map(|host| (voters[0], *host)).collect();
        for (leader, host) in cuts.iter().copied() {
            self.network.cut(leader, host);
            self.close_end(leader, host, false);
            self.close_end(host, leader, false);
        }
        self.run_until(self.now + Duration::from_millis(500));

        let victim = *self.rng.faults.pick(majority).expect("not empty");
        let witnesses = majority.iter().copied().filter(|host| *host != victim);
        let loses_replica;
        if self.rng.faults.chance(1, 3) {
            self.kill(victim, true);
            // The file may have had the whole replica.
            loses_replica = self.rng.faults.chance(1, 2) && self.remove_newest_segment(victim);
            if !loses_replica {
                self.damage_last_batch(victim);
            }
        } else {
            loses_replica = self.has_gained_replica(victim, &views_at_images);
            self.restore_image(victim, images.swap_remove(victim));
        }
        // Unsure replicas wait for a voter that has lost its whole replica. That is a limit in
        // docs/concepts/guarantees.md.
        if fate == Witnesses::BecomeUnsure && !loses_replica {
            for host in 0..self.hosts.len() {
                self.kill(host, true);
                self.copy_files(host);
            }
        }
        self.start(victim);
        if fate == Witnesses::AnswerAndDie {
            let term = self.view_of_shard(lagging[0]).map(|view| view.term);
            self.run_until_true(NOTICE_TIME, |world| {
                world.view_of_shard(victim).map(|view| view.term) > term
            });
        }
        if matches!(fate, Witnesses::StartLast | Witnesses::AnswerAndDie) {
            for host in witnesses {
                self.kill(host, true);
            }
        }
        self.end_fault(Ending::Mend(cuts));
        self.run_until(self.now + NOTICE_TIME);
        for host in 0..self.hosts.len() {
            self.start(host);
        }
        self.require_service("all nodes run");
    }

    /// A voter moves to another machine. During that move or soon after it, any machine returns to
    /// the time before it.
    fn forget_move(&mut self) {
        let victim = self.rng.faults.below(self.hosts.len() as u64) as usize;
        let image = self.take_image(victim);
        let Some(voters) = self.voters_from_leader() else { return };
        let drained = *self.rng.faults.pick(&voters).expect("not empty");
        self.request_as_operator(AdminAction::Drain { node: self.hosts[drained].name.clone() });
        self.run_until_true(NOTICE_TIME, |world| {
            world.view_of_shard(voters[0]).is_some_and(|view| view.membership.is_joint())
        });
        let delay = Duration::from_millis(1 << self.rng.faults.below(11));
        self.run_until(self.now + delay);
        self.restore_image(victim, image);
        self.copy_files(victim);
        self.start(victim);
        self.run_until(self.now + NOTICE_TIME);
        self.require_service("all nodes run");
        self.end_fault(Ending::Undrain(drained));
        // The next incident needs groups that have moved back.
        self.run_until(self.now + NOTICE_TIME);
    }

    /// All nodes restart on copies of their files, just after a split was ordered.
    pub fn copy_during_split(&mut self) {
        let is_splitting = |world: &mut World| {
            verdict::desired(world).map(|(control, _)| !control.layout.migrations.is_empty())
        };
        self.request_as_operator(AdminAction::Split { shard: 0, slot: None });
        self.run_until_true(NOTICE_TIME, |world| is_splitting(world) == Some(true));
        let delay = Duration::from_millis(1 << self.rng.faults.below(11));
        self.run_until(self.now + delay);
        for host in 0..self.hosts.len() {
            self.kill(host, true);
            self.copy_files(host);
        }
        for host in 0..self.hosts.len() {
            self.start(host);
        }
        self.require_service("all nodes run");
        if !self.run_until_true(4 * SERVICE_TIME_MAX, |world| is_splitting(world) == Some(false)) {
            self.fail(SERVICE, "a split does not end, although all nodes run".to_owned());
        }
    }

    fn cut_power_and_keep_one_down(&mut self) {
        let down = self.rng.faults.below(self.hosts.len() as u64) as usize;
        // Only a write of several sectors can be torn.
        self.run_until_true(2 * NOTICE_TIME, |world| {
            (0..world.hosts.len()).filter(|host| *host != down).any(|host| {
                world.hosts[host]
                    .running()
                    .is_some_and(|running| running.log_threads.busy_bytes > 1 << 10)
            })
        });
        for host in 0..self.hosts.len() {
            self.kill(host, true);
        }
        self.coverage.fault(Fault::PowerCut, self.now);
        for host in (0..self.hosts.len()).filter(|host| *host != down) {
            self.start(host);
        }
        self.require_service("only one node is down after a power cut");
        self.start(down);
    }

    /// Each group must have a leader, and then a client must write.
    fn require_service(&mut self, circumstances: &str) {
        let serves = self.run_until_true(SERVICE_TIME_MAX, |world| {
            let views = verdict::views(world);
            let leaders = views.iter().filter(|(_, view)| view.leader == Some(view.replica));
            let led: IdSet<GroupId> = leaders.map(|(_, view)| view.group).collect();
            led.len() > world.scenario.shards as usize
        });
        let (writes, _) = self.history.served();
        if !serves
            || !self.run_until_true(SERVICE_TIME_MAX, |world| world.history.served().0 > writes)
        {
            self.fail(SERVICE, format!("the cluster does not serve, although {circumstances}"));
        }
    }

    /// Returns whether the condition came true in time.
    pub fn run_until_true(
        &mut self,
        time_max: Duration,
        holds: impl Fn(&mut World) -> bool,
    ) -> bool {
        let deadline = self.now + time_max;
        while self.now < deadline && self.violation.is_none() {
            if holds(self) {
                return true;
            }
            self.run_until(self.now + Duration::from_millis(1));
        }
        false
    }

    /// Whether the machine has a replica that was not yet a voter in the earlier views.
    fn has_gained_replica(&self, host: HostNumber, earlier: &[(HostNumber, GroupView)]) -> bool {
        let was_voter = |view: &GroupView| {
            earlier.iter().any(|(_, was)| {
                (was.group, was.replica) == (view.group, view.replica)
                    && was.membership.voters.contains_key(&was.replica)
            })
        };
        verdict::views(self).iter().any(|(other, view)| *other == host && !was_voter(view))
    }

    fn view_of_shard(&mut self, host: HostNumber) -> Option<GroupView> {
        self.hosts[host].running()?.node.inspect().find(|view| view.group == SHARD)
    }

    /// The machines with the voters of the shard, beginning with that of its leader.
    fn voters_from_leader(&self) -> Option<Vec<HostNumber>> {
        let mut views = verdict::views(self);
        views.retain(|(_, view)| {
            view.group == SHARD && view.membership.voters.contains_key(&view.replica)
        });
        let leader = views.iter().position(|(_, view)| view.leader == Some(view.replica))?;
        views.rotate_left(leader);
        Some(views.into_iter().map(|(host, _)| host).collect())
    }
}
