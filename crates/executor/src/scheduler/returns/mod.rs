//! Decides whether the next pass waits for the clients of a commit (decision 106).
//!
//! A pass that begins when a commit ends misses the clients that have just been answered. They then
//! form two groups that take turns, and each commit is half full.
//!
//! A client *returns* if it sends another call on the keys of its commit, within the time that the
//! commit took. Each commit is followed by a *wait* that counts these clients. The wait keeps the
//! keys only if most clients of the last commits have returned, so other loads are not delayed.
//! A pool that reuses its connections for unrelated requests looks the same, but they come no
//! sooner for being awaited. So after each wait in vain, more commits keep no keys.
//!
//! Only speed depends on it. A wait has no lock or reservation, and always ends by its timer.

#[cfg(test)]
mod tests;

use flotilla_protocol::home::KeyHash;
use flotilla_types::Key;
use std::collections::BTreeMap;
use std::time::Duration;

/// Longer commits are due to faults or long links, where a wait in vain costs too much.
const TIME_MAX: Duration = Duration::from_millis(100);
/// Further keys of a call do not show that its client has returned.
const CALL_KEYS_MAX: usize = 32;
/// The keys of all waits together. A commit that would exceed this gets none.
const WAIT_KEYS_MAX: usize = 8192;
/// A full table starts again. The busy groups are back after two commits.
const GROUPS_MAX: usize = 1024;
/// The keys are kept if more than this share of the clients has been returning.
const SHARE_MIN: f64 = 0.5;
/// The others are not worth the time of all.
const AWAITED_SHARE_MAX: f64 = 0.875;
/// After waits in vain, up to so many commits keep no keys.
const SKIPS_MAX: u8 = 64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct WaitId(u64);

#[derive(Default)]
pub(super) struct Returns {
    waits: BTreeMap<WaitId, Wait>,
    /// The latest wait of each key.
    wait_by_key: BTreeMap<KeyHash, WaitId>,
    /// The sum of [`Wait::key_count`].
    key_count: usize,
    /// By the key that most calls of a commit use. Only groups whose clients have returned.
    habits: BTreeMap<KeyHash, Habit>,
    last_id: WaitId,
}

/// Call [`Returns::end`] after `time`.
#[derive(Clone, Copy, Debug)]
pub(super) struct NewWait {
    pub(super) id: WaitId,
    pub(super) time: Duration,
    /// Whether no pass may use the keys of the commit, until [`Returns`] hands them back.
    pub(super) keeps_keys: bool,
}

struct Wait {
    group: KeyHash,
    keys: Vec<KeyHash>,
    /// Its part of [`WAIT_KEYS_MAX`].
    key_count: usize,
    calls: usize,
    /// The client of each call that has no successor yet, sorted.
    absent: Vec<u64>,
    /// The kept keys are free once no more than so many are absent.
    absent_max: usize,
    kept: Vec<Key>,
    has_kept_keys: bool,
    commit_time: Duration,
}

/// What the last waits of a group of keys have shown.
#[derive(Clone, Copy, Default)]
struct Habit {
    /// The share of the clients that have returned. Each wait counts as much as all before it.
    share: f64,
    commit_time: Duration,
    /// So many further commits keep no keys.
    skips_left: u8,
    /// The skips after the last wait in vain. They double, and each good wait takes one off.
    skips: u8,
}

fn hashes_of(keys: &[Key]) -> impl Iterator<Item = KeyHash> {
    keys.iter().take(CALL_KEYS_MAX).map(KeyHash::of)
}

impl Returns {
    /// A commit of `keys` has succeeded. `calls` has the client and the keys of each call.
    pub(super) fn begin<'a>(
        &mut self,
        calls: impl Iterator<Item = (u64, &'a [Key])>,
        keys: &[Key],
        commit_time: Duration,
    ) -> Option<NewWait> {
        let mut absent = Vec::new();
        let mut hashes = Vec::new();
        for (client, keys) in calls {
            absent.push(client);
            hashes.extend(hashes_of(keys));
        }
        absent.sort_unstable();
        hashes.sort_unstable();
        let group = hashes.chunk_by(|one, other| one == other).max_by_key(|uses| uses.len())?[0];
        hashes.dedup();
        hashes.shrink_to_fit();
        let key_count = hashes.len().max(keys.len());
        if commit_time.is_zero() || self.key_count + key_count > WAIT_KEYS_MAX {
            return None;
        }

        let habit = self.habits.get(&group);
        // One commit that a fault has delayed says nothing about the time that clients need.
        let usual_time_max = habit.map_or(TIME_MAX, |habit| 2 * habit.commit_time);
        let time = commit_time.min(usual_time_max).min(TIME_MAX);
        let share = habit.map_or(0.0, |habit| habit.share);
        let keeps_keys = share > SHARE_MIN && habit.is_some_and(|habit| habit.skips_left == 0);
        let calls = absent.len();
        let awaited = (calls as f64 * share.min(AWAITED_SHARE_MAX)).ceil() as usize;

        self.last_id.0 += 1;
        let id = self.last_id;
        self.key_count += key_count;
        self.wait_by_key.extend(hashes.iter().map(|hash| (*hash, id)));
        let wait = Wait {
            group,
            keys: hashes,
            key_count,
            calls,
            absent,
            absent_max: calls - awaited,
            kept: if keeps_keys { keys.to_vec() } else { Vec::new() },
            has_kept_keys: keeps_keys,
            commit_time,
        };
        self.waits.insert(id, wait);
        Some(NewWait { id, time, keeps_keys })
    }

    /// A call has arrived. Returns the keys that are no longer kept.
    pub(super) fn note_call(&mut self, client: u64, keys: &[Key]) -> Vec<Key> {
        if self.waits.is_empty() {
            return Vec::new();
        }
        for hash in hashes_of(keys) {
            let Some(id) = self.wait_by_key.get(&hash).copied() else { continue };
            let wait = self.waits.get_mut(&id).expect("a wait leaves the index when it ends");
            let Ok(at) = wait.absent.binary_search(&client) else { continue };
            wait.absent.remove(at);
            if wait.absent.is_empty() {
                return self.end(id);
            }
            if wait.absent.len() <= wait.absent_max {
                return std::mem::take(&mut wait.kept);
            }
            break;
        }
        Vec::new()
    }

    /// Returns the keys that are no longer kept. The wait may have ended before.
    pub(super) fn end(&mut self, id: WaitId) -> Vec<Key> {
        let Some(wait) = self.waits.remove(&id) else { return Vec::new() };
        self.key_count -= wait.key_count;
        for hash in &wait.keys {
            if self.wait_by_key.get(hash) == Some(&id) {
                self.wait_by_key.remove(hash);
            }
        }
        self.learn_from(&wait);
        wait.kept
    }

    fn learn_from(&mut self, wait: &Wait) {
        let returned = wait.calls - wait.absent.len();
        let mut habit = self.habits.remove(&wait.group).unwrap_or_default();
        if returned == 0 && habit.share <= SHARE_MIN {
            return;
        }
        if self.habits.len() >= GROUPS_MAX {
            self.habits.clear();
        }
        habit.share = habit.share.midpoint(returned as f64 / wait.calls as f64);
        habit.commit_time = wait.commit_time;
        if !wait.has_kept_keys {
            habit.skips_left = habit.skips_left.saturating_sub(1);
        } else if wait.absent.len() <= wait.absent_max {
            habit.skips = habit.skips.saturating_sub(1);
        } else {
            habit.skips = (2 * habit.skips + 2).min(SKIPS_MAX);
            habit.skips_left = habit.skips;
        }
        self.habits.insert(wait.group, habit);
    }
}
