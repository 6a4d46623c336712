use super::*;
use std::ops::Range;

const COMMIT_TIME: Duration = Duration::from_millis(2);

fn keys(names: &str) -> Vec<Key> {
    names.split(' ').map(|name| Key::new(name.to_owned()).unwrap()).collect()
}

fn commit(returns: &mut Returns, name: &str, clients: Range<u64>, time: Duration) -> NewWait {
    let keys = keys(name);
    returns.begin(clients.map(|client| (client, &keys[..])), &keys, time).unwrap()
}

/// Clients 0 to 15 commit, and then `next` send calls. Returns how many of those the keys were kept
/// for, or `None` if only the timer has freed them.
fn round(returns: &mut Returns, name: &str, next: Range<u64>) -> Option<usize> {
    let wait = commit(returns, name, 0..16, COMMIT_TIME);
    let mut freed_after = (!wait.keeps_keys).then_some(0);
    let mut freed = Vec::new();
    for (count, client) in (1..).zip(next) {
        freed.extend(returns.note_call(client, &keys(name)));
        if !freed.is_empty() {
            freed_after.get_or_insert(count);
        }
    }
    freed.extend(returns.end(wait.id));
    assert_eq!(freed, if wait.keeps_keys { keys(name) } else { Vec::new() }, "once for each wait");
    freed_after
}

fn with_habit(name: &str) -> Returns {
    let mut returns = Returns::default();
    for _ in 0..4 {
        round(&mut returns, name, 0..16);
    }
    returns
}

#[test]
fn keys_are_kept_for_seven_eighths_once_the_clients_have_returned_twice() {
    let mut returns = Returns::default();
    let kept_for = [(); 4].map(|()| round(&mut returns, "a", 0..16));
    assert_eq!(kept_for, [0, 0, 12, 14].map(Some));
}

#[test]
fn other_clients_are_never_waited_for() {
    let mut returns = Returns::default();
    for _ in 0..8 {
        assert_eq!(round(&mut returns, "a", 8..100), Some(0), "only half return");
    }
}

#[test]
fn clients_that_leave_cost_one_wait() {
    let mut returns = with_habit("a");
    assert_eq!([(); 3].map(|()| round(&mut returns, "a", 0..0)), [None, Some(0), Some(0)]);
    assert!(returns.habits.is_empty() && returns.wait_by_key.is_empty());
}

#[test]
fn wait_ends_with_as_many_clients_as_usually_return() {
    let mut returns = Returns::default();
    let kept_for = [(); 8].map(|()| round(&mut returns, "a", 0..11));
    assert_eq!(kept_for[4..], [Some(11); 4]);
}

/// Eight requests arrive in the time of a commit, on the connections that were answered last.
#[test]
fn steady_arrivals_through_a_pool_are_rarely_waited_for() {
    let mut returns = Returns::default();
    let (mut calls, mut waits) = (8, 0);
    for _ in 0..1_000 {
        let wait = commit(&mut returns, "a", 0..calls, COMMIT_TIME);
        for client in 0..8 {
            returns.note_call(client, &keys("a"));
        }
        returns.end(wait.id);
        calls = if wait.keeps_keys { 16 } else { 8 };
        waits += usize::from(wait.keeps_keys);
    }
    assert!(waits <= 60, "{waits}");
}

#[test]
fn call_on_other_keys_is_not_a_return() {
    let mut returns = with_habit("a");
    let wait = commit(&mut returns, "a", 0..2, COMMIT_TIME);
    for (client, name) in [(0, "b"), (1, "b"), (0, "a"), (0, "a")] {
        assert_eq!(returns.note_call(client, &keys(name)), []);
    }
    assert_eq!(returns.note_call(1, &keys("b a")), keys("a"));
    assert_eq!(returns.end(wait.id), []);
}

#[test]
fn each_group_has_its_own_habit_under_its_busiest_key() {
    let mut returns = with_habit("queue");
    for _ in 0..4 {
        assert_eq!(round(&mut returns, "other", 0..0), Some(0));
    }
    let calls = [keys("job1 queue"), keys("job2 queue")];
    let calls = (0..).zip(calls.iter().map(Vec::as_slice));
    assert!(returns.begin(calls, &keys("job1 job2 queue"), COMMIT_TIME).unwrap().keeps_keys);
}

#[test]
fn long_commit_causes_no_long_wait() {
    let mut returns = with_habit("a");
    for expected in [2 * COMMIT_TIME, TIME_MAX] {
        let wait = commit(&mut returns, "a", 0..1, Duration::from_secs(5));
        assert_eq!(wait.time, expected);
        returns.note_call(0, &keys("a"));
    }
    assert_eq!(commit(&mut returns, "a", 0..1, COMMIT_TIME).time, COMMIT_TIME);
}

#[test]
fn earlier_wait_ends_without_the_later_one_of_its_key() {
    let mut returns = with_habit("a");
    let earlier = commit(&mut returns, "a", 0..16, COMMIT_TIME);
    for client in 0..14 {
        returns.note_call(client, &keys("a"));
    }
    commit(&mut returns, "a", 0..1, COMMIT_TIME);
    assert_eq!(returns.end(earlier.id), []);
    assert_eq!(returns.note_call(0, &keys("a")), keys("a"));
}

#[test]
fn memory_is_bounded() {
    let mut returns = Returns::default();
    let groups = Vec::from_iter((0..2 * WAIT_KEYS_MAX).map(|number| keys(&number.to_string())));
    let begin = |keys: &Vec<Key>| returns.begin([(0, &keys[..])].into_iter(), keys, COMMIT_TIME);
    assert_eq!(groups.iter().filter_map(begin).count(), WAIT_KEYS_MAX);
    for keys in &groups {
        returns.note_call(0, keys);
        assert!(returns.habits.len() <= GROUPS_MAX);
    }
    assert_eq!((returns.waits.len(), returns.wait_by_key.len(), returns.key_count), (0, 0, 0));
}
