//! Reads `cases.txt`, and compares it with the table of commands.

use crate::scenario::limits::template::{self, Words};
use bytes::Bytes;
use flotilla_commands::{Command, Flags};

/// A command needs a case if its usage contains one of these.
const SIGNS_OF_SIZE: [&str; 7] = ["...", "count", "start", "min", "pattern", "WITH", "FULL"];
/// These need one although their usage does not show it.
const READS_WHOLE_KEY: [&str; 7] =
    ["hgetall", "hkeys", "hvals", "smembers", "copy", "linsert", "getbit"];
/// The first three only store their count. The next change the server, and use no data. The last
/// repeats an `FT.AGGREGATE`.
const EXEMPT: [&str; 8] = [
    "xsetid",
    "xgroup|create",
    "xgroup|setid",
    "client|kill",
    "config|set",
    "ft.create",
    "ft.alter",
    "ft.cursor",
];
/// Lua's `unpack` returns fewer than 8,000 values.
const SCRIPT_WORDS_MAX: usize = 7_900;

pub(super) struct Section {
    pub(super) name: &'static str,
    pub(super) loads: Vec<Load>,
    pub(super) cases: Vec<Case>,
}

pub(super) struct Load {
    pub(super) steps: u64,
    pub(super) line: &'static str,
}

pub(super) struct Case {
    pub(super) line: &'static str,
    /// The first command of the line.
    pub(super) command: &'static Command,
    must_succeed: MustSucceed,
}

enum MustSucceed {
    Never,
    Alone,
    Always,
}

/// How a case is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    Alone,
    Script,
    Multi,
    /// From all clients at once.
    Crowd,
}

pub(super) fn sections() -> Vec<Section> {
    let mut sections = Vec::new();
    let lines = include_str!("cases.txt").lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if line.starts_with('[') {
            let name = line.trim_matches(['[', ']']);
            sections.push(Section { name, loads: Vec::new(), cases: Vec::new() });
            continue;
        }
        let section = sections.last_mut().expect("the file begins with a section");
        match line.split_once(' ') {
            Some(("load", rest)) => {
                let (steps, line) = rest.split_once(' ').expect("a load has steps and a line");
                section.loads.push(Load { steps: steps.parse().expect("a number"), line });
            }
            Some(("alone", rest)) => section.cases.push(Case::new(rest, MustSucceed::Alone)),
            Some(("always", rest)) => section.cases.push(Case::new(rest, MustSucceed::Always)),
            _ => section.cases.push(Case::new(line, MustSucceed::Never)),
        }
    }
    sections
}

/// The commands that take many keys, a count, a range or options for details, and have no case.
pub(super) fn missing(sections: &[Section]) -> Vec<&'static str> {
    let cases = || sections.iter().flat_map(|section| &section.cases);
    let can_be_large = |command: &&Command| {
        SIGNS_OF_SIZE.iter().any(|sign| command.usage.contains(sign))
            || READS_WHOLE_KEY.contains(&command.name)
    };
    Command::all()
        .filter(can_be_large)
        .filter(|command| !cases().any(|case| case.command == *command))
        .map(|command| command.name)
        .filter(|name| !EXEMPT.contains(name))
        .collect()
}

impl Section {
    /// The cases that share a crowd. Refusing 200 clients takes seconds if each reads up to its
    /// limit first. A case that must succeed, or that removes data, has its own crowd.
    pub(super) fn groups(&self, cases_max: usize) -> impl Iterator<Item = &[Case]> {
        let may_share = |case: &Case| {
            !self.loads.is_empty()
                && case.may_be_refused(Form::Alone)
                && !case.command.has(Flags::REMOVE)
        };
        let runs = self.cases.chunk_by(move |first, second| may_share(first) && may_share(second));
        runs.flat_map(move |cases| cases.chunks(cases_max))
    }
}

impl Case {
    fn new(line: &'static str, must_succeed: MustSucceed) -> Case {
        let words = template::expand(line, 0).swap_remove(0);
        let words: Vec<Bytes> = words.into_iter().map(Bytes::from).collect();
        let command = Command::find(&words).unwrap_or_else(|error| panic!("{line}: {error:?}"));
        Case { line, command, must_succeed }
    }

    pub(super) fn may_be_refused(&self, form: Form) -> bool {
        match self.must_succeed {
            MustSucceed::Never => true,
            MustSucceed::Alone => form == Form::Crowd,
            MustSucceed::Always => false,
        }
    }

    /// `None` if the case cannot have this form.
    pub(super) fn commands(&self, form: Form) -> Option<Vec<Words>> {
        let uses_data = self.command.has(Flags::WRITE | Flags::READ_ONLY | Flags::RUNS_SCRIPT);
        let may_be_in_script = uses_data && !self.command.has(Flags::SCRIPTING | Flags::NO_SCRIPT);
        let line = match form {
            Form::Alone | Form::Crowd => self.line.to_owned(),
            Form::Script if may_be_in_script => {
                format!(r#"EVAL "return redis.call(unpack(ARGV))" 0 {}"#, self.line)
            }
            Form::Multi if uses_data && !self.command.has(Flags::NO_MULTI) => {
                format!("MULTI ; {} ; EXEC", self.line)
            }
            Form::Script | Form::Multi => return None,
        };
        let commands = template::expand(&line, 0);
        if form == Form::Script && commands[0].len() > SCRIPT_WORDS_MAX {
            return None;
        }
        Some(commands)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_command_that_can_be_large_has_a_case() {
        let mut sections = sections();
        assert_eq!(missing(&sections), [""; 0], "add these to cases.txt");
        sections.retain(|section| section.name != "streams");
        assert_eq!(missing(&sections), ["xread", "xreadgroup"]);
    }
}
