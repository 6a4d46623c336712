//! The definitions of indexes, searches, aggregations, and damaged segments.

use bytes::Bytes;
use flotilla_search::testing::{MemoryCluster, MemoryShard};
use flotilla_search::{
    Answer, Changes, Definition, Edition, Language, Output, Scale, Scan, Schema, Step, Task, Work,
    audit,
};
use flotilla_types::index::{IndexId, IndexPart};
use flotilla_types::{Key, KeyHead, Space, Stored, Tag, Timestamp, ValueType, Version};
use std::collections::BTreeMap;

const DEFINITION: &str = "ON\nJSON\nPREFIX\n1\nd\nSCORE_FIELD\n$.n\nSCHEMA\n\
    $.t\nAS\nt\nTAG\nSEPARATOR\n,\nINDEXEMPTY\n$.n\nAS\nn\nNUMERIC\nINDEXMISSING\n\
    $..w\nAS\nw\nTEXT\nWEIGHT\n2\n$.g\nAS\ng\nGEO\n\
    $.v\nAS\nv\nVECTOR\nFLAT\n6\nTYPE\nFLOAT32\nDIM\n1\nDISTANCE_METRIC\nCOSINE";
const DOCUMENT: &str = r#"{"t":"a,B c","n":[1,2.5],"w":"Running foxes","g":"1,2","v":[0.5]}"#;

/// Each line is a word.
fn words(input: &[u8]) -> Vec<Bytes> {
    input.split(|byte| *byte == b'\n').map(Bytes::copy_from_slice).collect()
}

fn stored(tag: Tag, value: &[u8], deadline: Option<Timestamp>) -> Stored {
    let head = KeyHead::of_value(Version(1), tag, value, deadline);
    Stored::new(head, Bytes::copy_from_slice(value))
}

fn task(definition: &[u8], search: &[u8], step: Step) -> Task {
    Task {
        edition: Edition::Current,
        index: IndexId::default(),
        database: Space::DEFAULT,
        definition: words(definition),
        search: words(search),
        step,
        pages: BTreeMap::new(),
    }
}

fn ranked() -> Step {
    let output = Output::Ranked { statistics: None, has_versions: true };
    Step::Scan(Scan { output, checked_until: Timestamp(2), ..Scan::default() })
}

/// Runs each kind of step on one key, with and without an index. All answers must survive their
/// encoding.
fn run(definition: &[u8], search: &[u8], tag: Tag, value: &[u8]) {
    let key = Key::new("d").expect("a valid key");
    let mut shard = MemoryShard::of([(key.clone(), stored(tag, value, None))].into());
    let is_valid =
        Definition::new(IndexId(0), Space::DEFAULT, "i".into(), words(definition)).is_ok();
    for has_index in [false, is_valid] {
        if has_index {
            shard.add_index(&words(definition));
            shard.step(Work::All);
        }
        for step in [Step::Scan(Scan::default()), ranked(), Step::Load(vec![key.clone()])] {
            let answer = task(definition, search, step).run(&shard, Changes::default());
            let answer = answer.expect("memory is readable");
            assert_eq!(Answer::decode(answer.encode()).as_ref(), Ok(&answer));
        }
    }
}

thread_local! {
    static INDEXED: MemoryShard = indexed();
    static TWO_DOCUMENTS: MemoryShard = two_documents();
}

/// It has several segments, deleted entries, marks and an unfinished merge.
fn indexed() -> MemoryShard {
    let mut shard = MemoryShard { scale: Scale(9), clock: Timestamp(1), ..MemoryShard::default() };
    shard.add_index(&words(DEFINITION.as_bytes()));
    let merge_row = [IndexPart::Manifest as u8, 1];
    for number in 0.. {
        let text = if number % 9 == 8 {
            r#"{"n":"x"}"#.into()
        } else {
            DOCUMENT.replace('1', &(number % 80).to_string())
        };
        let deadline = (number % 7 == 0).then_some(Timestamp(number));
        let value = stored(Tag::of(ValueType::Json), text.as_bytes(), deadline);
        shard.write(Key::new(format!("d{}", number % 30)).expect("a valid key"), Some(value));
        if number > 36 && shard.index_rows.contains_key(&merge_row[..]) {
            break;
        }
        assert!(number < 1_000, "a merge takes several steps");
        shard.step(Work::All);
    }
    shard
}

/// The first two bytes choose a row of the index, and the rest replaces its value.
pub(super) fn segment(input: &[u8]) {
    let Some((position, value)) = input.split_first_chunk() else { return };
    let mut shard = INDEXED.with(MemoryShard::clone);
    let position = usize::from(u16::from_le_bytes(*position)) % shard.index_rows.len();
    let row = shard.index_rows.values_mut().nth(position).expect("the position is a remainder");
    *row = Bytes::copy_from_slice(value);
    shard.scale = Scale::default();
    for search in query_seeds() {
        let answer = task(DEFINITION.as_bytes(), &search, ranked()).run(&shard, Changes::default());
        answer.expect("memory is readable");
    }
    shard.with_all_keys(|all| audit(all)).expect("memory is readable");
    for _ in 0..3 {
        shard.step(Work::All);
    }
}

pub(super) fn segment_seeds() -> Vec<Vec<u8>> {
    // One seed for each part of an index, and for each part of a segment.
    let kind_of = |name: &[u8]| match name[0] {
        part if part == IndexPart::Segments as u8 => [&[part], &name[9..11]].concat(),
        part if part == IndexPart::Manifest as u8 => name.to_vec(),
        part => vec![part],
    };
    let mut seeds = BTreeMap::new();
    for ((name, value), position) in indexed().index_rows.iter().zip(0u16..) {
        seeds.insert(kind_of(name), [&position.to_le_bytes(), &value[..]].concat());
    }
    seeds.into_values().collect()
}

pub(super) fn definition(input: &[u8]) {
    if Schema::parse(&words(input)).is_ok() {
        run(input, b"*", Tag::of(ValueType::Json), DOCUMENT.as_bytes());
    }
}

pub(super) fn definition_seeds() -> Vec<Vec<u8>> {
    let of_hashes = "STOPWORDS\n1\nx\nSCORE\n0.5\nSCHEMA\na\nTEXT\nNOSTEM\nSORTABLE\nb\nTAG";
    vec![DEFINITION.into(), of_hashes.into()]
}

pub(super) fn query(input: &[u8]) {
    run(DEFINITION.as_bytes(), input, Tag::of(ValueType::Json), DOCUMENT.as_bytes());
}

pub(super) fn query_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "run* | (@w:\"running foxes\" -@t:{x|*c|\"\"}) ~fox=>{$weight: 2}\nWITHSCORES",
        "@n:[(0 +inf] @n!=3 -ismissing(@n) @g:[1 2 3 km]\nSORTBY\nn\nDESC\nLIMIT\n0\n5",
        "(@t:{$p})=>[KNN 3 @v $v AS d]\nPARAMS\n4\np\na\nv\nabcd\nRETURN\n4\nd\n$.w\nAS\nx",
        "%runing% | %%fox%% \"running foxes\"\nLANGUAGE\ngerman\n\
         HIGHLIGHT\nSUMMARIZE\nLEN\n1\nFRAGS\n2",
        "@v:[VECTOR_RANGE 2 $v]=>{$YIELD_DISTANCE_AS: d}\nPARAMS\n2\nv\nabcd\nDIALECT\n2",
    ];
    seeds.map(Vec::from).into()
}

/// Each stemmer gets each word.
pub(super) fn stems(input: &[u8]) {
    for word in String::from_utf8_lossy(input).to_lowercase().split_whitespace() {
        for language in Language::all() {
            assert!(!language.stem(word).is_empty(), "{word} in {}", language.name());
        }
    }
}

pub(super) fn stem_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "Dateien größeren bibliothèques l'été canciones informações İstanbul'dakiler kitapları",
        "tiedostoissa fájlokban bhfuinneog mempermainkan nejkrásnějšími",
        "najpiękniejszych gražiausių",
        "файлами её красивейшими найкращими најлепшим",
        "αρχείων αντιθετε ισαμε καθεστώτων γιαγιάδες",
        "والمكتبات فاستخدمناها کتاب‌هایشان געשריבענע գրքերից",
        "पुस्तकालयों किताबहरूलाई புத்தகங்களில் எக்காலத்திலும்",
    ];
    seeds.map(Vec::from).into()
}

fn two_documents() -> MemoryShard {
    let row = |(key, text): (&'static str, &str)| {
        let value = stored(Tag::of(ValueType::Json), text.as_bytes(), None);
        (Key::new(key).expect("a valid key"), value)
    };
    let mut shard = MemoryShard::of([("d1", DOCUMENT), ("d2", r#"{"n":-7}"#)].map(row).into());
    shard.add_index(&words(DEFINITION.as_bytes()));
    shard.step(Work::All);
    shard
}

/// For `FT.AGGREGATE`, or for `FT.HYBRID` if it begins with `SEARCH`.
pub(super) fn pipeline(input: &[u8]) {
    TWO_DOCUMENTS.with(|shard| {
        let (shards, definition) = (std::slice::from_ref(shard), &words(DEFINITION.as_bytes()));
        let _ = MemoryCluster { shards, definition, bytes_max: 1 << 20 }.aggregate(&words(input));
    });
}

pub(super) fn pipeline_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "* ADDSCORES LOAD 3 $.t AS x GROUPBY 2 @t @g REDUCE STDDEV 1 @n REDUCE QUANTILE 2 @n 0.5 \
         REDUCE FIRST_VALUE 4 @x BY @n DESC REDUCE RANDOM_SAMPLE 2 @w 3 AS s SORTBY 2 @s ASC MAX 4",
        "* LOAD * FILTER @n<5 APPLY @n*2 AS m LIMIT 0 9 WITHCURSOR COUNT 1 MAXIDLE 5",
        "SEARCH fox YIELD_SCORE_AS a VSIM @v $v KNN 2 K 3 FILTER @n>0 \
         COMBINE LINEAR 4 ALPHA 1 BETA 2 GROUPBY 1 @t REDUCE TOLIST 1 @a PARAMS 2 v abcd",
    ];
    seeds.map(|seed| seed.replace(' ', "\n").into()).into()
}

pub(super) fn expression(input: &[u8]) {
    pipeline(&[b"fox\nAPPLY\n", input, b"\nAS\nr"].concat());
}

pub(super) fn expression_seeds() -> Vec<Vec<u8>> {
    let seeds = [
        "!(-@n + 2.5e3 * 3 ^ 2 % 7 >= log(2) || exists(@t) && @w != 'a\\'b')",
        "case(contains(upper(@w), \"X\"), split(@t, ',', ' '), substr(format('%s%%', @n), -3, 2))",
        "timefmt(month(parsetime('2024-02-29 1:2', '%F %H:%M')), '%c %3f') + geodistance(@g, 1, 2)",
    ];
    seeds.map(Vec::from).into()
}

/// The first byte says whether the head has pages.
pub(super) fn hash(input: &[u8]) {
    let Some((first, head)) = input.split_first() else { return };
    let tag = Tag { value_type: ValueType::Hash, has_pages: first % 2 == 1 };
    run(b"SCHEMA\nw\nTEXT\nn\nNUMERIC", b"-absent", tag, head);
}

pub(super) fn hash_seeds() -> Vec<Vec<u8>> {
    vec![b"\0\x01\x01\x04w\x03fox\x04n\x017\x03\0".into()]
}
