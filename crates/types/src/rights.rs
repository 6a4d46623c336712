//! The rights of a user. They are the same in all databases.

use crate::{Change, Check, Expected, KeyRange, Operation, Transaction};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;

/// What a user may do. Any user may see the status and the metrics of the cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Rights {
    /// Everything, including all keys.
    pub is_admin: bool,
    /// Prefixes of the keys that the user may read.
    pub read: Vec<Bytes>,
    /// Prefixes of the keys that the user may write.
    pub write: Vec<Bytes>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAccess {
    Read,
    Write,
}

impl Rights {
    pub const ADMIN: Rights = Rights { is_admin: true, read: Vec::new(), write: Vec::new() };

    pub fn allows_key(&self, access: KeyAccess, key: &[u8]) -> bool {
        self.is_admin || self.prefixes(access).iter().any(|prefix| key.starts_with(prefix))
    }

    pub fn allows_operation(&self, operation: &Operation) -> bool {
        let allows = |access| self.allows_key(access, operation.key().as_bytes());
        match operation.mutation().map(|mutation| &mutation.change) {
            None => allows(KeyAccess::Read),
            // The result has the sum, which depends on the earlier value.
            Some(Change::Increment { .. }) => allows(KeyAccess::Read) && allows(KeyAccess::Write),
            Some(_) => allows(KeyAccess::Write),
        }
    }

    /// Checks both branches. A writer may compare versions, which its writes show anyway.
    pub fn allows_transaction(&self, transaction: &Transaction) -> bool {
        let allows_check = |Check { key, expected }: &Check| {
            let allows = |access| self.allows_key(access, key.as_bytes());
            allows(KeyAccess::Read)
                || (allows(KeyAccess::Write) && !matches!(expected, Expected::Value(_)))
        };
        transaction.checks.iter().all(allows_check)
            && transaction.operations().all(|operation| self.allows_operation(operation))
    }

    /// Whether one prefix covers the whole range. Otherwise, a result could show that there are
    /// other keys.
    pub fn allows_range(&self, access: KeyAccess, range: &KeyRange) -> bool {
        let covers =
            |prefix: &Bytes| KeyRange::of_prefix(prefix).in_space(range.space).covers(range);
        self.is_admin || self.prefixes(access).iter().any(covers)
    }

    pub fn allows_all_keys(&self, access: KeyAccess) -> bool {
        self.allows_range(access, &KeyRange::default())
    }

    fn prefixes(&self, access: KeyAccess) -> &[Bytes] {
        match access {
            KeyAccess::Read => &self.read,
            KeyAccess::Write => &self.write,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: &'static str, end: Option<&'static str>) -> KeyRange {
        KeyRange { start: start.into(), end: end.map(Bytes::from), ..KeyRange::default() }
    }

    #[test]
    fn rights_end_at_their_prefixes() {
        let rights = Rights {
            is_admin: false,
            read: vec!["shop/".into(), "config/".into()],
            write: vec!["shop/cart/".into()],
        };
        for (key, reads, writes) in [
            ("shop/1", true, false),
            ("shop/cart/1", true, true),
            ("shop", false, false),
            ("other", false, false),
        ] {
            let found = (
                rights.allows_key(KeyAccess::Read, key.as_bytes()),
                rights.allows_key(KeyAccess::Write, key.as_bytes()),
            );
            assert_eq!(found, (reads, writes), "{key}");
        }
        for (range, is_allowed) in [
            (KeyRange::of_prefix(b"shop/"), true),
            (KeyRange::of_prefix(b"shop/cart/"), true),
            (range("shop/a", Some("shop/b")), true),
            (range("shop/a", Some("shop0")), true),
            (range("shop/a", Some("shop1")), false),
            (range("shop/a", None), false),
            (KeyRange::of_prefix(b"shop/").in_space(crate::Space::database(3).unwrap()), true),
            (range("shop", Some("shop/z")), false),
            (range("config/", Some("shop/z")), false),
            (KeyRange::default(), false),
        ] {
            assert_eq!(rights.allows_range(KeyAccess::Read, &range), is_allowed, "{range:?}");
        }
        let all = Rights { read: vec![Bytes::new()], ..Rights::default() };
        assert!(
            all.allows_range(KeyAccess::Read, &KeyRange::default())
                && !all.allows_key(KeyAccess::Write, b"a")
        );
        assert!(Rights::ADMIN.allows_range(KeyAccess::Write, &KeyRange::default()));
    }
}
