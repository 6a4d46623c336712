//! Exactly once: an increment with an idempotency key takes effect at most once, however often it
//! is repeated. All its answers are equal, and the total includes each acknowledged increment.
//!
//! Each increment adds 1. So the returned values show the order of the increments.

use super::Violation;
use crate::clients::history::{Answer, Call, KeyNumber, Moment, Operation};
use std::collections::BTreeMap;

pub(crate) const PROPERTY: &str = "exactly once";

/// The value of each counter at the end of a run.
pub type Counters = BTreeMap<KeyNumber, i64>;

/// All requests with the same id.
struct Request<'a> {
    key: KeyNumber,
    first_invoked: Moment,
    /// The first answer, with value and version.
    done: Option<(&'a Operation, i64, u64)>,
    may_be_done: bool,
}

fn requests(operations: &[Operation]) -> Result<BTreeMap<u64, Request<'_>>, Violation> {
    let mut requests: BTreeMap<u64, Request<'_>> = BTreeMap::new();
    for operation in operations {
        let Call::Increment { id } = operation.call else { continue };
        let new = Request {
            key: operation.key,
            first_invoked: operation.invoked,
            done: None,
            may_be_done: false,
        };
        let request = requests.entry(id).or_insert(new);
        match (operation.answer, request.done) {
            (Answer::Incremented { value, version }, None) => {
                request.done = Some((operation, value, version))
            }
            (Answer::Incremented { value, version }, Some((first, was, was_version))) => {
                if (value, version) != (was, was_version) {
                    return Err(Violation::new(
                        PROPERTY,
                        format!("one request has two answers: {first} and {operation}"),
                    ));
                }
                if operation.returned < first.returned {
                    request.done = Some((operation, value, version));
                }
            }
            (Answer::Unknown, _) => request.may_be_done = true,
            _ => {}
        }
    }
    Ok(requests)
}

/// Checks the answers.
///
/// # Errors
/// A request with two different answers, or two requests with answers that contradict each other.
pub fn check_answers(operations: &[Operation]) -> Result<(), Violation> {
    let mut by_key: BTreeMap<KeyNumber, Vec<(Moment, i64, u64, &Operation)>> = BTreeMap::new();
    for request in requests(operations)?.into_values() {
        if let Some((operation, value, version)) = request.done {
            by_key.entry(request.key).or_default().push((
                request.first_invoked,
                value,
                version,
                operation,
            ));
        }
    }
    for mut done in by_key.into_values() {
        done.sort_by_key(|(_, value, _, _)| *value);
        if let Some(pair) =
            done.windows(2).find(|pair| pair[0].1 == pair[1].1 || pair[0].2 >= pair[1].2)
        {
            return Err(Violation::new(
                PROPERTY,
                format!("contradiction: {} and {}", pair[0].3, pair[1].3),
            ));
        }
        // No increment may have started after the answer of one with a higher value.
        let mut earliest: Option<&Operation> = None;
        for (first_invoked, _, _, operation) in done.iter().rev() {
            if let Some(higher) = earliest
                .filter(|higher| higher.returned.is_some_and(|returned| returned < *first_invoked))
            {
                return Err(Violation::new(
                    PROPERTY,
                    format!("the counter decreased: {higher}, then {operation}"),
                ));
            }
            if earliest.is_none_or(|higher| operation.returned < higher.returned) {
                earliest = Some(operation);
            }
        }
    }
    Ok(())
}

/// Compares the answers with the final values.
///
/// # Errors
/// The first counter that lacks an acknowledged increment, or has too many.
pub fn check_totals(operations: &[Operation], counters: &Counters) -> Result<(), Violation> {
    let mut bounds: BTreeMap<KeyNumber, (i64, i64)> = BTreeMap::new();
    for request in requests(operations)?.into_values() {
        let (least, most) = bounds.entry(request.key).or_default();
        *least += i64::from(request.done.is_some());
        *most += i64::from(request.done.is_some() || request.may_be_done);
    }
    for (key, (least, most)) in bounds {
        let total = counters.get(&key).copied().unwrap_or(0);
        if !(least..=most).contains(&total) {
            let detail = format!(
                "counter {} is {total}; {least} increments were acknowledged, at most {most} can \
                 have taken effect",
                key.0
            );
            return Err(Violation::new(PROPERTY, detail));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::sample::op;
    use super::*;

    fn increment(id: u64, answer: Option<i64>, from: u64, to: u64) -> Operation {
        let answer = answer.map_or(Answer::Unknown, |value| Answer::Incremented {
            value,
            version: 10 + value as u64,
        });
        op(Call::Increment { id }, answer, from, to)
    }

    fn holds(operations: &[Operation], total: i64) -> bool {
        let counters = Counters::from([(KeyNumber(0), total)]);
        check_answers(operations).is_ok() && check_totals(operations, &counters).is_ok()
    }

    #[test]
    fn increment_takes_effect_once() {
        let (first, second) = (increment(1, Some(1), 0, 1), increment(2, Some(2), 2, 3));
        assert!(holds(&[first, second, increment(1, Some(1), 4, 5)], 2));
        assert!(!holds(&[first, second, increment(1, Some(3), 4, 5)], 3), "applied twice");
        assert!(!holds(&[first, second], 3), "one increment too many");
        assert!(!holds(&[first, second], 1), "lost");
        assert!(!holds(&[first, increment(2, Some(1), 2, 3)], 2), "two increments with one value");
        assert!(
            !holds(&[increment(1, Some(2), 0, 1), increment(2, Some(1), 2, 3)], 2),
            "decreased"
        );
        assert!(
            holds(&[increment(1, Some(2), 0, 3), increment(2, Some(1), 2, 4)], 2),
            "concurrent"
        );
    }

    #[test]
    fn unknown_increment_may_take_effect() {
        let (known, unknown) = (increment(1, Some(1), 0, 1), increment(2, None, 2, 3));
        assert!(
            holds(&[known, unknown], 1)
                && holds(&[known, unknown], 2)
                && !holds(&[known, unknown], 3)
        );
        assert!(holds(&[known, unknown, increment(2, Some(2), 4, 5)], 2));
        assert!(!holds(&[known, op(Call::Increment { id: 2 }, Answer::NotApplied, 2, 3)], 2));
    }
}
