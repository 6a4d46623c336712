//! Runs searches on shards in memory, with the same steps as the client's node.

mod aggregations;
mod definitions;
mod dialects;
mod generated;
mod highlights;
mod languages;
mod limits;
mod matching;
mod results;
mod steps;
mod vectors;

use crate::testing::MemoryShard;
use crate::{
    Answer, Changes, Content, Edition, Hit, Output, Scale, Scan, Scanned, Schema, Search,
    Statistics, Step, Task, Work, audit, oracle,
};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{CallLimits, MemoryStore};
use flotilla_types::{Key, KeyHead, Space, Stored, Tag, ValueType, Version};
use std::collections::BTreeMap;

/// Splits at spaces, except within quotes.
fn words(line: &str) -> Vec<Bytes> {
    MemoryStore::words(line)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

struct Index {
    definition: Vec<Bytes>,
    shards: Vec<MemoryShard>,
    edition: Edition,
}

#[derive(Debug, PartialEq)]
struct Results {
    total: u64,
    rejected: u64,
    hits: Vec<(Hit, Content)>,
}

impl Index {
    fn new(definition: &str, shards: Vec<MemoryShard>) -> Index {
        Index { definition: words(definition), shards, edition: Edition::Current }
    }

    /// The real commands write the rows.
    fn of_hashes(definition: &str, commands: &[&str]) -> Index {
        let mut store = MemoryStore::new(CallLimits::default());
        for command in commands {
            assert!(!matches!(store.run(command), Value::Error(_)), "{command}");
        }
        Index::new(definition, vec![MemoryShard::of(store.rows().clone())])
    }

    /// Their keys are `a`, `b` and so on.
    fn of_documents(schema: &str, documents: &[impl AsRef<str>]) -> Index {
        let row = |(name, document): (u8, &_)| {
            let value = Bytes::copy_from_slice(AsRef::<str>::as_ref(document).as_bytes());
            let head = KeyHead::of_value(Version(1), Tag::of(ValueType::Json), &value, None);
            (Key::new(vec![name]).unwrap(), Stored::new(head, value))
        };
        let shard = MemoryShard::of((b'a'..).zip(documents).map(row).collect());
        Index::new(&format!("ON JSON {schema}"), vec![shard])
    }

    fn task(&self, search: &[Bytes], step: Step) -> Task {
        Task {
            edition: self.edition,
            index: Default::default(),
            database: Space::DEFAULT,
            definition: self.definition.clone(),
            search: search.to_vec(),
            step,
            pages: BTreeMap::new(),
        }
    }

    /// Fetches missing pages from the other shards.
    fn run(&self, shard: &MemoryShard, search: &[Bytes], step: Step) -> Result<Answer, String> {
        let mut task = self.task(search, step);
        loop {
            let answer =
                Task::decode(task.encode()).unwrap().run(shard, Changes::default()).unwrap();
            match Answer::decode(answer.encode()).unwrap() {
                Answer::Refused(error) => return Err(error),
                Answer::NeedsHash(hash) => {
                    for page in hash.pages {
                        match self.shards.iter().find_map(|other| other.keys.get(&page.key)) {
                            Some(stored) => task.pages.insert(page.key, stored.value.clone()),
                            None => task.pages.insert(hash.key.clone(), Bytes::new()),
                        };
                    }
                }
                answer => return Ok(answer),
            }
        }
    }

    fn scan(&self, search: &[Bytes], output: Output) -> Result<Vec<Scanned>, String> {
        self.scan_each(&self.shards, search, output)
    }

    fn scan_each(
        &self,
        shards: &[MemoryShard],
        search: &[Bytes],
        output: Output,
    ) -> Result<Vec<Scanned>, String> {
        let mut steps = Vec::new();
        for shard in shards {
            let mut scan = Scan { output: output.clone(), ..Scan::default() };
            loop {
                let answer = self.run(shard, search, Step::Scan(scan.clone()))?;
                let Answer::Scanned(scanned) = answer else { panic!("{answer:?}") };
                scan.from = scanned.next.clone();
                steps.push(*scanned);
                if scan.from.is_none() {
                    break;
                }
            }
        }
        Ok(steps)
    }

    /// The results must be the same with an index, with tiny segments, and for the oracle.
    fn search_words(&self, words: &[Bytes]) -> Result<Results, String> {
        let results = self.search_in(&self.shards, words)?;
        for scale in [Scale::default(), Scale(11)] {
            let indexed = Vec::from_iter(self.shards.iter().map(|one| self.with_index(one, scale)));
            assert_eq!(self.search_in(&indexed, words)?, results, "{words:?}");
        }
        for shard in &self.shards {
            oracle::compare(shard, &self.task(words, Step::Scan(Scan::default())))?;
        }
        Ok(results)
    }

    fn with_index(&self, shard: &MemoryShard, scale: Scale) -> MemoryShard {
        let mut shard = MemoryShard { scale, ..shard.clone() };
        shard.add_index(&self.definition);
        while shard.step(Work::All) {}
        assert!(shard.index.as_ref().unwrap().is_complete());
        assert_eq!(audit(&shard), Ok(None));
        shard
    }

    fn search_in(&self, shards: &[MemoryShard], words: &[Bytes]) -> Result<Results, String> {
        let schema = Schema::parse(&self.definition).unwrap();
        let search =
            Search::parse(&schema, words, self.edition).map_err(|error| error.to_string())?;
        let mut statistics = Statistics::default();
        if search.needs_statistics() {
            for step in self.scan_each(shards, words, Output::Statistics)? {
                statistics.add(&step.statistics);
            }
        }
        let steps = self.scan_each(shards, words, Output::Hits(statistics))?;
        let mut ranking = search.ranking();
        for hit in steps.iter().flat_map(|step| &step.hits) {
            ranking.add(hit.clone());
        }
        let total = ranking.total(steps.iter().map(|step| step.matches).sum());
        let mut hits = Vec::new();
        for hit in ranking.into_page() {
            let shard = self.shards.iter().find(|shard| shard.keys.contains_key(&hit.key)).unwrap();
            let answer = self.run(shard, words, Step::Load(vec![hit.key.clone()]))?;
            let Answer::Loaded(mut contents) = answer else { panic!("{answer:?}") };
            hits.push((hit, contents.remove(0)));
        }
        Ok(Results { total, rejected: steps.iter().map(|step| step.rejected).sum(), hits })
    }

    fn search(&self, query: &str, options: &str) -> Result<Results, String> {
        let options = if options.is_empty() { Vec::new() } else { words(options) };
        self.search_words(&[vec![query.to_owned().into()], options].concat())
    }

    /// The keys in the order of the reply.
    fn ranked(&self, query: &str, options: &str) -> String {
        self.search(query, options).unwrap_or_else(|error| panic!("{query}: {error}")).keys()
    }

    /// The documents that `FT.INFO` counts as rejected, and the cause that it names.
    fn rejections(&self) -> (u64, String) {
        let of = |shards: &[MemoryShard]| {
            let steps = self.scan_each(shards, &words("'*' LIMIT 0 0"), Output::Counts).unwrap();
            let rejection = steps.iter().find_map(|step| step.rejection.clone()).unwrap();
            (
                steps.iter().map(|step| step.rejected).sum(),
                format!("{}: {}", text(rejection.key.as_bytes()), rejection.cause),
            )
        };
        let indexed = Vec::from_iter(self.shards.iter().map(|one| self.with_index(one, Scale(0))));
        assert_eq!(of(&indexed), of(&self.shards));
        of(&indexed)
    }

    /// Each query must find exactly the keys beside it, which are sorted.
    #[track_caller]
    fn assert_finds(&self, options: &str, cases: &[(&str, &str)]) {
        for (query, expected) in cases {
            let ranked = self.ranked(query, options);
            let mut keys: Vec<&str> = ranked.split(' ').collect();
            keys.sort_unstable();
            assert_eq!(keys.join(" "), *expected, "{query}");
        }
    }
}

impl Results {
    fn keys(&self) -> String {
        Vec::from_iter(self.hits.iter().map(|(hit, _)| text(hit.key.as_bytes()))).join(" ")
    }

    fn content(&self, position: usize) -> String {
        let Content(pairs) = &self.hits[position].1;
        let pairs = pairs.iter().map(|(name, value)| format!("{}={}", text(name), text(value)));
        Vec::from_iter(pairs).join(" ")
    }
}

/// A vector of 32 bits, as a word for [`words`].
fn blob(numbers: &[f32]) -> String {
    let bytes = numbers.iter().flat_map(|number| number.to_le_bytes());
    format!("\"{}\"", String::from_iter(bytes.map(|byte| format!("\\x{byte:02x}"))))
}
