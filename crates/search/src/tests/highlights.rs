//! `HIGHLIGHT` and `SUMMARIZE`.

use super::Index;

fn hash(title: &str, body: &str) -> Index {
    let command = format!("HSET k title '{title}' body '{body}' kind fox");
    Index::of_hashes("SCHEMA title AS name TEXT body TEXT kind TAG", &[&command])
}

#[track_caller]
fn content(index: &Index, query: &str, options: &str) -> String {
    index.search(query, &format!("{options} DIALECT 2")).unwrap().content(0)
}

#[test]
fn the_words_that_meet_a_condition_are_marked() {
    let index = hash("Foxes", "The quick fox, a Quick-witted dog; 文件系统");
    for (query, expected) in [
        ("fox", "The quick [fox], a Quick-witted dog; 文件系统"),
        ("\"quick fox\"", "The [quick] [fox], a Quick-witted dog; 文件系统"),
        ("wit* %dug% ~quick", "The [quick] fox, a [Quick]-[witted] [dog]; 文件系统"),
        ("@name:fox | -dog", "The quick fox, a Quick-witted dog; 文件系统"),
        ("件系", "The quick fox, a Quick-witted dog; 文[件系]统"),
    ] {
        let found = content(&index, query, "HIGHLIGHT TAGS [ ] RETURN 1 body");
        assert_eq!(found, format!("body={expected}"), "{query}");
    }
}

#[test]
fn only_the_named_text_fields_change() {
    let index = hash("Foxes", "fox");
    for (options, expected) in [
        ("HIGHLIGHT", "title=<b>Foxes</b> body=<b>fox</b> kind=fox"),
        ("HIGHLIGHT FIELDS 2 name kind", "title=<b>Foxes</b> body=fox kind=fox"),
        ("HIGHLIGHT RETURN 4 name title AS t", "name=<b>Foxes</b> t=<b>Foxes</b>"),
        ("HIGHLIGHT FIELDS 1 body SORTBY body", "body=<b>fox</b> title=Foxes kind=fox"),
    ] {
        assert_eq!(content(&index, "fox", options), expected, "{options}");
    }
}

#[test]
fn a_document_stays_whole_beside_its_marked_fields() {
    let document = r#"{"t":["<i>a fox</i> & co","foxes"]}"#;
    let index = Index::of_documents("SCHEMA $.t AS t TEXT", &[document]);
    let expected = format!("t=<i>a <b>fox</b></i> & co\n<b>foxes</b> $={document}");
    assert_eq!(content(&index, "fox", "HIGHLIGHT"), expected);
    assert_eq!(
        content(&index, "fox", "__HTML 1 t NOCONTENT"),
        "t=&lt;i&gt;a <mark>fox</mark>&lt;/i&gt; &amp; co\n<mark>foxes</mark>"
    );
}

#[test]
fn a_summary_has_the_fragments_with_the_most_marks() {
    let index = hash("No match here!", "The fox w1 w2 w3 w4 w5 fox fox w6 w7 w8 w9 fox.");
    for (options, expected) in [
        ("LEN 3", "name=No match here! body=The fox w1 w2... w5 fox fox... w9 fox.... "),
        (
            "LEN 3 FRAGS 1 SEPARATOR | HIGHLIGHT TAGS [ ]",
            "name=No match here! body=w5 [fox] [fox]|",
        ),
        ("LEN 1 FRAGS 1", "name=No match...  body=The fox... "),
    ] {
        let found = content(&index, "fox", &format!("RETURN 2 name body SUMMARIZE {options}"));
        assert_eq!(found, expected, "{options}");
    }
}

#[test]
fn long_tags_cannot_fill_the_memory() {
    let index = hash("", &"fox ".repeat(2_000));
    let options = format!("HIGHLIGHT TAGS {} x", "y".repeat(50_000));
    let error = index.search("fox", &options).unwrap_err();
    assert!(error.contains("a text with its marks exceeds the limit"), "{error}");
}

#[test]
fn a_text_without_words_counts_as_work_each_time_it_is_returned() {
    let document = format!(r#"{{"t":"fox{}x y"}}"#, " ".repeat(1 << 20));
    let index = Index::of_documents("SCHEMA $.t AS body TEXT", &[document]);
    let names = String::from_iter((0..300).map(|number| format!(" body AS n{number}")));
    let options = format!("SUMMARIZE LEN 1 FRAGS 1 RETURN 900{names}");
    let error = index.search("fox", &options).map(drop).unwrap_err();
    assert!(error.contains("highlights exceeds the limit"), "{error}");
}
