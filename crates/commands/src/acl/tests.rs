use super::*;
use crate::Command;
use bytes::Bytes;
use flotilla_types::{Rights, Rng};

fn parse(rules: &str) -> Result<UserRules, String> {
    UserRules::parse(b"app", &Vec::from_iter(rules.split(' ')))
}

fn changed(old: Option<&Rights>, rules: &str) -> Rights {
    apply(old, &parse(rules).unwrap().rules).unwrap()
}

#[test]
fn last_rule_decides_and_named_keys_need_the_access_of_redis() {
    for (rules, line, expected) in [
        ("~* +@all -flushall", "flushall", Err(Denial::Command)),
        ("~* +@all -flushall", "flushdb", Ok(())),
        ("~* +@all -@dangerous +info", "keys *", Err(Denial::Command)),
        ("~* +@all -@dangerous +info", "info", Ok(())),
        ("~* +@all -client +client|id", "client id", Ok(())),
        ("~* +@all +client|id -client", "client id", Err(Denial::Command)),
        ("~* +get", "getdel a", Err(Denial::Command)),
        ("-@all", "auth secret", Ok(())),
        ("~* +@read", "eval_ro return 0", Err(Denial::Command)),
        ("%R~a* +@all", "eval return 1 a", Err(Denial::Key)),
        ("%W~a* +@all", "set a 1", Ok(())),
        ("%W~a* +@all", "set a 1 get", Err(Denial::Key)),
        ("%W~a* %R~b* +@all", "sunionstore a b", Ok(())),
        ("%W~a* %R~b* +@all", "sunionstore b a", Err(Denial::Key)),
        ("~a* +@all", "sort a by a*", Err(Denial::Key)),
    ] {
        let words = Vec::from_iter(line.split(' ').map(Bytes::from));
        let found = Command::find(&words).unwrap().check_rules(&changed(None, rules), &words);
        assert_eq!(found, expected, "{rules}: {line}");
    }
}

#[test]
fn rules_that_do_not_fit_are_refused_by_name() {
    for rule in [
        "~a",
        "~a*b*",
        "~a?*",
        "~[ab]*",
        "&news",
        "%X~a*",
        "(+get",
        "+select|0",
        "-flushal",
        "+@nope",
        "-config|nope",
        "db=16",
        "maybe",
    ] {
        assert!(parse(rule).unwrap_err().contains(&format!("'{rule}'")), "{rule}");
    }
    assert!(apply(None, &parse("%R~* %W~a*").unwrap().rules).unwrap_err().contains("'%W~a*'"));
    assert_eq!(Description::of(&changed(None, "%R~* ~a*")).keys, "%R~* ~a*");
    assert!(!parse("#hunter2").unwrap_err().contains("hunter2"));
    let many = Vec::from_iter((0..=PREFIXES_MAX).map(|number| format!("~{number}:*"))).join(" ");
    assert!(apply(None, &parse(&many).unwrap().rules).unwrap_err().contains("'16:*'"));
}

#[test]
fn only_all_rights_spell_an_administrator() {
    assert_eq!(changed(None, "allkeys allchannels allcommands"), Rights::ADMIN);
    for rules in ["~* +@all", "%R~* &* +@all", "~* &* +@all -keys", "~* &* +@all db=1"] {
        assert!(!changed(None, rules).is_admin, "{rules}");
    }
    assert!(!changed(Some(&Rights::ADMIN), "-flushall").is_admin);
    let data = Rights { read: vec![Bytes::new()], write: vec![Bytes::new()], ..Rights::default() };
    assert_eq!(changed(Some(&data), "on >secret"), data);
    assert!(!changed(Some(&data), "&* ~*").is_admin);
    assert!(apply(Some(&data), &parse("~a*").unwrap().rules).is_err());
    assert!(!changed(Some(&data), "-get +get").is_admin);
    assert!(!changed(None, &Description::of(&data).line()).is_admin);
}

#[test]
fn rule_without_effect_makes_no_administrator() {
    let prefixes = [&[][..], &[""], &["a"], &["a", ""]]
        .map(|list| Vec::from_iter(list.iter().copied().map(Bytes::from)));
    let commands = ["+@all", "+@all -keys", "+@read"].map(|text| parse_commands(text).unwrap());
    let mut rng = Rng::new(1);
    for _ in 0..2_000 {
        let rights = Rights {
            read: prefixes[rng.below(4) as usize].clone(),
            write: prefixes[rng.below(4) as usize].clone(),
            channels: prefixes.get(rng.below(6) as usize).cloned(),
            commands: commands.get(rng.below(4) as usize).cloned().unwrap_or_default(),
            ..Rights::default()
        };
        let line = Description::of(&rights).line();
        for (old, rules) in [(Some(&rights), "+get"), (Some(&rights), "alldbs"), (None, &*line)] {
            let new = apply(old, &parse(rules).unwrap().rules);
            assert!(!new.is_ok_and(|new| new.is_admin), "{rights:?}: {rules}");
        }
    }
}

#[test]
fn description_gives_the_same_rights() {
    let words: Vec<&str> =
        "~* %R~* ~a* %R~b* %W~b* %W~c* &* &n* resetkeys resetchannels +@all -@all \
        +@read -@slow +get -get +config -config|set db=1,2 alldbs reset"
            .split(' ')
            .collect();
    let mut rng = Rng::new(1);
    for _ in 0..2_000 {
        let count = 1 + rng.below(8);
        let rules = (0..count).map(|_| words[rng.below(words.len() as u64) as usize]);
        let rules = parse(&Vec::from_iter(rules).join(" ")).unwrap().rules;
        let Ok(mut rights) = apply(None, &rules) else { continue };
        let mut again = changed(None, &Description::of(&rights).line());
        for prefixes in [&mut rights.read, &mut rights.write, &mut again.read, &mut again.write] {
            prefixes.sort();
        }
        assert_eq!(again, rights);
    }
}

#[test]
fn saved_file_gives_the_users_of_a_clean_one() {
    let clean =
        parse_file("user a on >x ~*\nuser default on nopass sanitize-payload ~* &* +@all\n");
    let saved = "\u{feff}# users\r\nuser a  on >x ~* \r\n\r\nuser default on nopass ~* &* +@all";
    assert_eq!(parse_file(saved), clean);
    assert!(clean.unwrap()[1].is_open_default());
    assert!(parse_file("user a\n\nuser a").unwrap_err().starts_with("line 3: "));
    assert!(!parse_file("requirepass hunter2").unwrap_err().contains("hunter2"));
}
