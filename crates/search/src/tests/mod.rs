//! Runs searches on shards in memory, with the same steps as the client's node.

mod definitions;
mod index_rows;
mod limits;
mod matching;
mod results;
mod steps;

use crate::{
    Answer, Changes, Content, Hit, Listing, Output, Rows, Scan, Scanned, Schema, Search,
    Statistics, Step, Task,
};
use bytes::Bytes;
use flotilla_api::redis::Value;
use flotilla_commands::{CallLimits, MemoryStore};
use flotilla_types::{Key, KeyHead, KeyRange, Space, Stored, Tag, ValueType, Version};
use std::collections::BTreeMap;

/// Splits at spaces, except within quotes.
fn words(line: &str) -> Vec<Bytes> {
    MemoryStore::words(line)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[derive(Clone, Default)]
struct Shard(BTreeMap<Key, Stored>);

impl Rows for Shard {
    type Error = !;

    fn get(&self, key: &Key) -> Result<Option<Stored>, !> {
        Ok(self.0.get(key).cloned())
    }

    fn list(
        &self,
        ranges: &[KeyRange],
        value_type: ValueType,
        bytes_max: usize,
    ) -> Result<Listing, !> {
        let mut listing = Listing { rows: Vec::new(), stopped_at: None };
        let mut bytes = 0;
        for (key, stored) in self.0.iter().filter(|(key, _)| ranges.iter().any(|r| r.has_key(key)))
        {
            if stored.head.tag.value_type == value_type {
                listing.rows.push((key.clone(), stored.clone()));
            }
            bytes += stored.value.len();
            if bytes >= bytes_max {
                listing.stopped_at = Some(key.clone());
                break;
            }
        }
        Ok(listing)
    }
}

struct Index {
    definition: Vec<Bytes>,
    shards: Vec<Shard>,
}

#[derive(Debug, PartialEq)]
struct Results {
    total: u64,
    rejected: u64,
    hits: Vec<(Hit, Content)>,
}

impl Index {
    /// The real commands write the rows.
    fn of_hashes(definition: &str, commands: &[&str]) -> Index {
        let mut store = MemoryStore::new(CallLimits::default());
        for command in commands {
            assert!(!matches!(store.run(command), Value::Error(_)), "{command}");
        }
        Index { definition: words(definition), shards: vec![Shard(store.rows().clone())] }
    }

    /// Their keys are `a`, `b` and so on.
    fn of_documents(schema: &str, documents: &[impl AsRef<str>]) -> Index {
        let row = |(name, document): (u8, &_)| {
            let value = Bytes::copy_from_slice(AsRef::<str>::as_ref(document).as_bytes());
            let head = KeyHead::of_value(Version(1), Tag::of(ValueType::Json), &value, None);
            (Key::new(vec![name]).unwrap(), Stored { head, value })
        };
        let shard = Shard((b'a'..).zip(documents).map(row).collect());
        Index { definition: words(&format!("ON JSON {schema}")), shards: vec![shard] }
    }

    fn task(&self, search: &[Bytes], step: Step) -> Task {
        Task {
            index: Default::default(),
            database: Space::DEFAULT,
            definition: self.definition.clone(),
            search: search.to_vec(),
            step,
            pages: BTreeMap::new(),
        }
    }

    /// Fetches missing pages from the other shards.
    fn run(
        &self,
        shard: &impl Rows<Error = !>,
        search: &[Bytes],
        step: Step,
    ) -> Result<Answer, String> {
        let mut task = self.task(search, step);
        loop {
            let Ok(answer) = Task::decode(task.encode()).unwrap().run(shard, Changes::default());
            match Answer::decode(answer.encode()).unwrap() {
                Answer::Refused(error) => return Err(error),
                Answer::NeedsPages(wanted) => {
                    for page in wanted {
                        let stored = self.shards.iter().find_map(|other| other.0.get(&page.key));
                        task.pages.insert(page.key, stored.unwrap().value.clone());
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
        shards: &[impl Rows<Error = !>],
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

    /// The results must be the same with index rows.
    fn search_words(&self, words: &[Bytes]) -> Result<Results, String> {
        let results = self.search_in(&self.shards, words)?;
        let indexed = Vec::from_iter(self.shards.iter().map(|shard| self.with_rows(shard)));
        let Results { total, hits, .. } = self.search_in(&indexed, words)?;
        assert_eq!((total, &hits), (results.total, &results.hits), "{words:?}");
        Ok(results)
    }

    fn search_in(
        &self,
        shards: &[impl Rows<Error = !>],
        words: &[Bytes],
    ) -> Result<Results, String> {
        let schema = Schema::parse(&self.definition).unwrap();
        let search = Search::parse(&schema, words).map_err(|error| error.to_string())?;
        let mut statistics = Statistics::default();
        for step in self.scan_each(shards, words, Output::Statistics)? {
            statistics.add(&step.statistics);
        }
        let steps = self.scan_each(shards, words, Output::Hits(statistics))?;
        let mut ranking = search.ranking();
        for hit in steps.iter().flat_map(|step| &step.hits) {
            ranking.add(hit.clone());
        }
        let total = ranking.total(steps.iter().map(|step| step.matches).sum());
        let mut hits = Vec::new();
        for hit in ranking.into_page() {
            let shard = self.shards.iter().find(|shard| shard.0.contains_key(&hit.key)).unwrap();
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
