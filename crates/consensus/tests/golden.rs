//! Runs the golden scripts of `testscripts/`. `cargo xtask golden` rewrites their outputs.

use crate::cluster::{Cluster, Disk, member};
use bytes::Bytes;
use flotilla_consensus::{LeadershipChecks, ReadConfirm, ReadToConfirm, ResolvedRead};
use flotilla_types::{GroupId, Instant, LogIndex, MemberStep, MembershipChange, NodeId, ReplicaId};
use goldenscript::{Command, Context};
use std::error::Error;
use std::path::{Path, PathBuf};

/// Runs the commands of one script.
struct Runner {
    cluster: Cluster,
    checks: LeadershipChecks,
    /// The requests of the last check.
    requests: Vec<(NodeId, ReadConfirm)>,
}

#[test]
fn scripts() {
    let list = |directory: &Path| -> Vec<PathBuf> {
        let mut paths: Vec<_> = directory
            .read_dir()
            .expect("a directory")
            .map(|e| e.expect("a directory entry").path())
            .collect();
        paths.sort();
        paths
    };
    let areas = list(Path::new(concat!(env!("CARGO_MANIFEST_DIR"), "/testscripts")));
    let scripts: Vec<PathBuf> = areas.iter().flat_map(|area| list(area)).collect();
    assert!(!scripts.is_empty(), "there are no scripts");
    for script in scripts {
        let mut runner = Runner {
            cluster: Cluster::default(),
            checks: LeadershipChecks::new(NodeId(101)),
            requests: Vec::new(),
        };
        goldenscript::run(&mut runner, &script)
            .unwrap_or_else(|error| panic!("{}: {error}", script.display()));
    }
}

impl Runner {
    fn command(&mut self, command: &Command) -> Result<String, Box<dyn Error>> {
        let mut args = command.consume_args();
        let mut next = || args.next_pos().map(str::to_owned).ok_or("missing argument");
        let id = |text: String| text.trim_start_matches('n').parse::<u64>();
        match command.name.as_str() {
            // cluster n1 n2 n3 [learner=n4]: a new group with this membership
            "cluster" => {
                let (mut voters, mut learners) = (Vec::new(), Vec::new());
                while let Some(voter) = args.next_pos() {
                    voters.push(id(voter.to_owned())?);
                }
                while let Some((_, learner)) = args.next_key() {
                    learners.push(id(learner.to_owned())?);
                }
                self.cluster = Cluster::new(&voters, &learners);
            }
            // new n4: an empty replica that waits for a snapshot
            "new" => self.cluster.add(id(next()?)?, Disk::default()),
            "campaign" => self.cluster.group(id(next()?)?).campaign(),
            "forget-leader" => self.cluster.group(id(next()?)?).forget_leader(),
            // distance 9: all replicas expect round trips of that many ticks
            "distance" => {
                let ticks = next()?.parse()?;
                for replica in self.cluster.replicas.values_mut() {
                    replica.group.set_round_trip_ticks(ticks);
                }
            }
            // tick n1 60
            "tick" => {
                let (id, count) = (id(next()?)?, next()?.parse::<usize>()?);
                (0..count).for_each(|_| self.cluster.group(id).tick());
            }
            "tick-patiently" => {
                let (id, count) = (id(next()?)?, next()?.parse::<usize>()?);
                (0..count).for_each(|_| self.cluster.group(id).tick_patiently());
            }
            // pass 6: that many ticks of all replicas, each followed by `settle`
            "pass" => {
                for _ in 0..next()?.parse::<usize>()? {
                    self.cluster.replicas.values_mut().for_each(|replica| replica.group.tick());
                    self.cluster.settle();
                }
            }
            // propose n1 value
            "propose" => {
                let (id, value) = (id(next()?)?, next()?);
                let (term, index) = self.cluster.group(id).propose(Bytes::from(value))?;
                return Ok(format!("{index} {term}\n"));
            }
            // change n1 voter=n4 learner=n5 remove=n2; without steps: end the joint configuration
            "change" => {
                let leader = id(next()?)?;
                let mut change = MembershipChange::default();
                while let Some((what, of)) = args.next_key() {
                    let of = id(of.to_owned())?;
                    change.steps.push(match what {
                        "voter" => MemberStep::AddVoter(member(of)),
                        "learner" => MemberStep::AddLearner(member(of)),
                        _ => MemberStep::Remove(ReplicaId(of)),
                    });
                }
                let (term, index) = self.cluster.group(leader).propose_membership(&change)?;
                return Ok(format!("{index} {term}\n"));
            }
            "transfer" => {
                let (from, to) = (id(next()?)?, id(next()?)?);
                self.cluster.group(from).transfer_leadership(ReplicaId(to));
            }
            "transferring" => {
                return Ok(format!("{}\n", self.cluster.group(id(next()?)?).is_transferring()));
            }
            // stall n1: its disk completes no writes until `persist`
            "stall" => self.cluster.replica(id(next()?)?).stalled = true,
            "persist" => {
                let id = id(next()?)?;
                self.cluster.replica(id).stalled = false;
                self.cluster.persist(id);
            }
            "cut" => drop(self.cluster.cut.insert(id(next()?)?)),
            "heal" => self.cluster.cut.clear(),
            "restart" => self.cluster.restart(id(next()?)?),
            "purge" => {
                let (id, index) = (id(next()?)?, LogIndex(next()?.parse()?));
                self.cluster.group(id).purge(index);
            }
            "work" => self.cluster.work(),
            "deliver" => self.cluster.deliver(),
            "settle" => self.cluster.settle(),
            "status" => return Ok(self.cluster.status()),
            "serves-reads" => {
                return Ok(format!("{}\n", self.cluster.group(id(next()?)?).serves_reads()));
            }
            // read n1: the leader n1 begins a check
            "read" => return self.read(id(next()?)?),
            // answer n2: the node of n2 answers the last check
            "answer" => return self.answer(id(next()?)?),
            "drop-group" => {
                let mut resolved = Vec::new();
                self.checks.drop_group(GroupId(1), &mut resolved);
                return Ok(show_resolved(&resolved));
            }
            name => return Err(format!("unknown command {name}").into()),
        }
        args.reject_next()?;
        Ok(std::mem::take(&mut self.cluster.trace))
    }

    fn read(&mut self, leader: u64) -> Result<String, Box<dyn Error>> {
        let group = self.cluster.group(leader);
        let read = ReadToConfirm {
            group: GroupId(1),
            term: group.term(),
            read_index: group.commit(),
            membership: group.membership(),
        };
        let mut resolved = Vec::new();
        let check = self.checks.begin(Instant::ZERO, [read], &mut resolved);
        self.requests = self.checks.questions(check, |_| true);
        let nodes: Vec<_> =
            self.requests.iter().map(|(node, _)| format!("n{}", node_replica(*node))).collect();
        Ok(format!("check {check} asks ({})\n{}", nodes.join(" "), show_resolved(&resolved)))
    }

    fn answer(&mut self, of: u64) -> Result<String, Box<dyn Error>> {
        let node = NodeId(of + 100);
        let (_, request) = self
            .requests
            .iter()
            .find(|(to, _)| *to == node)
            .ok_or("the check did not ask this node")?;
        let term = self.cluster.replicas[&of].group.term();
        let answer = request.answer(|_, requested| requested == term);
        let mut resolved = Vec::new();
        self.checks.confirm(node, &answer, &mut resolved);
        let shares =
            if answer.confirmed[..] == [1] { "shares the term" } else { "does not share the term" };
        Ok(format!("n{of} {shares}\n{}", show_resolved(&resolved)))
    }
}

fn node_replica(node: NodeId) -> u64 {
    node.0 - 100
}

fn show_resolved(resolved: &[ResolvedRead]) -> String {
    let show = |read: &ResolvedRead| match read.read_index {
        Some(index) => format!("check {} confirmed: read at {index}\n", read.check),
        None => format!("check {} not confirmed\n", read.check),
    };
    resolved.iter().map(show).collect()
}

impl goldenscript::Runner for Runner {
    type Command = Command;

    fn run(&mut self, command: &Command, _: &Context) -> Result<String, Box<dyn Error>> {
        self.command(command)
    }
}
