use super::*;
use crate::text::{CHUNK_BYTES, RECORD_BYTES_MAX};
use clap::Parser;
use std::io::Cursor;

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    options: InputOptions,
}

pub(crate) fn open(input: impl AsRef<[u8]>, flags: &str) -> anyhow::Result<Records> {
    let flags = Flags::try_parse_from(["import"].into_iter().chain(flags.split_whitespace()))?;
    Records::open(Box::new(Cursor::new(input.as_ref().to_vec())), &flags.options)
}

/// The records as `key=value` or `key=value@expiry`, and the warnings.
pub(crate) fn read(input: impl AsRef<[u8]>, flags: &str) -> anyhow::Result<(Vec<String>, String)> {
    let mut records = open(input, flags)?;
    let mut found = Vec::new();
    while let Some(Record { key, value, expires_at_ms, .. }) = records.read()? {
        let expiry = expires_at_ms.map_or_default(|expiry| format!("@{expiry}"));
        found.push(format!("{}={}{expiry}", String::from_utf8(key)?, String::from_utf8(value)?));
    }
    Ok((found, records.warnings().join("\n")))
}

#[track_caller]
pub(crate) fn assert_read(input: impl AsRef<[u8]>, flags: &str, expected: &[&str]) {
    let shown = input.as_ref().escape_ascii().to_string();
    assert_eq!(read(input, flags).expect(&shown).0, expected, "{shown}");
}

#[track_caller]
pub(crate) fn assert_refused(input: impl AsRef<[u8]>, flags: &str, expected: &str) {
    let shown = input.as_ref().escape_ascii().to_string();
    let error = format!("{:#}", read(input, flags).expect_err(&shown));
    assert!(error.contains(expected), "{shown}: {error}");
}

/// UTF-16 and UTF-32, each in both byte orders.
fn wide_encodings(text: &str) -> [Vec<u8>; 4] {
    [
        text.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        text.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        text.chars().map(u32::from).flat_map(u32::to_le_bytes).collect(),
        text.chars().map(u32::from).flat_map(u32::to_be_bytes).collect(),
    ]
}

/// Those that need no flag.
pub(crate) fn encodings(text: &str) -> [Vec<u8>; 4] {
    let marked = format!("\u{feff}{text}");
    let [little, big, ..] = wide_encodings(&marked);
    [text.into(), marked.into(), little, big]
}

#[test]
fn every_shape_is_read_in_every_encoding_and_with_every_line_end() {
    for text in [
        "{'key':'a','value':'ü, 1','version':3}\n \n{'key_b64':'Yg==','value':''}",
        "{\n 'value': 'ü, 1',\n 'key': 'a'\n}\n\u{feff}{'key':'b','value':'','value_b64':null}\n",
        "[\n{'Key':'a','Value':'ü, 1'},\n{'Key':'b','Value':''},\n]\n[]",
        "[{'key':'a','flags':0,'value':'w7wsIDE='},{'key':'b','flags':0,'value':''}]",
        "[{'LockIndex':0,'Key':'a','Flags':0,'Value':'w7wsIDE='},{'Key':'b','Flags':0}]",
        "{'header':{},'kvs':[{'key':'YQ==','value':'w7wsIDE='},\n{'key':'Yg=='}],'count':2}",
        "{'key':'YQ==','mod_revision':2,'value':'w7wsIDE='}\n{'key':'Yg==','mod_revision':3}",
        "[{'key':'a','flags':'0','value':'w7wsIDE='},{'key':'b','flags':null,'value':null}]",
        "{'count':'2','kvs':[{'key':'YQ==','value':'w7wsIDE='},{'key':'Yg==','lease':'0'}]}",
        "key,value\na,'ü, 1'\nb,\n",
        "key, value\na, 'ü, 1'\nb, \n",
        "'KEY';'Value ';\na;ü, 1;\n;;\n  \nb;;\n;;",
        "value\tkey\nü, 1\ta\n\tb",
        "key|value|value_b64\na||w7wsIDE=\nb||",
        "key,value,'TTL\n(seconds)'\na,'ü, 1',-1\nb,,",
        "key,value\na,'ü, 1'\n\u{feff}'b',",
        "| key | value |\n|:---|---|\n| a | ü, 1 |\n| b | |",
        "sep=:\nkey:value\na:ü, 1\nb:",
        "Settings,,\n\n,key,value\n,a,'ü, 1'\n,b,",
    ] {
        for line_end in ["\n", "\r\n", "\r"] {
            for input in encodings(&text.replace('\'', "\"").replace('\n', line_end)) {
                assert_read(input, "", &["a=ü, 1", "b="]);
            }
        }
    }
}

#[test]
fn cells_keep_their_exact_text() {
    let table = "key,value\n007,1.50\n\" a \",\"x\r\n\"\"y\"\"\"\ntotal,5\" disk";
    assert_read(table, "", &["007=1.50", " a =x\r\n\"y\"", "total=5\" disk"]);
}

#[test]
fn expiry_is_read_only_if_it_is_exact() {
    let table = |expiry| format!("key;value;Expires at (ms)\na;1;{expiry}\nb;2;\nc;3");
    for exact in ["4102444800000", "4102444800000.0", "4.102444800000E+12"] {
        assert_read(table(exact), "", &["a=1@4102444800000", "b=2", "c=3"]);
    }
    for inexact in ["4,10244E+12", "4.10244E+12", "4.102.444.800.000", "2100-01-01", "NaN", "-1"] {
        assert_refused(table(inexact), "", "line 2: invalid expires_at_ms");
    }
    assert_refused(table("4102444800"), "", "seconds");
}

#[test]
fn ambiguous_input_names_the_flag_that_settles_it() {
    for (input, flags, expected) in [
        (&b"key,value\na,Z\xfcrich"[..], "--encoding windows-1252", "a=Zürich"),
        (b"key,value\na,\x95\x5c", "--encoding cp932", "a=表"),
        (b"a;1", "--no-header", "a=1"),
        (b"0,1,a", "--no-header --key-field 3 --ignore-field 1", "a=1"),
        (b"a;1,5", "--no-header --separator ;", "a=1,5"),
        (b"sku,price\na,1", "--key-field sku --value-field price", "a=1"),
        (b"key,value\n a ,1", "--spaces trim", "a=1"),
        (b"key,value\na, 1", "--spaces keep", "a= 1"),
        (b"key\tvalue\na\t\"x\" y", "--no-quotes", "a=\"x\" y"),
        (b"key,value\na,\"x\n", "--no-quotes", "a=\"x"),
        (b"key,value\na,1\nTotal,1\n", "--last-row skip", "a=1"),
        (b"key,value\nTotal,1\n", "--last-row keep", "Total=1"),
        (b"By,me\r\n\r\nkey,value\r\na,1", "--skip-lines 2", "a=1"),
        (b"key,value,flags\na,1,30", "--ignore-field flags", "a=1"),
        (b"[draft]\nkey,value\na,1", "--format csv", "a=1"),
        (b"// keys\n{\"key\":\"a\",\"value\":\"1\"}", "--skip-lines 1", "a=1"),
        (br#"{"key":"a","value":"1","size":3}"#, "--ignore-field size", "a=1"),
        (br#"{"key":"a","value":1.50}"#, "--json-values", "a=1.50"),
        (br#"{"key":"a","value":null}"#, "--json-values", "a=null"),
        (br#"{"name":"a","value":"1"}"#, "--key-field name", "a=1"),
        (br#"{"key":7,"value":"1"}"#, "--json-values", "7=1"),
        (b"key,value, version\na, 1,x", "--spaces keep", "a= 1"),
        (b"a,\"x\nkey,value\nb,2\"", "--no-header", "a=x\nkey,value\nb,2"),
        (br#"{"a":"1"}"#, "--format map", "a=1"),
        (br#"{"count":"x"}"#, "--format map", "count=x"),
        (br#"{"key":"a","flags":0,"value":"1"}"#, "--format json --ignore-field flags", "a=1"),
    ] {
        assert_refused(input, "", flags.split(' ').next().expect("a flag"));
        assert_read(input, flags, &[expected]);
    }
    assert_refused("a;1,5", "--no-header", "--separator");
    assert_refused("a,1,5", "--no-header", "3 cells instead of 2");
    let advice = "--key-field 1 --value-field 2 --ignore-field 3";
    assert_refused("a,1,5", "--no-header", advice);
    assert_read("a,1,5", &format!("--no-header {advice}"), &["a=1"]);
    assert_refused("a=YQ==", "--no-header --separator =", "4 cells instead of 2");
    assert_refused("sku,price\na,1", "--key-field sku --value-field prize", "`sku` and `prize`");
}

#[test]
fn plain_text_is_not_taken_for_base64() {
    for (input, flags) in [
        (r#"{"key":"a","flags":0,"value":"true"}"#, ""),
        (r#"[{"key":"a","value":"true","flags":0}]"#, ""),
        (r#"[{"key":"a","flags":0,"value":"true"}]"#, "--ignore-field flags"),
    ] {
        assert_refused(input, flags, "--format consul to decode it, or --format json");
        assert_read(input, "--format json --ignore-field flags", &["a=true"]);
    }
    assert_refused(r#"{"key":"user","value":"true","mod_revision":3}"#, "", "--format etcd");
    assert_read(r#"{"key":"a","flags":["x"],"value":"true"}"#, "--ignore-field flags", &["a=true"]);
    assert_read(r#"{"key":"a","flags":"beta"}"#, "--value-field flags", &["a=beta"]);
}

#[test]
fn export_of_consul_may_have_binary_values() -> anyhow::Result<()> {
    let export = br#"[{"key":"a","flags":0,"value":"/w=="}]"#;
    let record = Records::open(Box::new(&export[..]), &InputOptions::default())?.read()?;
    assert_eq!(record.expect("a record").value, [0xff]);
    Ok(())
}

#[test]
fn byte_order_mark_overrides_the_named_encoding() {
    let [_, marked @ ..] = encodings("key,value\na,ü");
    for input in marked {
        assert_read(input, "--encoding windows-1252", &["a=ü"]);
    }
}

#[test]
fn utf32_is_refused_and_unmarked_utf16_needs_its_name_in_every_format() {
    for (text, flags) in [
        (r#"{"key":"a","value":"1"}"#, ""),
        (r#"[{"key":"a","value":"1"}]"#, "--format json"),
        (r#"{"a":"1"}"#, "--format map"),
        (r#"[{"key":"a","flags":0,"value":"MQ=="}]"#, "--format consul"),
        (r#"{"kvs":[{"key":"YQ==","value":"MQ=="}]}"#, "--format etcd"),
        ("key,value\na,1", "--format csv"),
        ("a,1", "--no-header"),
        ("東,京", "--no-header --separator ,"),
        ("title\na,1", "--no-header --skip-lines 1"),
        ("a,1", "--no-header --documents --key-field 1"),
        (r#"{"key":"a"}"#, "--documents"),
    ] {
        let (expected, _) = read(text, flags).expect(text);
        let expected = Vec::from_iter(expected.iter().map(String::as_str));
        let [little16, big16, little32, big32] = wide_encodings(text);
        let [_, _, marked_little32, marked_big32] = wide_encodings(&format!("\u{feff}{text}"));
        let named = |name| format!("{flags} --encoding {name}");
        for (input, name) in [(little16, "utf-16le"), (big16, "utf-16be")] {
            assert_read(&input, &named(name), &expected);
            assert_refused_as_text(&input, flags);
            assert_refused_as_text(&input, &named("windows-1252"));
        }
        for input in [little32, big32, marked_little32, marked_big32] {
            assert_refused_as_text(&input, flags);
            for name in ["utf-16le", "utf-16be", "windows-1252"] {
                assert_refused_as_text(&input, &named(name));
            }
        }
    }
}

/// No record precedes the error.
#[track_caller]
fn assert_refused_as_text(input: &[u8], flags: &str) {
    let error = open(input, flags).err().expect("refused").to_string();
    assert!(error.starts_with("line 1 ") && error.contains("--encoding"), "{flags}: {error}");
}

#[test]
fn invalid_text_is_refused_with_its_line_in_any_chunk() {
    let rows = "a,ü\n".repeat(CHUNK_BYTES);
    for (end, cause) in [(&b"b,\xfc\n"[..], "is not UTF-8"), (b"b,\0\n", "has a NUL")] {
        let input = [b"key,value\n", rows.as_bytes(), end].concat();
        let error = read(input, "").expect_err("not text").to_string();
        assert!(error.starts_with(&format!("line {} {cause}", CHUNK_BYTES + 2)), "{error}");
    }
}

/// Exports contain such lines.
#[test]
fn escaped_nul_is_data() {
    assert_read(r#"{"key":"\u0000","value":"a\u0000"}"#, "", &["\0=a\0"]);
}

#[test]
fn utf8_is_not_read_in_another_encoding() {
    let mixed = b"key,value\na,Z\xc3\xbcrich\nb,Z\xfcrich";
    assert_refused(mixed, "", "line 3 is not UTF-8");
    assert_refused(mixed, "--encoding windows-1252", "line 2 looks like UTF-8");
    assert_read("key,value\na,ü", "--encoding utf-8", &["a=ü"]);
}

#[test]
fn error_has_the_line_and_the_cause() {
    for (text, expected) in [
        ("{'key':'a','value':'1'}\r\nx\n", "line 2: not a JSON object"),
        ("[['a','1']]", "line 1: not a JSON object"),
        ("{'key':'a'}", "line 1: missing value"),
        ("{'value':'a'}", "line 1: missing key"),
        ("{'key':'','value':'a'}", "line 1: invalid key of 0 bytes"),
        ("\n{'key':'a','value':42}", "line 2: `value` is a number, not a string"),
        ("{'key':'a','value':'1','value':'2'}", "line 1: `value` repeats"),
        ("{'error':{'status':503,'detail':'no quorum'}}", "line 1: no quorum"),
        ("\n{\n'key':'a',\n}", "line 4: invalid JSON in the object from line 2: trailing comma"),
        ("{'key':'a','value':'1'", "line 1: the JSON object does not end"),
        ("[{'key':'a','value':'1'}", "line 1: the closing bracket is missing"),
        ("{'items':[]}", "jq '.\"items\"'"),
        ("{'key':'a','flags':0}\n{'key':'b','value':'abcd'}", "line 2: earlier records are from"),
        ("key,value\na,'1\n2'\nb,1,5", "line 4: the row has 3 cells instead of 2"),
        ("key,value\na,1\nb", "line 3: the row ends before its value"),
        ("key,value\n,1", "line 2: missing key"),
        ("key,value\na,1\n\u{feff}key,value", "line 3: the row repeats the header"),
        ("key,value,Value\na,1,", "line 1: two columns"),
        ("key,value\na\0,1", "line 2 has a NUL"),
        ("```json\n[{'key':'a','value':'1'}]\n```", "line 1: a comment or other text precedes"),
        ("```\nkey,value\na,1\n```", "line 4: the row ends before its value"),
        ("{\u{a0}'key':'a'}", "line 1: invalid JSON: key must be a string"),
        ("[\n\u{a0}{'key':'a'}]", "line 2: not a JSON object"),
        ("<html>", "HTML"),
        ("FLOTBAK1", "this is a backup"),
    ] {
        assert_refused(text.replace('\'', "\""), "", expected);
    }
    assert_refused(b"key,value\ra,1\r\nb,\xc3", "", "line 3 is not UTF-8");
}

#[test]
fn field_that_would_be_lost_is_refused_until_a_flag_names_it() {
    let consul = |field| format!("[{{'key':'a','flags':0,{field},'value':'MQ=='}}]");
    for (text, flags) in [
        ("[{'key':'a','flags':7,'value':'MQ=='}]", "--format consul --ignore-field flags"),
        (&consul("'Session':'s'"), "--format consul --ignore-field session"),
        (&consul("'namespace':'n'"), "--format consul --ignore-field namespace"),
        (&consul("'partition':'p'"), "--format consul --ignore-field partition"),
        ("{'kvs':[{'key':'YQ==','value':'MQ==','lease':7}]}", "--format etcd --ignore-field lease"),
        ("key,value,note,owner\na,1,x,y", "--ignore-field note --ignore-field owner"),
        ("key,value,type\na,1,list", "--ignore-field type"),
        ("key,value,kind\na,1,customer", "--ignore-field kind"),
        ("key,value,namespace\na,1,n", "--ignore-field namespace"),
        ("key,value,database\na,1,shop", "--ignore-field database"),
        ("key,value,db,database\na,1,0,1", "--ignore-field database"),
    ] {
        let text = text.replace('\'', "\"");
        let error = format!("{:#}", read(&text, "").expect_err(&text)).replace('\'', "");
        assert!(error.contains(flags), "{text}: {error}");
        assert_read(&text, flags, &["a=1"]);
    }
    let numbered = "--no-header --key-field 3";
    assert_refused("0,1,a", numbered, "--ignore-field '1'");
    assert_refused(",key,value\n0,a,1", "", "--ignore-field ''");
    assert_read(",key,value\n0,a,1", "--ignore-field=", &["a=1"]);
}

#[test]
fn missing_data_is_refused_unless_the_user_accepts_it() -> anyhow::Result<()> {
    let field = "{'field':'f','value':'v','expires_at_ms':3600}";
    for (text, cause) in [
        ("{'kvs':[{'key':'YQ==','value':'MQ=='}],'more':true}", "etcd has more keys"),
        ("{'kvs':[{'key':'YQ==','value':'MQ=='}],'count':5}", "counted 5 keys"),
        ("{'count':1,'kvs':[{'key':'YQ==','value':'MQ=='}]}{'count':'1'}", "export has 0"),
        ("{'kvs':[{'key':'YQ=='},{'key':'Yg=='}]}", "--keys-only"),
        ("key,value,expires_at_ms\na,1,0", "a time in 1970"),
        (&format!("{{'key':'h','type':'hash','items':[{field}]}}"), "a time in 1970"),
    ] {
        let text = text.replace('\'', "\"");
        assert_refused(&text, "", cause);
        assert_refused(&text, "", "--allow-incomplete");
        let mut records = open(&text, "")?.allow_incomplete();
        while records.read()?.is_some() {}
        assert!(!records.is_whole() && records.warnings()[0].contains(cause), "{text}");
    }
    Ok(())
}

/// Exports contain such lines.
#[test]
fn line_of_an_index_stays_readable() -> anyhow::Result<()> {
    let line =
        r#"{"index":"ü","db":3,"arguments":["PREFIX","1",{"b64":"/w=="},"SCHEMA","t","TAG"]}"#;
    let index = open(line, "")?.read()?.and_then(|record| record.to_index()).expect("an index");
    assert_eq!((index.space.number(), &*index.name), (3, "ü".as_bytes()));
    assert_eq!(index.arguments, [&b"PREFIX"[..], b"1", b"\xff", b"SCHEMA", b"t", b"TAG"]);
    assert_eq!(index.to_json(), line.as_bytes());
    assert_refused(r#"{"index":"i","arguments":[1]}"#, "", "line 1: invalid index");
    assert_refused(r#"{"index":"i","db":16,"arguments":[]}"#, "", "invalid `db`");
    Ok(())
}

#[test]
fn surprising_text_causes_a_warning() {
    for (text, expected) in [
        ("[{'key':'a','flags':0,'value':''}]", ""),
        ("Title\nkey,value\na,1", "line 1: the text above the header"),
        ("key\tvalue\na\t1\\n2", "line 2: backslashes"),
        ("key,value\na,\\N", "line 2: backslashes"),
        ("key;value\n4,00638E+12;1", "line 2: a spreadsheet may have rounded"),
        ("key,value\n='007',1", "line 2: a formula"),
        ("key,value\n#a,1", "line 2: a key that starts with #"),
        ("key,value\n\u{200b}a,1", "line 2: a key is imported with an invisible"),
        ("key,value\na,x,", "line 2: separators at the end"),
        ("key,value,\n-,-,\na,#fff,\nb,1.5E+3,", ""),
        ("key,value\n---,-----\na,1", "line 2: the dashes"),
        ("{'key':'a','flags':0,'value':'YQ=='}", "line 1: decoding base64"),
    ] {
        let (_, warnings) = read(text.replace('\'', "\""), "").expect(text);
        assert!(warnings.starts_with(expected), "{text}: {warnings}");
        assert_eq!(warnings.is_empty(), expected.is_empty(), "{text}: {warnings}");
    }
    let (_, warnings) = read("key,value\na,1", "--no-header").expect("valid");
    assert!(warnings.contains("looks like a header"), "{warnings}");
}

#[test]
fn second_header_with_other_columns_is_refused() {
    for header in ["value,key", "key,value_b64"] {
        assert_refused(format!("key,value\na,1\n{header}\nb,2"), "", "repeats the header");
    }
}

#[test]
fn binary_value_in_the_shape_of_consul_causes_a_warning() {
    let input = Box::new(Cursor::new(r#"[{"key":"a","flags":0,"value":"true"}]"#));
    let options = Flags::parse_from(["import"]).options;
    let mut records = Records::open(input, &options).expect("an array");
    assert_eq!(records.read().expect("valid").expect("a record").value.len(), 3);
    assert!(records.warnings().join("\n").contains("decoding base64"));
}

#[test]
fn window_may_end_at_any_byte() {
    for (start, end) in [
        ("key,value\r\na,", "\r\nb,\"🚢\"\"\"\r\n"),
        (r#"[{"key":"a","value":""#, r#""}, {"version":-1.5e3,"key":"b","value":"🚢\u0022"}]"#),
    ] {
        for shift in 0..=end.len() {
            let filler = "x".repeat(CHUNK_BYTES - start.len() - shift);
            let text = format!("{start}{filler}{end}");
            let (records, _) = read(&text, "").expect("valid");
            assert!(records == [format!("a={filler}"), "b=🚢\"".to_owned()], "{end}, {shift}");
        }
    }
}

#[test]
fn size_of_a_record_is_limited() {
    let too_long = std::io::repeat(b'x').take(2 * RECORD_BYTES_MAX as u64);
    let input = Box::new(b"key,value\na,\"".chain(too_long));
    let error = Records::open(input, &InputOptions::default()).err().expect("too long");
    assert!(error.to_string().starts_with("line 2: the record is longer than 96MiB"), "{error}");
    assert_refused(format!("key,value\n{}", ",".repeat(20_000)), "", "more than 16384 columns");
}

#[test]
fn damaged_compressed_input_is_never_misread() {
    let expected = ["city=Zürich", "user/1=Ada"];
    for file in [
        &include_bytes!("../../flotilla/tests/inputs/import.ndjson.gz")[..],
        include_bytes!("../../flotilla/tests/inputs/import.ndjson.zst"),
        include_bytes!("../../flotilla/tests/inputs/import.ndjson.bz2"),
        include_bytes!("../../flotilla/tests/inputs/import.ndjson.xz"),
    ] {
        assert_read(file, "", &expected);
        for missing in 1..30 {
            assert_refused(&file[..file.len() - missing], "", "damaged or incomplete");
        }
        for at in 0..file.len() {
            let mut damaged = file.to_vec();
            damaged[at] ^= 1;
            if let Ok((records, _)) = read(damaged, "") {
                assert_eq!(records, expected, "byte {at}");
            }
        }
    }
}

/// A pipe may end a read anywhere, also in the padding of a format.
#[test]
fn xz_is_read_in_two_parts_of_any_size() {
    let file = &include_bytes!("../../flotilla/tests/inputs/import.ndjson.xz")[..];
    let unpack = |at: usize| {
        let parts = std::io::Read::chain(&file[..at], &file[at..]);
        std::io::read_to_string(crate::decompress::decompress(Box::new(parts))?)
    };
    let whole = unpack(0).expect("a valid file");
    for at in 1..file.len() {
        assert_eq!(unpack(at).expect("the same bytes"), whole, "byte {at}");
    }
}
