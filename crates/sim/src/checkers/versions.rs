//! The version of a key increases with each change and is never reused, also after a delete. A
//! version always has the same value.

use super::Violation;
use crate::clients::history::{Answer, Call, KeyNumber, Operation, ValueNumber};
use std::collections::BTreeMap;

const PROPERTY: &str = "versions";
/// Clients may store versions as floating-point numbers (docs/internals/formats.md).
const VERSION_END: u64 = 1 << 53;

/// Checks the versions in all answers.
///
/// # Errors
/// The first version that has two values, does not increase or is out of range.
pub fn check(operations: &[Operation]) -> Result<(), Violation> {
    let mut values: BTreeMap<(KeyNumber, u64), (ValueNumber, &Operation)> = BTreeMap::new();
    for operation in operations {
        let (version, value) = match (operation.call, operation.answer) {
            (Call::Put { value, .. }, Answer::Put { version, .. }) => (version, value),
            (_, Answer::Value { version, value }) => (version, value),
            _ => continue,
        };
        if version == 0 || version >= VERSION_END {
            return Err(Violation::new(PROPERTY, format!("out of range: {operation}")));
        }
        let (known, first) = *values.entry((operation.key, version)).or_insert((value, operation));
        if known != value {
            return Err(Violation::new(
                PROPERTY,
                format!("one version has two values: {first} and {operation}"),
            ));
        }
    }
    check_increasing(operations)
}

/// A request that starts after an answer never returns a lower version than this answer.
fn check_increasing(operations: &[Operation]) -> Result<(), Violation> {
    let mut answers: BTreeMap<KeyNumber, Vec<(&Operation, u64)>> = BTreeMap::new();
    for operation in operations {
        if let Answer::Put { version, .. } | Answer::Value { version, .. } = operation.answer {
            answers.entry(operation.key).or_default().push((operation, version));
        }
    }
    for mut answers in answers.into_values() {
        let mut by_return = answers.clone();
        by_return.sort_by_key(|(o, _)| o.returned);
        answers.sort_by_key(|(o, _)| o.invoked);
        let mut returned = by_return.into_iter().peekable();
        let mut highest: Option<(&Operation, u64)> = None;
        for (operation, version) in answers {
            while let Some(earlier) =
                returned.next_if(|(o, _)| o.returned.is_some_and(|r| r < operation.invoked))
            {
                if highest.is_none_or(|(_, h)| earlier.1 > h) {
                    highest = Some(earlier);
                }
            }
            let writes = matches!(operation.answer, Answer::Put { .. });
            if let Some((earlier, highest)) = highest
                && (version < highest || (writes && version == highest))
            {
                return Err(Violation::new(
                    PROPERTY,
                    format!("does not increase: {earlier}, then {operation}"),
                ));
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::sample::{delete, get, put};
    use super::*;

    #[test]
    fn versions_increase_and_have_one_value() {
        assert!(check(&[put(1, 1, true, 0, 1), get(1, 1, 2, 3), put(2, 2, false, 4, 5)]).is_ok());
        assert!(
            check(&[put(2, 2, false, 0, 9), put(1, 1, true, 1, 8)]).is_ok(),
            "concurrent writes can have any order"
        );
        assert!(check(&[put(1, 1, true, 0, 1), get(2, 1, 2, 3)]).is_err(), "two values");
        assert!(check(&[put(1, 2, true, 0, 1), put(2, 1, false, 2, 3)]).is_err(), "decreases");
        assert!(
            check(&[put(1, 2, true, 0, 1), delete(true, 2, 3), put(2, 2, true, 4, 5)]).is_err(),
            "reused after a delete"
        );
        assert!(
            check(&[put(1, 2, true, 0, 1), get(1, 2, 2, 3), get(0, 1, 4, 5)]).is_err(),
            "a read returns an old version"
        );
        assert!(check(&[put(1, 1 << 53, true, 0, 1)]).is_err(), "out of range");
    }
}
