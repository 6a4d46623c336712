//! Finds the parts of a JSON text that a document cannot keep.

use crate::object::Object;
use crate::record::excerpt;
use anyhow::ensure;
use serde_json::value::RawValue;
use std::collections::BTreeSet;

/// Refuses a repeated name, and an integer that would be rounded. `json` is the value of the member
/// `name`. It must be a valid document, which limits the depth of the recursion.
pub(super) fn check(name: &str, json: &str) -> anyhow::Result<()> {
    if json.starts_with('{') {
        let object: Object<'_> = serde_json::from_str(json)?;
        let mut names = BTreeSet::new();
        for (name, value) in object.fields() {
            ensure!(
                names.insert(name),
                "an object has two fields named `{}`: rename or delete one",
                excerpt(name)
            );
            check(name, value.get())?;
        }
    } else if json.starts_with('[') {
        for element in serde_json::from_str::<Vec<&RawValue>>(json)? {
            check(name, element.get())?;
        }
    } else {
        ensure!(
            !is_rounded_integer(json),
            "`{}` has the integer {}, which would be rounded because it does not fit 64 bits: \
             store it as a string",
            excerpt(name),
            excerpt(json)
        );
    }
    Ok(())
}

pub(super) fn is_integer(json: &str) -> bool {
    let digits = json.strip_prefix('-').unwrap_or(json);
    !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
}

fn is_rounded_integer(json: &str) -> bool {
    if !is_integer(json) || json.parse::<i64>().is_ok() || json.parse::<u64>().is_ok() {
        return false;
    }
    // JavaScript writes floats below 1e21 without an exponent.
    !json.parse::<f64>().is_ok_and(|float| float.to_string() == json)
}
