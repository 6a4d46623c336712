//! Pipelines, their expressions and cursors, facets, and hybrid searches.

use super::{Index, blob, text, words};
use crate::aggregate::{Aggregation, Bookmark, Page, Table, Value};
use crate::testing::{MemoryCluster, MemoryShard};
use crate::{Scale, Schema};
use flotilla_types::Rng;
use std::collections::BTreeMap;

const SCHEMA: &str = "SCHEMA name TEXT brand TAG SORTABLE colors TAG price NUMERIC \
    v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2";

fn shop() -> Index {
    let bikes = [
        "a name 'red folding bike' brand Velo colors Red,black price 500 note x",
        "b name 'city bike' brand velo colors black price 300",
        "c name 'cargo bike for the city' brand Haul colors red,green price 2000",
        "d name helmet colors red price 40.5",
        "e name bell brand Ding",
    ];
    let commands =
        bikes.iter().zip(0u8..).map(|(own, v)| format!("HSET {own} v {}", blob(&[v.into()])));
    Index::of_hashes(
        SCHEMA,
        &Vec::from_iter(commands).iter().map(String::as_str).collect::<Vec<_>>(),
    )
}

fn show(value: &Value) -> String {
    match value {
        Value::List(items) => format!("[{}]", Vec::from_iter(items.iter().map(show)).join(",")),
        _ => value.to_text().map_or("nil".to_owned(), |own| text(&own)),
    }
}

fn rows_of(table: &Table) -> Vec<String> {
    let pair = |(name, value): &(bytes::Bytes, Value)| format!("{}={}", text(name), show(value));
    table.rows.iter().map(|row| Vec::from_iter(row.iter().map(pair)).join(" ")).collect()
}

impl Index {
    /// The keys alone, one index, and three shards with tiny segments and steps must agree.
    fn everywhere<T: PartialEq + std::fmt::Debug>(&self, run: impl Fn(MemoryCluster) -> T) -> T {
        let part = |part: u16| {
            let own = self.shards[0].keys.iter().filter(|(key, _)| key.slot().0 % 3 == part);
            let keys = own.map(|(key, stored)| (key.clone(), stored.clone())).collect();
            self.with_index(&MemoryShard::of(keys), Scale(11 + part as u8))
        };
        let run = |shards: &[MemoryShard]| {
            run(MemoryCluster { shards, definition: &self.definition, bytes_max: 1 << 20 })
        };
        let result = run(&self.shards);
        assert_eq!(run(&[self.with_index(&self.shards[0], Scale(0))]), result);
        assert_eq!(run(&[0, 1, 2].map(part)), result);
        result
    }

    fn tables(&self, line: &str) -> Result<Vec<Table>, String> {
        // A line that begins with a star would be read as RESP.
        let words = &words(&format!("FT.AGGREGATE {line}"))[1..];
        self.everywhere(|cluster| cluster.aggregate(words).map_err(|error| error.to_string()))
    }

    /// The total and the rows, or the error.
    fn aggregate(&self, line: &str) -> String {
        match self.tables(line) {
            Ok(tables) => format!("{}: {}", tables[0].total, rows_of(&tables[0]).join("; ")),
            Err(error) => error.trim_suffix(": see docs/guides/search.md").to_owned(),
        }
    }
}

#[test]
fn pipelines_run_their_steps_in_order() {
    let shop = shop();
    for (line, expected) in [
        (
            "* GROUPBY 1 @brand REDUCE COUNT 0 AS n",
            "4: brand=ding n=1; brand=haul n=1; brand=velo n=2; brand=nil n=1",
        ),
        ("bike LOAD 1 @brand GROUPBY 1 @brand", "3: brand=Haul; brand=Velo; brand=velo"),
        ("bike GROUPBY 0 REDUCE SUM 1 @price", "1: __generated_aliassumprice=2800"),
        ("nothing GROUPBY 0 REDUCE COUNT 0", "0: "),
        (
            "@price>0 APPLY split(@colors) AS c GROUPBY 1 @c REDUCE MAX 1 @price AS p \
             SORTBY 2 @p ASC MAX 2 DIALECT 2",
            "4: c=Red p=500; c=black p=500",
        ),
        (
            "* LOAD 1 @__key SORTBY 2 @price DESC LIMIT 1 2",
            "5: __key=a price=500; __key=b price=300",
        ),
        ("* LOAD 1 @__key LIMIT 4 9 SORTBY 1 @price", "5: __key=e"),
        ("* LOAD 4 @note @name AS n LIMIT 0 2", "5: note=x n=red folding bike; n=city bike"),
        (
            "* FILTER 'exists(@price) && @price < 400' APPLY @price*2 AS price",
            "2: price=600; price=81",
        ),
        ("bell LOAD *", "1: name=bell brand=Ding v=\0\0\u{fffd}@"),
        ("* LIMIT 0 0", "5: "),
        ("city ADDSCORES SCORER DOCSCORE LOAD 1 __key", "2: __score=1 __key=b; __score=1 __key=c"),
        (
            r#"'*=>[KNN 2 @v $v AS d]' LOAD 1 __key PARAMS 2 v "\x00\x00\x80\x40" DIALECT 2"#,
            "2: d=0 __key=e; d=1 __key=d",
        ),
    ] {
        assert_eq!(shop.aggregate(line), expected, "{line}");
    }
}

#[test]
fn reducers_are_exact() {
    let shop = shop();
    for (reducer, expected) in [
        ("AVG 1 @price", "710.125"),
        ("STDDEV 1 @price", "880.251893399"),
        ("MIN 1 @price", "40.5"),
        ("QUANTILE 2 @price 0.5", "300"),
        ("QUANTILE 2 @price 1", "2000"),
        ("COUNT_DISTINCT 1 @brand", "3"),
        ("COUNT_DISTINCTISH 1 @colors", "4"),
        ("TOLIST 1 @brand", "[ding,haul,velo]"),
        ("FIRST_VALUE 4 @name BY @price DESC", "cargo bike for the city"),
        ("FIRST_VALUE 1 @price", "500"),
        ("SUM 1 @name", "nan"),
    ] {
        let line = format!("* GROUPBY 0 REDUCE {reducer} AS r");
        assert_eq!(shop.aggregate(&line), format!("1: r={expected}"), "{reducer}");
    }
    let sample = shop.aggregate("* GROUPBY 0 REDUCE RANDOM_SAMPLE 2 @price 3 AS r");
    assert_eq!(sample.split(',').count(), 3, "{sample}");
}

#[test]
fn expressions_have_the_values_of_redis() {
    let shop = shop();
    for (expression, expected) in [
        ("1 + 2 * 3 ^ 2 - -4 % 3", "20"),
        ("2 ^ 3 ^ 2", "512"),
        ("(@price - 100) / 8", "50"),
        ("1 / 0", "inf"),
        ("!(@price > 1 && 0) || @other", "Property `other` not loaded nor in pipeline"),
        ("@brand == 'velo' && '10' > 9", "1"),
        ("case(exists(@colors), upper(@brand), 'none')", "VELO"),
        ("floor(log2(@price)) + ceil(sqrt(2)) + abs(-1)", "11"),
        ("format('%s: %s%%', substr(@name, 4, 4), strlen(@name))", "fold: 16%"),
        ("startswith(@name, 'red') + contains(@name, 'd')", "3"),
        ("format('%s %s', substr('hello', 1, -1), substr('hello', -3, -2))", "ello ll"),
        ("timefmt(parsetime('2024 10 3', '%G %V %u'), '%F')", "2024-03-06"),
        ("split('a; b,c', ';,')", "[a,b,c]"),
        ("timefmt(day(1700000000))", "2023-11-14T00:00:00Z"),
        ("parsetime('2024-02-29', '%Y-%m-%d') - month(1709200000)", "2419200"),
        ("year(0) + dayofweek(0) + monthofyear(0) + dayofmonth(0)", "1975"),
        ("floor(geodistance('0,0', 1, 0) / 1000)", "111"),
        ("9007199254740993 > 9007199254740992", "1"),
        ("@name + 1", "Could not convert 'red folding bike' to a number"),
        ("1 +", "Syntax error at offset 3 of `1 +`: expected a value"),
        ("matched_terms()", "the function matched_terms() is not supported"),
        ("lower()", "wrong number of arguments for lower()"),
    ] {
        let found = shop.aggregate(&format!(
            "folding APPLY \"{expression}\" AS r GROUPBY 0 REDUCE FIRST_VALUE 1 @r AS r"
        ));
        assert_eq!(found.trim_prefix("1: r="), expected, "{expression}");
    }
}

#[test]
fn what_is_unsupported_or_beyond_a_limit_is_named() {
    let shop = shop();
    let doubling = r#" APPLY 'format("%s%s%s%s",@name,@name,@name,@name)' AS name"#;
    for (line, cause) in [
        ("* WITHSCHEMA".to_owned(), "WITHSCHEMA of FT.AGGREGATE is not supported"),
        ("* GROUPBY 0 REDUCE COLLECT 0".to_owned(), "the reducer COLLECT is not supported"),
        ("* GROUPBY 1 @brand LOAD 1 @name".to_owned(), "LOAD must come before GROUPBY"),
        ("* GROUPBY 1 @brand SORTBY 1 @price".to_owned(), "`price` not loaded"),
        ("* APPLY @price+1 AS p".to_owned(), "consider using EXISTS if applicable for price"),
        (format!("* FILTER {}1", "(".repeat(30_000)), "the expression exceeds the limit of"),
        (format!("* FILTER {}1", "!-".repeat(30_000)), "the expression exceeds the limit of"),
        (format!("*{}", " FILTER 1".repeat(300)), "the pipeline exceeds the limit of 256"),
        (format!("bell{}", doubling.repeat(20)), "the work for one row exceeds the limit"),
        (format!("*{}", doubling.repeat(8)), "exceed the limit of 1048576 bytes"),
    ] {
        let error = shop.aggregate(&line);
        assert!(error.contains(cause), "{}: {error:.200}", &line[..line.len().min(60)]);
    }
    let long_sum = format!("bell APPLY {}1 AS r", "1+".repeat(30_000));
    assert_eq!(shop.aggregate(&long_sum), "1: r=30001");
}

#[test]
fn hybrid_search_fuses_both_rankings() {
    let shop = shop();
    for (rest, expected) in [
        (
            "KNN 2 K 3 COMBINE RRF 2 CONSTANT 1",
            "4: __score=0.583333333333 __key=c; __score=0.5 __key=b; __score=0.5 __key=e; \
             __score=0.333333333333 __key=d",
        ),
        ("KNN 2 K 1 FILTER @colors:{red} LOAD 1 @__key", "3: __key=b; __key=d; __key=c"),
        (
            "RANGE 2 RADIUS 1 YIELD_SCORE_AS s COMBINE LINEAR 4 ALPHA 0 BETA 2 \
             LOAD 2 @__key @__score LIMIT 0 2",
            "4: __score=2 s=1 __key=e; __score=1 s=0.5 __key=d",
        ),
        (
            "COMBINE RRF 2 WINDOW 1 LOAD 1 @brand GROUPBY 0 REDUCE TOLIST 1 @brand AS b",
            "1: b=[Ding,velo]",
        ),
        ("KNN 2 K 1 COMBINE RRF 2 CONSTANT 0 YIELD_SCORE_AS s LIMIT 0 1", "3: s=1 __key=b"),
        ("LOAD 1 @price SORTBY 1 @price MAX 2", "5: price=40.5; price=300"),
        ("COMBINE FUNCTION", "COMBINE FUNCTION is not supported"),
        ("FILTER 'a)|(b'", "Syntax error"),
    ] {
        let found =
            shop.aggregate(&format!("SEARCH city VSIM @v $v {rest} PARAMS 2 v {}", blob(&[4.0])));
        assert!(
            found == expected || found.starts_with("Syntax") && found.starts_with(expected),
            "{rest}: {found}"
        );
    }
}

#[test]
fn text_that_only_filters_adds_nothing_to_a_linear_score() {
    let rest = "VSIM @v $v COMBINE LINEAR 4 ALPHA 9 BETA 1 LIMIT 0 1 PARAMS 2 v";
    for query in ["@brand:{ding}", "@brand:{ding} -bike", "-bike", "(bell)=>{$weight:0}"] {
        let line = format!("SEARCH '{query}' {rest} {}", blob(&[0.0]));
        assert_eq!(shop().aggregate(&line), "5: __score=1 __key=a", "{query}");
    }
}

#[test]
fn few_rows_need_few_documents_also_if_they_exceed_a_step() {
    const KEYS: usize = 600;
    let command = |n| format!("HSET k{n} price {} note {}", n * 7_919 % KEYS, "x".repeat(300));
    let commands = Vec::from_iter((0..KEYS).map(command));
    let index = Index::of_hashes(SCHEMA, &Vec::from_iter(commands.iter().map(String::as_str)));
    let shards = [index.with_index(&index.shards[0], Scale(7))];
    let cluster =
        MemoryCluster { shards: &shards, definition: &index.definition, bytes_max: 1 << 20 };
    for (line, reads_max) in [
        ("* LOAD * LIMIT 0 30", KEYS / 3),
        ("* LOAD * SORTBY 2 @price DESC MAX 5", KEYS / 3),
        ("* LOAD * WITHCURSOR COUNT 30", 4 * KEYS),
    ] {
        shards[0].reads.set(0);
        let tables = cluster.aggregate(&words(&format!("FT.AGGREGATE {line}"))[1..]).unwrap();
        assert!(shards[0].reads.get() <= reads_max, "{line}: {}", shards[0].reads.get());
        assert_eq!(tables, index.tables(line).unwrap(), "{line}");
    }
}

#[test]
fn reducers_pay_for_the_values_that_they_read() {
    let command = format!("HSET a name {}", "1".repeat(60_000));
    let index = Index::of_hashes(SCHEMA, &[&command]);
    let sums = |count| {
        let reducers =
            String::from_iter((0..count).map(|n| format!(" REDUCE MIN 1 @name AS m{n}")));
        index.tables(&format!("* GROUPBY 0 {reducers}")).map(|tables| tables[0].total)
    };
    assert_eq!(sums(3), Ok(1));
    assert!(sums(600).unwrap_err().contains("the work for one row"));

    // Paying only for the finished states would allow 400 of them.
    let first = |n| format!(" REDUCE FIRST_VALUE 3 @price BY @name AS f{n}");
    let line = format!("* GROUPBY 0 {}", String::from_iter((0..400).map(first)));
    assert!(index.tables(&line).unwrap_err().contains("the work for one row"));
}

#[test]
fn tags_of_an_array_are_counted_from_its_text_and_empty_ones_only_if_they_are_indexed() {
    let index =
        Index::of_documents("SCHEMA $.t[*] AS t TAG", &[r#"{"t":["x","y"]}"#, r#"{"t":["y",""]}"#]);
    let split = r#"LOAD 3 $.t AS all APPLY 'split(@all, ",", "[]\"")' AS t"#;
    let line = &format!("* {split} GROUPBY 1 @t REDUCE COUNT 0 AS n");
    assert_eq!(index.aggregate(line), "2: t=x n=1; t=y n=2");
    let counts = index.everywhere(|all| all.count_tags(&words("'*'"), "t").unwrap());
    assert_eq!(counts, [("x".into(), 1), ("y".into(), 2)].into());
}

#[test]
fn cursor_by_score_keeps_its_place_when_other_keys_change_the_statistics() {
    let commands = ["HSET a name 'x y'", "HSET b name 'x y y'", "HSET c name z", "HSET d name z"];
    let [before, after] = [2, 4].map(|count| Index::of_hashes(SCHEMA, &commands[..count]));
    let schema = Schema::parse(&before.definition).unwrap();
    let line = words("x ADDSCORES LOAD 1 @__key SORTBY 2 @__score DESC WITHCURSOR");
    let aggregation = Aggregation::parse(&schema, &line).unwrap();
    let read = |Index { shards, definition, .. }: &Index, bookmark| {
        let cluster = MemoryCluster { shards, definition, bytes_max: 1 << 20 };
        cluster.table(&aggregation, Some(&Page { bookmark, rows: 1 })).unwrap()
    };
    let bookmark = read(&before, Bookmark::default()).next.unwrap();
    let second = read(&after, bookmark.clone());
    assert!(rows_of(&second)[0].ends_with("__key=b") && second == read(&before, bookmark));
}

/// Some tags are too long for their column.
fn generated(seed: u64) -> (Index, Vec<(String, Vec<String>, u64)>) {
    let mut rng = Rng::new(seed);
    let mut records = Vec::from_iter((0..60).map(|number| {
        let tag = |rng: &mut Rng| {
            format!("t{}", rng.below(6)).repeat(if rng.chance(1, 20) { 150 } else { 1 })
        };
        let tags = Vec::from_iter((0..=rng.below(3)).map(|_| tag(&mut rng)));
        (format!("k{number}"), tags, rng.below(12))
    }));
    records.sort();
    let command = |(key, tags, price): &(String, Vec<String>, u64)| {
        format!(
            "HSET {key} name w{} colors {} price {price} v {}",
            price % 2,
            tags.join(","),
            blob(&[*price as f32])
        )
    };
    let commands = Vec::from_iter(records.iter().map(command));
    (Index::of_hashes(SCHEMA, &Vec::from_iter(commands.iter().map(String::as_str))), records)
}

#[test]
fn groups_and_facets_equal_plain_counts() {
    for seed in 0..4 {
        let (index, records) = generated(seed);
        let (mut sums, mut counts) = (BTreeMap::<_, u64>::new(), BTreeMap::new());
        for (_, tags, price) in records.iter().filter(|(.., price)| price % 2 == 1) {
            tags.iter().for_each(|tag| *sums.entry(tag).or_default() += price);
            for tag in std::collections::BTreeSet::from_iter(tags) {
                *counts.entry(bytes::Bytes::from(tag.clone())).or_default() += 1;
            }
        }
        let line = "w1 APPLY split(@colors) AS c GROUPBY 1 @c REDUCE SUM 1 @price AS s";
        let expected = Vec::from_iter(sums.iter().map(|(tag, sum)| format!("c={tag} s={sum}")));
        assert_eq!(rows_of(&index.tables(line).unwrap()[0]), expected);
        let mut uses = BTreeMap::<_, u64>::new();
        records
            .iter()
            .flat_map(|(_, tags, _)| tags)
            .for_each(|tag| *uses.entry(tag).or_default() += 1);
        let line = "* APPLY split(@colors) AS c GROUPBY 1 @c REDUCE COUNT 0 AS n";
        let expected = Vec::from_iter(uses.iter().map(|(tag, count)| format!("c={tag} n={count}")));
        assert_eq!(rows_of(&index.tables(line).unwrap()[0]), expected);
        assert_eq!(index.everywhere(|all| all.count_tags(&words("w1"), "colors").unwrap()), counts);
    }
}

#[test]
fn reads_of_a_cursor_add_up_to_the_whole_result() {
    let (index, _) = generated(9);
    let range = format!("'@v:[VECTOR_RANGE 9 $v]' PARAMS 2 v {} DIALECT 2", blob(&[5.0]));
    for (line, count) in [
        ("* LOAD 2 @__key @name", 60),
        ("* LOAD 1 @__key LIMIT 5 20", 20),
        ("* LOAD 1 @__key SORTBY 2 @price DESC MAX 1000", 60),
        ("* LOAD 1 @__key SORTBY 1 @colors LIMIT 9 100 APPLY @price+1 AS p", 51),
        ("* LOAD 1 @__key SORTBY 1 @price MAX 40 FILTER @price>=0 LIMIT 3 30", 30),
        ("* GROUPBY 1 @price REDUCE COUNT 0 AS n SORTBY 2 @n DESC MAX 9", 9),
        ("* LOAD 1 @__key FILTER @price<3", 0),
        ("w0 ADDSCORES LOAD 1 @__key", 0),
        (&format!("{range} LOAD 2 @__key @name"), 0),
    ] {
        let whole = rows_of(&index.tables(line).unwrap()[0]);
        assert!(whole.len() == count || count == 0 && whole.len() > 7, "{line}: {whole:?}");
        for rows in [3, 7] {
            let tables = index.tables(&format!("{line} WITHCURSOR COUNT {rows}")).unwrap();
            assert!(tables.iter().all(|table| (1..=rows).contains(&table.rows.len())), "{line}");
            assert_eq!(Vec::from_iter(tables.iter().flat_map(rows_of)), whole, "{line}");
        }
    }
}
