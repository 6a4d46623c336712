//! Types, TTLs and databases, in the shapes that other tools write.

use crate::Record;
use crate::part::ITEMS_MAX;
use crate::tests::open;

/// Each record as `db key type value`, with `+ttl` or `@time`, and the warnings. Both the input
/// and the output have single quotes in place of double ones.
fn read(input: &str, flags: &str) -> anyhow::Result<(Vec<String>, String)> {
    let mut records = open(input.replace('\'', "\""), flags)?;
    let mut found = Vec::new();
    while let Some(record) = records.read()? {
        let whole = if record.is_document { "json" } else { "string" };
        let value_type = record.part.map_or(whole, |part| part.value_type.name());
        let Record { space, key, value, ttl_ms, expires_at_ms, .. } = record;
        let key = String::from_utf8(key)?;
        let value = String::from_utf8(value)?.replace('"', "'");
        let mut text = format!("{} {key} {value_type} {value}", space.number());
        text.extend(ttl_ms.map(|ms| format!(" +{ms}")));
        text.extend(expires_at_ms.map(|ms| format!(" @{ms}")));
        found.push(text);
    }
    Ok((found, records.warnings().join("\n")))
}

#[track_caller]
fn assert_record(input: &str, flags: &str, expected: &str, warning: &str) {
    let (records, warnings) = read(input, flags).expect(input);
    assert_eq!(records, [expected], "{input}");
    assert!(warnings.contains(warning), "{input}: {warnings}");
    assert_eq!(warnings.is_empty(), warning.is_empty(), "{input}: {warnings}");
}

#[track_caller]
fn assert_refused(input: &str, flags: &str, expected: &str) {
    let error = format!("{:#}", read(input, flags).expect_err(input));
    assert!(error.contains(expected) && !error.contains("--ignore-field"), "{input}: {error}");
}

#[test]
fn each_type_is_read_in_a_record_and_in_a_map() {
    let zset = "zset [{'member':'7','score':1.5}]";
    for (value_type, value, expected, warning) in [
        ("string", "'007'", "string 007", ""),
        (
            "HASH",
            "{'a':'x','n':1.50}",
            "hash [{'field':'a','value':'x'},{'field':'n','value':'1.50'}]",
            "",
        ),
        ("list", "['b','a']", "list [{'value':'b'},{'value':'a'}]", ""),
        ("set", "['a']", "set [{'member':'a'}]", ""),
        ("zset", "[['7',1.5]]", zset, ""),
        ("zset", "[['7','1.5']]", zset, "a member and then its score"),
        ("zset", "[[1.5,'7']]", zset, "cuts the fractions"),
        ("zset", "[{'value':'7','score':1.5}]", zset, ""),
        ("zset", "{'7':'1.5'}", zset, ""),
        ("zset", "[['a','-inf']]", "zset [{'member':'a','score':'-inf'}]", ""),
        (
            "stream",
            "[{'stream':'k','id':'1-0','body':{'f':'v'}}]",
            "stream [{'id':'1-0','fields':[{'field':'f','value':'v'}]}]",
            "",
        ),
        ("ReJSON-RL", "'[1]'", "json [1]", ""),
        ("json", "{'a':1}", "json {'a':1}", ""),
        ("none", "''", "string  +0", ""),
        ("set", "[]", "set [] +0", "no items"),
    ] {
        let expected = format!("0 k {expected}");
        let record = format!("{{'value':{value},'key':'k','type':'{value_type}'}}");
        assert_record(&record, "", &expected, warning);
        let map = format!("{{\n 'k': {{\n 'type':'{value_type}','value':{value}}}}}");
        for flags in ["", "--format map", "--json-values"] {
            assert_record(&map, flags, &expected, warning);
        }
    }
}

#[test]
fn statistics_and_databases_of_dump_tools_are_understood() {
    for (fields, expected, warning) in [
        ("'db':3,'ttl':-1,'value':'v','size':1", "3 k string v", ""),
        ("'db':3.0,'value':'v'", "3 k string v", ""),
        ("'Database':'3','value':'v'", "3 k string v", ""),
        ("'event':'scan','timestamp':1,'memoryUsage':9,'value':'v'", "0 k string v", ""),
    ] {
        assert_record(&format!("{{'key':'k','type':'string',{fields}}}"), "", expected, warning);
    }
}

#[test]
fn lifetime_is_read_in_json_and_in_tables() {
    for (name, value, flags, expected, warning) in [
        ("ttl", "900", "", " +900000", "seconds from now"),
        ("TTL", "900.0", "--ttl-unit s", " +900000", ""),
        ("ttl", "900", "--ttl-unit ms", " +900", ""),
        ("ttl", "'15m'", "", " +900000", ""),
        ("ttl", "'874.5'", "--ttl-unit s", " +874500", ""),
        ("expiry", "'2100-01-01 00:00:00+0000'", "", " @4102444800000", ""),
        ("ttl", "-1", "", "", ""),
        ("ttl", "''", "", "", ""),
        ("ttl", "-2", "", " +0", ""),
        ("ttl", "0", "", "", "does not expire"),
        ("ttl", "4102444800000", "", " @4102444800000", "milliseconds since 1970"),
        ("ttl", "4102444800", "--ttl-unit unix-s", " @4102444800000", ""),
        ("pttl", "900", "--ttl-unit s", " +900", ""),
        ("TTL (s)", "900", "", " +900000", ""),
        ("expires", "900", "--ttl-unit s", " +900000", ""),
        ("expires_at", "4102444800", "--ttl-unit s", " @4102444800000", ""),
        ("absoluteTTL", "4102444800000", "", " @4102444800000", ""),
        ("expiration", "'2100-01-01T01:00:00+01:00'", "", " @4102444800000", ""),
    ] {
        let expected = format!("0 k string v{expected}");
        let record = format!("{{'key':'k','value':'v','{name}':{value}}}");
        assert_record(&record, flags, &expected, warning);
        assert_record(&format!("key;{name};value\nk;{value};v"), flags, &expected, warning);
    }
}

#[test]
fn unclear_lifetime_is_refused_without_advice_to_drop_it() {
    for (name, value, flags, expected) in [
        ("ttl", "4102444800", "", "--ttl-unit"),
        ("expiry", "30", "", "--ttl-unit"),
        ("ttl", "900", "--ttl-unit unix-s", "before 2002"),
        ("ttl", "18446744073709551615", "--ttl-unit s", "too large"),
        ("ttl", "-5", "", "-1 for no expiry"),
        ("ttl", "1900000000000", "--ttl-unit s", "too large"),
        ("expiry", "20300101120000", "", "too large"),
        ("expiry", "'4.10244E+12'", "", "plain digits"),
        ("ttl", "'3.000'", "", "plain digits"),
        ("expires_at", "'2100-01-02 03:04'", "", "with its zone"),
        ("ttl_minutes", "5", "", "never expire; convert it"),
    ] {
        assert_refused(&format!("{{'key':'k','value':'v','{name}':{value}}}"), flags, expected);
        assert_refused(&format!("key,value,{name}\nk,v,{value}"), flags, expected);
    }
}

/// redis-dump-load writes both fields, also for a key without a TTL.
#[test]
fn time_overrides_duration_unless_the_key_is_permanent() {
    let dump = |ttl| {
        format!("{{'k':{{'expireat':4102444800.25,'ttl':{ttl},'type':'string','value':'v'}}}}")
    };
    for flags in ["", "--ignore-field ttl", "--ttl-unit s"] {
        assert_record(&dump("874.5"), flags, "0 k string v @4102444800250", "");
        assert_record(&dump("-0.001"), flags, "0 k string v", "");
    }
    assert_record(&dump("874.5"), "--ignore-field expireat", "0 k string v +874500", "seconds");
    let record = "{'key':'k','value':'v','ttl':900,'expires_at':0}";
    assert_record(record, "", "0 k string v +900000", "seconds");
}

#[test]
fn field_that_is_left_out_causes_a_warning_with_the_loss() {
    for (name, value, loss) in [
        ("type", "'hash'", "become strings"),
        ("type", "'string'", ""),
        ("kind", "'hash'", "become strings"),
        ("kind", "'customer'", ""),
        ("exp", "4102444800", "never expire"),
        ("ttl", "900", "never expire"),
        ("ttl", "-1", ""),
        ("expires_at_ms", "4102444800000", "never expire"),
        ("lease", "7", "never expire"),
        ("db", "3", "go into one"),
        ("db", "0", ""),
        ("namespace", "'a'", "overwrite each other"),
        ("encoding", "'base64'", "without being decoded"),
        ("deleted", "true", "exist again"),
        ("note", "1", ""),
    ] {
        let flags = format!("--ignore-field {name}");
        let record = format!("{{'key':'k','value':'v','{name}':{value}}}");
        assert_record(&record, &flags, "0 k string v", loss);
        assert_record(&format!("key,value,{name}\nk,v,{value}"), &flags, "0 k string v", loss);
    }
}

#[test]
fn input_that_is_imported_as_plain_text_causes_a_warning_with_the_loss() {
    let entry = "{'type':'set','value':['a']}";
    let map = format!("{{'k':{entry}}}");
    assert_record(
        &map,
        "--format map --json-values",
        &format!("0 k string {entry}"),
        "remove --json",
    );
    for entry in [&*map, "{'type':'hash','ttl':900,'data':{'n':'A'}}"] {
        let expected = format!("0 0 string {entry}");
        let flags = "--format map --json-values";
        assert_record(&format!("{{'0':{entry}}}"), flags, &expected, "convert each key");
    }
    assert_record(&map, "--format map --documents", &format!("0 k json {entry}"), "without --doc");
    assert_record("key,ttl\nk,9", "--documents", "0 k json {'key':'k','ttl':'9'}", "not expire");
}

#[test]
fn table_keeps_the_database_of_each_row() {
    let (records, warnings) =
        read("db,key,type,value\n0,k,string,a\n3,k,,b\n,l,STRING,c", "").expect("valid");
    assert_eq!(records, ["0 k string a", "3 k string b", "0 l string c"]);
    assert_eq!(warnings, "");
}

#[test]
fn value_that_its_size_shows_to_be_base64_is_refused() {
    let record = r"{'key':'k','type':'string','value':'dg==\n','size':1}";
    assert!(format!("{:#}", read(record, "").expect_err("base64")).contains("without --base64"));
    assert_record(record, "--ignore-field size", "0 k string dg==\n", "");
}

#[test]
fn error_names_the_cause_and_a_step_that_loses_nothing() {
    for (input, expected) in [
        ("{'key':'k','type':'hash','value':'v'}", "the value of a hash is a string"),
        ("{'key':'k','type':'list','value_b64':'dg=='}", "belong in `value`"),
        ("{'key':'k','value':'v','db':16}", "invalid `db`"),
        ("{'k':{'type':'zset','value':[[null,'a']]}}", "the key `k`: value[0]: the score is null"),
        ("{'k':{'type':'zset','value':[[1,2]]}}", "value[0]: expected"),
        ("{'k':{'type':'zset','value':[['a',Infinity]]}}", "line 1: invalid JSON"),
        (
            "{'k':{'type':'stream','value':[{'id':'2-0','body':{'f':''}},{'id':'1-0','body':{}}]}}",
            "sort the entries",
        ),
        ("[{\r\n'a':'1',\r\n'l':['x']}]", "rdb -c protocol"),
        ("{'key':'k','value':'v','ttl':NaN}", "line 1: invalid JSON"),
        ("SET a 1", "line 1: not a JSON object, and not a CSV header"),
        ("*3\r\n$3\r\nSET\r\n$1\r\na\r\n$1\r\n1\r\n", "line 1: not a JSON object"),
    ] {
        assert_refused(input, "", expected);
    }
    assert_refused("SET a 1", "--no-header", "do not show one separator");
    crate::tests::assert_refused(b"REDIS0006\xfe\0", "", "it is a Redis dump");
}

#[test]
fn large_collection_is_divided_into_parts() -> anyhow::Result<()> {
    let items = vec!["\"v\""; 2 * ITEMS_MAX + 1].join(",");
    let mut records = open(format!(r#"{{"k":{{"type":"list","ttl":9,"value":[{items}]}}}}"#), "")?;
    for number in 1..=3 {
        let record = records.read()?.expect("a record");
        let part = record.part.expect("a part");
        assert_eq!((part.number, part.is_last, record.ttl_ms), (number, number == 3, Some(9_000)));
    }
    assert_eq!((records.read()?, records.lines()), (None, 1));
    Ok(())
}
