//! The requests whose costs are counted.

use flotilla_client::encode_command;

const VALUE_BYTES: usize = 256;
const LARGE_VALUE_BYTES: usize = 16 << 10;
const SCRIPT: &str = "local count = redis.call('INCR', KEYS[1]) \
                      redis.call('HSET', KEYS[2], 'count', count) return count";

/// In a command, `KEY` is a string that exists, and another one each time. It is in the shard of
/// the first node, and `FAR` in that of the second. `@name` is a fixed key in the shard of the
/// first node, and `#` is the number of the command.
pub(super) struct Load {
    pub(super) name: &'static str,
    /// Each of these is sent at once, after the replies to the one before. `;` separates commands.
    pub(super) steps: &'static [&'static str],
    /// A step repeats its commands this often.
    pub(super) depth: usize,
}

const fn load(name: &'static str, steps: &'static [&'static str]) -> Load {
    Load { name, steps, depth: 1 }
}

pub(super) const LOADS: &[Load] = &[
    load("set", &["SET KEY VALUE"]),
    load("get", &["GET KEY"]),
    Load { depth: 16, ..load("set-x16", &["SET KEY VALUE"]) },
    Load { depth: 16, ..load("get-x16", &["GET KEY"]) },
    Load { depth: 4, ..load("mixed-x16", &["SET KEY VALUE; GET KEY; SET FAR VALUE; GET FAR"]) },
    load("set-get-16k", &["SET @large LARGE", "GET @large"]),
    load("hset-hget", &["HSET @hash field:# VALUE", "HGET @hash field:#"]),
    load("lpush-brpop", &["LPUSH @queue VALUE", "BRPOP @queue 1"]),
    load("zadd-zrank", &["ZADD @ranking # player:#", "ZRANK @ranking player:#"]),
    load("multi", &["MULTI; SET KEY VALUE; INCR @counter; EXEC"]),
    load("multi-2-shards", &["MULTI; SET KEY VALUE; SET FAR VALUE; EXEC"]),
    load("script", &["EVAL SCRIPT 2 @runs @totals"]),
    load("http-put", &["PUT KEY VALUE"]),
    load("http-get", &["GET KEY"]),
];

/// Chooses keys by their shard.
pub(super) struct Keys<'a> {
    pub(super) near: Vec<String>,
    pub(super) far: Vec<String>,
    pub(super) is_near: &'a dyn Fn(&str) -> bool,
}

impl Load {
    pub(super) fn is_http(&self) -> bool {
        self.name.starts_with("http-")
    }

    /// The encoded commands of a step. `client` has its own fixed keys.
    pub(super) fn encode(
        &self,
        step: &str,
        round: usize,
        client: &str,
        keys: &Keys,
    ) -> Vec<Vec<u8>> {
        let mut commands = Vec::new();
        for number in round * self.depth..(round + 1) * self.depth {
            for command in step.split("; ") {
                let expand = |word| keys.expand(word, number, client);
                let words: Vec<String> = command.split(' ').map(expand).collect();
                commands.push(if self.is_http() { http(&words) } else { encode_command(&words) });
            }
        }
        commands
    }
}

impl Keys<'_> {
    fn expand(&self, word: &str, number: usize, client: &str) -> String {
        if let Some(name) = word.strip_prefix('@') {
            let mut keys = (100..u32::MAX).map(|suffix| format!("{client}:{name}:{suffix}"));
            return keys.find(|key| (self.is_near)(key)).expect("each shard has keys");
        }
        match word {
            "KEY" => self.near[number % self.near.len()].clone(),
            "FAR" => self.far[number % self.far.len()].clone(),
            "VALUE" => "v".repeat(VALUE_BYTES),
            "LARGE" => "v".repeat(LARGE_VALUE_BYTES),
            "SCRIPT" => SCRIPT.to_owned(),
            _ => word.replace('#', &number.to_string()),
        }
    }
}

fn http(words: &[String]) -> Vec<u8> {
    let body = words.get(2).map_or("", String::as_str);
    http_request(&words[0], &format!("/v1/kv/{}", words[1]), body)
}

pub(super) fn http_request(method: &str, path: &str, body: &str) -> Vec<u8> {
    let length = body.len();
    format!("{method} {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {length}\r\n\r\n{body}")
        .into_bytes()
}
