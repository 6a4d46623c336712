//! Reads `cases.txt`, and turns its lines into requests.
//!
//! | Line | Meaning |
//! |---|---|
//! | `[name]` | begins a section, on an empty store |
//! | `+ COMMAND` | writes its data |
//! | `A; B` | a case. One cycle sends B after the reply to A |
//! | `A \| B` | the same as a pipeline |
//! | `~ A` | a case whose job grows with the size |
//! | `http GET /path [body] => A` | Flotilla gets the HTTP request, and the other stores A |
//!
//! | In a word | Stands for |
//! |---|---|
//! | `each(10):a,b` | the words `a b`, ten times. `size` is a number too |
//! | `%` | the number of that repetition. Without `each`, the command is repeated |
//! | `#` | the number of the cycle |
//! | `?` | a scattered number from 1 to below the size, unless `(` follows |
//! | `$value` and others | the text in [`Texts`] |

use flotilla_client::encode_command;
use flotilla_types::Rng;
use std::fmt::Write;
use std::ops::Range;

const CASES: &str = include_str!("cases.txt");
/// Data is written in commands of this many repetitions.
const LOAD_STEP: u64 = 1_000;
const SCRIPT: &str = "return redis.call('GET', KEYS[1])";
const SCRIPT_SHA: &str = "d3c21d0c2b9ca22f82737626a27bcaf5d288f99f";
const LOOP: &str = "local n = 0 for i = 1, ARGV[1] + 0 do n = n + i end return 1";
const LIBRARY: &str = "#!lua name=wide\nredis.register_function{function_name = 'get', flags = \
                       {'no-writes'}, callback = function(keys) return redis.call('GET', keys[1]) \
                       end}";

pub(super) struct Section {
    pub(super) name: &'static str,
    data: Vec<&'static str>,
    pub(super) cases: Vec<Case>,
}

pub(super) struct Case {
    pub(super) name: &'static str,
    pub(super) grows: bool,
    http: Option<&'static str>,
    commands: &'static str,
}

/// One round trip.
pub(super) enum Exchange {
    Redis(Vec<Vec<u8>>),
    Http { method: String, path: String, body: String },
}

/// The long words of a size.
pub(super) struct Texts {
    size: u64,
    named: [(&'static str, String); 8],
}

pub(super) fn sections() -> Vec<Section> {
    let mut sections: Vec<Section> = Vec::new();
    for line in CASES.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        if let Some(name) = line.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')) {
            sections.push(Section { name, data: Vec::new(), cases: Vec::new() });
            continue;
        }
        let section = sections.last_mut().expect("the file begins with a section");
        match line.strip_prefix("+ ") {
            Some(command) => section.data.push(command),
            None => section.cases.push(Case::parse(line)),
        }
    }
    sections
}

impl Section {
    /// The pipelines that write its data.
    pub(super) fn load(&self, texts: &Texts) -> impl Iterator<Item = Vec<Vec<u8>>> {
        self.data.iter().flat_map(move |line| {
            let has_each = line.contains("each(");
            let is_sized = line.contains("each(size)") || (line.contains('%') && !has_each);
            let end = if is_sized { texts.size } else { 1 };
            (0..end).step_by(LOAD_STEP as usize).map(move |start| {
                let step = start..end.min(start + LOAD_STEP);
                let encode = |numbers| encode_command(&texts.words(line, 0, numbers));
                if has_each { vec![encode(step)] } else { step.map(|at| encode(at..at)).collect() }
            })
        })
    }
}

impl Case {
    fn parse(line: &'static str) -> Case {
        let name = line.trim_start_matches("~ ");
        let grows = name != line;
        match name.strip_prefix("http ").and_then(|rest| rest.split_once(" => ")) {
            Some((request, commands)) => Case { name, grows, http: Some(request), commands },
            None => Case { name, grows, http: None, commands: name },
        }
    }

    pub(super) fn uses_http(&self) -> bool {
        self.http.is_some()
    }

    pub(super) fn cycle(&self, number: u64, texts: &Texts, speaks_http: bool) -> Vec<Exchange> {
        if let Some(request) = self.http.filter(|_| speaks_http) {
            let mut words = texts.words(request, number, 0..0).into_iter();
            let mut next = || words.next().unwrap_or_default();
            return vec![Exchange::Http { method: next(), path: next(), body: next() }];
        }
        let encode = |command| encode_command(&texts.words(command, number, 0..texts.size));
        let pipeline =
            |step: &'static str| Exchange::Redis(step.split(" | ").map(encode).collect());
        self.commands.split("; ").map(pipeline).collect()
    }
}

impl Texts {
    pub(super) fn new(size: u64) -> Texts {
        let mut rng = Rng::new(size);
        let mut noise = |bytes: u64| -> String {
            (0..bytes).map(|_| char::from(b'0' + rng.below(75) as u8)).collect()
        };
        let named = [
            ("$value", noise(100)),
            ("$page", noise(8_000)),
            ("$text", noise(10 * size)),
            ("$document", document(size / 5)),
            ("$script", SCRIPT.to_owned()),
            ("$sha", SCRIPT_SHA.to_owned()),
            ("$loop", LOOP.to_owned()),
            ("$library", LIBRARY.to_owned()),
        ];
        Texts { size, named }
    }

    /// `numbers` are the repetitions of `each(size)`. Elsewhere, `%` is the first of them.
    fn words(&self, command: &str, cycle: u64, numbers: Range<u64>) -> Vec<String> {
        let mut words = Vec::new();
        for word in command.split(' ') {
            let Some((count, group)) = word.strip_prefix("each(").and_then(|w| w.split_once("):"))
            else {
                words.push(self.word(word, cycle, numbers.start));
                continue;
            };
            for number in count.parse().map_or(numbers.clone(), |count| 0..count) {
                words.extend(group.split(',').map(|word| self.word(word, cycle, number)));
            }
        }
        words
    }

    fn word(&self, word: &str, cycle: u64, number: u64) -> String {
        if let Some((_, text)) = self.named.iter().find(|(name, _)| *name == word) {
            return text.clone();
        }
        let mut word = word.replace('%', &number.to_string()).replace('#', &cycle.to_string());
        if word.contains('?') && !word.contains("?(") {
            let scattered = Rng::new(cycle << 32 | number).between(1, self.size - 1);
            word = word.replace('?', &scattered.to_string());
        }
        word
    }
}

/// About 100 bytes for each item.
fn document(items: u64) -> String {
    let mut text = r#"{"first":1,"items":["#.to_owned();
    for id in 0..items {
        let separator = if id == 0 { "" } else { "," };
        let _ = write!(
            text,
            r#"{separator}{{"id":{id},"name":"the item {id}","price":{}.5,"stock":{},"#,
            id % 977,
            id % 13
        );
        text += r#""open":true,"tags":["red","blue"]}"#;
    }
    text + r#"],"last":1}"#
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;
    use flotilla_commands::{Command, Flags};
    use std::collections::BTreeSet;

    /// Commands on data that have no case, with the reason.
    const UNTIMED: &[(&str, &str)] = &[
        ("ft.", "the runs `text-search` and `vector-search` time them"),
        ("flush", "they would delete the data of the other cases"),
        ("function|", "they are for operators"),
        ("object|freq", "it always fails"),
        ("hpurge", "only nodes send it"),
        ("xrestore", "only imports send it"),
    ];

    #[test]
    fn each_command_on_data_has_a_case() {
        let texts = Texts::new(10);
        let mut timed = BTreeSet::new();
        for case in sections().iter().flat_map(|section| &section.cases) {
            for command in case.commands.split("; ").flat_map(|step| step.split(" | ")) {
                let words = texts.words(command, 1, 0..1).into_iter().map(Bytes::from);
                let found = Command::lookup(&words.collect::<Vec<_>>());
                timed.insert(found.unwrap_or_else(|error| panic!("{command}: {error:?}")).name);
            }
        }
        let is_excused = |name: &str| UNTIMED.iter().any(|(start, _)| name.starts_with(start));
        let on_data = Flags::WRITE | Flags::READ_ONLY | Flags::RUNS_SCRIPT;
        let mut untimed: Vec<_> =
            Command::all().filter(|command| command.has(on_data)).map(|one| one.name).collect();
        untimed.retain(|name| !timed.contains(name) && !is_excused(name));
        assert_eq!(untimed, [""; 0], "add a case to cases.txt");
    }

    #[test]
    fn words_are_repeated_and_numbered() {
        let words = Texts::new(2).words("HSET h:# each(2):f%,? $[?(@)]", 7, 0..0);
        assert_eq!(words, ["HSET", "h:7", "f0", "1", "f1", "1", "$[?(@)]"]);
    }
}
