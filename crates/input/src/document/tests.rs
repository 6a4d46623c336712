use crate::tests::{assert_read, assert_refused, encodings, read};

const BY_ID: &str = "--documents --key-field id";

fn warnings(input: &str, flags: &str) -> String {
    read(input, &format!("{BY_ID} {flags}")).expect(input).1
}

#[test]
fn every_shape_gives_the_same_documents_in_every_encoding() {
    let expected = [r#"p:a={"z":"ü, 1","id":"a","n":7}"#, r#"p:b={"z":"","id":"b"}"#];
    for (text, flags) in [
        ("{'z':'ü, 1','id':'a','n':7}\n\n{'z':'','id':'b'}", "--key-field id"),
        ("[\r\n{ 'z': 'ü, 1',\r\n'id': 'a', 'n': 7 },{'z':'','id':'b'}]", "--key-field ID"),
        ("{'a':{'z':'ü, 1','id':'a','n':7},'b':{'z':'','id':'b'}}", "--format map"),
        ("z,id,n\n'ü, 1',a,7\n,b,\n", "--key-field id --number-field n"),
        ("Title;;\r\nz;id;n;\r\nü, 1;a; 7;\r\n;b;;", "--key-field id --number-field N"),
        ("z\tid\t\tn\nü, 1\ta\t\t7\n\tb\t\t", "--key-field id --number-field n"),
    ] {
        for input in encodings(&text.replace('\'', "\"")) {
            assert_read(input, &format!("--documents --key-prefix p: {flags}"), &expected);
        }
    }
}

#[test]
fn objects_keep_their_order_and_integers_and_have_no_special_names() {
    for object in [
        r#"{"id":7,"z":18446744073709551615,"a":[-9223372036854775808,{"b":null}],"f":0.1}"#,
        r#"{"count":1,"id":7,"key":"k","flags":0,"value":"MQ==","db":3,"type":"list"}"#,
        r#"{"_id":"other","id":"7","version":2}"#,
    ] {
        assert_read(object, BY_ID, &[&format!("7={object}")]);
    }
    let large_float = r#"{"id":1,"n":100000000000000000000}"#;
    assert_eq!(read(large_float, BY_ID).expect("a float").0.len(), 1);
}

#[test]
fn cells_are_strings_unless_their_column_is_named() {
    let table = "id,zip,version,n\n1,01067,1.10,18446744073709551615\n2,9,1.5-2,-2.5\n";
    let expected = [
        r#"1={"id":"1","zip":"01067","version":"1.10","n":18446744073709551615}"#,
        r#"2={"id":"2","zip":"9","version":"1.5-2","n":-2.5}"#,
    ];
    assert_read(table, &format!("{BY_ID} --number-field n"), &expected);
    assert_eq!(warnings(table, "--number-field n"), "");
    let warning = warnings(table, "");
    assert!(warning.starts_with("line 1: the numbers in `n` are stored as strings"), "{warning}");
    assert_eq!(warning.lines().count(), 1, "{warning}");
}

#[test]
fn numbers_and_empty_values_are_read_as_their_programs_write_them() {
    let expected = [r#"a={"id":"a","n":1234.5}"#, r#"b={"id":"b","s":"x"}"#];
    for (input, flags) in [
        ("id;n;s\na;1234,50;\nb;;x", "--empty-value="),
        ("id;n;s\na;1.234,5;NA\nb;NA;x", "--empty-value NA --decimal-mark comma"),
        (
            "id,n,s\na,'+1,234.5',NULL\nb,-,x",
            "--empty-value NULL --empty-value - --decimal-mark point",
        ),
        ("{'id':'a','n':'1234.5','s':'n/a'}\n{'id':'b','n':'','s':'x'}", "--empty-value n/a"),
    ] {
        let flags = format!("{BY_ID} --number-field n {flags}");
        assert_read(input.replace('\'', "\""), &flags, &expected);
    }
    let flags = format!("{BY_ID} --number-field n");
    assert_refused(r#"{"id":1,"n":"n/a"}"#, &flags, "line 1: field `n`: `n/a` is not a plain");
    assert_refused("id,n\nNA,1", &format!("{flags} --empty-value NA"), "the key is `NA`");
}

#[test]
fn flags_of_other_imports_keep_their_meaning() {
    for (input, flags, expected) in [
        (r#"{"key":"a","n":1}"#, "", r#"a={"key":"a","n":1}"#),
        (r#"{"id":1,"_id":2}"#, "--key-field id --ignore-field _id", r#"1={"id":1}"#),
        ("key,n\na,1", "--ignore-field key", r#"a={"n":"1"}"#),
        (",key\n0,a", "--ignore-field=", r#"a={"key":"a"}"#),
        ("a,1,x", "--no-header --number-field 2", r#"a={"1":"a","2":1,"3":"x"}"#),
        (
            "key:n\na: b \nSum:",
            "--separator : --spaces trim --last-row skip",
            r#"a={"key":"a","n":"b"}"#,
        ),
    ] {
        assert_read(input, &format!("--documents {flags}"), &[expected]);
    }
}

#[test]
fn repeated_key_needs_a_flag() {
    let input = "{\"id\":1}\n{\"id\":2}\n{\"id\":\"1\"}";
    assert_refused(input, BY_ID, "line 3: the key `1` is also in line 1");
    let expected = [r#"1={"id":1}"#, r#"2={"id":2}"#, r#"1={"id":"1"}"#];
    assert_read(input, &format!("{BY_ID} --allow-duplicates"), &expected);
}

#[test]
fn bad_object_is_refused_with_its_line() {
    let deep = format!("{{'id':1,'a':{}{}}}", "[".repeat(127), "]".repeat(127));
    let large = format!("{{'id':1,'a':[{}0]}}", "0,".repeat(250_000));
    let long_key = format!("{{'id':'{}'}}", "k".repeat(flotilla_types::KEY_BYTES_MAX));
    for (object, expected) in [
        ("{'name':'a'}", "the record has no field `id`"),
        ("{'rows':[{'id':1}]}", "the record has no field `id`"),
        ("{'id':null}", "the key `id` is null"),
        ("{'id':1.5}", "the key `id` is a number"),
        ("{'id':1,'a':['\\ud83d']}", "in the value of `a`: "),
        ("{'id':''}", "the key is empty"),
        ("7", "not a JSON object: --documents"),
        ("[[{'id':1}]]", "not a JSON object: --documents"),
        ("{'id':1,'id':2}", "an object has two fields named `id`"),
        ("{'id':1,'a':[{'b':1,'b':2}]}", "an object has two fields named `b`"),
        ("{'id':1,'a':[18446744073709551617]}", "`a` has the integer 18446744073709551617"),
        (&deep, "the document is more than 127 levels deep"),
        (&large, "the document has more than 250000 values"),
        (&long_key, "invalid key of"),
    ] {
        let input = format!("{{'id':0}}\n{object}").replace('\'', "\"");
        assert_refused(input, &format!("{BY_ID} --key-prefix p:"), &format!("line 2: {expected}"));
    }
}

#[test]
fn bad_table_is_refused_with_its_line() {
    for (table, expected) in [
        ("name,n\na,1", "line 1: not a JSON object, and no header has the column `id`"),
        ("name,n\nid,1", "line 1 looks like data"),
        ("id,m\na,1", "line 1: no column is named `n`"),
        ("\nid,n,n\na,1,2", "line 2: two columns are named `n`"),
        ("id,n,s\na,1", "line 2: the row has 2 cells instead of 3"),
        ("id,n\na,1,2", "line 2: the row has 3 cells instead of 2"),
        ("id,n\n,1", "line 2: the key is empty"),
        ("id,n\na,1\nid,n", "line 3: the row repeats the header"),
        (",id,n\n0,a,1", "line 2: column 1: it has no name"),
        ("id,n,s\na,1,x ", "line 2: column `s`: the value starts or ends with a space"),
        ("id,n\na,007", "line 2: column `n`: `007` is not a plain number"),
        ("id;n\na;1,500", "line 2: column `n`: a mark in `1,500` may separate thousands"),
        ("id\tn\na\t1.234", "line 2: column `n`: a mark in `1.234` may separate thousands"),
        ("id,n\na,NaN", "line 2: column `n`: `NaN` is not a plain number"),
        ("id,n\na,18446744073709551617", "line 2: `n` has the integer"),
    ] {
        assert_refused(table, &format!("{BY_ID} --number-field n"), expected);
    }
}

#[test]
fn surprising_input_has_a_warning() {
    for (input, flags, expected) in [
        (r#"{"id":1,"expires_at_ms":4102444800000}"#, "", "its key does not expire"),
        (r#"{"id":1}"#, "--ignore-field _id", "leaves out `id`"),
        (r#"{"id":"a "}"#, "", "with spaces around it"),
        (r#"{"id":"a\u0000"}"#, "", "with a control character"),
        ("id,N\na,1", "--number-field n", "the documents have `N`, not `n`"),
        ("id,n\n101.0,a", "", "a key such as 101.0"),
        ("id,n\na,4.00638E+12", "--number-field n", "may have rounded"),
    ] {
        assert!(warnings(input, flags).contains(expected), "{input}");
    }
}

#[test]
fn flags_without_a_meaning_are_refused_by_name() {
    for (flags, expected) in [
        ("--documents --value-field a", "--value-field"),
        ("--documents --json-values", "--json-values"),
        ("--documents --format consul", "--format consul"),
        ("--documents --format map --key-field a", "remove --key-field"),
        ("--documents --format map", "`key` is not a JSON object"),
        ("--documents --decimal-mark comma", "--number-field"),
        ("--key-prefix a", "--documents"),
        ("--number-field a", "--documents"),
        ("--allow-duplicates", "--documents"),
    ] {
        assert_refused(r#"{"key":"a","value":"1"}"#, flags, expected);
    }
}

#[test]
fn plain_records_without_the_flag_recommend_it() {
    for input in [r#"{"id":1}"#, r#"{"key":"a","n":1}"#, r#"{"id":1,"a":[]}"#, "id,n\na,1"] {
        assert_refused(input, "", "use --documents");
        assert_refused(input, "--key-field id", "use --documents");
    }
}

#[test]
fn flags_that_miss_their_target_in_json_are_reported() {
    let input = "{\"id\":1}\n{\"id\":2,\"price\":\"5\"}";
    assert_eq!(warnings(input, "--number-field price"), "");
    let warned = warnings(input, "--number-field prize");
    assert!(warned.contains("no record has the field `prize`"), "{warned}");
    let error = read(r#"{"id":"-9"}"#, &format!("{BY_ID} --empty-value -9")).unwrap_err();
    assert!(format!("{error:#}").contains("the key is `-9`"), "{error:#}");
}
