//! Stems in other languages than English, and words with typos.

use super::{Index, words};
use crate::{Edition, Language, Schema};
use flotilla_types::Rng;

fn index_of(options: &str, texts: &[&str]) -> Index {
    let documents = Vec::from_iter(texts.iter().map(|text| format!(r#"{{"t":"{text}"}}"#)));
    Index::of_documents(&format!("{options} SCHEMA $.t AS t TEXT"), &documents)
}

#[test]
fn a_word_finds_its_forms_in_the_language_of_the_index() {
    let german = index_of("LANGUAGE German", &["Die Datei", "Dateien", "Äpfel", "was", "STRASSE"]);
    let cases =
        [("Datei", "a b"), ("dateien", "a b"), ("Apfel", "c"), ("was", "d"), ("Straße", "e")];
    german.assert_finds("", &cases);
    german.assert_finds("VERBATIM", &[("Datei", "a")]);
    german.assert_finds("LANGUAGE chinese", &[("Dateien", "b")]);
    let french = index_of("LANGUAGE french", &["la vie", "des vies", "l’or", "les chevaux"]);
    french.assert_finds("", &[("vies", "a b"), ("or", "c"), ("cheval", "d")]);
    let russian = index_of("LANGUAGE russian", &["Файлы", "с файлами", "ёлки"]);
    russian.assert_finds("", &[("файл", "a b"), ("елка", "c")]);
    let turkish = index_of("LANGUAGE turkish", &["İstanbul", "kitaplar", "Işıklar", "okuldaki"]);
    turkish.assert_finds("", &[("istanbul", "a"), ("kitap", "b"), ("ışık", "c"), ("okul", "d")]);
    index_of("LANGUAGE german STOPWORDS 1 die", &["Datei"]).assert_finds("", &[("die Datei", "a")]);
}

#[test]
fn a_key_can_name_its_own_language() {
    let documents = [
        r#"{"l":"german","t":"Dateien will"}"#,
        r#"{"t":"Dateien files"}"#,
        r#"{"l":"klingon","t":"files"}"#,
    ];
    let index = Index::of_documents("LANGUAGE_FIELD $.l SCHEMA $.t AS t TEXT", &documents);
    index.assert_finds("LANGUAGE german", &[("Datei", "a"), ("Dateien", "a b"), ("will", "a")]);
    index.assert_finds("", &[("file", "b c")]);
}

#[test]
fn a_fuzzy_word_finds_near_ones_and_itself_first() {
    let texts =
        ["postgres", "PostgreSQL", "postgress", "bostgress", "progress", "müde", "文件", "文"];
    let index = index_of("", &texts);
    index.assert_finds(
        "",
        &[
            ("%postgress%", "a c d"),
            ("%%postgress%%", "a b c d"),
            ("@t:%mude% | %progres%", "e f"),
            ("%postgress% -%%progres%%", "a c d"),
            ("%文件%", "g"),
        ],
    );
    assert_eq!(index.ranked("%$w%", "PARAMS 2 w Postgress"), "c a d");
}

#[test]
fn an_earlier_format_level_refuses_what_its_leaders_lack() {
    let index = Index { edition: Edition::Level6, ..index_of("", &["a"]) };
    for (query, options) in [("%x%", ""), ("x", "LANGUAGE german"), ("x", "HIGHLIGHT")] {
        assert!(index.search(query, options).unwrap_err().contains("format level 7"), "{options}");
    }
}

#[test]
fn typed_chinese_is_divided_into_pairs_of_characters() {
    let schema = Schema::parse(&words("SCHEMA t TEXT")).unwrap();
    let found = schema.words_of("文件系统 the ext4盘".as_bytes());
    assert_eq!(Vec::from_iter(found).join(" "), "ext4 件系 文件 盘 系统");
}

/// A panic would end the node.
#[test]
fn each_stemmer_accepts_any_word() {
    let scripts = [
        'a'..='z',
        'à'..='ž',
        'ά'..='ώ',
        'а'..='ґ',
        'ա'..='և',
        'א'..='ײ',
        'ء'..='ی',
        'ऀ'..='्',
        'அ'..='்',
    ];
    let scripts = scripts.map(Vec::from_iter);
    let mut rng = Rng::new(1);
    for _ in 0..20_000 {
        let [own, other] = [(); 2].map(|()| rng.pick(&scripts).unwrap());
        let length = 1 + rng.below(10);
        let mut letter = |_| {
            let script = if rng.chance(1, 8) { other } else { own };
            *rng.pick(script).unwrap()
        };
        let word = String::from_iter((0..length).map(&mut letter));
        for language in Language::all() {
            assert!(!language.stem(&word).is_empty(), "{word} in {}", language.name());
        }
    }
}
