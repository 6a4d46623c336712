//! Applies a merge patch (RFC 7396) to the text of a value.

use crate::text::Children;
use crate::{Value, Work};
use std::collections::BTreeMap;

impl Value {
    /// Appends the text of `old` with this patch.
    ///
    /// # Errors
    /// If `work` has too few steps.
    pub fn merge_into(
        &self,
        old: &[u8],
        out: &mut Vec<u8>,
        work: &mut Work,
    ) -> Result<(), crate::Error> {
        let Value::Object(changes) = self else { return self.write(out, usize::MAX) };
        let old = if old.starts_with(b"{") { old } else { b"{}" };
        work.spend_on_text(old.len())?;
        let mut unused: BTreeMap<&[u8], &Value> =
            changes.iter().map(|(name, change)| (name.as_bytes(), change)).collect();
        out.push(b'{');
        for (member, value) in Children::of(old, 0).with_ranges() {
            match unused.remove(&*member.name(old)) {
                Some(Value::Null) => continue,
                Some(change) => {
                    out.extend_from_slice(&old[member.start as usize..value.start]);
                    change.merge_into(&old[value], out, work)?;
                }
                None => out.extend_from_slice(&old[member.start as usize..value.end]),
            }
            out.push(b',');
        }
        for (name, change) in changes {
            if *change != Value::Null && unused.contains_key(name.as_bytes()) {
                crate::write_name(name, out);
                change.merge_into(&[], out, work)?;
                out.push(b',');
            }
        }
        out.pop_if(|last| *last == b',');
        out.push(b'}');
        Ok(())
    }
}
