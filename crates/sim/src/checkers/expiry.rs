//! Keys with a TTL: an expired value never returns, and no value expires early.

use super::Violation;
use crate::clients::history::{Answer, Call, KeyNumber, Moment, Operation, ValueNumber};
use std::collections::BTreeMap;
use std::time::Duration;

pub(crate) const PROPERTY: &str = "expiry";
/// With a correct time, a key may expire this much too early. Wall clocks differ by up to 200 ms,
/// and nodes learn the clocks of others with a delay.
pub(crate) const EARLY_MAX: Duration = Duration::from_secs(2);

/// A write does not take effect later, because no node accepts a request after its timeout.
const UNKNOWN_MAX: Duration = Duration::from_secs(20);

/// An attempt to take a lock also counts as a read: of the holder's value, or of an absent key.
fn expiring_by_key(operations: &[Operation]) -> BTreeMap<KeyNumber, Vec<Operation>> {
    let value_of_version = |operation: &Operation| match operation.answer {
        Answer::Put { version, .. } => Some(((operation.key, version), operation.written()?)),
        Answer::Value { version, value } => Some(((operation.key, version), value)),
        _ => None,
    };
    let values: BTreeMap<_, _> = operations.iter().filter_map(value_of_version).collect();
    let mut by_key: BTreeMap<KeyNumber, Vec<Operation>> = BTreeMap::new();
    for operation in operations {
        let Call::PutWithTtl { is_lock, .. } = operation.call else { continue };
        let all = by_key.entry(operation.key).or_default();
        let read = |answer| Operation { call: Call::Get, answer, ..*operation };
        match operation.answer {
            Answer::GuardFailed { present: Some(version) } => {
                let holder = values.get(&(operation.key, version));
                all.extend(holder.map(|&value| read(Answer::Value { version, value })));
            }
            Answer::Put { .. } if is_lock => all.extend([read(Answer::Absent), *operation]),
            _ => all.push(*operation),
        }
    }
    for operation in operations.iter().filter(|o| o.call == Call::Get) {
        if let Some(all) = by_key.get_mut(&operation.key) {
            all.push(*operation);
        }
    }
    by_key
}

/// Checks that no read returns a value after the key has expired.
///
/// # Errors
/// The first value that returns.
pub fn check_never_back(operations: &[Operation]) -> Result<(), Violation> {
    for operations in expiring_by_key(operations).into_values() {
        // The earliest time at which each value certainly existed.
        let mut existed: BTreeMap<ValueNumber, Moment> = BTreeMap::new();
        for operation in &operations {
            let seen = match operation.answer {
                Answer::Put { .. } => operation.written(),
                Answer::Value { value, .. } => Some(value),
                _ => None,
            };
            if let (Some(value), Some(returned)) = (seen, operation.returned) {
                let first = existed.entry(value).or_insert(returned);
                *first = (*first).min(returned);
            }
        }
        let absent: Vec<&Operation> =
            operations.iter().filter(|o| o.answer == Answer::Absent).collect();
        for read in &operations {
            let Answer::Value { value, .. } = read.answer else { continue };
            let expired = absent.iter().find(|a| {
                a.invoked > existed[&value]
                    && a.returned.is_some_and(|returned| returned < read.invoked)
            });
            if let Some(expired) = expired {
                return Err(Violation::new(
                    PROPERTY,
                    format!("an expired value returned: {expired}, then {read}"),
                ));
            }
        }
    }
    Ok(())
}

/// Checks that each value exists until its deadline, unless another write may have replaced it.
///
/// # Errors
/// The first value that expired early.
pub fn check_not_early(operations: &[Operation]) -> Result<(), Violation> {
    for operations in expiring_by_key(operations).into_values() {
        for write in operations.iter().filter(|o| matches!(o.answer, Answer::Put { .. })) {
            let Call::PutWithTtl { ttl_ms, .. } = write.call else { continue };
            let end = write.invoked + Duration::from_millis(ttl_ms);
            let precedes = |a: &Operation, b: &Operation| {
                a.answer != Answer::Unknown && a.returned.is_some_and(|r| r < b.invoked)
            };
            let early = operations.iter().find(|read| {
                let is_early = read.answer == Answer::Absent
                    && precedes(write, read)
                    && read.returned.is_some_and(|r| r + EARLY_MAX < end);
                let another = || {
                    let mut others = operations
                        .iter()
                        .filter(|o| o.written().is_some() && o.written() != write.written());
                    let is_over = |o: &Operation| {
                        precedes(o, write) || o.invoked + UNKNOWN_MAX < write.invoked
                    };
                    others.any(|o| {
                        // A lock replaces no value.
                        let is_lock = matches!(o.call, Call::PutWithTtl { is_lock: true, .. });
                        !is_lock
                            && o.answer != Answer::NotApplied
                            && !is_over(o)
                            && !precedes(read, o)
                    })
                };
                is_early && !another()
            });
            if let Some(read) = early {
                return Err(Violation::new(
                    PROPERTY,
                    format!("expired early: {write}, then {read}"),
                ));
            }
        }
    }
    Ok(())
}

/// Checks that no read returns a value later than `late_max` after its deadline. Keys do not expire
/// while their shard has no leader.
///
/// # Errors
/// The first value that expired late.
pub fn check_not_late(operations: &[Operation], late_max: Duration) -> Result<(), Violation> {
    for operations in expiring_by_key(operations).into_values() {
        let ends = operations.iter().filter(|o| matches!(o.answer, Answer::Put { .. })).filter_map(
            |write| {
                let Call::PutWithTtl { value, ttl_ms, .. } = write.call else { return None };
                Some((value, write.returned? + Duration::from_millis(ttl_ms) + late_max))
            },
        );
        let ends: BTreeMap<ValueNumber, Moment> = ends.collect();
        let late = |read: &&Operation| {
            let Answer::Value { value, .. } = read.answer else { return false };
            ends.get(&value).is_some_and(|end| read.invoked > *end)
        };
        if let Some(read) = operations.iter().find(late) {
            return Err(Violation::new(PROPERTY, format!("expired late: {read}")));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::sample::{absent, get, op};
    use super::*;

    const MS: u64 = 1_000_000;

    fn put(value: u64, answer: Answer, from: u64, to: u64) -> Operation {
        op(
            Call::PutWithTtl { value: ValueNumber(value), ttl_ms: 5_000, is_lock: false },
            answer,
            from,
            to,
        )
    }

    fn acknowledged(value: u64, version: u64, from: u64, to: u64) -> Operation {
        put(value, Answer::Put { version, created: true }, from, to)
    }

    #[test]
    fn expired_value_never_returns() {
        let holds = |operations: &[Operation]| check_never_back(operations).is_ok();
        assert!(holds(&[acknowledged(1, 1, 0, 1), get(1, 1, 2, 3), absent(4, 5), absent(6, 7)]));
        assert!(!holds(&[acknowledged(1, 1, 0, 1), absent(4, 5), get(1, 1, 6, 7)]));
        assert!(holds(&[acknowledged(1, 1, 0, 1), absent(4, 7), get(1, 1, 5, 6)]), "concurrent");
        assert!(
            holds(&[acknowledged(1, 1, 0, 6), absent(4, 5), get(1, 1, 7, 8)]),
            "written after the read"
        );
        let unknown = put(1, Answer::Unknown, 0, 1);
        assert!(
            holds(&[unknown, absent(4, 5), get(1, 1, 6, 7)]),
            "an unknown write may take effect late"
        );
        assert!(!holds(&[unknown, get(1, 1, 2, 3), absent(4, 5), get(1, 1, 6, 7)]));
        assert!(
            holds(&[
                acknowledged(1, 1, 0, 1),
                absent(4, 5),
                acknowledged(2, 2, 6, 7),
                get(2, 2, 8, 9)
            ]),
            "another value"
        );
    }

    #[test]
    fn lock_has_one_holder_until_its_deadline() {
        let lock = |value, answer, at| {
            let call = Call::PutWithTtl { value: ValueNumber(value), ttl_ms: 5_000, is_lock: true };
            op(call, answer, at * MS, (at + 1) * MS)
        };
        let taken = |value, at| lock(value, Answer::Put { version: value, created: true }, at);
        let refused = |at| lock(9, Answer::GuardFailed { present: Some(1) }, at);
        assert!(check_not_early(&[taken(1, 0), refused(10), taken(2, 5_000)]).is_ok());
        assert!(check_not_early(&[taken(1, 0), taken(2, 10)]).is_err());
        assert!(check_never_back(&[taken(1, 0), taken(2, 5_000), refused(6_000)]).is_err());
        assert!(check_not_late(&[taken(1, 0), refused(9_000)], Duration::from_secs(2)).is_err());
    }

    #[test]
    fn value_does_not_expire_early() {
        let holds = |operations: &[Operation]| check_not_early(operations).is_ok();
        assert!(holds(&[acknowledged(1, 1, 0, MS), absent(4_200 * MS, 4_300 * MS)]));
        assert!(!holds(&[acknowledged(1, 1, 0, MS), absent(2_000 * MS, 2_100 * MS)]));
        let other = put(2, Answer::Unknown, 0, 2 * MS);
        assert!(
            holds(&[acknowledged(1, 1, 0, MS), other, absent(2_000 * MS, 2_100 * MS)]),
            "the other write may have replaced it and expired"
        );
        assert!(holds(&[absent(0, MS), acknowledged(1, 1, 2 * MS, 3 * MS)]));
    }

    #[test]
    fn value_is_not_visible_long_after_its_deadline() {
        let holds = |read: u64| {
            check_not_late(
                &[acknowledged(1, 1, 0, MS), get(1, 1, read, read + 1)],
                Duration::from_secs(3),
            )
            .is_ok()
        };
        assert!(holds(8_000 * MS));
        assert!(!holds(8_002 * MS));
    }
}
