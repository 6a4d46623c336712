//! Indexes on a real state machine. Each search is compared with the oracle.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod shard;

use bytes::Bytes;
use flotilla_search::{Scale, Work};
use flotilla_storage::store::layout::{GENERATION_PREFIX_BYTES, RowKind};
use flotilla_types::index::{IndexId, IndexPart, IndexScope, IndexStep};
use flotilla_types::{Key, Mutation, ReplicaId, Rng};
use shard::{ID, Shard, WITHOUT_ROWS, delete, findings, store, words};

const SCHEMA: &str = "$.t AS t TAG $.n AS n NUMERIC $.w AS w TEXT \
                      $.v AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 2 DISTANCE_METRIC L2";
const WORDS: [&str; 8] = ["run", "Running", "runs", "runner", "generous", "generously", "the", "é"];
const NUMBERS: [&str; 9] = ["-1e300", "-2.5", "-0.0", "0", "1e-320", "1", "1.5", "128", "1e300"];

fn pick<'a>(rng: &mut Rng, all: &[&'a str]) -> &'a str {
    rng.pick(all).unwrap()
}

/// Some tags differ only in case, or beyond the length of a cell.
fn tag(rng: &mut Rng) -> String {
    let start = [String::new(), "x".repeat(254), "x".repeat(260)];
    format!("{}{}", rng.pick(&start).unwrap(), pick(rng, &["aa", "AA", "aab", "bb", "ba"]))
}

fn document(rng: &mut Rng) -> String {
    let mut list = |item: &dyn Fn(&mut Rng) -> String| {
        Vec::from_iter((0..rng.below(3)).map(|_| item(rng))).join(",")
    };
    let tags = list(&|rng| format!("{:?}", tag(rng)));
    let numbers =
        list(&|rng| if rng.chance(1, 20) { "\"no\"" } else { pick(rng, &NUMBERS) }.into());
    let texts = list(&|rng| format!("\"{} {}\"", pick(rng, &WORDS), pick(rng, &WORDS)));
    let vectors = list(&|rng| format!("[{},{}]", rng.below(4), rng.below(4)));
    format!(r#"{{"t":[{tags}],"n":[{numbers}],"w":[{texts}],"v":[{vectors}]}}"#)
}

fn condition(rng: &mut Rng, depth: u64) -> String {
    match rng.below(if depth == 0 { 7 } else { 11 }) {
        0 => format!("@t:{{{}}}", tag(rng)),
        1 => format!("@t:{{{}|{}*}}", tag(rng), tag(rng)),
        2 => format!("@n:[{} {}]", pick(rng, &NUMBERS), pick(rng, &["(0", "1.5", "+inf"])),
        3 => format!("@n:[{} {}]", pick(rng, &["-inf", "(-2.5", "0"]), pick(rng, &NUMBERS)),
        4 => pick(rng, &["run", "running", "generous", "gener*", "*ner", "é"]).to_owned(),
        5 => format!("\"{} {}\"", pick(rng, &WORDS), pick(rng, &WORDS[..6])),
        6 => format!("@v:[VECTOR_RANGE {} $v]", rng.below(4)),
        7 => format!("-({})", condition(rng, depth - 1)),
        8 => format!("({})|({})", condition(rng, depth - 1), condition(rng, depth - 1)),
        _ => format!("({}) ({})", condition(rng, depth - 1), condition(rng, depth - 1)),
    }
}

fn search_for(query: &str, options: &str, vector: [f32; 2]) -> Vec<Bytes> {
    let vector = Bytes::from_iter(vector.iter().flat_map(|number| number.to_le_bytes()));
    [vec![query.to_owned().into()], words(&format!("{options} PARAMS 2 v")), vec![vector]].concat()
}

fn any_search(rng: &mut Rng) -> Vec<Bytes> {
    let filter = if rng.chance(1, 8) { "*".into() } else { format!("({})", condition(rng, 2)) };
    let query = match rng.below(3) {
        0 => format!("{filter}=>[KNN {} @v $v]", rng.below(5)),
        _ => filter,
    };
    let options =
        ["LIMIT 0 100", "LIMIT 0 0", "LIMIT 1 2 SORTBY n", "SORTBY t", "WITHSCORES", "VERBATIM"];
    search_for(&query, pick(rng, &options), [rng.below(4) as f32, 1.0])
}

fn any_write(rng: &mut Rng) -> Mutation {
    let key = format!("{}{}", pick(rng, &["d", "d", "d", "e"]), rng.below(40));
    match rng.below(8) {
        0 => delete(&key),
        1 => Mutation::put(Key::new(key).unwrap(), "a string"),
        _ => store(&key, &document(rng)),
    }
}

fn numbered(count: u64) -> impl Iterator<Item = Mutation> {
    (0..count).map(move |n| {
        let tag = if n % (count / 10) == 0 { "rare" } else { "usual" };
        let vector = [n * 7_919 % 1_009, n * 104_729 % 1_013];
        let text = format!(r#"{{"t":"{tag}","n":[{n},{}],"w":"word{n}","v":{vector:?}}}"#, n + 1);
        store(&format!("d{n}"), &text)
    })
}

fn indexed(mutations: impl IntoIterator<Item = Mutation>) -> Shard {
    let mut shard = Shard::new(SCHEMA);
    shard.add_index(ID);
    shard.write(mutations);
    shard.catch_up(Work::All);
    shard
}

#[test]
fn generated_searches_agree_after_any_writes_late_steps_restarts_and_drops() {
    for seed in 0..12 {
        let rng = &mut Rng::new(seed);
        let mut shard = Shard::new(SCHEMA);
        shard.scale = Scale([0, 8, 11][seed as usize % 3]);
        let mut steps = Vec::new();
        for _ in 0..150 {
            match rng.below(20) {
                0 | 1 => shard.add_index(ID),
                2 if rng.chance(1, 4) => steps
                    .extend(shard.state().indexes.find(ID).map(|(n, _)| IndexStep::Drop(vec![n]))),
                2 => shard.restart(),
                3 => shard.replace_by_snapshot(),
                4 => steps.extend(shard.next_step(Work::OnlyRemovals)),
                5..=8 => steps.extend(shard.next_step(Work::All)),
                9 => rng.pick(&steps).into_iter().for_each(|old| shard.take(old.clone())),
                10..=13 => steps.last().into_iter().for_each(|last| shard.take(last.clone())),
                _ => shard.write(Vec::from_iter((0..=rng.below(9)).map(|_| any_write(rng)))),
            }
            shard.verify();
            assert_eq!(shard.count(ID).0, shard.count(WITHOUT_ROWS).0, "seed {seed}");
            for _ in 0..3 {
                shard.search(ID, &any_search(rng));
            }
        }
    }
}

#[test]
fn narrow_search_reads_a_few_rows_of_each_segment() {
    let rows_read = [1_000, 10_000].map(|count| {
        let shard = indexed(numbered(count));
        let queries = ["@t:{rare}", "@t:{usual} @n:[5 9]", "word7|word77", "-@t:{usual} word0"];
        let searches = queries.map(|query| search_for(query, "NOCONTENT", [0.0; 2]));
        (searches.map(|search| shard.search(ID, &search).1), shard.count(ID).1)
    });
    for (searches, count) in rows_read {
        assert!(searches.iter().all(|rows| *rows < 60) && count < 10, "{rows_read:?}");
    }
}

#[test]
fn searches_and_backfills_of_many_steps_find_each_document_once() {
    let mut shard = Shard::new(SCHEMA);
    shard.write(numbered(30_000));
    shard.add_index(ID);
    assert!(shard.catch_up(Work::All) > 10);
    // These stay marked.
    shard.write(numbered(6_000));
    shard.verify();
    for query in ["@n:[4000 7400]", "word2*", "*=>[KNN 7 @v $v]", "(-word1*)=>[KNN 7 @v $v]"] {
        shard.search(ID, &search_for(query, "LIMIT 0 30000 NOCONTENT", [500.0; 2]));
    }
}

#[test]
fn search_for_nearest_vectors_reads_few_documents() {
    let shard = indexed(numbered(10_000));
    for query in ["*=>[KNN 5 @v $v]", "(@t:{usual})=>[KNN 5 @v $v]", "@v:[VECTOR_RANGE 900 $v]"] {
        let (_, rows_read) = shard.search(ID, &search_for(query, "NOCONTENT", [500.0; 2]));
        // The pages of codes, and the vectors and keys of the near ones.
        assert!((10..500).contains(&rows_read), "{query}: {rows_read}");
    }
}

#[test]
fn document_with_too_many_terms_has_few_rows_and_is_still_found() {
    let text = Vec::from_iter((0..60_000).map(|n| format!("w{n}"))).join(" ");
    let shard = indexed([store("d1", &format!(r#"{{"w":"{text}","v":[1,1]}}"#))]);
    assert!(shard.index().1.state.progress.counts.bytes < 500);
    for query in ["w19999", "*=>[KNN 1 @v $v]"] {
        assert_eq!(shard.search(ID, &search_for(query, "NOCONTENT", [0.0; 2])).0.total, 1);
    }
}

#[test]
fn dropped_index_returns_all_its_rows_and_bytes_also_on_a_low_disk() {
    let mut shard = indexed(numbered(10_000));
    shard.write(numbered(10));
    assert!(shard.state().indexes.bytes() > 500_000);
    shard.take(IndexStep::Drop(vec![shard.index().0]));
    assert!(shard.catch_up(Work::OnlyRemovals) > 1);
    let is_of_index =
        |key: &[u8]| key.get(GENERATION_PREFIX_BYTES) >= Some(&(RowKind::Index as u8));
    assert!(!shard.rows().iter().any(|(key, _)| is_of_index(key)));
    assert!(shard.state().indexes.is_empty());
    shard.verify();
}

#[test]
fn low_disk_frees_the_rows_of_deleted_keys_behind_other_marks() {
    let mut shard = indexed(numbered(100));
    shard.write([store("d-new", r#"{"t":"new"}"#)]);
    shard.write((0..100).map(|n| delete(&format!("d{n}"))));
    while let Some(step) = shard.next_step(Work::OnlyRemovals) {
        assert!(!step.adds_rows());
        shard.take(step);
    }
    assert!(shard.state().indexes.bytes() < 50, "only the manifest remains");
    assert_eq!(shard.search(ID, &words("@t:{new}")).0.total, 1);
    shard.catch_up(Work::All);
    assert_eq!(shard.index().1.lag().keys, 0);
    shard.verify();
}

#[test]
fn step_from_before_a_recovery_has_no_effect() {
    let mut shard = indexed([]);
    shard.write(numbered(10));
    let Some(IndexStep::Update { updates, .. }) = shard.next_step(Work::All) else { panic!() };
    shard.take(IndexStep::Update { reader: ReplicaId(6), updates });
    assert_eq!(shard.index().1.lag().keys, 10);
}

#[test]
fn many_indexes_on_one_prefix_do_not_multiply_the_memory_of_an_entry() {
    let mut shard = Shard::new(SCHEMA);
    for id in 1..=100 {
        shard.add_index(IndexId(id));
    }
    shard.write((0..500).map(|n| store(&format!("d{n:01000}"), "{}")));
    let bytes: usize = shard.rows().iter().map(|(key, value)| key.len() + value.len()).sum();
    assert!(bytes < 10 << 20, "{bytes}");
    assert!((10..20).contains(&shard.state().indexes.live().count()));
    assert_eq!(shard.search(IndexId(100), &words("* LIMIT 0 0")).0.total, 500);
}

#[test]
fn backfills_of_many_indexes_share_the_size_of_one_step() {
    let mut shard = Shard::new(SCHEMA);
    let text = Vec::from_iter((0..50).map(|n| format!("w{n}"))).join(" ");
    shard.write((0..10).map(|n| store(&format!("d{n:0300}"), &format!(r#"{{"w":"{text}"}}"#))));
    for id in 1..=40 {
        shard.add_index(IndexId(id));
    }
    for _ in 0..100 {
        let Some(step) = shard.next_step(Work::All) else { break };
        assert!(step.bytes() < 2 << 20, "{}", step.bytes());
        shard.take(step);
    }
    assert!(shard.state().indexes.iter().all(|(_, index)| !index.has_work()));
}

#[test]
fn one_step_handles_all_marks_of_a_large_document() {
    let mut shard = indexed([]);
    for n in 0..5 {
        shard.write([store("d1", &format!(r#"{{"n":{n},"pad":"{}"}}"#, "x".repeat(1_100_000)))]);
    }
    assert_eq!(shard.catch_up(Work::All), 1);
}

#[test]
fn restore_drops_the_indexes_so_that_no_marks_pile_up() {
    let mut shard = indexed([]);
    shard.start_restore();
    assert!(shard.state().restore.is_some() && shard.state().indexes.find(ID).is_none());
}

#[test]
fn check_finds_each_lost_row_of_an_index() {
    let rows = indexed(numbered(10).take(1)).rows();
    let is_checked = |key: &[u8]| match key.get(GENERATION_PREFIX_BYTES..) {
        Some([kind, _, _, _, _, part, ..]) if *kind == RowKind::IndexData as u8 => {
            *part != IndexPart::Definition as u8
        }
        relative => relative.and_then(<[u8]>::first) == Some(&(RowKind::Index as u8)),
    };
    let checked = Vec::from_iter((0..rows.len()).filter(|at| is_checked(&rows[*at].0)));
    assert_eq!(checked.len(), 15);
    for lost in checked {
        assert!(!findings(&[&rows[..lost], &rows[lost + 1..]].concat()).is_empty(), "{lost}");
    }
}

/// Stores contain such rows. Any change needs new `TERM_RULES`.
#[test]
fn rows_keep_their_format() {
    assert_eq!(char::UNICODE_VERSION, (18, 0, 0), "the rows contain `TERM_RULES`");
    let mut shard = indexed([store("d", r#"{"t":"É\u0000","n":-2,"w":"Runs","v":[1,0]}"#)]);
    shard.write([delete("d")]);
    let shown = |(key, value): &shard::Row| {
        let name = key.get(GENERATION_PREFIX_BYTES..).filter(|name| name[0] >= 14)?;
        Some(format!("{} = {}\n", name.escape_ascii(), value[4..].escape_ascii()))
    };
    assert_eq!(String::from_iter(shard.rows().iter().filter_map(shown)), include_str!("rows.txt"));
}

#[test]
fn index_with_the_rules_of_release_0_7_is_neither_read_nor_extended() {
    let mut shard = Shard::new(SCHEMA);
    let index = shard.definition(ID);
    let scope = IndexScope { term_rules: 5, ..index.scope() };
    shard.take(IndexStep::Add(vec![(scope, index.encode())]));
    shard.write([store("d1", r#"{"t":"a"}"#)]);
    assert_eq!(shard.next_step(Work::All), None);
    assert_eq!(shard.search(ID, &words("@t:{a}")).0.total, 1);
}
