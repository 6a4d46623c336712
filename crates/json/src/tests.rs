use crate::*;
use proptest::prelude::*;
use proptest::test_runner::{Config, RngSeed};
use std::assert_matches;

const SHOP: &str = r#"{"name":"shop","limit":10,"a b":1,"$x":2,"books":[
    {"title":"Ant","price":8.5,"tags":["x"]},{"title":"bee","price":10,"isbn":null},
    {"title":"Cat","price":22,"like":"^C"}],"bike":{"price":19}}"#;

fn parse(text: &str) -> Result<Value, Error> {
    Value::parse(text.as_bytes())
}

fn select(path: &str, document: &str) -> Result<String, Error> {
    let text = parse(document)?.to_text();
    let matches = Path::parse(path.as_bytes())?.select(text.as_bytes(), &mut Work::default())?;
    Ok(matches.into_iter().map(|found| &text[found.value]).collect::<Vec<_>>().join(" "))
}

fn nested(depth: usize) -> String {
    "[".repeat(depth) + &"]".repeat(depth)
}

#[test]
fn text_keeps_order_integers_and_floats() {
    for text in [
        r#"{"z":1,"a":[true,null,{}],"m":"é\n\"\u0000"}"#,
        "[-9223372036854775808,18446744073709551615,1.0,-0.0,0.1,5e-324]",
        "[0.21291890726713458,0.9577979999999999,2.2250738585072014e-308]",
    ] {
        assert_eq!(parse(text).unwrap().to_text(), text);
    }
    assert_eq!(parse(" [ 1E2 , \"\\ud83d\\ude00\" ] ").unwrap().to_text(), "[100.0,\"😀\"]");
}

#[test]
fn repeated_name_keeps_first_position_and_last_value() {
    assert_eq!(parse(r#"{"b":1,"a":2,"b":3,"b":4}"#).unwrap().to_text(), r#"{"b":4,"a":2}"#);
}

#[test]
fn invalid_text_names_its_offset() {
    for (text, at) in [("", 0), ("[1,]", 3), ("{a:1}", 1), ("01", 1), ("1e999", 0), ("\"\\é", 4)] {
        assert_matches!(parse(text), Err(Error::Syntax { offset, .. }) if offset == at, "{text}");
    }
}

#[test]
fn documents_end_at_their_limits() {
    assert!(parse(&nested(DEPTH_MAX)).is_ok());
    assert_eq!(parse(&nested(DEPTH_MAX + 1)), Err(Error::TooDeep));
    let zeros = |count: usize| format!("[{}0]", "0,".repeat(count - 1));
    assert_eq!(parse(&zeros(VALUES_MAX - 1)).unwrap().size().values, VALUES_MAX);
    assert_eq!(parse(&zeros(VALUES_MAX)), Err(Error::TooManyValues));
    for text in [nested(DEPTH_MAX), nested(DEPTH_MAX + 1), zeros(VALUES_MAX - 1), zeros(VALUES_MAX)]
    {
        assert_eq!(text::check_size(text.as_bytes()), parse(&text).map(drop));
    }
    assert_eq!(compact(b"[ 1]", 4), Ok(b"[1]".to_vec()));
    assert_eq!(compact(b"[ 1]", 3), Err(Error::TooLarge(3)));
    assert_eq!(compact(b"1e3", 3), Err(Error::TooLarge(3)));
}

#[test]
fn layout_indents_all_but_empty_values() {
    let layout = Layout { indent: b">", newline: b"|", space: b"_" };
    let out = layout.apply(br#"{"a":[10,{}],"[,:":[]}"#, 100).unwrap();
    assert_eq!(out, br#"{|>"a":_[|>>10,|>>{}|>],|>"[,:":_[]|}"#);
}

#[test]
fn paths_select_values_in_order() {
    for (path, expected) in [
        ("$.name", r#""shop""#),
        ("name", r#""shop""#),
        (".books[-1].price", "22"),
        ("['a b']", "1"),
        ("$x", "2"),
        ("$.[\"limit\", '$x']", "10 2"),
        ("$..price", "8.5 10 22 19"),
        ("$.bike.*", "19"),
        ("$.books[2,0,7,-9].price", "22 8.5"),
        ("$.books[:2].price", "8.5 10"),
        ("$.books[-2:].price", "10 22"),
        ("$.books[::2].price", "8.5 22"),
        ("$.books[2:1]", ""),
        ("$..[0][0]", ""),
        ("$.books[?(@.price<10)].price", "8.5"),
        ("$.books[?@.price == 10.0].price", "10"),
        ("$.books[?(@.price >= $.limit && @.title != 'Cat')].price", "10"),
        ("$.books[?(@.isbn || @.tags == [\"x\"] && @.price > 8)].price", "8.5 10"),
        ("$.books[?(!(@.isbn == null))].price", "8.5 22"),
        ("$.books[?(@.missing != 1)].price", "8.5 10 22"),
        ("$.books[?(@.like != '^C')].price", "8.5 10"),
        ("$.books[?(@.like && @.like != 'x')].price", "22"),
        ("$.books[?(@.missing < 1 || @.missing >= 1 || @.missing == @.absent)]", ""),
        ("$.books[?(@.title =~ '(?i)^[ab]\\w')].price", "8.5 10"),
        ("$.books[?(@.title =~ @.like)].price", "22"),
        ("$..[?(@.price > 15)].price", "19 22"),
    ] {
        assert_eq!(select(path, SHOP).as_deref(), Ok(expected), "{path}");
    }
    assert_eq!(select(".", "1"), select("$", "1"));
}

#[test]
fn comparison_holds_if_one_of_several_values_passes() {
    let document = r#"[{"id":1,"t":["a","b"]},{"id":2,"t":["a"]},{"id":3,"t":[7,"c"]},{"id":4}]"#;
    for (filter, expected) in [
        ("@.t[*] == 'a'", "1 2"),
        ("'b' == @.t[*]", "1"),
        ("@.t[*] != 'a'", "3 4"),
        ("@.t[*] > 'a'", "1 3"),
        ("@.t[*] == $[0].t[*]", "1 2"),
        ("@.t[*] =~ '[bc]'", "1 3"),
        ("'abc' =~ @.t[*]", "1 2 3"),
    ] {
        let path = format!("$[?({filter})].id");
        assert_eq!(select(&path, document).as_deref(), Ok(expected), "{filter}");
    }
    let many = format!("[[{0}0],[{1}null]]", "0,".repeat(3_000), "null,".repeat(3_000));
    assert_eq!(select("$[?($[0][*] == $[1][*])]", &many), Err(Error::TooMuchWork));
}

#[test]
fn quoted_names_and_values_have_the_escapes_of_json() {
    for (escaped, text) in [
        (r"Z\u00fcrich", "Zürich"),
        (r"\uD83D\ude00\u0041", "😀A"),
        (r"\f\n\r\t\/\u0000", "\x0c\n\r\t/\0"),
        (r#"\"\'\u0027"#, "\"''"),
    ] {
        let text = Value::String(text.to_owned()).to_text();
        let document = format!(r#"{{{text}:{text},"other":"x"}}"#);
        for quoted in [format!("'{escaped}'"), format!("\"{escaped}\"")] {
            for path in ["$[Q]", "[Q]", "$..[Q]", "$[?(@ == Q)]", "$[?(@ =~ Q)]"] {
                let path = path.replace('Q', &quoted);
                assert_eq!(select(&path, &document).as_ref(), Ok(&text), "{path}");
            }
            assert_eq!(select(&format!("$[?(@ != {quoted})]"), &document).unwrap(), "\"x\"");
        }
    }
    assert_eq!(select(r"$['\b','\\n']", r#"{"\b":1,"\\n":2,"\n":3}"#).unwrap(), "1 2");
    assert_eq!(select(r"$[?(@ =~ '\b\d\u002B$')]", r#"["a 12","a12"]"#).unwrap(), r#""a 12""#);
}

#[test]
fn only_a_stored_path_keeps_an_unknown_escape() {
    for name in [r"a\d", r"\u12", r"\ud83d", r"\ude00\ud83d", r"\ud83d\n", r"\u+123", r"\é"] {
        let path = format!("$['{name}']");
        assert_matches!(select(&path, "1"), Err(Error::PathSyntax { .. }), "{path}");
        let stored = Path::parse_stored(path.as_bytes()).unwrap();
        assert_eq!(stored.split_last_name().unwrap().1, name);
    }
    assert!(Path::parse_stored(br"$[?(@ =~ '\u0028')]").is_ok());
}

#[test]
fn only_a_stored_path_has_a_doubtful_name_without_quotes() {
    let operands = [r"caf\u00e9", r"a\.b", "n-1", "n-0.5", "n-@.m", "n-$.m", "n--", "n^2", "o~"];
    let pasted = ["“n”", "n\u{a0}", "n\u{200b}"];
    let filters = operands.iter().chain(&pasted).map(|name| format!("$[?(@.{name} == 1)]"));
    let others = [r"$.caf\u00e9", r"$..a\.b", r"a\b", "$.o~", "$[?(!(@ =~ 1))]"].map(str::to_owned);
    for path in filters.chain(others) {
        assert_matches!(select(&path, "[1]"), Err(Error::PathSyntax { .. }), "{path}");
        assert!(Path::parse_stored(path.as_bytes()).is_ok(), "{path}");
    }
    for name in ["café", "first-name", "ip-v6", "@type", "$ref", "dc:title", "#text", "名前"] {
        let document = format!(r#"[{{"{name}":1}},{{"{name}":2}}]"#);
        assert_eq!(select(&format!("$[?(@.{name}!=1)].*"), &document).unwrap(), "2");
    }
    assert_eq!(select("$.n-1[?(@['n-1']==2)].*", r#"{"n-1":[{"n-1":2}]}"#).unwrap(), "2");
}

#[test]
fn compact_refuses_an_integer_that_it_would_round() {
    let check = |text: &str| compact(text.as_bytes(), usize::MAX).map_err(|e| e.to_string());
    for (text, start) in [
        ("12345678901234567890123", "the document has the integer 12345678901234567890123, which"),
        (r#"{"a":{"b\n":[-9223372036854775809]}}"#, r"`b\n` has the integer -9223372036854775809,"),
        ("[18446744073709551617]", "the document has the integer 18446744073709551617,"),
    ] {
        assert!(check(text).unwrap_err().starts_with(start), "{:?}", check(text));
    }
    let kept = "[18446744073709551615,-9223372036854775808,-0,100000000000000000000,1.5e30]";
    let stored = String::from_utf8(check(kept).unwrap()).unwrap();
    assert_eq!(check(&stored), Ok(stored.into_bytes()));
}

#[test]
fn invalid_paths_are_refused() {
    for path in ["", "$.", "$..", "$[", "$[]", "$[a]", "$['a", "$[::0]", "a b", "$[?(@ =~ '(')]"] {
        assert_matches!(select(path, "1"), Err(Error::PathSyntax { .. }), "{path}");
    }
    for path in ["$[?(false)]", "$[?@.a == 1 && null]", "$[?'a']"] {
        assert_matches!(select(path, "[1]"), Err(Error::PathSyntax { .. }), "{path}");
        assert!(Path::parse_stored(path.as_bytes()).is_ok(), "{path}");
    }
    for operator in ["+", "*", "/", "%", " - "] {
        let path = format!("$[?(@.n{operator}2 > 1)]");
        assert_matches!(select(&path, "1"), Err(Error::PathSyntax { .. }), "{path}");
    }
}

#[test]
fn paths_end_at_their_limits() {
    for path in [
        "a".repeat(PATH_BYTES_MAX + 1),
        format!("$[?{}@]", "!".repeat(PATH_NESTING_MAX)),
        format!("$[?{}@]", "@=~'a'||".repeat(PATTERNS_MAX + 1)),
    ] {
        assert_matches!(select(&path, "1"), Err(Error::PathTooLarge { .. }), "{path}");
    }
    let deepest = nested(DEPTH_MAX);
    assert_eq!(select(&format!("${}.a", "..*".repeat(9)), &deepest), Err(Error::TooMuchWork));
    let text = format!("[\"{}\"]", "a".repeat(STEPS_MAX / 10));
    assert_eq!(select("$[?@ =~ 'b']", &text).as_deref(), Ok(""));
    assert_eq!(select("$[?@ =~ 'a{300}b']", &text), Err(Error::TooMuchWork));
}

/// Each filter begins again at the root. Searches follow paths on threads with this stack.
#[test]
fn deepest_path_fits_a_small_stack() {
    let follow = |filters: usize| {
        let descent = format!("${}[?", "[0]".repeat(DEPTH_MAX - 2));
        select(&(descent.repeat(filters) + "@" + &"]".repeat(filters)), &nested(DEPTH_MAX))
    };
    let thread = std::thread::Builder::new().stack_size(512 << 10).spawn(move || {
        assert_eq!(follow(2).as_deref(), Ok("[]"));
        assert_matches!(follow(PATH_NESTING_MAX), Err(Error::PathTooLarge { .. }));
    });
    thread.unwrap().join().unwrap();
}

/// Names and strings with the bytes that delimit values.
fn any_value() -> impl Strategy<Value = Value> {
    const TEXT: &str = r#"[\[\]{},:"\\é\na]{0,12}"#;
    let scalar = prop_oneof![
        Just(Value::Null),
        any::<i64>().prop_map(|number| Value::Number(Number::Integer(number))),
        TEXT.prop_map(Value::String),
    ];
    scalar.prop_recursive(4, 30, 4, |inner| {
        prop_oneof![
            prop::collection::vec(inner.clone(), 0..4).prop_map(Value::Array),
            prop::collection::btree_map(TEXT, inner, 0..4)
                .prop_map(|members| Value::Object(members.into_iter().collect())),
        ]
    })
}

/// The path of each value, and its text.
fn all_paths(path: String, value: &Value, all: &mut Vec<(String, String)>) {
    let steps: Vec<(String, &Value)> = match value {
        Value::Array(elements) => {
            elements.iter().zip(0..).map(|(v, at)| (at.to_string(), v)).collect()
        }
        Value::Object(members) => {
            members.iter().map(|(name, v)| (Value::String(name.clone()).to_text(), v)).collect()
        }
        _ => Vec::new(),
    };
    for (step, child) in steps {
        all_paths(format!("{path}[{step}]"), child, all);
    }
    all.push((path, value.to_text()));
}

proptest! {
    #![proptest_config(Config {
        cases: 4_000,
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..Config::default()
    })]

    #[test]
    fn parser_agrees_with_serde_json(tokens in prop::collection::vec(prop::sample::select(&[
        "[", "]", "{", "}", ",", ":", "\"", "\"a\":", "\\", "u00e9", "0", "12", "-", ".5", "e",
        "true", "null", " ", "\n", "é",
    ][..]), 0..7)) {
        let text = tokens.concat();
        let theirs = serde_json::from_str::<serde_json::Value>(&text).ok();
        let ours = parse(&text).ok();
        prop_assert_eq!(ours.is_some(), theirs.is_some());
        if let (Some(ours), Some(theirs)) = (ours, theirs) {
            let is_integer = text::type_name(ours.to_text().as_bytes()) == "integer";
            prop_assert_eq!(is_integer, theirs.is_i64() || theirs.is_u64());
            prop_assert!(ours.size().memory_bytes() <= memory_bytes_to_parse(text.as_bytes()));
            if theirs.is_string() {
                prop_assert_eq!(ours.to_text(), theirs.to_string());
            }
        }
    }

    #[test]
    fn each_value_is_found_in_the_text(document in any_value()) {
        let text = document.to_text();
        let mut all = Vec::new();
        all_paths("$".to_owned(), &document, &mut all);
        for (path, expected) in &all {
            prop_assert_eq!(&select(path, &text).unwrap(), expected, "{}", path);
        }
        let every = Path::parse(b"$..*").unwrap();
        let matches = every.select(text.as_bytes(), &mut Work::default()).unwrap();
        prop_assert_eq!(matches.len(), all.len() - 1);
        // A damaged text must not cause a panic.
        for end in 0..text.len() {
            let _ = every.select(&text.as_bytes()[..end], &mut Work::default());
        }
    }

    #[test]
    fn floats_survive_printing(bits: u64) {
        let float = f64::from_bits(bits);
        prop_assume!(float.is_finite());
        let value = Value::Number(Number::Float(float));
        prop_assert_eq!(parse(&value.to_text()), Ok(value));
    }
}
