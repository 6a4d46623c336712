//! A group has at most one leader per term (Raft paper, figure 3, "election safety"). The check
//! runs after each turn of each node, so it also finds leaders that led only briefly.

use super::Violation;
use flotilla_types::{GroupId, ReplicaId, Term};
use std::collections::BTreeMap;

pub(crate) const PROPERTY: &str = "one leader";

/// The leaders of all terms of a run.
#[derive(Debug, Default)]
pub struct Leaders(BTreeMap<(GroupId, Term), ReplicaId>);

impl Leaders {
    /// Adds a leader. Returns whether it is new.
    ///
    /// # Errors
    /// If another replica led in the same term.
    pub fn observe(
        &mut self,
        group: GroupId,
        term: Term,
        replica: ReplicaId,
    ) -> Result<bool, Violation> {
        let mut is_new = false;
        let first = *self.0.entry((group, term)).or_insert_with(|| {
            is_new = true;
            replica
        });
        if first != replica {
            return Err(Violation::new(
                PROPERTY,
                format!("{group}, {term}: {first} and {replica} both lead"),
            ));
        }
        Ok(is_new)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_leader_in_same_term_is_found() {
        let mut leaders = Leaders::default();
        assert_eq!(leaders.observe(GroupId(1), Term(1), ReplicaId(1)), Ok(true));
        assert_eq!(leaders.observe(GroupId(1), Term(1), ReplicaId(1)), Ok(false));
        assert!(
            leaders.observe(GroupId(1), Term(2), ReplicaId(2)).is_ok()
                && leaders.observe(GroupId(2), Term(1), ReplicaId(2)).is_ok()
        );
        assert!(leaders.observe(GroupId(1), Term(1), ReplicaId(2)).is_err());
    }
}
