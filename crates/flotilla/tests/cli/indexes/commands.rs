//! `flotilla index` and `flotilla search`.

use super::{BIKES, FIRST_BIKE, TestCluster, found, store, store_bikes};
use crate::binary;
use crate::cli::databases::select;
use crate::cli::outcome;
use flotilla_api::printable::shell_word;
use serde_json::Value;
use std::process::Command;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a command whose output is a terminal, and returns all that it prints.
fn on_terminal(cluster: &TestCluster, line: &str) -> String {
    let program = shell_word(binary().to_str().expect("a path"));
    let mut script = Command::new("script");
    script.args(["-qefc", &format!("{program} {line}"), "/dev/null"]);
    script.env("FLOTILLA_ENDPOINT", cluster.endpoints()).env("SHELL", "/bin/sh");
    let (code, out, error) = outcome(script.output().expect("`script` of util-linux runs"));
    assert_eq!(code, 0, "{line}: {out}{error}");
    out.replace("\r\n", "\n")
}

fn cluster_with_bikes() -> TestCluster {
    let cluster = TestCluster::small();
    store_bikes(&cluster);
    cluster.succeed(&["del", "bike:4"]);
    let create = "index create bikes --prefix bike: about=text kind=tag price=numeric \
                  look=vector,dimensions=2,metric=l2";
    assert_eq!(cluster.succeed(&words(create)), "created the index bikes\n");
    cluster
}

#[test]
fn search_prints_json_in_a_pipe() {
    let cluster = cluster_with_bikes();
    let search = |line: &str| cluster.succeed(&words(&format!("search bikes {line}")));
    assert!(search("@price==700").ends_with(&format!("\"document\":{FIRST_BIKE}}}]}}\n")));
    assert!(!search("--keys-only").contains("document"));
    let long = format!("@kind:{{road|{}}}", "x".repeat(3_000));
    for (line, expected) in [
        ("fold --sort -price", "2 bike:2 bike:1"),
        ("-@kind:{city}", "1 bike:3"),
        ("--sort price --offset 1 --limit 1", "3 bike:3"),
        ("--vector -1,0.5 --limit 2", "2 bike:3 bike:2"),
        ("fold --vector [-1,0] --vector-field look", "2 bike:2 bike:1"),
        ("--text light --vector 1,0 --limit 2", "3 bike:3 bike:1"),
        ("nothing", "0"),
        (&long, "1 bike:3"),
    ] {
        assert_eq!(found(&serde_json::from_str(&search(line)).unwrap()), expected, "{line}");
    }
    assert_eq!(search("--sort price --table --keys-only"), "KEY\nbike:1\nbike:3\nbike:2\n");
    assert_eq!(
        search("fold --table --keys-only --facet kind"),
        "KEY\nbike:1\nbike:2\n\nkind   COUNT\ncity   2\ntrail  1\n"
    );
}

#[test]
fn search_prints_a_table_on_a_terminal() {
    let cluster = cluster_with_bikes();
    assert_eq!(
        on_terminal(&cluster, "search bikes --sort price --limit 2"),
        "KEY     price  kind      about  id                    look\n\
         bike:1  700    [\"city\"]  Folds  18446744073709551615  [1,0]\n\
         bike:3  1200   road      Light  -                     [-1,0]\n\
         flotilla: 2 of 3 matches: see --limit and --offset\n"
    );
    assert_eq!(
        on_terminal(&cluster, "search bikes --vector 1,0.5 --limit 1 --columns about"),
        "KEY     DISTANCE  about\nbike:1  0.25      Folds\n"
    );
    assert_eq!(on_terminal(&cluster, "search bikes nothing"), "flotilla: no matches\n");
    assert!(on_terminal(&cluster, "search bikes --json").starts_with("{\"total\":3,"));

    let long = "é".repeat(70_000);
    let wide =
        format!(r#"{{"price":1,"a":{{"b":"{long}"}},"c":1,"d":1,"e":1,"f":1,"g":1,"h":1,"i":1}}"#);
    store(&cluster, "bike:5", &wide);
    let table = on_terminal(&cluster, "search bikes @price==1");
    assert!(table.len() < 400 && table.contains("é…") && table.contains("1 more"), "{table}");
    let chosen = on_terminal(&cluster, "search bikes @price==1 --columns c,a.b");
    assert!(chosen == format!("KEY     c  a.b\nbike:5  1  {long}\n"));
}

#[test]
fn search_names_the_fields_on_which_keys_and_index_disagree() {
    let cluster = TestCluster::small();
    let warnings = |line: &str| {
        let (code, _, error) = cluster.run(&words(line));
        assert_eq!(code, 0, "{line}: {error}");
        error
    };
    cluster.succeed(&words("index create p --prefix p: price=numeric Name=text"));
    assert_eq!(
        warnings("search p"),
        "flotilla: the index covers JSON documents with the prefixes [\"p:\"], and there are none\n"
    );
    store(&cluster, "p:1", r#"{"Name":"Tea","Price":4}"#);
    assert_eq!(warnings("search p coffee"), "");
    assert_eq!(
        warnings("search p @price>0"),
        "flotilla: the field \"price\" reads $.price, which none of the sampled keys has, but one \
         has \"Price\"\n"
    );
    let lacking = "flotilla: no result has \"price\", but one has \"Price\"\n";
    assert_eq!(warnings("search p tea --columns price"), lacking);
    store(&cluster, "p:2", "\u{feff}{\"Name\":\"Tea\",\"price\":\"n/a\"}");
    assert_eq!(
        warnings("search p tea"),
        "flotilla: the index \"p\" rejects \"p:2\": a value does not fit the NUMERIC field \
         `price`\n"
    );
    assert!(warnings("index alter p Price=tag").contains("rejects 2 keys"));
}

#[test]
fn search_knows_languages_and_typos_and_marks_words() {
    let cluster = TestCluster::small();
    store(&cluster, "d1", r#"{"t":"<i>Dateien</i> & Ordner"}"#);
    store(&cluster, "d2", r#"{"t":"文件系统","l":"chinese"}"#);
    cluster
        .succeed(&words("index create d --prefix d --language german --language-field l t=text"));
    for (line, expected) in [
        ("Datei", "d1   <i>[Dateien]</i> & Ordner"),
        ("%Ortner%", "d1   <i>Dateien</i> & [Ordner]"),
        ("--text Ortner --fuzzy", "d1   <i>Dateien</i> & [Ordner]"),
        ("--text Odrner --fuzzy", "d1   <i>Dateien</i> & [Ordner]"),
        ("--text 文件 --language chinese", "d2   [文件]系统"),
    ] {
        let table = cluster.succeed(&words(&format!("search d {line} --highlight t --table")));
        assert_eq!(table, format!("KEY  t\n{expected}\n"), "{line}");
    }
    let found: Value =
        cluster.succeed(&words("search d datei --highlight t --keys-only")).parse().unwrap();
    let marked = "&lt;i&gt;<mark>Dateien</mark>&lt;/i&gt; &amp; Ordner";
    assert_eq!(found["results"][0]["highlights"]["t"], marked);
    assert!(found["results"][0].get("document").is_none());
}

#[test]
fn text_of_users_does_not_control_the_terminal() {
    let cluster = TestCluster::small();
    store(&cluster, "d%1B%FF", r#"{"\u001b[1m":"a\u001b[2J\n\u009b\u202e"}"#);
    store(&cluster, "d2", "null");
    cluster.succeed(&words("index create d --prefix d t=tag"));
    assert_eq!(
        on_terminal(&cluster, "search d"),
        "KEY        \\x1b[1m                         $\n\
         d\\x1b\\xff  a\\x1b[2J\\n\\xc2\\x9b\\xe2\\x80\\xae  -\n\
         d2         -                               null\n"
    );
    assert!(on_terminal(&cluster, "search d --json").contains(r"a\u001b[2J\n\u009b\u202e"));

    select(&cluster, 3).run("HSET h t \x1b[2J");
    cluster.succeed(&words("index create h\x1b --hashes --prefix h t=tag --db 3"));
    let table = cluster.succeed(&words("search h\x1b --db 3 --table"));
    assert_eq!(table, "KEY  t\nh    (4 bytes)\n");
    assert!(cluster.run(&words("index list --db 3")).1.contains("\nh\\x1b  hash  h  "));
    cluster.wait_for("the label of the index", || {
        let metrics = cluster.request("GET /metrics", "", b"").body;
        assert!(!metrics.contains(&0x1b));
        String::from_utf8_lossy(&metrics).contains(r#"index="h\\x1b""#).then_some(())
    });
    select(&cluster, 3).run("FT.CREATE f SCHEMA \x1b TAG");
    select(&cluster, 3).assert_error("FT.SEARCH f @x:y", "\\x1b");
}

#[test]
fn index_commands_create_list_and_drop() {
    let cluster = cluster_with_bikes();
    std::fs::write(cluster.path("bikes.json"), BIKES).unwrap();
    let again = cluster.succeed(&words("index create bikes --file bikes.json"));
    assert_eq!(again, "the index bikes exists with this definition\n");
    let list = || cluster.succeed(&words("index list --json")).parse::<Value>().unwrap();
    assert_eq!(list()["indexes"][0]["definition"]["fields"]["look"]["dimensions"], 2);
    cluster
        .wait_for("figures", || (list()["indexes"][0]["status"]["documents"] == 3).then_some(()));

    for (line, expected_code, expected) in [
        ("index create bikes --prefix bike: about=tag", 1, "drop it first"),
        ("index create new about=tag", 2, "--prefix"),
        ("index create new --prefix p about", 2, "NAME=TYPE"),
        ("index create new --prefix p a=tag a=text", 2, "repeated field"),
        ("index create new --prefix p a=number", 2, "unknown type"),
        ("index create new --prefix p a.b=tag", 2, "needs a path, such as $.a.b"),
        ("index create new --file absent.json", 1, "cannot read absent.json"),
        ("index drop bikes --db 1", 1, "no index"),
        ("search cars", 1, "no index"),
        ("search bikes @colour:{red}", 2, "colour"),
        ("search bikes --keysonly", 2, "flag"),
        ("search bikes --vector 1,x", 2, "expected numbers"),
        ("search bikes --json --columns a", 2, "cannot be used with"),
    ] {
        let (code, out, error) = cluster.run(&words(line));
        assert_eq!((code, &*out), (expected_code, ""), "{line}: {error}");
        assert!(error.contains(expected), "{line}: {error}");
    }
    store(&cluster, "bike:9", r#"{"price":"low"}"#);
    cluster.wait_for("the name of a rejected key", || {
        cluster.run(&words("index list")).2.contains("rejects \"bike:").then_some(())
    });
    assert_eq!(cluster.succeed(&words("index drop bikes")), "dropped the index bikes\n");
    assert_eq!(list().to_string(), r#"{"indexes":[]}"#);
}
