//! Finds the parts of a JSON text that a document cannot keep.

use crate::object::Object;
use crate::record::excerpt;
use anyhow::ensure;
use serde_json::value::RawValue;
use std::collections::BTreeSet;

/// Refuses a repeated name. `json` must be a valid document, which limits the recursion.
pub(super) fn check(json: &str) -> anyhow::Result<()> {
    if json.starts_with('{') {
        let object: Object<'_> = serde_json::from_str(json)?;
        let mut names = BTreeSet::new();
        for (name, value) in object.fields() {
            ensure!(
                names.insert(name),
                "an object has two fields named `{}`: rename or delete one",
                excerpt(name)
            );
            check(value.get())?;
        }
    } else if json.starts_with('[') {
        for element in serde_json::from_str::<Vec<&RawValue>>(json)? {
            check(element.get())?;
        }
    }
    Ok(())
}

pub(super) fn is_integer(json: &str) -> bool {
    let digits = json.trim_prefix('-');
    !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
}
