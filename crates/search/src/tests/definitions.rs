//! `FT.CREATE`, and the errors of definitions and searches.

use super::{Index, blob, words};
use crate::limits::{CONDITIONS_MAX, DEPTH_MAX, FIELDS_MAX, SEARCH_BYTES_MAX};
use crate::{Kind, Schema};
use bytes::Bytes;

#[test]
fn options_belong_to_their_field() {
    let schema = Schema::parse(&words(
        "on hash prefix 3 b a ab score 0.5 nohl schema title as t text weight 2 nostem sortable \
         weight numeric noindex tags tag separator ; casesensitive separator as s geo",
    ))
    .unwrap();
    let fields = Vec::from_iter(schema.fields.iter().map(|field| (&field.name[..], &field.kind)));
    let expected: [(&[u8], _); 4] = [
        (b"t", &Kind::Text { weight: 2.0, is_stemmed: false }),
        (b"weight", &Kind::Numeric),
        (b"tags", &Kind::Tag { separator: Some(b';'), is_case_sensitive: true }),
        (b"s", &Kind::Geo),
    ];
    assert_eq!(fields, expected);
    assert!(schema.fields[0].is_sortable && !schema.fields[1].is_indexed);
    assert_eq!(schema.distinct_prefixes(), ["a", "b"]);
}

#[test]
fn refused_definition_names_the_cause() {
    let vector = |attributes: &str| format!("SCHEMA v VECTOR FLAT 6 {attributes}");
    let many_fields = String::from_iter((0..=FIELDS_MAX).map(|number| format!(" f{number} TAG")));
    for (definition, cause) in [
        ("PREFIX 1 a", "SCHEMA is missing"),
        ("SCHEMA", "at least one field"),
        ("PREFIX 9 a SCHEMA a TAG", "PREFIX announces 9"),
        ("PREFIX a SCHEMA a TAG", "invalid PREFIX 'a': expected the number of words"),
        ("PREFIX 2 a SCHEMA t TAG", "Unknown argument `t`"),
        ("ON LIST SCHEMA a TAG", "expected HASH or JSON"),
        ("FILTER @a>1 SCHEMA a TAG", "FILTER of FT.CREATE is not supported: see docs/"),
        ("SKIPINITIALSCAN SCHEMA a TAG", "SKIPINITIALSCAN of FT.CREATE is not supported"),
        ("LANGUAGE de SCHEMA a TEXT", "invalid LANGUAGE 'de': expected one of english, arabic"),
        ("SCORE 2 SCHEMA a TAG", "invalid SCORE '2'"),
        ("SCHEMA a TAG a TEXT", "Duplicate field in schema - a"),
        ("SCHEMA a STRING", "field `a`: invalid field type 'STRING'"),
        ("SCHEMA a GEOSHAPE", "GEOSHAPE is not supported"),
        ("SCHEMA a TEXT PHONETIC dm:en", "PHONETIC is not supported"),
        ("SCHEMA a TEXT WEIGHT -1", "invalid WEIGHT"),
        ("SCHEMA a TAG SEPARATOR ab", "one character"),
        ("ON JSON SCHEMA $[ AS a TAG", "field `a`: invalid JSON path"),
        ("SCHEMA v VECTOR FLAT 2 DIM 3", "needs TYPE, DIM and DISTANCE_METRIC"),
        ("SCHEMA v VECTOR SVS-VAMANA 0", "SVS-VAMANA is not supported"),
        (&vector("TYPE INT4 DIM 3 DISTANCE_METRIC L2"), "INT4 is not supported"),
        (&vector("TYPE FLOAT32 DIM 0 DISTANCE_METRIC L2"), "invalid DIM"),
        (&vector("TYPE FLOAT32 DIM 32769 DISTANCE_METRIC L2"), "limit of 32768 dimensions"),
        (&format!("PREFIX 65 {}SCHEMA a TAG", "p ".repeat(65)), "limit of 64 prefixes"),
        (&format!("SCHEMA{many_fields}"), "limit of 1024 fields"),
    ] {
        let error = Schema::parse(&words(definition)).unwrap_err().to_string();
        assert!(error.contains(cause), "{definition}: {error}");
    }
    let long = ["SCHEMA".into(), Bytes::from(vec![b'a'; 70_000]), "TAG".into()];
    assert!(Schema::parse(&long).unwrap_err().to_string().contains("limit of 65536 bytes"));
}

#[test]
fn refused_search_names_the_cause() {
    let index = Index::of_hashes(
        "SCHEMA w TEXT t TAG n NUMERIC g GEO v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2",
        &[],
    );
    let vector = &format!("PARAMS 2 v {}", blob(&[1.0]));
    let nested = |depth: usize| format!("{}x{}", "(".repeat(depth), ")".repeat(depth));
    assert!(index.search(&nested(DEPTH_MAX - 1), "").is_ok());
    assert!(index.search(&"x ".repeat(CONDITIONS_MAX), "").is_ok());
    for (query, options, cause) in [
        ("(x", "", "Syntax error at offset 2 near the end: expected ')'"),
        ("x)", "", "expected the end of the query"),
        ("x |", "", "expected a word"),
        ("\"x", "", "a closing quote"),
        ("@u:x", "", "Unknown field `u` in the query: the index has w, t, n, g, v"),
        ("@t:x", "", "expected @t:{tag} for this TAG field"),
        ("@w:{x}", "", "for this TEXT field"),
        ("@n:{1}", "", "expected @n:[min max]"),
        ("@n:[1 x]", "", "near 'x]': expected a number"),
        ("@n:[nan 1]", "", "expected a number"),
        ("@t:{}", "", "expected a tag"),
        ("@t:{\"\"}", "", "Use `INDEXEMPTY` in field creation"),
        ("ismissing(@t)", "", "INDEXMISSING"),
        ("@g:[1 91 1 km]", "", "invalid place"),
        ("@g:[1 2 -1 km]", "", "negative"),
        ("@g:[1 2 1 yd]", "", "invalid unit 'yd'"),
        ("$p", "", "No such parameter `p`"),
        ("x", "PARAMS 4 p 1 p 2", "Duplicate parameter `p`"),
        ("x", "PARAMS 1 p", "a value for each name"),
        ("*=>[KNN 1 @n $v]", vector, "`n` is not a VECTOR field"),
        ("*=>[KNN 1 @v $v AS n]", vector, "Property `n` already exists"),
        ("*=>[KNN 1 @v $v]", "PARAMS 2 v abc", "blob size (3) does not match"),
        ("(*=>[KNN 1 @v $v])", vector, "expected ')'"),
        ("*", "SORTBY u", "Property `u` not loaded nor in schema"),
        ("*", "LIMIT 0 -1", "invalid LIMIT '-1'"),
        ("*", "bogus", "Unknown argument `bogus`"),
        ("%%%x%%%", "", "three typos is not supported"),
        ("100%", "", "escape any other one as \\%"),
        ("%%x%", "", "a word between two percent signs"),
        ("*", "SORTBY n DESC SORTBY n", "Multiple SORTBY steps are not allowed"),
        ("w'x?'", "", "wildcard pattern w'...' is not supported"),
        ("(x y)=>{$slop: 1}", "", "the attribute SLOP is not supported"),
        ("*", "INKEYS 1 a", "INKEYS of FT.SEARCH is not supported"),
        ("*", "HIGHLIGHT FIELDS 1 nope", "Property `nope` is not in schema"),
        ("*", "DIALECT 3", "DIALECT other than 1 and 2 is not supported"),
        ("*", "SCORER DISMAX", "SCORER DISMAX is not supported"),
        ("*", "SCORER HAMMING", "SCORER HAMMING is not supported"),
        ("*", "LIMIT 1 1000000", "limit of 1000000 results"),
        ("*=>[KNN 1000001 @v $v]", vector, "limit of 1000000 results"),
        (&"@v:[VECTOR_RANGE 1 $v]".repeat(9), vector, "limit of 8 vectors"),
        (&nested(DEPTH_MAX), "", "limit of 64 levels"),
        (&"-".repeat(100_000), "", "limit of 64 levels"),
        (&"x ".repeat(CONDITIONS_MAX + 1), "", "limit of 1024 conditions"),
        (&"x".repeat(SEARCH_BYTES_MAX), "", "limit of 524288 bytes"),
        (&"$p ".repeat(99), &format!("PARAMS 2 p {}", "x".repeat(20_000)), "with its parameters"),
    ] {
        let error = index.search(query, options).expect_err(query);
        assert!(error.contains(cause), "{query}: {error}");
    }
}
