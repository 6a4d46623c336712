//! Chooses pipelines: plain commands, commands with a mistake, scripts and transactions.

use super::grammar::{Grammar, Source};
use flotilla_types::Rng;

pub(super) type Words = Vec<String>;

/// Scripts that run their arguments as a command, and return its reply.
pub(super) const WRAPPERS: &[&str] = &[
    "return redis.call(unpack(ARGV))",
    "return redis.pcall(unpack(ARGV))",
    "redis.setresp(3) return redis.pcall(unpack(ARGV))",
];

pub(super) struct Pipelines {
    grammar: Grammar,
    source: Source,
}

impl Pipelines {
    pub(super) fn new(rules: &'static str, seed: u64) -> Pipelines {
        let source = Source { rng: Rng::new(seed), counter: 0 };
        Pipelines { grammar: Grammar::parse(rules), source }
    }

    /// Most commands of a pipeline are of one family, so that they meet each other's effects.
    pub(super) fn choose(&mut self) -> Vec<Words> {
        let mut family = self.choose_family();
        let mut pipeline = Vec::new();
        for _ in 0..self.source.rng.between(1, 20) {
            match self.source.rng.below(30) {
                0 | 1 => pipeline.extend(self.expand("outside-multi")),
                2..5 => {
                    pipeline.extend(self.expand("begin"));
                    for _ in 0..self.source.rng.below(6) {
                        pipeline.extend(self.choose_commands(&family));
                    }
                    pipeline.extend(self.expand("end"));
                }
                _ => pipeline.extend(self.choose_commands(&family)),
            }
            if self.source.rng.chance(1, 8) {
                family = self.choose_family();
            }
        }
        pipeline
    }

    pub(super) fn expand(&mut self, rule: &str) -> Vec<Words> {
        let words = self.grammar.expand(rule, &mut self.source);
        let commands = words.split(|word| word == ";").filter(|words| !words.is_empty());
        commands.map(<[String]>::to_vec).collect()
    }

    fn choose_family(&mut self) -> String {
        self.grammar.expand("family", &mut self.source).concat()
    }

    fn choose_commands(&mut self, family: &str) -> Vec<Words> {
        let mut commands = self.expand(family);
        let rng = &mut self.source.rng;
        // The commands of a sequence depend on each other, so they stay as they are.
        let [words] = &mut commands[..] else { return commands };
        let length = words.len();
        match rng.below(50) {
            0 => words.push("x".to_owned()),
            1 if length > 1 => words.truncate(length - 1),
            2 if length > 2 => words[rng.between(2, length as u64 - 1) as usize] = "x".to_owned(),
            3..9 if !matches!(family, "script" | "function") => {
                // A map loses its order in a Lua table.
                let has_map = words[0] == "lcs" || words[0].starts_with("xread");
                let wrappers = if has_map { &WRAPPERS[..2] } else { WRAPPERS };
                let script = rng.pick(wrappers).expect("there are wrappers");
                words.splice(..0, ["eval", script, "0"].map(str::to_owned));
            }
            _ => {}
        }
        commands
    }
}
