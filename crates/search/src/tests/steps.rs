//! The steps in a shard: conflicts, their size, and hashes with pages.

use super::{Index, blob, text, words};
use crate::testing::MemoryShard;
use crate::{Answer, Changes, Scale, Scan, Scanned, Statistics, Step, Write};
use flotilla_api::redis::Value;
use flotilla_commands::{CallLimits, MemoryStore, testing};
use flotilla_types::{Key, Tag, Timestamp};
use std::assert_matches;
use std::time::Duration;

fn scan_step() -> Scan {
    Scan { output: crate::Output::Hits(Statistics::default()), ..Scan::default() }
}

fn index_of(store: &MemoryStore) -> Index {
    Index::new("SCHEMA t TAG", vec![MemoryShard::of(store.rows().clone())])
}

#[test]
fn write_conflicts_if_its_key_matches_in_the_view_or_with_any_new_value() {
    let large = format!("HSET large t blue pad {}", "x".repeat(9_000));
    let index = Index::of_hashes("SCHEMA t TAG", &["HSET red t red", "HSET blue t blue", &large]);
    let shard = &index.shards[0];
    let key = |name: &'static str| Key::new(name).unwrap();
    let value_of = |name| shard.keys.get(&key(name)).map(|row| (row.head.tag, row.value.clone()));
    let string = Some((Tag::STRING, "red".into()));
    for (writes, conflicts) in [
        (vec![], false),
        (vec![("blue", None), ("large", None), ("new", value_of("blue"))], false),
        (vec![("new", string.clone())], false),
        (vec![("red", None)], true),
        (vec![("red", string)], true),
        (vec![("red", value_of("blue")), ("red", value_of("red"))], true),
        (vec![("new", value_of("red")), ("new", None)], true),
        (vec![("new", value_of("large"))], true),
    ] {
        let described = format!("{writes:?}");
        let writes = writes.into_iter().map(|(name, value)| Write { key: key(name), value });
        let changes = Changes { writes: writes.collect(), clock: Timestamp(7) };
        let answer = index.task(&words("@t:{red}"), Step::Check).run(shard, changes).unwrap();
        let expected = if conflicts { Answer::Conflict } else { Answer::Unchanged(Timestamp(7)) };
        assert_eq!(answer, expected, "{described}");
    }
}

#[test]
fn match_that_expires_between_the_rounds_conflicts() {
    let mut store = MemoryStore::new(CallLimits::default());
    for command in ["HSET a t red", "HSET b t blue", "PEXPIRE a 100", "PEXPIRE b 50"] {
        store.run(command);
    }
    let index = index_of(&store);
    let conflicts_at = |ms| {
        let scan = Scan { checked_until: Timestamp(store.now().0 + ms), ..scan_step() };
        index.run(&index.shards[0], &words("@t:{red}"), Step::Scan(scan)) == Ok(Answer::Conflict)
    };
    assert_eq!([99, 100].map(conflicts_at), [false, true]);
}

#[test]
fn match_with_an_expired_field_must_be_purged() {
    let mut store = MemoryStore::new(CallLimits::default());
    for command in
        ["HSET a t red x 1 y 2", "HPEXPIRE a 200 FIELDS 1 x", "HPEXPIRE a 100 FIELDS 1 y"]
    {
        store.run(command);
    }
    let index = index_of(&store);
    let answer_at = |ms| {
        let scan = Scan { requested_at: Timestamp(store.now().0 + ms), ..scan_step() };
        index.run(&index.shards[0], &["*".into()], Step::Scan(scan)).unwrap()
    };
    assert_matches!(answer_at(99), Answer::Scanned(_));
    assert_eq!(answer_at(100), Answer::Due(vec![Key::new("a").unwrap()]));
}

#[test]
fn key_that_matches_without_its_expired_field_must_be_purged() {
    let mut store = MemoryStore::new(CallLimits::default());
    store.run("HSET a t red u 1");
    store.run("HPEXPIRE a 100 FIELDS 1 t");
    let definition = words("SCHEMA t TAG INDEXMISSING u NUMERIC");
    let index = Index { definition, ..index_of(&store) };
    for (query, is_due) in [
        ("ismissing(@t)", true),
        ("-@t:{red}", true),
        ("@u==1 ismissing(@t)", true),
        ("@u==2 | -@t:{red}", true),
        ("@u==2 ismissing(@t)", false),
        ("@t:{blue}", false),
        ("-@u==1", false),
    ] {
        let scan = Scan { requested_at: Timestamp(store.now().0 + 100), ..scan_step() };
        let answer = index.run(&index.shards[0], &[query.into()], Step::Scan(scan)).unwrap();
        assert_eq!(matches!(answer, Answer::Due(_)), is_due, "{query}");
    }
}

#[test]
fn rejected_key_is_found_from_the_deadline_of_its_invalid_field_on() {
    let mut store = MemoryStore::new(CallLimits::default());
    for command in ["HSET a t red u bad", "HPEXPIRE a 100 FIELDS 1 u", "HSET b t red u bad"] {
        store.run(command);
    }
    let index = Index { definition: words("SCHEMA t TAG u NUMERIC"), ..index_of(&store) };
    let indexed = index.with_index(&index.shards[0], Scale(0));
    let answer_at = |ms, query: &'static str, output| {
        let requested_at = Timestamp(store.now().0 + ms);
        let scan = Scan { requested_at, output, ..Scan::default() };
        index.run(&indexed, &[query.into()], Step::Scan(scan)).unwrap()
    };
    let due = answer_at(100, "@t:{red}", scan_step().output);
    assert_eq!(due, Answer::Due(vec![Key::new("a").unwrap()]));
    let counted = answer_at(99, "*", crate::Output::Counts);
    assert_matches!(counted, Answer::Scanned(all) if all.matches == 0 && all.rejected == 2);
}

#[test]
fn search_reads_the_same_fields_as_hgetall_from_any_shard() {
    let mut store = MemoryStore::new(CallLimits::default());
    let expiring = String::from_iter((0..2_000).map(|number| format!(" f{number}")));
    let check = |store: &mut MemoryStore| {
        let Value::Pairs(pairs) = store.run("HGETALL k") else { panic!("no hash") };
        let pair = |(name, value): &(Value, Value)| match (name, value) {
            (Value::Bulk(name), Value::Bulk(value)) => format!("{}={}", text(name), text(value)),
            _ => panic!("no strings"),
        };
        let expected = Vec::from_iter(pairs.iter().map(pair)).join(" ");
        let mut index = index_of(store);
        assert_eq!(index.search("*", "").unwrap().content(1), expected);
        // A renamed hash leaves its pages in their shard.
        let pages =
            index.shards[0].keys.extract_if(.., |key, _| key.space().is_internal()).collect();
        index.shards.push(MemoryShard::of(pages));
        assert_eq!(index.search("*", "").unwrap().content(1), expected);
    };
    store.run("HSET first t 1");
    store.run("HSET k t red b 2 c 3");
    check(&mut store);
    store.run("HEXPIRE k 100 FIELDS 1 b");
    check(&mut store);
    store.run(&format!("HSET k long {}", "x".repeat(9_000)));
    testing::fill(&mut store, "HSET k", "f# value#", 5_000);
    check(&mut store);
    store.run(&format!("HEXPIRE k 1 FIELDS 2000{expiring}"));
    check(&mut store);
    // So many fields expire at once that their index keeps stale entries.
    store.advance(Duration::from_secs(2));
    check(&mut store);
}

#[test]
fn each_step_reads_a_bounded_part_and_each_key_once() {
    let document = format!(r#"{{"t":"x","pad":"{}"}}"#, "x".repeat(200_000));
    let mut index = Index::of_documents("SCHEMA $.t AS t TAG", &vec![document; 26]);
    let matches = |index: &Index, query: &str| {
        let steps = index.scan(&[query.to_owned().into()], crate::Output::Counts).unwrap();
        Vec::from_iter(steps.iter().map(|step| step.matches))
    };
    assert_eq!(matches(&index, "*"), [4, 4, 4, 4, 4, 4, 2]);
    index.definition = words("ON JSON PREFIX 4 z c cc a SCHEMA $.t AS t TAG");
    assert_eq!(index.ranked("*", "NOCONTENT"), "a c z");
}

#[test]
fn key_that_cannot_be_read_is_rejected_and_the_others_are_found() {
    let mut store = MemoryStore::new(CallLimits::default());
    store.run("HSET a t red");
    let set = |store: &mut MemoryStore, field: u8| {
        store.run_words(&["HSET".into(), "k".into(), vec![field].into(), vec![0; 1 << 20].into()]);
    };
    set(&mut store, 0);
    let mut lacking = index_of(&store);
    lacking.shards[0].keys.retain(|key, _| !key.space().is_internal());
    (1..9).for_each(|field| set(&mut store, field));
    let nested = format!("{}{}", "[".repeat(120), "]".repeat(120));
    for (index, cause) in [
        (lacking, "k: the hash is damaged, because it has lost a page"),
        (index_of(&store), "k: the hash exceeds the limit of 8388608 bytes"),
        (
            Index::of_documents("SCHEMA $..*..*..*..*..x AS t TAG", &["{}", &nested]),
            "b: the work for its fields exceeds the limit of 5000000 steps",
        ),
    ] {
        assert_eq!(index.search_in(&index.shards, &words("'*'")).unwrap().keys(), "a");
        assert_eq!(index.rejections(), (1, cause.to_owned()));
    }
}

#[test]
fn several_fields_can_select_the_same_large_array() {
    let document = format!(r#"{{"t":[{}"z"],"n":1}}"#, r#""abc","#.repeat(120_000));
    let schema = "SCHEMA $.t[*] AS a TAG $.t AS b TEXT $..n AS n NUMERIC";
    let index = Index::of_documents(schema, &[document]);
    // The oracle reads each field twice, which exceeds the work of one document.
    let found = index.search_in(&index.shards, &words("@a:{z} NOCONTENT")).unwrap();
    assert_eq!(found.keys(), "a");
}

#[test]
fn many_fields_share_their_way_through_a_large_document() {
    let join =
        |count, item: &dyn Fn(usize) -> String| Vec::from_iter((0..count).map(item)).join(",");
    let behind_text = format!(r#"{{"big":"{}","x":"z"}}"#, "x".repeat(6 << 20));
    let members = format!(r#"{{{},"x":"z"}}"#, join(100_000, &|at| format!(r#""m{at}":0"#)));
    let array = format!(r#"{{"t":[{}],"x":"z"}}"#, join(200_000, &|_| "null".to_owned()));
    for (document, fields, path) in
        [(behind_text, 130, "$.f"), (members, 26, "$.f"), (array, 3, "$.t")]
    {
        let schema = String::from_iter((0..fields).map(|at| format!(" {path} AS f{at} NUMERIC")));
        let index = Index::of_documents(&format!("SCHEMA $.x AS x TAG{schema}"), &[document]);
        let found = index.search_in(&index.shards, &words("@x:{z} NOCONTENT")).unwrap();
        assert_eq!(found.keys(), "a", "{fields} fields");
    }
}

#[test]
fn content_beyond_its_limit_fails_the_search() {
    let index = Index::of_documents("SCHEMA $.t TAG", &[format!("\"{}\"", "x".repeat(1 << 20))]);
    let copies = String::from_iter((0..17).map(|number| format!(" $ AS c{number}")));
    let error = index.search("*", &format!("RETURN 51{copies}")).unwrap_err();
    assert!(error.contains("the content of a exceeds the limit"), "{error}");
}

#[test]
fn step_of_the_indexer_ends_after_one_laborious_document() {
    let nested = format!("{}1{}", r#"{"a":"#.repeat(60), "}".repeat(60));
    let index = Index::of_documents("SCHEMA $..*..*..*..*..tag AS t TAG", &vec![nested; 20]);
    let mut shard = index.shards[0].clone();
    shard.add_index(&index.definition);
    assert!(shard.step(crate::Work::All));
    // The backfill has a second share.
    assert_eq!(shard.index.unwrap().state.progress.counts.entries(), 2);
}

/// The steps of a scan that ranks in one shard.
fn steps_of(index: &Index, shard: &MemoryShard, search: &str) -> Vec<Scanned> {
    let output = crate::Output::Ranked { statistics: None, has_versions: false };
    index.scan_each(std::slice::from_ref(shard), &words(search), output).unwrap()
}

#[test]
fn many_marks_during_a_backfill_overfill_no_batch() {
    let mut index = Index::of_hashes("SCHEMA t TAG", &["HSET z t x"]);
    let value = index.shards[0].keys.pop_first().unwrap().1;
    let key =
        |first: u8, number: u16| Key::new([&[first][..], &number.to_be_bytes()].concat()).unwrap();
    let mut shard = MemoryShard::of((0..60_000).map(|n| (key(b'b', n), value.clone())).collect());
    shard.add_index(&index.definition);
    shard.step(crate::Work::All);
    (0..31_000).for_each(|n| shard.write(key(b'a', n), Some(value.clone())));
    let steps = steps_of(&index, &shard, "@t:{x} NOCONTENT");
    assert_eq!(steps.iter().map(|step| step.matches).sum::<u64>(), 91_000);
    assert!(steps.iter().all(|step| step.matches < 16_000));
}

#[test]
fn costly_filter_leaves_its_step_time_for_vectors_and_documents() {
    let document = format!(r#"{{"t":"{}","v":[1]}}"#, "hello ".repeat(100));
    let schema =
        "SCHEMA $.t AS t TEXT $.v AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2";
    let index = Index::of_documents(schema, &vec![document; 60]);
    let shard = index.with_index(&index.shards[0], Scale(0));
    let shard = MemoryShard { scale: Scale(5), ..shard };
    let phrase = format!("\"{}\"", "hello ".repeat(20));
    for (rest, options) in
        [("", "SORTBY t"), ("=>[KNN 3 @v $v]", ""), (" @v:[VECTOR_RANGE 9 $v]", "")]
    {
        let search = format!("'{phrase}{rest}' PARAMS 2 v {} NOCONTENT {options}", blob(&[0.0]));
        assert!(steps_of(&index, &shard, &search).len() < 6, "{search}");
    }
}

#[test]
fn vector_range_reads_few_documents_in_a_step_and_none_for_short_cells() {
    let numbers = "1,".repeat(40);
    let document =
        format!(r#"{{"n":[{numbers}1],"t":"x","v":[1],"pad":"{}"}}"#, "x".repeat(50_000));
    let schema = "SCHEMA $.n[*] AS n NUMERIC $.t AS t TAG \
                  $.v AS v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2";
    let index = Index::of_documents(schema, &vec![document; 100]);
    let shard = index.with_index(&index.shards[0], Scale(0));
    let matches_by = |field| {
        let search = format!(
            "'@v:[VECTOR_RANGE 9 $v]' PARAMS 2 v {} NOCONTENT SORTBY {field}",
            blob(&[0.0])
        );
        Vec::from_iter(steps_of(&index, &shard, &search).iter().map(|step| step.matches))
    };
    let steps = matches_by("n");
    assert!(steps.iter().sum::<u64>() == 100 && steps.iter().all(|step| *step < 30), "{steps:?}");
    assert_eq!(matches_by("t"), [100]);
}

#[test]
fn rows_of_many_vectors_with_long_keys_count_for_a_step() {
    let vector = |n| format!(" v AS v{n} VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2");
    let definition = format!("SCHEMA{}", String::from_iter((0..32).map(vector)));
    let mut index = Index::of_hashes(&definition, &["HSET z v abcd"]);
    let value = index.shards[0].keys.pop_first().unwrap().1;
    let mut shard = index.with_index(&index.shards[0], Scale(0));
    for value in [Some(value), None] {
        (0..100).for_each(|n| shard.write(Key::new(format!("{n:04000}")).unwrap(), value.clone()));
        while let Some(update) = crate::next_updates(&shard, &|_| crate::Work::All).unwrap().pop() {
            let bytes_of = |(name, value): &(Vec<u8>, Option<Vec<u8>>)| {
                name.len() + value.as_ref().map_or(0, Vec::len)
            };
            assert!(update.rows.iter().map(bytes_of).sum::<usize>() < 3 << 20);
            shard.step(crate::Work::All);
        }
    }
}
