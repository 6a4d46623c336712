//! The times after which a leader, a node, a link or this process counts as failed.
//!
//! Several crates use them, and each relies on the others: a node must not relay around a leader
//! that an election is about to replace, for example. The assertions at the end state that order,
//! so a change that breaks it does not compile. Times that concern one file stay in that file.

use std::time::Duration;

/// One tick of Raft.
pub const TICK: Duration = Duration::from_millis(30);
/// A leader sends heartbeats this often.
pub const HEARTBEAT_TICKS: usize = 7;
/// The shortest election timeout. Two heartbeats in a row may get lost.
pub const ELECTION_TICKS_MIN: usize = 3 * HEARTBEAT_TICKS;
/// The longest election timeout.
pub const ELECTION_TICKS_MAX: usize = 2 * ELECTION_TICKS_MIN;
/// If a leader's process has ended, a follower campaigns after this time unless the link returns.
pub const LOST_LEADER_GRACE: Duration = Duration::from_millis(100);
/// A node that has missed a shard's leader for this long lets other nodes relay its requests.
pub const RELAY_AFTER: Duration = Duration::from_millis(1_500);
/// On a local network, a group has replaced a leader that was silent for this long.
pub const ELECTION_TIME_MAX: Duration = Duration::from_secs(2);
/// On the longest links, a group with a majority has elected a leader after this time. It does not
/// follow the measured round trips, because a node that has just started has none.
pub const DISTANT_ELECTION_TIME_MAX: Duration = ELECTION_TIME_MAX.saturating_mul(2);
/// A node that has reached no leader for this long is not ready.
pub const NO_LEADER_TIME_MAX: Duration = Duration::from_secs(5);

/// A monitored peer gets a probe if its last heartbeat is this old.
pub const PROBE_AFTER: Duration = Duration::from_millis(300);
/// A monitored peer that sends nothing for this long is unreachable.
pub const SILENCE_MAX: Duration = Duration::from_secs(1);
/// How often each node reports to the control group's leader, and that leader plans.
pub const REPORT_INTERVAL: Duration = Duration::from_millis(500);
/// A report that is older than this does not show the present state of its node.
pub const REPORT_FRESH_TIME: Duration = REPORT_INTERVAL.saturating_mul(3);
/// A node that has not answered or reported for this long is down. Until then it is suspect.
pub const DOWN_AFTER: Duration = Duration::from_secs(3);

/// A write that a link has held for this long goes back to its node, whose client may have left.
pub const LINK_STALL_MIN: Duration = Duration::from_millis(250);
/// A link ends if its sent bytes are not acknowledged in this time.
pub const UNACKNOWLEDGED_TIME_MAX: Duration = Duration::from_millis(2_500);
/// The pause between two dials of a peer doubles up to this time.
pub const DIAL_BACKOFF_MAX: Duration = Duration::from_secs(1);
/// Each pause between two dials is randomly shorter or longer, by at most this share.
pub const DIAL_JITTER_PERCENT: u32 = 25;
/// Before a node creates a cluster, it listens this long for members that dial its address.
pub const CLAIM_LISTEN_TIME: Duration = Duration::from_millis(2_800);
/// A process whose link was refused dials again within this time, unless it has ended.
pub const REDIAL_TIME_MAX: Duration = Duration::from_secs(5);

/// If a timer is this late, the node reads its sockets before it handles the timer.
pub const LATE_TIMER_MIN: Duration = Duration::from_millis(100);
/// A process that has not run for this long was paused or starved. It does not blame its peers for
/// their silence, because it still has to read the messages that arrived meanwhile.
pub const PAUSE_MIN: Duration = Duration::from_millis(500);
/// After a pause of this length, a Sentinel asks the others before it names a node again.
pub const SENTINEL_PAUSE_MIN: Duration = Duration::from_millis(800);
/// After a pause of this length, writes get more time to learn their outcomes.
pub const FREEZE_MIN: Duration = ELECTION_TIME_MAX;

const HEARTBEAT_INTERVAL: Duration = TICK.saturating_mul(HEARTBEAT_TICKS as u32);
const ELECTION_TIMEOUT_MIN: Duration = TICK.saturating_mul(ELECTION_TICKS_MIN as u32);
const ELECTION_TIMEOUT_MAX: Duration = TICK.saturating_mul(ELECTION_TICKS_MAX as u32);
const DIAL_PAUSE_MAX: Duration =
    DIAL_BACKOFF_MAX.saturating_mul(100 + DIAL_JITTER_PERCENT).checked_div(100).unwrap();
/// TCP repeats the first packet of a dial after one second.
const DIAL_WITH_LOSS_TIME: Duration = DIAL_PAUSE_MAX.saturating_add(Duration::from_secs(1));

const fn is_ascending(times: &[Duration]) -> bool {
    match times {
        [first, rest @ ..] if !rest.is_empty() => {
            first.as_nanos() < rest[0].as_nanos() && is_ascending(rest)
        }
        _ => true,
    }
}

const _: () = {
    assert!(
        is_ascending(&[TICK, LOST_LEADER_GRACE, ELECTION_TIMEOUT_MIN]),
        "a leader whose process has ended is replaced sooner than a silent one"
    );
    assert!(
        is_ascending(&[SILENCE_MAX, ELECTION_TIMEOUT_MAX, RELAY_AFTER, ELECTION_TIME_MAX]),
        "a request waits for an election before it takes another way"
    );
    assert!(
        is_ascending(&[DISTANT_ELECTION_TIME_MAX, NO_LEADER_TIME_MAX]),
        "a node stays ready during an election"
    );
    assert!(
        is_ascending(&[HEARTBEAT_INTERVAL, PROBE_AFTER, SILENCE_MAX]),
        "only a peer without heartbeats gets a probe, and it has time to answer"
    );
    assert!(
        is_ascending(&[HEARTBEAT_INTERVAL, LINK_STALL_MIN, PAUSE_MIN]),
        "the silence between two heartbeats is no stall, and a pause of either end is one"
    );
    assert!(
        is_ascending(&[SILENCE_MAX, UNACKNOWLEDGED_TIME_MAX, DOWN_AFTER]),
        "a node is suspect before its link ends, and down only after that"
    );
    assert!(
        is_ascending(&[REPORT_FRESH_TIME, ELECTION_TIME_MAX, DOWN_AFTER]),
        "an election in the control group does not make the reporting nodes count as down"
    );
    assert!(
        is_ascending(&[DIAL_WITH_LOSS_TIME, CLAIM_LISTEN_TIME]),
        "an empty node hears the members before it can create a second cluster"
    );
    assert!(
        is_ascending(&[DIAL_WITH_LOSS_TIME, REDIAL_TIME_MAX]),
        "a refused process that still runs does not count as ended"
    );
    assert!(
        is_ascending(&[TICK, LATE_TIMER_MIN, PAUSE_MIN, ELECTION_TIMEOUT_MIN, FREEZE_MIN]),
        "a process notices its own pause before it would take its leader for dead"
    );
    assert!(
        is_ascending(&[PAUSE_MIN, SENTINEL_PAUSE_MIN, SILENCE_MAX]),
        "a Sentinel notices a pause that is long enough for the others to move its clients"
    );
};
