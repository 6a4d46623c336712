//! The list of one owner's libraries (docs/internals/formats.md, "Functions").

use super::Owner;
use crate::error_kind::{ALREADY_EXISTS, DAMAGED, LIMIT_OF};
use crate::families::script::{Code, enter};
use crate::{Context, ScriptId, Stop};
use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_lua::Function;
use flotilla_types::wire::{decode_with_format, encode_with_format};
use std::collections::BTreeSet;

const FORMAT: u8 = 1;
/// With these limits, one call can return or delete all libraries of an owner.
pub(super) const FUNCTIONS_MAX: usize = 2_000;
pub(super) const CODE_BYTES_MAX: usize = 8 << 20;
const CATALOG_BYTES_MAX: usize = 256 << 10;

pub const NOT_FOUND: &str = "Library not found";

/// Each library has a row for its code, and one for each function. Every change also rewrites the
/// catalog, so the check of its version covers them.
pub struct Catalog {
    owner: Owner,
    /// Sorted by name.
    libraries: Vec<Library>,
}

#[derive(BorshSerialize, BorshDeserialize)]
pub struct Library {
    pub name: String,
    pub sha: ScriptId,
    pub code_bytes: u32,
    pub functions: Vec<ListedFunction>,
}

/// The stored form of a [`Function`].
#[derive(BorshSerialize, BorshDeserialize)]
pub struct ListedFunction {
    pub name: String,
    pub description: Option<Vec<u8>>,
    pub flags: u8,
}

/// The reply to `FUNCTION LOAD` without `REPLACE`.
pub fn exists_error(name: &str) -> Value {
    Value::error(format_args!("Library '{name}' {ALREADY_EXISTS}"))
}

/// A run on stale rows also gets this error, but its checks then fail.
pub(super) fn damaged() -> Stop {
    Stop::error(format_args!("a library of functions {DAMAGED}"))
}

impl Catalog {
    /// `None` if the row is invalid.
    pub fn decode(owner: Owner, row: Option<Bytes>) -> Option<Catalog> {
        let libraries = match row {
            Some(row) => decode_with_format(FORMAT, "a catalog of functions", row).ok()?,
            None => Vec::new(),
        };
        Some(Catalog { owner, libraries })
    }

    pub fn owner(&self) -> &Owner {
        &self.owner
    }

    pub fn libraries(&self) -> &[Library] {
        &self.libraries
    }

    pub fn find(&self, name: &[u8]) -> Option<&Library> {
        self.position(name).ok().map(|position| &self.libraries[position])
    }

    pub(super) fn open(cx: &mut Context, owner: Owner) -> Result<Catalog, Stop> {
        let row = cx.internal_row(&owner.catalog_key())?;
        let bytes = row.as_ref().map_or(0, Bytes::len);
        cx.charge(bytes)?;
        // A decoded function and its reply are much larger than its bytes.
        cx.hold(16 * bytes)?;
        Catalog::decode(owner, row).ok_or_else(damaged)
    }

    /// Compiles a library, and writes its rows. No library may have its name.
    pub(super) fn add(
        &mut self,
        cx: &mut Context,
        name: String,
        sha: ScriptId,
        code: &Bytes,
    ) -> Result<(), Stop> {
        let Err(position) = self.position(name.as_bytes()) else {
            return Err(Stop::error(format_args!("Library {name} {ALREADY_EXISTS}")));
        };
        let registered = enter(cx, Code::Library(sha), Some(code), |library, _| {
            Ok(library.functions().to_vec())
        })?;
        let taken: BTreeSet<String> =
            self.functions().map(|function| function.name.to_ascii_lowercase()).collect();
        cx.charge(10 * taken.len())?;
        let mut functions = Vec::new();
        for Function { name, description, flags } in registered {
            if taken.contains(&name.to_ascii_lowercase()) {
                return Err(Stop::error(format_args!("Function {name} {ALREADY_EXISTS}")));
            }
            let key = self.owner.function_key(name.as_bytes());
            cx.set_internal_row(&key, Some(Bytes::copy_from_slice(&sha)))?;
            functions.push(ListedFunction { name, description, flags });
        }
        cx.set_internal_row(&self.owner.code_key(&sha), Some(code.clone()))?;
        let library = Library { name, sha, code_bytes: code.len() as u32, functions };
        self.libraries.insert(position, library);
        self.check_limits()
    }

    /// Deletes the rows of the chosen libraries.
    pub(super) fn remove(
        &mut self,
        cx: &mut Context,
        is_chosen: impl Fn(&Library) -> bool,
    ) -> Result<(), Stop> {
        for library in self.libraries.extract_if(.., |library| is_chosen(library)) {
            cx.set_internal_row(&self.owner.code_key(&library.sha), None)?;
            for function in library.functions {
                cx.set_internal_row(&self.owner.function_key(function.name.as_bytes()), None)?;
            }
        }
        Ok(())
    }

    pub(super) fn save(self, cx: &mut Context) -> Result<(), Stop> {
        let row = if self.libraries.is_empty() { None } else { Some(self.encode()) };
        cx.set_internal_row(&self.owner.catalog_key(), row)
    }

    fn encode(&self) -> Bytes {
        encode_with_format(FORMAT, &self.libraries)
    }

    fn position(&self, name: &[u8]) -> Result<usize, usize> {
        self.libraries.binary_search_by(|library| library.name.as_bytes().cmp(name))
    }

    fn functions(&self) -> impl Iterator<Item = &ListedFunction> {
        self.libraries.iter().flat_map(|library| &library.functions)
    }

    fn check_limits(&self) -> Result<(), Stop> {
        let code_bytes = self.libraries.iter().map(|library| library.code_bytes as usize).sum();
        for (size, limit, unit) in [
            (self.functions().count(), FUNCTIONS_MAX, "functions"),
            (code_bytes, CODE_BYTES_MAX, "bytes of code"),
            (self.encode().len(), CATALOG_BYTES_MAX, "bytes of names and descriptions"),
        ] {
            if size > limit {
                return Err(Stop::error(format_args!(
                    "the libraries exceed the {LIMIT_OF} {limit} {unit}: delete unused ones"
                )));
            }
        }
        Ok(())
    }
}
