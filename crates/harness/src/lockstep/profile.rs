//! Reads the profiles of callgrind.

use anyhow::Context;
use std::collections::HashMap;

/// Rust's allocator calls one of these for each new or resized block.
const ALLOCATORS: [&str; 3] = ["__rust_alloc", "__rust_alloc_zeroed", "__rust_realloc"];

/// The work of the binary itself. Shared libraries are left out, because they differ between
/// systems, and choose their code by the processor.
#[derive(Debug, Default)]
pub struct Profile {
    /// Of each function, without those that it calls.
    pub instructions: HashMap<String, u64>,
    pub allocations: u64,
}

/// A profile spells out a name once, as `(7) name`. Later lines have only `(7)`.
#[derive(Default)]
struct Names<'a>(HashMap<&'a str, &'a str>);

impl<'a> Names<'a> {
    fn resolve(&mut self, text: &'a str) -> &'a str {
        let (id, name) = text.split_once(' ').unwrap_or((text, ""));
        self.0.entry(id).or_insert(name)
    }
}

impl Profile {
    pub(super) fn add(&mut self, text: &str) -> anyhow::Result<()> {
        let mut objects = Names::default();
        let mut functions = Names::default();
        let mut is_library = false;
        let mut function = "";
        let mut callee = "";
        let mut lines = text.lines();
        while let Some(line) = lines.next() {
            let number = |word: Option<&str>| {
                word.and_then(|word| word.parse::<u64>().ok())
                    .with_context(|| format!("invalid line in a profile: {line}"))
            };
            if line.starts_with(|first| matches!(first, '0'..='9' | '+' | '-' | '*')) {
                if !is_library {
                    let count = number(line.split(' ').nth(1))?;
                    *self.instructions.entry(function.to_owned()).or_default() += count;
                }
                continue;
            }
            match line.split_once('=') {
                Some(("ob", name)) => is_library = is_shared_library(objects.resolve(name)),
                Some(("cob", name)) => _ = objects.resolve(name),
                Some(("fn", name)) => function = functions.resolve(name),
                Some(("cfn", name)) => callee = functions.resolve(name),
                Some(("calls", rest)) => {
                    if ALLOCATORS.iter().any(|name| callee.ends_with(name)) {
                        self.allocations += number(rest.split(' ').next())?;
                    }
                    // The cost of the callee, which has its own lines.
                    lines.next();
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn is_shared_library(path: &str) -> bool {
    path.rsplit('/').next().is_some_and(|name| name.split('.').any(|part| part == "so"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counts_only_the_own_instructions_of_the_binary() {
        let text = "events: Ir\nob=(1) /bin/flotilla\nfn=(1) get\n0 10\n\
            cfn=(2) __rustc::__rust_alloc\ncalls=3 0\n0 60\n\
            cob=(2) /lib/libc.so.6\ncfn=(3) memcpy\ncalls=1 0\n0 500\n0 5\n\n\
            fn=(2)\n0 60\n\nob=(2)\nfn=(3)\n0 500\n\ntotals: 575\n";
        let mut profile = Profile::default();
        profile.add(text).expect("a profile");
        assert_eq!(profile.allocations, 3);
        assert_eq!(profile.instructions["get"], 15);
        assert_eq!(profile.instructions.values().sum::<u64>(), 75);
    }
}
