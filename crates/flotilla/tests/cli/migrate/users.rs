//! The users of a real Redis: their import, and whether their rules mean the same here.

use super::source::{Source, free_address};
use super::{assert_outcome, import};
use crate::cluster::TestCluster;
use crate::redis::Redis;
use flotilla_api::redis::Value;
use flotilla_types::Rng;
use std::collections::BTreeSet;

const PATTERNS: &str = "~* ~a* ~b* %R~* %R~a* %R~b* %W~* %W~a* %W~b* %RW~a* allkeys &* &a* &b* \
                        &__key* allchannels resetkeys resetchannels";
const MISFITS: &str = "~a1 ~*1 ~a?* &a1 (~b* +select|0";
const ARGUMENTS: &str = "a1 a1 a2 b1 b1 c1 1 1 2 a* a1* get by store streams __keyevent@0__:del";
/// The generated arguments rarely reach the keys of these commands.
const WELL_FORMED: &str = "set A 1 get,sort A by B*,sort A get B*,sort_ro A by B*,sort A store B,\
    xread streams A 0,xreadgroup group g c streams A >,zunionstore A 1 B,bitop not A B,\
    georadius A 0 0 1 m store B,geosearchstore A B fromlonlat 0 0 byradius 1 m,eval return 1 A,\
    eval_ro return 1 A,lmpop 1 A left,blmove A B left left 1,delex A ifeq 1,msetex 1 A 1,\
    bitfield A get u8 0,bitfield A set u8 0 1,hsetex A fields 1 f 1,zrangestore A B 0 1";
/// These run if Redis allows them, which shows that rules allow something.
const HARMLESS: [&str; 6] = ["get a1", "set b1 1", "hget a2 f", "publish a1 1", "ping", "info"];

fn start_redis(cluster: &TestCluster) -> Source {
    Source::start_at(cluster, free_address(), "redis-server-8.8")
}

fn texts(reply: Value) -> Vec<String> {
    let Value::Array(items) = reply else { panic!("{reply:?} is not an array") };
    let text = |item| match item {
        Value::Bulk(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        item => panic!("{item:?} is not a string"),
    };
    items.into_iter().map(text).collect()
}

#[test]
#[ignore = "needs redis-server-8.8"]
fn application_keeps_its_password_and_its_rules() {
    let cluster = TestCluster::small();
    let mut source = start_redis(&cluster);
    source.redis.run("ACL SETUSER worker on >work ~jobs:* +@all -@dangerous");
    source.redis.run("CONFIG SET requirepass secret");
    let application = |address, expected| {
        let mut redis = Redis::at(address);
        assert!(matches!(redis.try_run("GET jobs:done"), Value::Error(_)));
        redis.run("AUTH secret");
        redis.run("AUTH worker work");
        assert_eq!(redis.run("INCR jobs:done"), Value::Integer(expected));
        assert!(matches!(redis.try_run("FLUSHALL"), Value::Error(_)));
    };
    application(source.address, 1);
    let url = format!("redis://:secret@{}", source.address);
    assert_outcome(
        import(&cluster, &url),
        0,
        "the users of Redis (default, worker) are not copied",
    );
    let file = texts(source.redis.run("ACL LIST")).join("\n");
    assert_outcome(cluster.pipe(file.as_bytes(), &["user", "import", "-"]), 0, "");
    application(cluster.redis_address(), 2);

    source.redis.run("FLUSHALL");
    let export = cluster.prepare(&["export", "--format", "resp"]).output().expect("an export");
    assert!(export.status.success(), "{export:?}");
    let mut back = Redis::at(source.address);
    back.run("AUTH secret");
    let mut socket = back.into_socket();
    std::io::Write::write_all(&mut socket, &export.stdout).expect("sent");
    let is_back = || (source.redis.run("EXISTS jobs:done") == Value::Integer(1)).then_some(());
    crate::wait_for("the key in Redis", is_back);
    application(source.address, 3);
}

/// `ACL_ROUNDS` makes it longer.
#[test]
#[ignore = "needs redis-server-8.8"]
fn generated_rules_allow_nothing_that_redis_denies() {
    let cluster = TestCluster::small();
    let mut source = start_redis(&cluster);
    let redis = &mut source.redis;
    let mut admin = Redis::at(cluster.redis_address());
    let [own, theirs] =
        [&mut admin, redis].map(|one| BTreeSet::from_iter(texts(one.run("COMMAND LIST"))));
    let commands = Vec::from_iter(own.intersection(&theirs).cloned());
    let categories = texts(redis.run("ACL CAT"));
    for category in &categories {
        let [own, theirs] = [&mut admin, redis].map(|one| {
            let names = texts(one.run(&format!("ACL CAT {category}")));
            BTreeSet::from_iter(names.into_iter().filter(|name| commands.contains(name)))
        });
        let differing = Vec::from_iter(own.symmetric_difference(&theirs));
        assert!(differing.is_empty(), "@{category}: {differing:?}");
    }
    for one in [&mut admin, redis] {
        one.run("ACL SETUSER app on >secret");
    }
    let mut app = Redis::at(cluster.redis_address());
    app.run("AUTH app secret");
    let names = Vec::from_iter(theirs);
    let mut generator = Generator { rng: Rng::new(113), commands: &commands, names, categories };
    let rounds = std::env::var("ACL_ROUNDS").map_or(30, |text| text.parse().expect("a number"));
    let [mut refused, mut denied, mut allowed] = [0; 3];
    for _ in 0..rounds {
        let rules = generator.rules();
        let change = format!("ACL SETUSER app resetkeys resetchannels -@all {rules}");
        if let Value::Error(error) = admin.try_run(&change) {
            let is_named =
                |rule: &str| error.contains(rule.trim_start_matches(['%', 'R', 'W', '~', '&']));
            assert!(rules.split(' ').any(is_named), "{rules}: {error}");
            refused += 1;
            continue;
        }
        redis.run(&change);
        let mut is_allowed = |line: &str| match redis.try_run(&format!("ACL DRYRUN app {line}")) {
            Value::Error(_) => None,
            reply => Some(!matches!(reply, Value::Bulk(_))),
        };
        for line in generator.lines() {
            if is_allowed(&line) == Some(false) {
                assert_denied(&mut app, &line, &rules);
                denied += 1;
            }
        }
        for line in HARMLESS.into_iter().filter(|line| is_allowed(line) == Some(true)) {
            let reply = app.try_run(line);
            assert!(!matches!(reply, Value::Error(_)), "{rules}: {line}: {reply:?}");
            allowed += 1;
        }
    }
    println!(
        "{refused} of {rounds} rule sets refused; {denied} commands denied, {allowed} allowed"
    );
    assert!(refused > 0 && refused < rounds / 2 && denied > rounds && allowed > rounds / 2);
}

/// Invalid arguments may be noticed before the missing right.
fn assert_denied(app: &mut Redis, line: &str, rules: &str) {
    let script = format!("EVAL return(redis.call(unpack(ARGV))) 0 {line}");
    for line in [line, &script] {
        let reply = app.try_run(line);
        let is_refusal = |error: &str| {
            ["NOPERM", "not allowed from script", "syntax error", "wrong number", "Unbalanced"]
                .iter()
                .any(|part| error.contains(part))
        };
        assert!(
            matches!(&reply, Value::Error(error) if is_refusal(error)),
            "{rules}: {line}: {reply:?}"
        );
    }
}

struct Generator<'a> {
    rng: Rng,
    /// Those of both servers.
    commands: &'a [String],
    /// All commands of Redis.
    names: Vec<String>,
    categories: Vec<String>,
}

impl Generator<'_> {
    fn word_of(&mut self, words: &'static str) -> &'static str {
        self.rng.pick(&Vec::from_iter(words.split(' '))).copied().expect("there are words")
    }

    fn rules(&mut self) -> String {
        let mut rules =
            Vec::from_iter((0..=self.rng.below(4)).map(|_| self.word_of(PATTERNS).to_owned()));
        if self.rng.below(10) == 0 {
            rules.push(self.word_of(MISFITS).to_owned());
        }
        rules.push(self.word_of("+@all +@all allcommands +@slow +@fast").to_owned());
        for _ in 0..self.rng.below(6) {
            let sign = self.word_of("+ -");
            let (kind, names) =
                if self.rng.below(2) == 0 { ("@", &self.categories) } else { ("", &self.names) };
            rules.push(format!("{sign}{kind}{}", self.rng.pick(names).expect("there are names")));
        }
        rules.join(" ")
    }

    fn lines(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        for template in WELL_FORMED.split(',') {
            let [first, second] = [(); 2].map(|()| self.word_of("a1 b1 c1"));
            lines.push(template.replace('A', first).replace('B', second));
        }
        for _ in 0..200 {
            let mut line = self.rng.pick(self.commands).expect("commands").replace('|', " ");
            for _ in 0..self.rng.below(6) {
                line = format!("{line} {}", self.word_of(ARGUMENTS));
            }
            lines.push(line);
        }
        lines
    }
}
