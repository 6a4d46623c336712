//! Keeps compiled scripts. Each user and script has a Lua state of its own.

use super::host::CallHost;
use crate::{ScriptId, Stop};
use bytes::Bytes;
use flotilla_lua::{Failure, Script};
use std::cell::RefCell;
use std::collections::BTreeMap;

/// The Lua states of one thread. The least recently used ones are dropped.
pub struct Scripts(RefCell<States>);

#[derive(Default)]
struct States {
    entries: BTreeMap<Name, Entry>,
    bytes: usize,
    bytes_max: usize,
    uses: u64,
}

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Name {
    code: Code,
    user: Bytes,
}

/// The same text is not valid as both kinds, so `EVAL` must not find the state of a library.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Code {
    Script(ScriptId),
    Library(ScriptId),
}

struct Entry {
    script: Script,
    last_use: u64,
}

impl Scripts {
    pub fn new(bytes_max: usize) -> Scripts {
        Scripts(RefCell::new(States { bytes_max, ..States::default() }))
    }

    pub fn bytes(&self) -> usize {
        self.0.borrow().bytes
    }

    pub(super) fn contains(&self, code: Code, user: &Bytes) -> bool {
        self.0.borrow().entries.contains_key(&Name { code, user: user.clone() })
    }

    /// Lends the caller's state of a script to `body`. Compiles `text` if there is none.
    pub(super) fn with<T>(
        &self,
        host: &mut CallHost,
        code: Code,
        text: Option<&Bytes>,
        body: impl FnOnce(&mut Script, &mut CallHost) -> Result<T, Failure>,
    ) -> Result<T, Stop> {
        let user = &host.cx.caller().user;
        let cached = self.0.borrow_mut().take(&Name { code, user: user.clone() });
        let (name, mut script) = match cached {
            Some(cached) => cached,
            None => {
                let (Code::Script(sha) | Code::Library(sha)) = code;
                let text = text.ok_or(Stop::NeedsScript(sha))?;
                self.0.borrow_mut().make_room(0);
                let bytes_max = host.cx.limits().memory_bytes_max;
                let compiled = match code {
                    Code::Script(_) => Script::compile(text, bytes_max, host),
                    Code::Library(_) => Script::compile_library(text, bytes_max, host),
                };
                host.cx.resize_script(0);
                // A slice would keep the whole request.
                let name = Name { code, user: Bytes::copy_from_slice(user) };
                (name, compiled.map_err(|failure| host.explain(failure))?)
            }
        };
        let result = body(&mut script, host);
        host.cx.resize_script(0);
        if !matches!(result, Err(Failure::OutOfMemory)) {
            self.0.borrow_mut().put(name, script);
        }
        result.map_err(|failure| host.explain(failure))
    }
}

impl States {
    fn take(&mut self, name: &Name) -> Option<(Name, Script)> {
        let (name, Entry { script, .. }) = self.entries.remove_entry(name)?;
        self.bytes -= script.bytes();
        Some((name, script))
    }

    /// A state that is too large stays alone, in the share of the running script.
    fn put(&mut self, name: Name, script: Script) {
        self.make_room(script.bytes());
        self.bytes += script.bytes();
        self.uses += 1;
        self.entries.insert(name, Entry { script, last_use: self.uses });
    }

    /// The search is linear, but much quicker than compiling a script.
    fn make_room(&mut self, bytes: usize) {
        while self.bytes + bytes > self.bytes_max
            && let Some((oldest, _)) = self.entries.iter().min_by_key(|(_, entry)| entry.last_use)
        {
            self.take(&oldest.clone());
        }
    }
}
