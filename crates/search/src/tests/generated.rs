//! Random searches agree with the oracle in their matches, order and scores, among random writes,
//! deadlines, foreign slots, marks, backfills and unfinished merges.

use super::words;
use crate::testing::MemoryShard;
use crate::{Answer, Changes, Edition, Scale, Scan, Step, Task, Work, audit, oracle};
use bytes::Bytes;
use flotilla_commands::{CallLimits, MemoryStore};
use flotilla_types::index::IndexPart;
use flotilla_types::{Key, Rng, Slots, Space, Timestamp};
use std::collections::{BTreeMap, BTreeSet};

/// With these weights, the order of additions changes no score.
const SCHEMA: &str = "SCORE_FIELD rank LANGUAGE_FIELD tongue STOPWORDS 2 the a \
    SCHEMA title TEXT WEIGHT 2 SORTABLE INDEXEMPTY body TEXT \
    raw TEXT NOSTEM WEIGHT 0.5 t TAG INDEXMISSING n NUMERIC g GEO \
    v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2";
const LANGUAGES: [&str; 4] = ["english", "german", "french", "chinese"];
const WORDS: [&str; 14] = [
    "run", "Running", "runs", "runner", "fry", "fried", "the", "é", "e\u{301}", "中", "文", "x1",
    "über", "ubere",
];
const TAGS: [&str; 6] = ["aa", "AA", "aab", "bb", "b a", "ü"];
const NUMBERS: [&str; 8] =
    ["-1e300", "-2.5", "0", "1", "128", "9007199254740992", "9007199254740993", "inf"];

struct Model {
    rng: Rng,
    store: MemoryStore,
    shard: MemoryShard,
    keys: u64,
}

impl Model {
    fn new(seed: u64) -> Model {
        let mut rng = Rng::new(seed);
        let scale = Scale(*rng.pick(&[0, 6, 8, 10, 11, 13]).unwrap());
        let keys = 10 << rng.below(4);
        let shard = MemoryShard { scale, ..MemoryShard::default() };
        Model { rng, store: MemoryStore::new(CallLimits::default()), shard, keys }
    }

    fn pick(&mut self, all: &[&'static str]) -> &'static str {
        self.rng.pick(all).unwrap()
    }

    fn list(&mut self, all: &[&'static str], separator: &str, count_max: u64) -> String {
        Vec::from_iter((0..self.rng.below(count_max + 1)).map(|_| self.pick(all))).join(separator)
    }

    fn field(&mut self) -> [Bytes; 2] {
        let name = self
            .pick(&["title", "body", "body", "raw", "t", "n", "g", "v", "rank", "other", "tongue"]);
        let value = match name {
            "title" if self.rng.chance(1, 10) => "runs ".repeat(60) + self.pick(&WORDS),
            "title" | "body" | "raw" | "other" => self.list(&WORDS, " ", 6),
            "t" => self.list(&TAGS, ",", 3),
            "tongue" => self.pick(&LANGUAGES).to_owned(),
            "n" if self.rng.chance(1, 10) => "no number".to_owned(),
            "n" => self.pick(&NUMBERS).to_owned(),
            "g" => format!("{},{}", self.rng.below(3), self.rng.below(3)),
            "rank" => self.pick(&["0", "0.5", "8", "x"]).to_owned(),
            _ => return [name.into(), self.vector()],
        };
        [name.into(), value.into()]
    }

    fn vector(&mut self) -> Bytes {
        Bytes::from_iter((self.rng.below(9) as f32).to_le_bytes())
    }

    fn write(&mut self) {
        let key = format!("k{}", self.rng.below(self.keys));
        let ms = 1 + self.rng.below(1_000);
        let field = self.pick(&["body", "t", "n"]);
        let command = match self.rng.below(16) {
            0 | 1 => words(&format!("DEL {key}")),
            2 => words(&format!("PEXPIRE {key} {ms}")),
            3 => words(&format!("HPEXPIRE {key} {} FIELDS 1 {field}", 500 + 4 * ms)),
            4 => words(&format!("HDEL {key} {field}")),
            5 if self.rng.chance(1, 4) => words(&format!("SET {key} string")),
            5 if self.rng.chance(1, 8) => words(&format!("HSET {key} raw {}", "r".repeat(17_000))),
            _ => {
                let fields = Vec::from_iter((0..=self.rng.below(8)).flat_map(|_| self.field()));
                [words(&format!("HSET {key}")), fields].concat()
            }
        };
        self.store.run_words(&command);
        let new = self.store.rows();
        let all = BTreeSet::from_iter(new.keys().chain(self.shard.keys.keys()).cloned());
        for key in all {
            if new.get(&key) != self.shard.keys.get(&key) {
                self.shard.write(key.clone(), new.get(&key).cloned());
            }
        }
    }

    fn condition(&mut self, depth: u64) -> String {
        match self.rng.below(if depth == 0 { 12 } else { 20 }) {
            2 if self.rng.chance(1, 2) => {
                format!("{0}{1}{0}", self.pick(&["%", "%%"]), self.pick(&WORDS))
            }
            0..=2 => self.pick(&WORDS).to_owned(),
            3 => self.pick(&["run*", "*ing", "*u*", "f*", "中文", "@title:\"\""]).to_owned(),
            4 => format!("\"{} {}\"", self.pick(&WORDS), self.list(&WORDS, " ", 2)),
            5 => format!("@t:{{{}}}", self.pick(&TAGS)),
            6 => format!("@t:{{{}|{}}}", self.pick(&TAGS), self.pick(&["a*", "*b", "bb"])),
            7 => format!("@n:[{} ({}]", self.pick(&NUMBERS), self.pick(&NUMBERS)),
            8 => format!("@n{}{}", self.pick(&["==", "!=", ">", "<="]), self.pick(&NUMBERS)),
            9 => format!("@g:[1 1 {} km]", self.pick(&["0", "112", "160"])),
            10 => "ismissing(@t)".to_owned(),
            11 if depth > 0 => format!("@v:[VECTOR_RANGE {} $v]", self.rng.below(12)),
            11 | 12 => format!("@{}:{}", self.pick(&["title", "raw|body"]), self.pick(&WORDS)),
            13 => format!("-({})", self.condition(depth - 1)),
            14 => format!("~({})", self.condition(depth - 1)),
            15 => format!("({})=>{{$weight: 4}}", self.condition(depth - 1)),
            16 | 17 => format!("({})|({})", self.condition(depth - 1), self.condition(depth - 1)),
            _ => format!("({}) ({})", self.condition(depth - 1), self.condition(depth - 1)),
        }
    }

    fn task(&mut self) -> Task {
        let mut query = if self.rng.chance(1, 6) { "*".into() } else { self.condition(2) };
        let is_old = self.rng.chance(1, 6) && !query.contains('%');
        let edition = if is_old { Edition::Level6 } else { Edition::Current };
        let language = if is_old { "english" } else { self.pick(&LANGUAGES) };
        if self.rng.chance(1, 5) {
            query = format!("({query})=>[KNN {} @v $v]", self.rng.below(6));
        }
        let limit = self.pick(&["0 100", "0 100", "0 0", "0 1", "2 3"]);
        let order = match self.rng.below(3) {
            0 => format!(
                "SORTBY {} {}",
                self.pick(&["n", "t", "title", "body", "g"]),
                self.pick(&["ASC", "DESC"])
            ),
            _ => self
                .pick(&["VERBATIM", "SCORER BM25", "SCORER DOCSCORE", "SCORER BM25STD.NORM"])
                .into(),
        };
        let shows = self.pick(&["WITHSCORES", "NOCONTENT", "WITHSCORES NOCONTENT"]);
        let options =
            words(&format!("LIMIT {limit} {order} {shows} LANGUAGE {language} PARAMS 2 v"));
        let now = self.shard.clock.0;
        let scan = Scan {
            checked_until: Timestamp(now + self.rng.below(20)),
            requested_at: Timestamp(now + self.rng.below(20)),
            ..Scan::default()
        };
        Task {
            edition,
            index: Default::default(),
            database: Space::DEFAULT,
            definition: words(SCHEMA),
            search: [vec![query.into()], options, vec![self.vector()]].concat(),
            step: Step::Scan(scan),
            pages: BTreeMap::new(),
        }
    }

    /// Returns the number of searches that had a result.
    fn run(&mut self, rounds: u64) -> Result<u64, String> {
        let mut compared = 0;
        for round in 0..rounds {
            if round == rounds / 8 {
                self.shard.add_index(&words(SCHEMA));
            }
            for _ in 0..self.rng.below(2 + self.keys / 8) {
                self.write();
            }
            for _ in 0..self.rng.below(8 << (self.shard.scale.0 / 5)) {
                let work = if self.rng.chance(1, 10) { Work::OnlyRemovals } else { Work::All };
                self.shard.step(work);
            }
            self.shard.clock = Timestamp(self.store.now().0 + self.rng.below(900));
            let half = Slots { start: 0, end: 8_192 };
            self.shard.own_slots = self.rng.chance(1, 4).then_some(half);
            if let Some(fault) = self.shard.with_all_keys(|shard| audit(shard)).unwrap() {
                return Err(fault);
            }
            for _ in 0..6 {
                let task = self.task();
                compared += u64::from(oracle::compare(&self.shard, &task)?);
            }
        }
        Ok(compared)
    }
}

#[test]
fn random_searches_agree_with_the_oracle() {
    let mut compared = 0;
    for seed in 0..24 {
        let mut model = Model::new(seed);
        compared += model.run(32).unwrap_or_else(|fault| panic!("seed {seed}: {fault}"));
        assert!(model.shard.index.unwrap().state.progress.counts.entries() > 0);
    }
    assert!(compared > 2_500, "{compared}");
}

#[test]
fn index_without_keys_ends_with_only_its_manifest() {
    for seed in 0..6 {
        let mut model = Model::new(seed);
        model.run(16).unwrap();
        for key in Vec::from_iter(model.shard.keys.keys().cloned()) {
            model.shard.write(key, None);
        }
        assert!((0..10_000).any(|_| !model.shard.step(Work::All)));
        let parts = Vec::from_iter(model.shard.index_rows.keys().map(|name| name[0]));
        assert_eq!(parts, [IndexPart::Definition as u8, IndexPart::Manifest as u8]);
    }
}

#[test]
fn lost_row_of_a_segment_never_shortens_a_result() {
    let mut model = Model::new(3);
    model.shard.scale = Scale(10);
    model.run(16).unwrap();
    let is_of_segment = |name: &&Vec<u8>| name[0] == IndexPart::Segments as u8;
    let mut refused = 0;
    for name in Vec::from_iter(model.shard.index_rows.keys().filter(is_of_segment).cloned()) {
        let mut damaged = model.shard.clone();
        damaged.index_rows.remove(&name);
        let task = model.task();
        if let Err(difference) = oracle::compare(&damaged, &task) {
            assert!(difference.contains("a row of the index is invalid"), "{difference}");
            refused += 1;
        }
    }
    assert!(refused > 0);

    // The indexer drops such an index, so that it is added again.
    model.shard.index_rows.retain(|name, _| name[0] != IndexPart::Manifest as u8);
    let task = Task { search: words("'*'"), ..model.task() };
    assert!(matches!(task.run(&model.shard, Changes::default()), Ok(Answer::Refused(_))));
    model.shard.write(Key::new("k0").unwrap(), None);
    assert!(model.shard.step(Work::All) && model.shard.index.unwrap().is_dropped());
}
