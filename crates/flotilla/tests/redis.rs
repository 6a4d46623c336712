//! A Redis client that writes keys of all types, and compares two servers without the code of
//! exports and imports.

use super::WAIT_MAX;
use flotilla_api::redis::{ReplyReader, Value};
use flotilla_client::encode_command;
use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};

pub(crate) struct Redis(TcpStream);

impl Redis {
    pub(crate) fn at(address: SocketAddr) -> Redis {
        let stream = TcpStream::connect(address).expect("a connection");
        stream.set_read_timeout(Some(WAIT_MAX)).expect("a timeout");
        Redis(stream)
    }

    /// Each character is one byte.
    pub(crate) fn run(&mut self, line: &str) -> Value {
        match self.try_run(line) {
            Value::Error(error) => panic!("{line:.60}: {error}"),
            reply => reply,
        }
    }

    pub(crate) fn try_run(&mut self, line: &str) -> Value {
        self.try_pipeline(&[line]).remove(0)
    }

    #[track_caller]
    pub(crate) fn assert_error(&mut self, line: &str, part: &str) {
        let reply = self.try_run(line);
        assert!(matches!(&reply, Value::Error(error) if error.contains(part)), "{line}: {reply:?}");
    }

    /// Sends the commands in one write. All must succeed.
    pub(crate) fn pipeline(&mut self, lines: &[String]) -> Vec<Value> {
        let replies = self.try_pipeline(lines);
        assert_eq!(replies.iter().find(|reply| matches!(reply, Value::Error(_))), None);
        replies
    }

    fn try_pipeline(&mut self, lines: &[impl AsRef<str>]) -> Vec<Value> {
        // Unoptimized, the conversion of characters takes a tenth of a second for a MiB.
        let bytes = |word: &str| match word.is_ascii() {
            true => word.as_bytes().to_vec(),
            false => word.chars().map(|character| character as u8).collect(),
        };
        let encode = |line: &str| {
            let words: Vec<Vec<u8>> = line.split(' ').map(bytes).collect();
            encode_command(&words)
        };
        let all = Vec::from_iter(lines.iter().map(|line| encode(line.as_ref()))).concat();
        self.0.write_all(&all).expect("sent");
        let mut reader = ReplyReader::new(usize::MAX);
        let mut buffer = vec![0; 1 << 16];
        let mut replies = Vec::new();
        while replies.len() < lines.len() {
            let count = self.0.read(&mut buffer).expect("a reply");
            assert_ne!(count, 0, "the connection is closed");
            let mut unread = &buffer[..count];
            while replies.len() < lines.len()
                && let Some(reply) = reader.next(&mut unread).expect("a valid reply")
            {
                replies.push(reply);
            }
        }
        replies
    }

    pub(crate) fn into_socket(self) -> TcpStream {
        self.0
    }

    pub(crate) fn commit(&mut self, lines: impl IntoIterator<Item = String>) {
        self.run("MULTI");
        for line in lines {
            self.run(&line);
        }
        let Value::Array(replies) = self.run("EXEC") else { panic!("EXEC was aborted") };
        assert_eq!(replies.iter().find(|reply| matches!(reply, Value::Error(_))), None);
    }

    /// The large collections have pages, and several parts in an export.
    pub(crate) fn fill(&mut self) {
        for (database, size) in [(15, 2), (3, 2_100), (0, 3)] {
            let pairs: String = (0..size).map(|n| format!(" {n}.1 \u{ff}{n}")).collect();
            self.run(&format!("SELECT {database}"));
            for start in ["HSET hash", "RPUSH list", "SADD set", "ZADD zset -inf low"] {
                self.run(&format!("{start}{pairs}"));
            }
            for id in 1..=4 {
                self.run(&format!("XADD stream {id}-1{pairs}"));
            }
            for line in [
                "SET \u{fe}\n \u{ff}\0 PXAT 4102444800123",
                "SETBIT bitmap 100000 1",
                "PEXPIREAT list 4102444800456",
                "PEXPIREAT stream 4102444800789",
                "XGROUP CREATE stream g 0",
                "XREADGROUP GROUP g worker COUNT 3 STREAMS stream >",
                "XACK stream g 1-1",
                "XDEL stream 2-1",
                "XGROUP CREATE empty idle $ MKSTREAM",
            ] {
                self.run(line);
            }
        }
    }

    pub(crate) fn assert_equals(&mut self, other: &mut Redis) {
        let (own, other) = (self.contents(), other.contents());
        assert_eq!(Vec::from_iter(own.keys()), Vec::from_iter(other.keys()));
        for (name, content) in own {
            assert!(content == other[&name], "{name}:\n{content:.600}\n{:.600}", other[&name]);
        }
    }

    /// Of the selected database.
    pub(crate) fn memory_usage(&mut self) -> u64 {
        let keys = self.words("KEYS *");
        let usage = |key| match self.run(&format!("MEMORY USAGE {key}")) {
            Value::Integer(bytes) => bytes as u64,
            _ => 0,
        };
        keys.into_iter().map(usage).sum()
    }

    fn contents(&mut self) -> BTreeMap<String, String> {
        let mut contents = BTreeMap::new();
        for database in 0..16 {
            self.run(&format!("SELECT {database}"));
            for key in self.words("KEYS *") {
                let deadline = self.words(&format!("PEXPIRETIME {key}"));
                let content = format!("{deadline:?} {:?}", self.content(&key));
                contents.insert(format!("{database} {key}"), content);
            }
        }
        contents
    }

    fn content(&mut self, key: &str) -> Vec<String> {
        let mut read = |command: &str| self.words(&command.replace("KEY", key));
        let sorted = |words: Vec<String>, width| {
            let mut items: Vec<String> = words.chunks(width).map(|item| item.join("=")).collect();
            items.sort();
            items
        };
        match &*read("TYPE KEY")[0] {
            "string" => read("GET KEY"),
            "list" => read("LRANGE KEY 0 -1"),
            "hash" => sorted(read("HGETALL KEY"), 2),
            "set" => sorted(read("SMEMBERS KEY"), 1),
            // Releases of Redis print scores differently.
            "zset" => {
                let exact =
                    |word: String| word.parse().map_or(word, |score: f64| score.to_string());
                read("ZRANGE KEY 0 -1 WITHSCORES").into_iter().map(exact).collect()
            }
            _ => {
                let mut words = read("XINFO STREAM KEY")[6..12].to_vec();
                for group in read("XINFO GROUPS KEY").chunks(12) {
                    words.extend_from_slice(&group[..10]);
                    for pending in read(&format!("XPENDING KEY {} - + 100000", group[1])).chunks(4)
                    {
                        words.extend([0, 1, 3].map(|field| pending[field].clone()));
                    }
                }
                [words, read("XRANGE KEY - +")].concat()
            }
        }
    }

    fn words(&mut self, line: &str) -> Vec<String> {
        flatten(self.run(line))
    }
}

fn flatten(reply: Value) -> Vec<String> {
    match reply {
        Value::Array(items) => items.into_iter().flat_map(flatten).collect(),
        Value::Bulk(bytes) | Value::Line(bytes) => {
            vec![bytes.into_iter().map(char::from).collect()]
        }
        other => vec![format!("{other:?}")],
    }
}
