//! Expands the rules of `commands.txt` into random words. That file describes the notation.

use flotilla_types::Rng;
use std::collections::BTreeMap;

pub(super) struct Grammar {
    rules: BTreeMap<&'static str, Choices>,
}

type Choices = Vec<Vec<Term>>;

enum Term {
    Word(&'static str),
    Rule(&'static str),
    Optional(Choices),
    Repeated { choices: Choices, times_max: u64 },
}

/// The state that expansions share.
pub(super) struct Source {
    pub rng: Rng,
    /// The value of `@0`.
    pub counter: u64,
}

impl Grammar {
    pub(super) fn parse(text: &'static str) -> Grammar {
        let mut rules: BTreeMap<_, Choices> = BTreeMap::new();
        let mut name = "";
        for mut line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if !line.starts_with(' ') {
                (name, line) = line.split_once(':').expect("a rule begins with its name");
            }
            if !line.is_empty() {
                rules.entry(name).or_default().extend(parse_choices(&mut line));
            }
        }
        Grammar { rules }
    }

    /// Adds the rules of `text`. They replace those with the same names.
    pub(super) fn amended(mut self, text: &'static str) -> Grammar {
        self.rules.extend(Grammar::parse(text).rules);
        self
    }

    pub(super) fn expand(&self, rule: &str, source: &mut Source) -> Vec<String> {
        let choices = self.rules.get(rule).unwrap_or_else(|| panic!("there is no rule {rule}"));
        self.choose(choices, source)
    }

    fn choose(&self, choices: &Choices, source: &mut Source) -> Vec<String> {
        let mut words = Vec::new();
        for term in source.rng.pick(choices).expect("a rule has choices") {
            match term {
                Term::Word(word) => words.push(source.fill(word)),
                Term::Rule(rule) => words.extend(self.expand(rule, source)),
                Term::Optional(choices) => {
                    if source.rng.chance(2, 5) {
                        words.extend(self.choose(choices, source));
                    }
                }
                Term::Repeated { choices, times_max } => {
                    for _ in 0..source.rng.between(1, *times_max) {
                        words.extend(self.choose(choices, source));
                    }
                }
            }
        }
        words
    }
}

impl Source {
    fn fill(&mut self, mut template: &str) -> String {
        let mut word = String::new();
        while let Some(at) = template.find(['#', '@', '%']) {
            word += &template[..at];
            let sign = &template[at..=at];
            template = &template[at + 1..];
            word += &match (sign, take_number(&mut template)) {
                (_, None) => sign.to_owned(),
                ("#", Some(bound)) => self.rng.below(bound).to_string(),
                ("%", Some(length)) => "z".repeat(length as usize),
                (_, Some(0)) => {
                    self.counter += 1;
                    self.counter.to_string()
                }
                (_, Some(age)) => self.counter.saturating_sub(self.rng.below(age)).to_string(),
            };
        }
        (word + template).replace("\\n", "\r\n").replace("\\&", "")
    }
}

/// Takes the text up to the closing bracket, or all of it.
fn parse_choices(text: &mut &'static str) -> Choices {
    let mut choices = Vec::new();
    let mut terms = Vec::new();
    loop {
        let start = text.trim_start();
        *text = start.get(1..).unwrap_or_default();
        match start.chars().next() {
            None | Some(']' | '}') => break,
            Some('|') => choices.push(std::mem::take(&mut terms)),
            Some('[') => terms.push(Term::Optional(parse_choices(text))),
            Some('{') => {
                let choices = parse_choices(text);
                terms.push(Term::Repeated { choices, times_max: take_number(text).unwrap_or(1) });
            }
            Some('<') => terms.push(Term::Rule(take_until(text, '>'))),
            Some('"') => terms.push(Term::Word(take_until(text, '"'))),
            Some(_) => {
                let end = start.find([' ', '|', ']', '}']).unwrap_or(start.len());
                terms.push(Term::Word(&start[..end]));
                *text = &start[end..];
            }
        }
    }
    choices.push(terms);
    choices
}

fn take_until(text: &mut &'static str, end: char) -> &'static str {
    let (taken, rest) = text.split_once(end).expect("quotes and names of rules are closed");
    *text = rest;
    taken
}

fn take_number(text: &mut &str) -> Option<u64> {
    let (digits, rest) = text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
    *text = rest;
    digits.parse().ok()
}
