//! The definitions of indexes, and searches.

use bytes::Bytes;
use flotilla_search::{Answer, Changes, Listing, Rows, Scan, Schema, Statistics, Step, Task};
use flotilla_types::index::IndexId;
use flotilla_types::{Key, KeyHead, KeyRange, Space, Stored, Tag, ValueType, Version};
use std::collections::BTreeMap;

const DEFINITION: &str = "ON\nJSON\nPREFIX\n1\nd\nSCORE_FIELD\n$.n\nSCHEMA\n\
    $.t\nAS\nt\nTAG\nSEPARATOR\n,\nINDEXEMPTY\n$.n\nAS\nn\nNUMERIC\nINDEXMISSING\n\
    $..w\nAS\nw\nTEXT\nWEIGHT\n2\n$.g\nAS\ng\nGEO\n\
    $.v\nAS\nv\nVECTOR\nFLAT\n6\nTYPE\nFLOAT32\nDIM\n1\nDISTANCE_METRIC\nCOSINE";
const DOCUMENT: &str = r#"{"t":"a,B c","n":[1,2.5],"w":"Running foxes","g":"1,2","v":[0.5]}"#;

/// A shard with one key.
struct OneRow(Key, Stored);

impl Rows for OneRow {
    type Error = !;

    fn get(&self, key: &Key) -> Result<Option<Stored>, !> {
        Ok((*key == self.0).then(|| self.1.clone()))
    }

    fn list(&self, _: &[KeyRange], wanted: ValueType, _: usize) -> Result<Listing, !> {
        let mut rows = vec![(self.0.clone(), self.1.clone())];
        rows.retain(|(_, stored)| stored.head.tag.value_type == wanted);
        Ok(Listing { rows, stopped_at: None })
    }
}

/// Each line is a word.
fn words(input: &[u8]) -> Vec<Bytes> {
    input.split(|byte| *byte == b'\n').map(Bytes::copy_from_slice).collect()
}

/// Runs each kind of step. All answers must survive their encoding.
fn run(definition: &[u8], search: &[u8], tag: Tag, value: &[u8]) {
    let key = Key::new("d").expect("a valid key");
    let head = KeyHead::of_value(Version(1), tag, value, None);
    let rows = OneRow(key.clone(), Stored { head, value: Bytes::copy_from_slice(value) });
    let answer_to = |step| {
        let task = Task {
            index: IndexId::default(),
            database: Space::DEFAULT,
            definition: words(definition),
            search: words(search),
            step,
            pages: BTreeMap::new(),
        };
        let Ok(answer) = task.run(&rows, Changes::default());
        assert_eq!(Answer::decode(answer.encode()).as_ref(), Ok(&answer));
        answer
    };
    let statistics = match answer_to(Step::Scan(Scan::default())) {
        Answer::Scanned(scanned) => scanned.statistics,
        _ => Statistics::default(),
    };
    answer_to(Step::Scan(Scan {
        output: flotilla_search::Output::Hits(statistics),
        ..Scan::default()
    }));
    answer_to(Step::Load(vec![key]));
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
        "@v:[VECTOR_RANGE 2 $v]=>{$YIELD_DISTANCE_AS: d}\nPARAMS\n2\nv\nabcd\nDIALECT\n2",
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
