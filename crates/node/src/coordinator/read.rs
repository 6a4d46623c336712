//! A transaction without writes takes no locks. It reads all its shards until a round finds no
//! change since the last one. Then all values existed at one moment, between the two rounds.

use super::client::Client;
use crate::turn::Turn;
use flotilla_protocol::request::{Reply, Request};
use flotilla_protocol::transaction::{Part, ShardRead, ShardReply, Vote};
use flotilla_types::{Check, Expected, Instant};
use std::sync::Arc;

/// If the keys change in each round, the transaction has lost its try. That happens earlier if the
/// rounds have taken a quarter of its time.
const ROUNDS_MAX: usize = 4;

#[derive(Debug)]
pub(super) struct Read {
    pub(super) client: Client,
    /// The last stamp and vote of each participant.
    seen: Vec<(Option<u128>, Vote)>,
    rounds: usize,
    missing: usize,
    has_changed: bool,
    /// The size of the values of a part that had too little space in this round.
    refused_bytes: Option<u64>,
}

pub(super) enum Progress {
    Reading,
    Complete,
    Contended,
}

impl Read {
    pub(super) fn begin(task: u64, client: Client, turn: &mut Turn) -> Read {
        let mut read = Read {
            seen: vec![Default::default(); client.parts.len()],
            client,
            rounds: 0,
            missing: 0,
            has_changed: false,
            refused_bytes: None,
        };
        read.begin_round(task, turn);
        read
    }

    fn begin_round(&mut self, task: u64, turn: &mut Turn) {
        self.rounds += 1;
        self.missing = self.seen.len();
        self.has_changed = false;
        for (at, part) in self.client.parts.iter().enumerate() {
            let read = ShardRead::Part { part: Part::clone(part), known: self.seen[at].0 };
            let request = Request::ReadShard(self.client.groups[at], Arc::new(read));
            self.client.send(task, at, request, self.client.waiter.expires, turn);
        }
    }

    /// Returns the reply to act on. `NeedsSpace` is held back until the round is complete, so that
    /// the next try knows all sizes, and no values arrive after their permit has ended.
    pub(super) fn collect_sizes(&mut self, participant: usize, reply: Reply) -> Option<Reply> {
        self.client.note_size(participant, &reply);
        match reply {
            Reply::Shard(ShardReply::NeedsSpace(bytes)) => self.refused_bytes = Some(bytes),
            Reply::Shard(ShardReply::Read { .. }) if self.refused_bytes.is_some() => {}
            reply => return Some(reply),
        }
        self.missing -= 1;
        if self.missing > 0 {
            return None;
        }
        self.refused_bytes.map(|bytes| Reply::Shard(ShardReply::NeedsSpace(bytes)))
    }

    pub(super) fn handle_reply(
        &mut self,
        task: u64,
        participant: usize,
        stamp: u128,
        vote: Option<Vote>,
        now: Instant,
        turn: &mut Turn,
    ) -> Progress {
        if let Some(vote) = vote {
            self.seen[participant] = (Some(stamp), vote);
            self.has_changed = true;
        }
        self.missing -= 1;
        let is_slow = self.rounds > 1
            && 3 * (now - self.client.attempted_at) >= self.client.waiter.expires - now;
        match self.missing {
            0 if !self.has_changed || self.seen.len() == 1 || self.is_decided() => {
                return Progress::Complete;
            }
            0 if self.rounds == ROUNDS_MAX || is_slow => return Progress::Contended,
            0 => self.begin_round(task, turn),
            _ => {}
        }
        Progress::Reading
    }

    /// One round is enough for the checks of an executor. It has seen their versions before, and a
    /// key never gets one twice. So those that still hold have all held when the round began.
    fn is_decided(&self) -> bool {
        let parts = || self.client.parts.iter().map(|part| &part.transaction);
        let is_version = |check: &Check| matches!(check.expected, Expected::Version(_));
        self.client.terms().is_try
            && parts().all(|part| part.operations().next().is_none())
            && (self.seen.iter().any(|(_, vote)| !vote.holds)
                || parts().flat_map(|part| &part.checks).all(is_version))
    }

    pub(super) fn answer(self, turn: &mut Turn) {
        let succeeded = self.seen.iter().all(|(_, vote)| vote.holds);
        let results = self.seen.into_iter().map(|(_, vote)| vote.into_branch(succeeded));
        self.client.succeed(succeeded, results, turn);
    }
}
