//! Results and error texts.

use super::{compile, reply};
use crate::{Host, Stopped};
use bytes::Bytes;
use flotilla_api::redis::{Protocol, Value};

#[test]
fn scripts_get_the_replies_of_valkey() {
    let file = include_str!("../../testscripts/valkey");
    let lines: Vec<_> = file.lines().filter(|l| !l.is_empty() && !l.starts_with("--")).collect();
    assert!(lines.len() > 100);
    for pair in lines.chunks(2) {
        assert_eq!(reply(pair[0]), pair[1].trim_start(), "{}", pair[0]);
    }
}

/// Answers every command with this value.
struct Answers(Value);

impl Host for Answers {
    fn charge(&mut self, _: usize) -> Result<(), Stopped> {
        Ok(())
    }

    fn call(&mut self, _: &[Bytes], _: Protocol) -> Result<Value, Stopped> {
        Ok(self.0.clone())
    }

    fn may_call(&mut self, _: &[Bytes]) -> Option<bool> {
        None
    }

    fn log(&mut self, _: u8, _: &[u8]) {}

    fn seed(&mut self) -> u64 {
        0
    }
}

#[test]
fn script_sees_replies_as_a_client_of_its_protocol() {
    let all_types = b"*8\r\n+OK\r\n-ERR x\r\n%1\r\n$1\r\nk\r\n,1.5\r\n~1\r\n:1\r\n#f\r\n(12\r\n\
        =5\r\ntxt:a\r\n*0\r\n";
    let mut host = Answers(Value::parse(all_types).unwrap());
    // The most arguments that `unpack` gives still leave slots for the reply.
    let text = "redis.setresp(ARGV[1]) local t = {} for i = 1, 7999 do t[i] = 'x' end
        return select(2, pcall(redis.call, 'c', 'k', unpack(t)))";
    let mut script = compile(text).unwrap();
    for (protocol, number) in [(Protocol::Resp3, "3"), (Protocol::Resp2, "2")] {
        let mut sent = Vec::new();
        host.0.write(protocol, &mut sent);
        assert_eq!(script.run(&mut host, &[], &[number.into()]), Ok(Value::parse(&sent).unwrap()));
    }
}
