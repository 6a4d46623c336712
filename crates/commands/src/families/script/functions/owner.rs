//! Whose libraries a user calls and changes, and the keys of their rows.

use crate::{Caller, ScriptId, sha1};
use bytes::Bytes;
use flotilla_types::{Key, KeyAccess, KeyRange, Purpose, Rights, Slot, Space};

/// All rows are in one shard, so one read finds all functions of a call.
const SLOT: Slot = Slot(0);
const CATALOG: u8 = 0;
const CODE: u8 = 1;
const FUNCTION: u8 = 2;

/// A function runs with the rights of its caller. So a user who is confined to a prefix must not
/// provide code to others, and gets libraries of its own.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Owner {
    Shared,
    User(Bytes),
}

impl Owner {
    /// The owner of the libraries that this user loads.
    pub fn of(caller: &Caller) -> Owner {
        let has_all_keys = |access| caller.rights.allows_all_keys(access);
        if has_all_keys(KeyAccess::Read) && has_all_keys(KeyAccess::Write) {
            Owner::Shared
        } else {
            Owner::User(caller.user.clone())
        }
    }

    /// In the order in which a function is looked up.
    pub fn visible_to(caller: &Caller) -> Vec<Owner> {
        match Owner::of(caller) {
            Owner::Shared => vec![Owner::Shared],
            own => vec![own, Owner::Shared],
        }
    }

    /// A caller whose `FUNCTION` commands change the libraries of this owner.
    pub fn manager(&self) -> Caller {
        let writer = Rights { write: vec![Bytes::new()], ..Rights::default() };
        match self {
            Owner::Shared => Caller { user: Bytes::new(), rights: Rights::ADMIN, client: 0 },
            Owner::User(user) => Caller { user: user.clone(), rights: writer, client: 0 },
        }
    }

    /// The keys of the catalogs of all owners.
    pub fn catalogs() -> KeyRange {
        KeyRange::of_prefix(Owner::Shared.catalog_key().as_bytes()).in_space(Space::INTERNAL)
    }

    pub fn of_catalog(key: &Key) -> Option<Owner> {
        match key.internal_name(Purpose::Function)? {
            [CATALOG] => Some(Owner::Shared),
            [CATALOG, user @ ..] => Some(Owner::User(Bytes::copy_from_slice(user))),
            _ => None,
        }
    }

    pub fn catalog_key(&self) -> Key {
        self.key(CATALOG, &[])
    }

    pub fn code_key(&self, sha: &ScriptId) -> Key {
        self.key(CODE, sha)
    }

    /// Its value is the SHA-1 of the function's library. As in Redis, case does not matter.
    pub fn function_key(&self, name: &[u8]) -> Key {
        self.key(FUNCTION, &sha1(&name.to_ascii_lowercase()))
    }

    fn key(&self, kind: u8, id: &[u8]) -> Key {
        let user = match self {
            Owner::Shared => &[][..],
            Owner::User(user) => user,
        };
        Key::internal(Purpose::Function, SLOT, &[&[kind], id, user].concat())
    }
}
